//! Watches of all controllers by kind.

use std::any::TypeId;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use api::registry::ResourceRegistry;
use api_typed::object::TypedObject;
use client_core::clock::MonotonicTime;
use jiff::Timestamp;

use super::ControllerIndex;
use crate::framework::api_resources::ApiResources;
use crate::framework::cache::{Cache, CachedKind, Key, SharedObject};
use crate::framework::controller::Controller;
use crate::framework::heartbeats::HeartbeatPoll;
use crate::framework::watches::{
    Change, ChangeHandler, FieldSelector, MetadataChange, Restriction, Watches,
};
use crate::framework::write::RestMapping;

/// Watches of all controllers.
#[derive(Default)]
pub(super) struct WatchedKinds {
    /// In the order in which they were first declared.
    pub(super) kinds: Vec<WatchedKind>,
    /// Positions in `kinds`.
    positions: BTreeMap<TypeId, usize>,
    pub(super) metadata: Vec<(ControllerIndex, MetadataHandler)>,
    pub(super) api_resources: Vec<(ControllerIndex, ResourcesHandler)>,
    pub(super) heartbeats: Vec<(ControllerIndex, HeartbeatHandler)>,
}

type KeysOfChange = Box<dyn Fn(&AnyChange) -> Vec<Key> + Send + Sync>;
type Condition = Box<dyn Fn(&AnyChange) -> bool + Send + Sync>;
type Selects = Box<dyn Fn(&dyn SharedObject) -> bool + Send + Sync>;
type MetadataHandler = Box<dyn Fn(&MetadataChange) -> Vec<Key> + Send + Sync>;
type HeartbeatHandler = Box<dyn Fn(&HeartbeatPoll, MonotonicTime) -> Vec<Key> + Send + Sync>;
type ResourcesHandler = Box<dyn Fn(&Cache, &ApiResources) -> Vec<Key> + Send + Sync>;

/// Kind that controllers watch. It needs an informer, whose changes must be passed to
/// [`CacheUpdate::apply_any`](super::CacheUpdate::apply_any).
pub struct WatchedKind {
    kind: CachedKind,
    resource: RestMapping,
    pub(super) watches: Vec<KindWatch>,
}

/// Watch of one controller.
pub(super) struct KindWatch {
    pub(super) controller: ControllerIndex,
    /// `None` if the controller only reads the kind.
    keys: Option<KeysOfChange>,
    when: Option<Condition>,
    field: Option<(FieldSelector, Selects)>,
}

/// [`Change`] of an object of any kind.
pub(super) struct AnyChange<'a> {
    pub(super) cache: Cache<'a>,
    pub(super) object: &'a dyn SharedObject,
    pub(super) old: Option<&'a dyn SharedObject>,
    pub(super) new: Option<&'a dyn SharedObject>,
    pub(super) now: Timestamp,
}

/// Adds the watches of one controller.
struct ControllerWatches<'k, C> {
    kinds: &'k mut WatchedKinds,
    controller: &'k Arc<C>,
    index: ControllerIndex,
}

// === impl WatchedKinds ===

impl WatchedKinds {
    /// Adds the watches of a controller, and returns the types that it may read.
    pub(super) fn add<C: Controller>(
        &mut self,
        controller: &Arc<C>,
        index: ControllerIndex,
    ) -> BTreeSet<TypeId> {
        C::watches(&mut ControllerWatches {
            kinds: self,
            controller,
            index,
        });
        self.types_of(index)
    }

    /// Returns the watches of a kind.
    pub(super) fn get(&self, kind: TypeId) -> Option<&WatchedKind> {
        self.kinds.get(*self.positions.get(&kind)?)
    }

    /// Returns the kind of a resource, in any version.
    pub(super) fn of_resource(&self, resource: &RestMapping) -> Option<&WatchedKind> {
        self.kinds.iter().find(|kind| {
            kind.resource.plural == resource.plural && kind.resource.group == resource.group
        })
    }

    fn types_of(&self, controller: ControllerIndex) -> BTreeSet<TypeId> {
        let is_watched = |kind: &&WatchedKind| {
            kind.watches
                .iter()
                .any(|watch| watch.controller == controller)
        };
        self.kinds
            .iter()
            .filter(is_watched)
            .map(|watched| watched.kind.id)
            .collect()
    }

    fn add_watch(
        &mut self,
        kind: CachedKind,
        controller: ControllerIndex,
        keys: Option<KeysOfChange>,
    ) {
        let position = *self.positions.entry(kind.id).or_insert_with(|| {
            self.kinds.push(WatchedKind {
                kind,
                resource: kind.resource(),
                watches: Vec::new(),
            });
            self.kinds.len() - 1
        });

        self.kinds[position].watches.push(KindWatch {
            controller,
            keys,
            when: None,
            field: None,
        });
    }

    fn last_watch(&mut self, kind: TypeId) -> Option<&mut KindWatch> {
        self.kinds
            .get_mut(*self.positions.get(&kind)?)?
            .watches
            .last_mut()
    }
}

// === impl WatchedKind ===

impl WatchedKind {
    /// Returns the kind, with decoded objects.
    pub fn kind(&self) -> CachedKind {
        self.kind
    }

    /// Returns the resource of the kind.
    pub fn resource(&self) -> &RestMapping {
        &self.resource
    }

    /// Returns the selector of the watched objects, or `None` if all objects are watched. With a
    /// selector, as for resources that no controller watches, a metadata informer must report the
    /// changes of all objects.
    pub fn selector(&self) -> Option<FieldSelector> {
        let mut selectors = self
            .watches
            .iter()
            .map(|watch| watch.field.as_ref().map(|(selector, _)| *selector));

        // One informer serves all watches, so it can only use a selector that they all share.
        let first = selectors.next().flatten()?;
        if selectors.all(|selector| selector == Some(first)) {
            Some(first)
        } else {
            None
        }
    }

    /// Whether the kind is a custom resource. All its objects are watched whenever it is served.
    /// Before its informer starts and after it has stopped,
    /// [`CacheUpdate::reset`](super::CacheUpdate::reset) must be called.
    pub fn is_custom(&self) -> bool {
        ResourceRegistry::builtin()
            .by_type(&self.resource.api_version(), &self.resource.kind)
            .is_none()
    }

    /// Returns whether the informer of the kind receives the object.
    pub(super) fn is_watched(&self, object: &dyn SharedObject) -> bool {
        self.selector().is_none() || self.watches.iter().all(|watch| watch.selects(object))
    }
}

// === impl KindWatch ===

impl KindWatch {
    fn selects(&self, object: &dyn SharedObject) -> bool {
        self.field
            .as_ref()
            .is_none_or(|(_, selects)| selects(object))
    }

    /// Returns the keys to reconcile after a change.
    pub(super) fn keys(&self, change: &AnyChange) -> Vec<Key> {
        if !self.selects(change.object) {
            return Vec::new();
        }
        if let Some(condition) = &self.when
            && !condition(change)
        {
            return Vec::new();
        }

        match &self.keys {
            Some(keys) => keys(change),
            None => Vec::new(),
        }
    }
}

// === impl AnyChange ===

impl<'a> AnyChange<'a> {
    fn typed<K: TypedObject>(&self) -> Change<'a, K> {
        Change {
            cache: self.cache,
            object: self.object.typed(),
            old: self.old.map(<dyn SharedObject>::typed),
            new: self.new.map(<dyn SharedObject>::typed),
            now: self.now,
        }
    }
}

// === impl ControllerWatches ===

impl<C: Controller> Watches<C> for ControllerWatches<'_, C> {
    fn all_metadata(&mut self, keys: fn(&C, &MetadataChange) -> Vec<Key>) -> &mut Self {
        let controller = Arc::clone(self.controller);
        self.kinds.metadata.push((
            self.index,
            Box::new(move |change| keys(&controller, change)),
        ));
        self
    }

    fn api_resources(&mut self, keys: fn(&C, &Cache, &ApiResources) -> Vec<Key>) -> &mut Self {
        let controller = Arc::clone(self.controller);
        let keys = move |cache: &Cache, previous: &ApiResources| keys(&controller, cache, previous);
        self.kinds.api_resources.push((self.index, Box::new(keys)));
        self
    }

    fn heartbeats(&mut self, keys: fn(&C, &HeartbeatPoll, MonotonicTime) -> Vec<Key>) -> &mut Self {
        let controller = Arc::clone(self.controller);
        self.kinds.heartbeats.push((
            self.index,
            Box::new(move |poll, at| keys(&controller, poll, at)),
        ));
        self
    }

    fn add_watch<K: TypedObject>(&mut self, keys: Option<ChangeHandler<C, K>>) {
        let controller = Arc::clone(self.controller);
        let keys = keys.map(|keys| -> KeysOfChange {
            Box::new(move |change| keys(&controller, &change.typed()))
        });
        self.kinds
            .add_watch(CachedKind::decoded::<K>(), self.index, keys);
    }

    fn restrict_last_watch<K: TypedObject>(&mut self, restriction: Restriction<K>) {
        let Some(last) = self.kinds.last_watch(TypeId::of::<K>()) else {
            return;
        };

        match restriction {
            Restriction::When(condition) => {
                last.when = Some(Box::new(move |change| condition(&change.typed())))
            }
            Restriction::Field(selector, field) => {
                let selects: Selects =
                    Box::new(move |object| field(object.typed::<K>()) == selector.value);
                last.field = Some((selector, selects));
            }
        }
    }
}
