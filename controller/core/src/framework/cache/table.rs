//! Cached objects of one kind, with indexes by owner, node, label and the objects that they refer
//! to.
//!
//! The table also contains the controllers' own writes, like client-go's MutationCache: a watch
//! lags behind the writes of its own client, and reconciling from stale data could create a pod
//! twice. Therefore the response to every write enters the table immediately. (Kubernetes'
//! controllers count expectations instead.) Revisions order responses and watch events: whichever
//! is older than the cached state is dropped. An object from a response stays until the watch or a
//! newer list contradicts it.

mod selection;

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::sync::Arc;

use api_typed::devices::pod_device_claims;
use api_typed::object::{Object as _, ObjectKey as Key};
use api_typed::pod::node_name;
use api_typed::storage::{claim_key, pod_claim_keys, unique_name};
use client_core::uid::Uid;
use imbl::{OrdMap, OrdSet};
use k8s_openapi::api::core::v1::{PersistentVolume, Pod};
use k8s_openapi::api::storage::v1::VolumeAttachment;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use parking_lot::Mutex;

use super::entry::{Entry, SharedObject, UnpackedKeys};
use crate::framework::selector::Labels;

/// Object before and after an operation, or `None` if nothing changed.
pub(crate) type ObjectChange = Option<(Option<Entry>, Option<Entry>)>;

/// Cached objects of one kind. Cloning is cheap, and a clone does not change with the original.
#[derive(Clone, Default)]
pub(crate) struct Table {
    objects: OrdMap<Key, Entry>,
    /// Shared with all clones, because reading any of them can unpack an entry that they have in
    /// common.
    pub(super) unpacked: Arc<Mutex<UnpackedKeys>>,
    /// Keys by the uid of the controller; `None` for objects without a controller.
    by_owner: OrdSet<(Option<Uid>, Key)>,
    /// Keys by the node that the object belongs to.
    by_node: OrdSet<(Arc<str>, Key)>,
    /// Keys by the hash of each label.
    by_label: OrdSet<(u64, Key)>,
    /// Keys by the hash of one label that the object's selector requires.
    by_selector: OrdSet<(u64, Key)>,
    /// Keys by each of the object's [`references`].
    by_reference: OrdSet<(Key, Key)>,
    /// Latest revision received from the watch.
    latest_revision: u64,
    /// Objects from responses that the watch has not delivered yet.
    pending_writes: OrdSet<Key>,
    /// Revisions of such objects that we have deleted since. The watch must not restore an earlier
    /// state of them.
    deleted_writes: OrdMap<Key, u64>,
    /// Whether the first list of a custom resource is still missing.
    is_listing: bool,
}

// === impl Table ===

impl Table {
    /// Returns the number of objects.
    pub(super) fn count(&self) -> usize {
        self.objects.len()
    }

    /// Drops the unpacked copies of objects. Snapshots keep theirs.
    pub(super) fn drop_copies(&mut self, keys: Vec<Key>) {
        for key in keys {
            if let Some(entry) = self.objects.get(&key).and_then(Entry::without_copy) {
                self.objects.insert(key, entry);
            }
        }
    }

    /// Returns an object by key.
    pub(crate) fn get(&self, key: &Key) -> Option<&dyn SharedObject> {
        self.objects.get(key).map(|entry| self.read(entry))
    }

    /// Returns all objects, ordered by key.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &dyn SharedObject> {
        self.objects.values().map(|entry| self.read(entry))
    }

    /// Returns the objects of a namespace, ordered by name.
    pub(crate) fn in_namespace<'a>(
        &'a self,
        namespace: &str,
    ) -> impl Iterator<Item = &'a dyn SharedObject> + use<'a> {
        let first = Key::new(namespace, "");
        let namespace = Arc::clone(&first.namespace);
        let objects = self
            .objects
            .range(first..)
            .take_while(move |(key, _)| key.namespace == namespace);
        objects.map(|(_, entry)| self.read(entry))
    }

    /// Returns the objects that the controller with this uid owns.
    pub(crate) fn owned_by<'a>(
        &'a self,
        owner: &str,
    ) -> impl Iterator<Item = &'a dyn SharedObject> + use<'a> {
        let owner = Some(Uid::from(owner));
        let first = (owner.clone(), Key::new("", ""));
        let keys = self
            .by_owner
            .range(first..)
            .take_while(move |(indexed, _)| *indexed == owner);
        keys.filter_map(|(_, key)| self.get(key))
    }

    /// Returns the keys of the objects of a namespace that have no controller.
    fn orphan_keys<'a>(&'a self, namespace: &str) -> impl Iterator<Item = &'a Key> + use<'a> {
        let first = Key::new(namespace, "");
        let namespace = Arc::clone(&first.namespace);
        let keys = self.by_owner.range((None, first)..);
        keys.take_while(move |(owner, key)| owner.is_none() && key.namespace == namespace)
            .map(|(_, key)| key)
    }

    /// Returns the objects that belong to a node.
    pub(crate) fn on_node<'a>(
        &'a self,
        node: &str,
    ) -> impl Iterator<Item = &'a dyn SharedObject> + use<'a> {
        let node: Arc<str> = node.into();
        let first = (Arc::clone(&node), Key::new("", ""));
        let keys = self
            .by_node
            .range(first..)
            .take_while(move |(indexed, _)| *indexed == node);
        keys.filter_map(|(_, key)| self.get(key))
    }

    /// Returns the objects of a namespace that have a label with this value.
    pub(crate) fn labeled<'a, 'q>(
        &'a self,
        namespace: &str,
        name: &'q str,
        value: &'q str,
    ) -> impl Iterator<Item = &'a dyn SharedObject> + use<'a, 'q> {
        selection::keys_in(&self.by_label, label_hash(name, value), namespace)
            .filter_map(|key| self.get(key))
            .filter(move |object| object.metadata().label(name) == Some(value))
    }

    /// Returns the objects that refer to a key: pods to their claims, volumes to their claim and to
    /// their unique name.
    pub(crate) fn referring_to<'a>(
        &'a self,
        target: &Key,
    ) -> impl Iterator<Item = &'a dyn SharedObject> + use<'a> {
        let target = target.clone();
        let first = (target.clone(), Key::new("", ""));
        let keys = self
            .by_reference
            .range(first..)
            .take_while(move |(indexed, _)| *indexed == target);
        keys.filter_map(|(_, key)| self.get(key))
    }

    /// Whether objects are missing because the first list is not complete.
    pub(crate) fn is_listing(&self) -> bool {
        self.is_listing
    }

    /// Forgets everything. `is_listing` says whether a list follows.
    pub(crate) fn reset(&mut self, is_listing: bool) {
        *self = Self {
            is_listing,
            ..Self::default()
        };
    }

    /// Applies the end of the first list.
    pub(crate) fn listed(&mut self) {
        self.is_listing = false;
    }

    /// Applies an object from the watch or a list.
    pub(crate) fn applied(&mut self, entry: Entry) -> ObjectChange {
        let key = entry.key();
        let event_revision = entry.revision().unwrap_or(0);
        self.latest_revision = self.latest_revision.max(event_revision);
        let cached_revision = self
            .objects
            .get(&key)
            .and_then(Entry::revision)
            .unwrap_or(0);

        // Drop the late events of an object that we wrote and have deleted since.
        if let Some(&written) = self.deleted_writes.get(&key) {
            if event_revision >= written {
                self.deleted_writes.remove(&key);
            }
            if event_revision <= written {
                return None;
            }
        }

        // The watch has caught up with our write, or is still behind it. Revision 0 means unknown.
        if event_revision >= cached_revision && !self.pending_writes.is_empty() {
            self.pending_writes.remove(&key);
        }
        if event_revision != 0 && event_revision < cached_revision {
            return None;
        }
        if event_revision != 0 && event_revision == cached_revision {
            // Keep the watch's copy: its memory is shared with the informer. The two only differ if
            // our write has removed the last finalizer: that response has the previous revision.
            if self.get(&key)?.metadata().finalizers == entry.metadata().finalizers {
                self.store(&key, entry);
            }
            return None;
        }

        self.insert(&key, entry)
    }

    /// Applies a deletion from the watch. A newer object with the same name stays.
    pub(crate) fn deleted(&mut self, object: &ObjectMeta) -> ObjectChange {
        let event_revision = object.revision().unwrap_or(0);
        self.latest_revision = self.latest_revision.max(event_revision);

        let key = object.key();
        let cached = self.get(&key)?.metadata();
        let is_newer = cached
            .revision()
            .is_some_and(|cached| cached > event_revision);
        if is_newer && cached.uid() != object.uid() {
            return None;
        }
        self.remove(&key)
    }

    /// Applies the response to our own write.
    pub(crate) fn written(&mut self, entry: Entry) -> ObjectChange {
        let response_revision = entry.revision()?;
        let key = entry.key();
        let cached_revision = self
            .objects
            .get(&key)
            .and_then(Entry::revision)
            .unwrap_or(0);
        if response_revision <= self.latest_revision || response_revision <= cached_revision {
            return None;
        }

        self.pending_writes.insert(key.clone());
        self.insert(&key, entry)
    }

    /// Applies our own deletion, if its response says that the object is gone.
    pub(crate) fn deletion_confirmed(&mut self, key: &Key, deleted_uid: &str) -> ObjectChange {
        let cached = self.get(key)?.metadata();
        if cached.uid() != deleted_uid {
            return None;
        }

        if let Some(written) = cached.revision()
            && written > self.latest_revision
        {
            self.deleted_writes.insert(key.clone(), written);
        }
        self.remove(key)
    }

    /// Applies a complete list at this revision. Removes objects that we wrote earlier and that the
    /// list does not contain: they were deleted again.
    pub(crate) fn relisted(&mut self, revision: u64) -> Vec<ObjectChange> {
        self.latest_revision = self.latest_revision.max(revision);
        self.deleted_writes = std::mem::take(&mut self.deleted_writes)
            .into_iter()
            .filter(|(_, written)| *written > revision)
            .collect();

        let written = |key: &Key| self.objects.get(key).and_then(Entry::revision);
        let is_older = |key: &&Key| written(key).is_none_or(|written| written <= revision);
        let deleted: Vec<Key> = self
            .pending_writes
            .iter()
            .filter(is_older)
            .cloned()
            .collect();
        deleted.iter().map(|key| self.remove(key)).collect()
    }

    fn read<'a>(&self, entry: &'a Entry) -> &'a dyn SharedObject {
        entry.read(&|key| self.unpacked.lock().add_read(key))
    }

    /// Stores an entry without changing the indexes, and returns the previous one.
    fn store(&mut self, key: &Key, entry: Entry) -> Option<Entry> {
        let is_unpacked = entry.is_unpacked();
        let old = self.objects.insert(key.clone(), entry);
        if is_unpacked && !old.as_ref().is_some_and(Entry::is_unpacked) {
            self.unpacked.lock().add_changed(key);
        }
        old
    }

    fn insert(&mut self, key: &Key, entry: Entry) -> ObjectChange {
        // Unpack first, so that `store` counts the copy.
        let new = entry.object();
        let old = self.store(key, entry.clone());
        self.update_indexes(key, old.as_ref().map(Entry::object), Some(new));
        Some((old, Some(entry)))
    }

    fn remove(&mut self, key: &Key) -> ObjectChange {
        self.pending_writes.remove(key);
        let old = self.objects.remove(key)?;
        self.update_indexes(key, Some(old.object()), None);
        Some((Some(old), None))
    }

    fn update_indexes(
        &mut self,
        key: &Key,
        old: Option<&dyn SharedObject>,
        new: Option<&dyn SharedObject>,
    ) {
        let old_owner = old.map(controller_uid);
        let new_owner = new.map(controller_uid);
        if old_owner != new_owner {
            replace(
                &mut self.by_owner,
                old_owner.map(uid_of),
                new_owner.map(uid_of),
                key,
            );
        }

        let old_node = old.and_then(node);
        let new_node = new.and_then(node);
        if old_node != new_node {
            replace(
                &mut self.by_node,
                old_node.map(Arc::from),
                new_node.map(Arc::from),
                key,
            );
        }

        for target in old.into_iter().flat_map(references) {
            self.by_reference.remove(&(target, key.clone()));
        }
        for target in new.into_iter().flat_map(references) {
            self.by_reference.insert((target, key.clone()));
        }

        self.update_selector_index(key, old, new);

        let old_labels = old.and_then(labels);
        let new_labels = new.and_then(labels);
        if old_labels == new_labels {
            return;
        }
        for (name, value) in old_labels.into_iter().flatten() {
            self.by_label
                .remove(&(label_hash(name, value), key.clone()));
        }
        for (name, value) in new_labels.into_iter().flatten() {
            self.by_label.insert((label_hash(name, value), key.clone()));
        }
    }
}

/// Replaces the entry of an object in an index.
fn replace<I: Ord + Clone>(
    index: &mut OrdSet<(I, Key)>,
    old: Option<I>,
    new: Option<I>,
    key: &Key,
) {
    if let Some(old) = old {
        index.remove(&(old, key.clone()));
    }
    if let Some(new) = new {
        index.insert((new, key.clone()));
    }
}

/// Returns the uid of the object's controller.
fn controller_uid(object: &dyn SharedObject) -> Option<&str> {
    object
        .metadata()
        .controller()
        .map(|owner| owner.uid.as_str())
}

fn labels(object: &dyn SharedObject) -> Option<&Labels> {
    object.metadata().labels.as_ref()
}

fn uid_of(owner: Option<&str>) -> Option<Uid> {
    owner.map(Uid::from)
}

/// Returns the node that a pod or VolumeAttachment belongs to.
fn node(object: &dyn SharedObject) -> Option<&str> {
    let object = object.as_any();
    match object.downcast_ref::<Pod>() {
        Some(pod) => node_name(pod),
        None => object
            .downcast_ref::<VolumeAttachment>()
            .map(|attachment| &*attachment.spec.node_name),
    }
}

/// Returns the keys by which [`Table::referring_to`] finds an object.
fn references(object: &dyn SharedObject) -> Vec<Key> {
    let object = object.as_any();
    if let Some(volume) = object.downcast_ref::<PersistentVolume>() {
        let mut keys = Vec::new();
        keys.extend(claim_key(volume));
        keys.extend(unique_name(volume).map(Key::cluster));
        return keys;
    }

    let Some(pod) = object.downcast_ref::<Pod>() else {
        return Vec::new();
    };
    let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
    let names =
        pod_device_claims(pod).flat_map(|usage| usage.claim.into_iter().chain(usage.template));
    let mut keys: Vec<Key> = names
        .map(|name| resource_claim_reference(namespace, name))
        .collect();
    keys.extend(pod_claim_keys(pod));
    keys
}

/// Returns the key by which pods refer to a ResourceClaim or a ResourceClaimTemplate. Its prefix
/// keeps it apart from the keys of PersistentVolumeClaims.
pub fn resource_claim_reference(namespace: &str, name: &str) -> Key {
    Key::new(namespace, format!("resourceclaims/{name}"))
}

/// Returns the hash of a label. Hashes can collide, so callers must check the objects they find.
fn label_hash(name: &str, value: &str) -> u64 {
    BuildHasherDefault::<DefaultHasher>::default().hash_one((name, value))
}

#[cfg(test)]
mod tests;
