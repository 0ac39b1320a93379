//! Changes of the cache, and the keys that they affect.

use std::sync::Arc;

use api_typed::object::{Object as _, TypedObject};
use client_core::clock::MonotonicTime;
use client_core::compact_meta::CompactMeta;
use client_core::reflector::{AnyCacheChange, CacheChange};
use client_core::transform::without_managed_fields;
use jiff::Timestamp;

use super::watched_kinds::AnyChange;
use super::{ControllerIndex, ControllerManager};
use crate::framework::api_resources::ApiResources;
use crate::framework::cache::{Cache, CacheSnapshot, CachedKind, Entry, Key, ObjectChange, Table};
use crate::framework::heartbeats::HeartbeatPoll;
use crate::framework::watches::{ChangeKind, MetadataChange, ObjectSummary};
use crate::framework::write::{RestMapping, WriteTarget};

/// Changes the cache, and collects the affected keys.
pub struct CacheUpdate<'m> {
    pub(super) manager: &'m ControllerManager,
    pub(super) snapshot: &'m mut Arc<CacheSnapshot>,
    pub(super) now: Timestamp,
    pub(super) keys: Vec<(ControllerIndex, Key)>,
}

// === impl CacheUpdate ===

impl CacheUpdate<'_> {
    /// Applies a change that an informer reports.
    pub fn apply<K: TypedObject>(&mut self, change: CacheChange<K>) {
        self.apply_any(&CachedKind::decoded::<K>(), change.into_any());
    }

    /// Applies a change that an informer of [`CachedKind::object_type`] reports.
    pub fn apply_any(&mut self, kind: &CachedKind, change: AnyCacheChange) {
        match change {
            CacheChange::Applied { new, .. } => {
                if kind.is_packed() {
                    Arc::make_mut(self.snapshot).add_packed_kind(kind.id);
                }
                let change = self.table(kind).applied(kind.entry(new));
                self.object_changed(kind, change);
            }
            CacheChange::Deleted { last } => {
                let change = self.table(kind).deleted(kind.entry(last).metadata());
                self.object_changed(kind, change);
            }
            CacheChange::Synced => self.table(kind).listed(),
            CacheChange::Relisted { resource_version } => {
                let revision = resource_version.parse().unwrap_or(0);
                for deleted in self.table(kind).relisted(revision) {
                    self.object_changed(kind, deleted);
                }
            }
        }
    }

    /// Forgets all objects of a custom resource. If it `is_served`, the cache is incomplete until
    /// its informer is synced.
    pub fn reset(&mut self, kind: &CachedKind, is_served: bool) {
        self.table(kind).reset(is_served);
    }

    /// Applies a change that a metadata informer reports.
    pub fn apply_metadata(&mut self, resource: &RestMapping, change: CacheChange<CompactMeta>) {
        match change {
            CacheChange::Applied { new, old } => {
                let kind = if old.is_none() {
                    ChangeKind::Created
                } else {
                    ChangeKind::Updated
                };
                self.metadata_changed(resource, &(&*new).into(), kind);
            }
            CacheChange::Deleted { last } => {
                self.metadata_changed(resource, &(&*last).into(), ChangeKind::Deleted);
            }
            CacheChange::Synced | CacheChange::Relisted { .. } => {}
        }
    }

    /// Applies the response to a controller's own write. Ignores a response that is not an object,
    /// or whose kind no controller watches.
    pub fn apply_response(&mut self, write: &WriteTarget, response: &[u8]) {
        let Some(watched) = self.manager.watches.of_resource(&write.resource) else {
            return;
        };
        let Ok(document) = std::str::from_utf8(response) else {
            return;
        };
        let kind = watched.kind();
        let Ok(object) = kind.object_type().decode(&without_managed_fields(document)) else {
            return;
        };

        let entry = kind.entry(object);
        let metadata = entry.metadata();
        // The response to a deletion can be a Status, which has no uid.
        let Some(uid) = &metadata.uid else { return };
        if !watched.is_watched(entry.object()) {
            return;
        }

        let change = if write.is_deletion && !metadata.is_terminating() {
            self.table(&kind).deletion_confirmed(&metadata.key(), uid)
        } else {
            self.table(&kind).written(entry)
        };
        self.object_changed(&kind, change);
    }

    /// Stores the result of API discovery.
    pub fn set_api_resources(&mut self, resources: ApiResources) {
        let previous = Arc::make_mut(self.snapshot).set_resources(resources);
        for (index, keys) in &self.manager.watches.api_resources {
            let Some(controller) = self.manager.controllers.get(*index) else {
                continue;
            };
            let keys = keys(&Cache::new(self.snapshot, &controller.readable), &previous);
            self.keys.extend(keys.into_iter().map(|key| (*index, key)));
        }
    }

    /// Passes on the result of a poll for the heartbeats of nodes. The first one must follow the
    /// sync of the informers.
    pub fn observe_heartbeats(&mut self, poll: &HeartbeatPoll, at: MonotonicTime) {
        for (index, keys) in &self.manager.watches.heartbeats {
            self.keys
                .extend(keys(poll, at).into_iter().map(|key| (*index, key)));
        }
    }

    /// Marks the list of served resources as incomplete, until the next
    /// [`CacheUpdate::set_api_resources`].
    pub fn set_api_resources_outdated(&mut self, reason: &str) {
        Arc::make_mut(self.snapshot).set_resources_failure(reason);
    }

    fn table(&mut self, kind: &CachedKind) -> &mut Table {
        Arc::make_mut(self.snapshot).table_mut(kind.id)
    }

    fn object_changed(&mut self, kind: &CachedKind, change: ObjectChange) {
        let Some((old, new)) = change else { return };
        let old = old.as_ref().map(Entry::object);
        let new = new.as_ref().map(Entry::object);
        let Some(object) = new.or(old) else { return };
        let Some(watched) = self.manager.watches.get(kind.id) else {
            return;
        };

        // For a kind of which not all objects are watched, a metadata informer reports the changes.
        if watched.selector().is_none() {
            let resource = watched.resource();
            // An object with another uid counts as a creation and a deletion.
            let is_same = match (old, new) {
                (Some(old), Some(new)) => old.metadata().uid() == new.metadata().uid(),
                _ => false,
            };
            if let Some(new) = new {
                let kind = if is_same {
                    ChangeKind::Updated
                } else {
                    ChangeKind::Created
                };
                self.metadata_changed(resource, &new.metadata().into(), kind);
            }
            if !is_same && let Some(old) = old {
                self.metadata_changed(resource, &old.metadata().into(), ChangeKind::Deleted);
            }
        }

        for watch in &watched.watches {
            let Some(controller) = self.manager.controllers.get(watch.controller) else {
                continue;
            };
            let cache = Cache::new(self.snapshot, &controller.readable);
            let keys = watch.keys(&AnyChange {
                cache,
                object,
                old,
                new,
                now: self.now,
            });
            self.keys
                .extend(keys.into_iter().map(|key| (watch.controller, key)));
        }
    }

    fn metadata_changed(
        &mut self,
        resource: &RestMapping,
        object: &ObjectSummary<'_>,
        kind: ChangeKind,
    ) {
        if kind != ChangeKind::Updated {
            let is_created = kind == ChangeKind::Created;
            Arc::make_mut(self.snapshot).count_change(resource, object.namespace, is_created);
        }

        for (index, keys) in &self.manager.watches.metadata {
            let Some(controller) = self.manager.controllers.get(*index) else {
                continue;
            };
            let cache = Cache::new(self.snapshot, &controller.readable);
            let keys = keys(&MetadataChange {
                cache,
                resource,
                object,
                kind,
            });
            self.keys.extend(keys.into_iter().map(|key| (*index, key)));
        }
    }
}
