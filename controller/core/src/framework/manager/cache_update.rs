//! Changes of the cache, and the keys that they affect.

use std::sync::Arc;

use api_typed::object::TypedObject;
use client_core::clock::MonotonicTime;
use client_core::compact_meta::CompactMeta;
use client_core::packed_object::Packed;
use client_core::reflector::CacheChange;
use client_core::transform::without_managed_fields;
use jiff::Timestamp;

use super::{ControllerIndex, ControllerManager};
use crate::framework::api_resources::ApiResources;
use crate::framework::cache::{Cache, CacheSnapshot, Key, ObjectChange, Table};
use crate::framework::heartbeats::HeartbeatPoll;
use crate::framework::watches::{Change, ChangeKind, MetadataChange, ObjectSummary};
use crate::framework::write::{RestMapping, WriteTarget};

/// Changes the cache, and collects the affected keys.
pub struct CacheUpdate<'m> {
    manager: &'m ControllerManager,
    snapshot: &'m mut Arc<CacheSnapshot>,
    now: Timestamp,
    keys: Vec<(ControllerIndex, Key)>,
}

// === impl CacheUpdate ===

impl<'m> CacheUpdate<'m> {
    pub(super) fn new(
        manager: &'m ControllerManager,
        snapshot: &'m mut Arc<CacheSnapshot>,
        now: Timestamp,
    ) -> Self {
        Self { manager, snapshot, now, keys: Vec::new() }
    }

    pub(super) fn into_keys(self) -> Vec<(ControllerIndex, Key)> {
        self.keys
    }

    /// Applies a change that an informer reports.
    pub fn apply<K: TypedObject>(&mut self, change: CacheChange<K>) {
        match change {
            CacheChange::Applied { new, .. } => self.update_table(|table| table.applied(new)),
            CacheChange::Deleted { last } => self.update_table::<K>(|table| table.deleted(&last)),
            CacheChange::Synced => Arc::make_mut(self.snapshot).update(Table::<K>::listed),
            CacheChange::Relisted { resource_version } => {
                let revision = resource_version.parse().unwrap_or(0);
                let deleted =
                    Arc::make_mut(self.snapshot).update(|table: &mut Table<K>| table.relisted(revision));
                deleted.into_iter().for_each(|change| self.object_changed(change));
            }
        }
    }

    /// Applies a change that an informer of packed objects reports.
    pub fn apply_packed<K: TypedObject, P: Packed<K>>(&mut self, change: CacheChange<P>) {
        match change {
            CacheChange::Applied { new, .. } => {
                Arc::make_mut(self.snapshot).add_packed_kind::<K>();
                self.update_table::<K>(|table| table.applied_packed(new));
            }
            CacheChange::Deleted { last } => self.update_table::<K>(|table| table.deleted(&last.unpack())),
            CacheChange::Synced => self.apply::<K>(CacheChange::Synced),
            CacheChange::Relisted { resource_version } => {
                self.apply::<K>(CacheChange::Relisted { resource_version });
            }
        }
    }

    /// Forgets all objects of a custom resource. If it `is_served`, the cache is incomplete until its informer is synced.
    pub fn reset<K: TypedObject>(&mut self, is_served: bool) {
        Arc::make_mut(self.snapshot).update(|table: &mut Table<K>| table.reset(is_served));
    }

    /// Applies a change that a metadata informer reports.
    pub fn apply_metadata(&mut self, resource: &RestMapping, change: CacheChange<CompactMeta>) {
        match change {
            CacheChange::Applied { new, old } => {
                let kind = if old.is_none() { ChangeKind::Created } else { ChangeKind::Updated };
                self.metadata_changed(resource, &(&*new).into(), kind);
            }
            CacheChange::Deleted { last } => {
                self.metadata_changed(resource, &(&*last).into(), ChangeKind::Deleted);
            }
            CacheChange::Synced | CacheChange::Relisted { .. } => {}
        }
    }

    /// Applies the response to a controller's own write. Responses that are no objects are ignored, and those of kinds
    /// that no controller watches.
    pub fn apply_response(&mut self, write: &WriteTarget, response: &[u8]) {
        let Some(kind) = self.manager.watches.of_resource(&write.resource) else { return };
        if let Ok(document) = std::str::from_utf8(response) {
            kind.apply_response(self, write, &without_managed_fields(document));
        }
    }

    pub(super) fn apply_object_response<K: TypedObject>(&mut self, write: &WriteTarget, document: &str) {
        // The response to a deletion can be a Status, which has no uid.
        let Ok(object) = K::from_json(document) else { return };
        let Some(uid) = object.metadata().uid.clone() else { return };
        if self.manager.watches.of::<K>().is_some_and(|watches| !watches.is_watched(&object)) {
            return;
        }
        self.update_table(|table| {
            if write.is_deletion && !object.is_terminating() {
                table.deletion_confirmed(&Key::of_meta(object.metadata()), &uid)
            } else {
                table.written(Arc::new(object))
            }
        });
    }

    /// Applies a watch event, with an object in JSON.
    #[cfg(test)]
    pub(crate) fn apply_document(&mut self, resource: &RestMapping, document: &str, is_deleted: bool) {
        if let Some(kind) = self.manager.watches.of_resource(resource) {
            kind.apply_document(self, document, is_deleted);
        }
    }

    /// Stores the result of API discovery.
    pub fn set_api_resources(&mut self, resources: ApiResources) {
        let previous = Arc::make_mut(self.snapshot).set_resources(resources);
        for (index, keys) in &self.manager.watches.api_resources {
            let Some(controller) = self.manager.controllers.get(*index) else { continue };
            let keys = keys(&Cache::new(self.snapshot, &controller.readable), &previous);
            self.keys.extend(keys.into_iter().map(|key| (*index, key)));
        }
    }

    /// Passes on the result of a poll for the heartbeats of nodes. The first one must follow the sync of the informers.
    pub fn observe_heartbeats(&mut self, poll: &HeartbeatPoll, at: MonotonicTime) {
        for (index, keys) in &self.manager.watches.heartbeats {
            self.keys.extend(keys(poll, at).into_iter().map(|key| (*index, key)));
        }
    }

    /// Marks the list of served resources as incomplete, until the next [`CacheUpdate::set_api_resources`].
    pub fn set_api_resources_outdated(&mut self, reason: &str) {
        Arc::make_mut(self.snapshot).set_resources_failure(reason);
    }

    fn update_table<K: TypedObject>(&mut self, change: impl FnOnce(&mut Table<K>) -> ObjectChange<K>) {
        let change = Arc::make_mut(self.snapshot).update(change);
        self.object_changed(change);
    }

    fn object_changed<K: TypedObject>(&mut self, change: ObjectChange<K>) {
        let Some((old, new)) = change else { return };
        let (old, new) = (old.as_ref(), new.as_ref());
        let Some(object) = new.or(old) else { return };
        let Some(watches) = self.manager.watches.of::<K>() else { return };
        // For a kind of which not all objects are watched, a metadata informer reports the changes.
        if super::watched_kinds::WatchedKind::selector(watches).is_none() {
            let resource = RestMapping::of::<K>();
            let is_same = old.zip(new).is_some_and(|(old, new)| old.uid() == new.uid());
            if let Some(new) = new {
                let kind = if is_same { ChangeKind::Updated } else { ChangeKind::Created };
                self.metadata_changed(&resource, &new.metadata().into(), kind);
            }
            if let Some(old) = old.filter(|_| !is_same) {
                self.metadata_changed(&resource, &old.metadata().into(), ChangeKind::Deleted);
            }
        }
        for watch in &watches.0 {
            let Some(controller) = self.manager.controllers.get(watch.controller) else { continue };
            let cache = Cache::new(self.snapshot, &controller.readable);
            let keys = watch.keys(&Change { cache, object, old, new, now: self.now });
            self.keys.extend(keys.into_iter().map(|key| (watch.controller, key)));
        }
    }

    fn metadata_changed(&mut self, resource: &RestMapping, object: &ObjectSummary<'_>, kind: ChangeKind) {
        if kind != ChangeKind::Updated {
            let is_created = kind == ChangeKind::Created;
            Arc::make_mut(self.snapshot).count_change(resource, object.namespace, is_created);
        }
        for (index, keys) in &self.manager.watches.metadata {
            let Some(controller) = self.manager.controllers.get(*index) else { continue };
            let cache = Cache::new(self.snapshot, &controller.readable);
            let keys = keys(&MetadataChange { cache, resource, object, kind });
            self.keys.extend(keys.into_iter().map(|key| (*index, key)));
        }
    }
}
