//! Reads that follow selectors, owners and nodes. They decode only the objects that they return.

use std::borrow::Cow;
use std::convert::Infallible;
use std::sync::Arc;

use api_typed::object::{Object, TypedObject};
use apiserver_core::json_scan;
use explain_types::{ObjectId, Permission};
use k8s_openapi::api::core::v1::{Event, Pod};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use scheduler_core::PodInfo;
use store_core::StoredValue;

use super::{Unreadable, View, Visible, split_key};
use crate::near_match;

/// Maximum number of controllers between a pod and the workload that a user has written.
const MAX_OWNERS: usize = 4;

/// Place at which the spec of a pod is written, and has to be fixed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PodTemplate {
    /// Topmost workload that controls the pod, or the pod itself.
    pub object: ObjectId,
    /// Path of the template with a final dot, such as `spec.template.`; empty for a pod.
    pub prefix: String,
}

/// Metadata that is needed of objects that are not decoded.
struct Lifecycle {
    controller: Option<OwnerReference>,
    is_terminating: bool,
}

// === impl PodTemplate ===

impl PodTemplate {
    /// Returns the path that a field of the pod, such as `spec.nodeName`, has in the workload.
    pub fn field(&self, path: &str) -> String {
        format!("{}{path}", self.prefix)
    }

    /// Whether the template can be changed. The templates of pods and Jobs are immutable.
    pub fn is_mutable(&self) -> bool {
        !self.prefix.is_empty() && self.object.kind != "Job"
    }
}

/// Returns the time of the last occurrence of an event.
pub(crate) fn last_seen(event: &Event) -> jiff::Timestamp {
    let series = event
        .series
        .as_ref()
        .and_then(|series| series.last_observed_time.as_ref());
    let last = series
        .map(|time| time.0)
        .or(event.last_timestamp.as_ref().map(|time| time.0));
    last.or(event.event_time.as_ref().map(|time| time.0))
        .unwrap_or_else(|| event.creation_timestamp())
}

// === impl View ===

impl View<'_> {
    /// Returns the objects whose controller is `owner`.
    pub fn controlled_by<K: TypedObject>(
        &self,
        owner: &dyn Object,
    ) -> Result<Vec<Arc<K>>, Unreadable> {
        self.referring_to(owner.namespace(), owner.uid(), &|json| {
            self.lifecycle(json)
                .controller
                .as_ref()
                .map(|owner| owner.uid.clone())
        })
    }

    /// Returns the events about an object, oldest first. They are evidence only: they expire, and outlive their cause.
    pub fn events(&self, object: &dyn Object) -> Result<Vec<Arc<Event>>, Unreadable> {
        let namespace = if object.namespace().is_empty() {
            "default"
        } else {
            object.namespace()
        };
        let mut events = self.referring_to::<Event>(namespace, object.uid(), &|json| {
            json_scan::text(&json.bytes(), &["involvedObject", "uid"]).map(Cow::into_owned)
        })?;
        events.sort_by_key(|event| last_seen(event));
        Ok(events)
    }

    /// Like [`View::events`], but unsorted, and only the events whose name is the object's name
    /// plus a suffix, as event recorders name them. It reads no other events, so it can be called
    /// for thousands of pods.
    pub fn events_named_after(&self, object: &dyn Object) -> Result<Vec<Arc<Event>>, Unreadable> {
        self.require(
            Permission::new("list", "", "events", object.namespace()),
            "",
        )?;
        let namespace =
            apiserver_core::storage_keys::namespace_prefix("", "events", object.namespace());
        let stored = self
            .below(&format!("{namespace}{}.", object.name()))
            .into_iter();
        let mut events = stored
            .map(|stored| self.decode::<Event>(stored))
            .collect::<Result<Vec<_>, _>>()?;
        events.retain(|event| event.involved_object.uid.as_deref() == Some(object.uid()));
        Ok(events)
    }

    /// Returns the pods that are bound to a node.
    pub fn pods_on(&self, node: &str) -> Visible<Arc<Pod>> {
        let list = |namespace: &str| Permission::new("list", "", "pods", namespace);
        let mut incomplete = self.require(list(""), "").err();
        let mut items = Vec::new();
        for key in self
            .state
            .derived
            .pods_of(node)
            .filter(|key| self.may(&list(split_key(key).0), ""))
        {
            match self
                .state
                .snapshot
                .get(key)
                .map(|entry| self.decode((key, entry.stored())))
            {
                Some(Ok(pod)) => items.push(pod),
                Some(Err(error)) => incomplete = Some(error),
                None => {}
            }
        }
        Visible { items, incomplete }
    }

    /// Returns the workload whose template a pod was made from. It stops at an owner that is unreadable or replaced.
    pub fn pod_template(&self, pod: &Pod) -> PodTemplate {
        let mut template = PodTemplate {
            object: ObjectId::of(pod),
            prefix: String::new(),
        };
        let mut owner = pod.controller().cloned();
        for _ in 0..MAX_OWNERS {
            let Some(reference) = owner.take() else { break };
            let object = ObjectId::of_owner(pod.namespace(), &reference);
            let Some(resource) = self.resource(&object.group, &object.kind) else {
                break;
            };
            let path = resource.behavior.pod_template;
            if path.is_empty() {
                break;
            }
            let prefix = format!("{}.", path.join("."));

            let Ok(Some((_, json))) = self.stored(
                &object.group,
                &resource.plural,
                &object.namespace,
                &object.name,
            ) else {
                break;
            };
            if json_scan::text(&json.bytes(), &["metadata", "uid"]).as_deref()
                != Some(reference.uid.as_str())
            {
                break;
            }
            owner.clone_from(&self.lifecycle(json).controller);
            template = PodTemplate { object, prefix };
        }
        template
    }

    /// Whether the scheduler may have to allocate devices for a pod: for its claims, or for its extended resources.
    pub fn may_need_devices(&self, pod: &PodInfo) -> bool {
        let has_no_classes = || {
            self.names("resource.k8s.io", "DeviceClass", "")
                .is_ok_and(|names| names.is_empty())
        };
        !(pod.device_claims.is_empty() && (pod.extended_requests.is_empty() || has_no_classes()))
    }

    /// Whether an object exists and is being deleted.
    pub fn is_terminating(&self, id: &ObjectId) -> Result<bool, Unreadable> {
        let Some(resource) = self.resource(&id.group, &id.kind) else {
            return Ok(false);
        };
        let stored = self.stored(&id.group, &resource.plural, &id.namespace, &id.name)?;
        Ok(stored.is_some_and(|(_, json)| self.lifecycle(json).is_terminating))
    }

    /// Returns the name of an object that is probably meant by the missing one.
    pub fn similar_name(&self, missing: &ObjectId) -> Option<String> {
        let names = self
            .names(&missing.group, &missing.kind, &missing.namespace)
            .ok()?;
        near_match::closest(&missing.name, names.iter().map(String::as_str)).map(str::to_owned)
    }

    /// Returns the objects of a kind in one namespace or in all visible ones, each with its controller.
    pub fn ids(
        &self,
        group: &str,
        kind: &str,
        namespace: &str,
    ) -> Vec<(ObjectId, Option<ObjectId>)> {
        let Some(resource) = self.resource(group, kind) else {
            return Vec::new();
        };
        // The answer names a permission that is missing.
        let stored = match (namespace.is_empty(), resource.namespaced()) {
            (true, _) => self.stored_visible(group, &resource.plural).items,
            (false, true) => self
                .stored_list(group, &resource.plural, namespace)
                .unwrap_or_default(),
            (false, false) => Vec::new(),
        };
        let mut ids = Vec::new();
        for (key, json) in stored {
            let (namespace, name) = split_key(key);
            let owner = self
                .lifecycle(json)
                .controller
                .as_ref()
                .map(|owner| ObjectId::of_owner(namespace, owner));
            ids.push((ObjectId::new(group, kind, namespace, name), owner));
        }
        ids
    }

    fn lifecycle(&self, json: &StoredValue) -> Arc<Lifecycle> {
        let Ok(lifecycle) = self.cache.get_or_decode(json, || {
            let json = &json.bytes();
            let is_terminating =
                json_scan::text(json, &["metadata", "deletionTimestamp"]).is_some();
            Ok::<_, Infallible>(Lifecycle {
                controller: controller_reference(json),
                is_terminating,
            })
        });
        lifecycle
    }
}

fn controller_reference(json: &[u8]) -> Option<OwnerReference> {
    let owners = json.get(json_scan::locate(json, &["metadata", "ownerReferences"])?)?;
    // Error ignored: stored objects are valid JSON.
    let owners: Vec<OwnerReference> = serde_json::from_slice(owners).ok()?;
    owners
        .into_iter()
        .find(|owner| owner.controller == Some(true))
}
