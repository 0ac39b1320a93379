//! Metadata of the objects of Apps.
//!
//! They can have any kind, and the cache has few kinds with their annotations. The others are read
//! from the API server once for each revision, and again when the metadata informers report a
//! change.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use api_typed::app::{APP_LABEL, APPLIED_DIGEST, App, ObjectId, STOPPED, WorkloadKind};
use api_typed::object::{Object as _, TypedObject};
use k8s_openapi::api::apps::v1::{DaemonSet, Deployment, StatefulSet};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use crate::framework::cache::{Cache, Key};
use crate::framework::controller::ControllerState;
use crate::framework::plan::{LiveRead, LiveReadResult, LiveReadResults, Plan};
use crate::framework::watches::MetadataChange;
use crate::framework::write::{ApiWrite, ObjectRef, WriteTarget};

/// State of an object in the cluster.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Live {
    Absent,
    /// Its metadata, without the labels and annotations of others.
    Found(Arc<ObjectMeta>),
    /// The read has failed with this error.
    Unknown(String),
}

/// Results of reads, by App.
#[derive(Default)]
pub(super) struct LiveObjects(ControllerState<BTreeMap<Key, Known>>);

#[derive(Default)]
struct Known {
    /// Uid and generation of the App.
    version: (String, Option<i64>),
    objects: BTreeMap<ObjectId, Entry>,
}

enum Entry {
    /// A read was requested, and the object has not changed since.
    Reading,
    /// The object may have changed.
    Outdated,
    Current(Live),
}

// === impl LiveObjects ===

impl LiveObjects {
    /// Returns the states of these objects of an App. Adds a live read to the plan for each that is
    /// missing.
    pub fn read(
        &self,
        cache: &Cache,
        app: &App,
        ids: BTreeSet<ObjectId>,
        results: &LiveReadResults,
        plan: &mut Plan,
    ) -> BTreeMap<ObjectId, Live> {
        let mut apps = self.0.lock();
        let known = apps.entry(app.key()).or_default();
        let version = (app.uid().to_owned(), app.metadata.generation);
        if known.version != version {
            *known = Known {
                version,
                objects: BTreeMap::new(),
            };
        }
        known.objects.retain(|id, _| ids.contains(id));
        let mut state = |id: &ObjectId| {
            let key = Key::new(app.namespace(), id.name.as_str());
            let entry = match id.workload_kind() {
                Some(WorkloadKind::Deployment) => return Some(cached::<Deployment>(cache, &key)),
                Some(WorkloadKind::StatefulSet) => return Some(cached::<StatefulSet>(cache, &key)),
                Some(WorkloadKind::DaemonSet) => return Some(cached::<DaemonSet>(cache, &key)),
                Some(WorkloadKind::Job) | None => {
                    known.objects.entry(id.clone()).or_insert(Entry::Outdated)
                }
            };
            if let Entry::Current(live) = entry {
                return Some(live.clone());
            }
            let Some(target) = reference(cache, app, id) else {
                return Some(Live::Absent);
            };
            entry.resolve(LiveRead::Get(target), results, plan)
        };
        ids.into_iter()
            .filter_map(|id| state(&id).map(|live| (id, live)))
            .collect()
    }

    /// Returns the Apps that have read an object which has changed.
    pub fn changed(&self, change: &MetadataChange) -> Vec<Key> {
        let mut apps = self.0.lock();
        if apps.is_empty() {
            return Vec::new();
        }
        let MetadataChange {
            resource, object, ..
        } = change;
        let id = ObjectId::new(&resource.group, &resource.kind, object.name);
        apps.range_mut(Key::new(object.namespace, "")..)
            .take_while(|(key, _)| *key.namespace == *object.namespace)
            .filter_map(|(key, known)| {
                *known.objects.get_mut(&id)? = Entry::Outdated;
                Some(key.clone())
            })
            .collect()
    }

    /// Forgets the state of an object that a plan of an App writes.
    pub fn written(&self, app: &Key, write: &ApiWrite) {
        let Some(WriteTarget { resource, .. }) = WriteTarget::from_write(write) else {
            return;
        };
        let id = ObjectId::new(&resource.group, &resource.kind, &write.key().name);
        if let Some(entry) = self
            .0
            .lock()
            .get_mut(app)
            .and_then(|known| known.objects.get_mut(&id))
        {
            *entry = Entry::Outdated;
        }
    }

    /// Forgets the objects of a deleted App.
    pub fn forget(&self, app: &Key) {
        self.0.lock().remove(app);
    }
}

// === impl Entry ===

impl Entry {
    /// Returns the result of a read, or requests it.
    fn resolve(
        &mut self,
        read: LiveRead,
        results: &LiveReadResults,
        plan: &mut Plan,
    ) -> Option<Live> {
        let live = match results.get(&read) {
            Some(LiveReadResult::Found(meta)) => found(meta),
            Some(LiveReadResult::Absent) => Live::Absent,
            Some(LiveReadResult::Failed(error)) => return Some(Live::Unknown(error.clone())),
            _ => {
                *self = Self::Reading;
                plan.live_reads.push(read);
                return None;
            }
        };
        if matches!(self, Self::Reading) {
            *self = Self::Current(live.clone());
        }
        Some(live)
    }
}

/// Returns the reference to an object in the namespace of an App. `None` unless its kind is served
/// and namespaced.
pub(super) fn reference(cache: &Cache, app: &App, id: &ObjectId) -> Option<ObjectRef> {
    let version = cache
        .resources()
        .preferred_versions
        .get(&id.group)
        .map_or("v1", String::as_str);
    let api_version = if id.group.is_empty() {
        version.to_owned()
    } else {
        format!("{}/{version}", id.group)
    };
    let resource = cache
        .resources()
        .of_group_kind(&api_version, &id.kind)
        .filter(|resource| resource.namespaced)?;
    Some(ObjectRef {
        resource: resource.clone(),
        key: Key::new(app.namespace(), id.name.as_str()),
    })
}

fn cached<K: TypedObject>(cache: &Cache, key: &Key) -> Live {
    cache
        .get::<K>(key)
        .map_or(Live::Absent, |object| found(object.metadata()))
}

fn found(meta: &ObjectMeta) -> Live {
    let only = |names: &[&str], all: &Option<BTreeMap<String, String>>| {
        let entries = all
            .iter()
            .flatten()
            .filter(|(name, _)| names.contains(&name.as_str()));
        Some(
            entries
                .map(|(name, value)| (name.clone(), value.clone()))
                .collect::<BTreeMap<_, _>>(),
        )
    };
    Live::Found(Arc::new(ObjectMeta {
        uid: meta.uid.clone(),
        resource_version: meta.resource_version.clone(),
        deletion_timestamp: meta.deletion_timestamp.clone(),
        owner_references: meta.owner_references.clone(),
        labels: only(&[APP_LABEL], &meta.labels),
        annotations: only(&[APPLIED_DIGEST, STOPPED], &meta.annotations),
        ..ObjectMeta::default()
    }))
}
