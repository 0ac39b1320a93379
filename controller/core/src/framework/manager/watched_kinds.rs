//! Watches of all controllers by kind.

use std::any::{Any, TypeId};
use std::collections::{BTreeMap, BTreeSet};
use std::marker::PhantomData;
use std::sync::Arc;

use api::registry::ResourceRegistry;
use api_typed::object::TypedObject;
use client_core::clock::MonotonicTime;
#[cfg(test)]
use client_core::reflector::CacheChange;

use super::{CacheUpdate, ControllerIndex};
use crate::framework::api_resources::ApiResources;
use crate::framework::cache::{Cache, Key};
use crate::framework::controller::{Controller, ControllerList, Registry};
use crate::framework::heartbeats::HeartbeatPoll;
use crate::framework::settings::ControllerSettings;
use crate::framework::watches::{Change, ChangeHandler, FieldSelector, MetadataChange, Restriction, Watches};
use crate::framework::write::{RestMapping, WriteTarget};

/// Starts informers. The crate that has an API client implements it.
pub trait InformerStarter {
    /// Watches a kind: all its objects, or those that the selector selects. Each change must be passed to
    /// [`CacheUpdate::apply`], or to [`CacheUpdate::apply_packed`].
    fn start<K: TypedObject>(&mut self, selector: Option<FieldSelector>);

    /// Watches all objects of a custom resource whenever it is served. Before an informer starts and after it has
    /// stopped, [`CacheUpdate::reset`] must be called.
    fn start_when_served<K: TypedObject>(&mut self);
}

/// Watches of all controllers.
#[derive(Default)]
pub(super) struct WatchedKinds {
    kinds: BTreeMap<TypeId, Box<dyn WatchedKind>>,
    pub(super) metadata: Vec<(ControllerIndex, MetadataHandler)>,
    pub(super) api_resources: Vec<(ControllerIndex, ResourcesHandler)>,
    pub(super) heartbeats: Vec<(ControllerIndex, HeartbeatHandler)>,
}

type KeysOfChange<K> = Box<dyn Fn(&Change<K>) -> Vec<Key> + Send + Sync>;
type SelectedField<K> = (FieldSelector, fn(&K) -> &str);
type MetadataHandler = Box<dyn Fn(&MetadataChange) -> Vec<Key> + Send + Sync>;
type HeartbeatHandler = Box<dyn Fn(&HeartbeatPoll, MonotonicTime) -> Vec<Key> + Send + Sync>;
type ResourcesHandler = Box<dyn Fn(&Cache, &ApiResources) -> Vec<Key> + Send + Sync>;

/// Watches of one kind, whatever its type is.
pub(super) trait WatchedKind: Any + Send + Sync {
    /// Returns the resource of the kind.
    fn resource(&self) -> RestMapping;
    /// Returns the selector of the watched objects, or `None` if all objects are watched.
    fn selector(&self) -> Option<FieldSelector>;
    /// Applies the response to a write, an object in JSON.
    fn apply_response(&self, update: &mut CacheUpdate, write: &WriteTarget, document: &str);
    /// Applies a watch event, with an object in JSON.
    #[cfg(test)]
    fn apply_document(&self, update: &mut CacheUpdate, document: &str, is_deleted: bool);
}

/// Watches of the kind `K`.
pub(super) struct KindWatches<K>(pub(super) Vec<KindWatch<K>>);

/// Watch of one controller.
pub(super) struct KindWatch<K> {
    pub(super) controller: ControllerIndex,
    /// `None` if the controller only reads the kind.
    keys: Option<KeysOfChange<K>>,
    when: Option<fn(&Change<K>) -> bool>,
    field: Option<SelectedField<K>>,
}

/// Adds the watches of one controller.
struct ControllerWatches<'k, C> {
    kinds: &'k mut WatchedKinds,
    controller: &'k Arc<C>,
    index: ControllerIndex,
    /// Kinds that the controller watches.
    types: BTreeSet<TypeId>,
}

// === impl WatchedKinds ===

impl WatchedKinds {
    /// Adds the watches of a controller, and returns the types that it may read.
    pub(super) fn add<C: Controller>(
        &mut self,
        controller: &Arc<C>,
        index: ControllerIndex,
    ) -> BTreeSet<TypeId> {
        let mut watches = ControllerWatches { kinds: self, controller, index, types: BTreeSet::new() };
        C::watches(&mut watches);
        watches.types
    }

    /// Returns the watches of a kind.
    pub(super) fn of<K: TypedObject>(&self) -> Option<&KindWatches<K>> {
        let kind: &dyn Any = &**self.kinds.get(&TypeId::of::<K>())?;
        kind.downcast_ref()
    }

    /// Returns the kind of a resource, in any version.
    pub(super) fn of_resource(&self, resource: &RestMapping) -> Option<&dyn WatchedKind> {
        let is_same = |kind: &&dyn WatchedKind| {
            let known = kind.resource();
            known.plural == resource.plural && known.group == resource.group
        };
        self.kinds.values().map(|kind| &**kind).find(is_same)
    }

    #[cfg(test)]
    pub(super) fn resources(&self, types: &BTreeSet<TypeId>) -> Vec<RestMapping> {
        types.iter().map(|id| self.kinds[id].resource()).collect()
    }

    #[cfg(test)]
    pub(super) fn named(&self, plural: &str) -> Option<&dyn WatchedKind> {
        self.kinds.values().map(|kind| &**kind).find(|kind| kind.resource().plural == plural)
    }

    /// See [`super::ControllerManager::start_informers`].
    pub(super) fn start_informers<L: ControllerList, S: InformerStarter>(
        &self,
        starter: &mut S,
    ) -> Vec<RestMapping> {
        let mut started = StartedInformers { kinds: self, starter, types: BTreeSet::new() };
        L::register(&mut started);
        let complete = self.kinds.values().filter(|kind| kind.selector().is_none());
        complete.map(|kind| kind.resource()).collect()
    }
}

// === impl KindWatches ===

impl<K: TypedObject> KindWatches<K> {
    /// Returns whether the informer of the kind receives the object.
    pub(super) fn is_watched(&self, object: &K) -> bool {
        self.selector().is_none() || self.0.iter().all(|watch| watch.selects(object))
    }
}

impl<K: TypedObject> WatchedKind for KindWatches<K> {
    fn resource(&self) -> RestMapping {
        RestMapping::of::<K>()
    }

    fn selector(&self) -> Option<FieldSelector> {
        let (first, _) = self.0.first()?.field?;
        self.0.iter().all(|watch| watch.field.is_some_and(|(selector, _)| selector == first)).then_some(first)
    }

    fn apply_response(&self, update: &mut CacheUpdate, write: &WriteTarget, document: &str) {
        update.apply_object_response::<K>(write, document);
    }

    #[cfg(test)]
    fn apply_document(&self, update: &mut CacheUpdate, document: &str, is_deleted: bool) {
        fn change<T>(object: T, is_deleted: bool) -> CacheChange<T> {
            let new = Arc::new(object);
            if is_deleted {
                CacheChange::Deleted { last: new }
            } else {
                CacheChange::Applied { new, old: None }
            }
        }
        let object = K::from_json(document).unwrap();
        if !self.is_watched(&object) {
            return;
        }
        // As in production, cached pods do not have all fields.
        match (&object as &dyn Any).downcast_ref::<k8s_openapi::api::core::v1::Pod>() {
            Some(pod) => {
                update.apply_packed(change(client_core::packed_pod::PackedPod::from(pod.clone()), is_deleted))
            }
            None => update.apply(change(object, is_deleted)),
        }
    }
}

// === impl KindWatch ===

impl<K: TypedObject> KindWatch<K> {
    fn selects(&self, object: &K) -> bool {
        self.field.is_none_or(|(selector, field)| field(object) == selector.value)
    }

    /// Returns the keys to reconcile after a change.
    pub(super) fn keys(&self, change: &Change<K>) -> Vec<Key> {
        let concerns = self.selects(change.object) && self.when.is_none_or(|when| when(change));
        self.keys.as_ref().filter(|_| concerns).map(|keys| keys(change)).unwrap_or_default()
    }
}

// === impl ControllerWatches ===

impl<C: Controller> Watches<C> for ControllerWatches<'_, C> {
    fn all_metadata(&mut self, keys: fn(&C, &MetadataChange) -> Vec<Key>) -> &mut Self {
        let controller = Arc::clone(self.controller);
        self.kinds.metadata.push((self.index, Box::new(move |change| keys(&controller, change))));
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
        self.kinds.heartbeats.push((self.index, Box::new(move |poll, at| keys(&controller, poll, at))));
        self
    }

    fn add_watch<K: TypedObject>(&mut self, keys: Option<ChangeHandler<C, K>>) {
        self.types.insert(TypeId::of::<K>());
        let controller = Arc::clone(self.controller);
        let keys = keys.map(|keys| -> KeysOfChange<K> { Box::new(move |change| keys(&controller, change)) });
        let watch = KindWatch { controller: self.index, keys, when: None, field: None };
        if let Some(KindWatches(watches)) = self.watches_of::<K>() {
            watches.push(watch);
        }
    }

    fn restrict_last_watch<K: TypedObject>(&mut self, restriction: Restriction<K>) {
        let Some(last) = self.watches_of::<K>().and_then(|watches| watches.0.last_mut()) else { return };
        match restriction {
            Restriction::When(condition) => last.when = Some(condition),
            Restriction::Field(selector, field) => last.field = Some((selector, field)),
        }
    }
}

impl<C> ControllerWatches<'_, C> {
    fn watches_of<K: TypedObject>(&mut self) -> Option<&mut KindWatches<K>> {
        let new = || -> Box<dyn WatchedKind> { Box::new(KindWatches::<K>(Vec::new())) };
        let kind: &mut dyn Any = &mut **self.kinds.kinds.entry(TypeId::of::<K>()).or_insert_with(new);
        kind.downcast_mut()
    }
}

/// Starts one informer for each kind. The registry is asked again for the controllers' watches, because only there
/// the types of the kinds are known.
struct StartedInformers<'k, S> {
    kinds: &'k WatchedKinds,
    starter: &'k mut S,
    types: BTreeSet<TypeId>,
}

/// [`StartedInformers`] for one controller.
struct InformersOf<'k, 's, S, C> {
    started: &'s mut StartedInformers<'k, S>,
    controller: PhantomData<C>,
}

impl<S: InformerStarter> Registry for StartedInformers<'_, S> {
    fn add<C: Controller>(&mut self, _: impl FnOnce(&ControllerSettings) -> C) {
        C::watches(&mut InformersOf { started: self, controller: PhantomData });
    }
}

impl<S: InformerStarter, C> Watches<C> for InformersOf<'_, '_, S, C> {
    fn all_metadata(&mut self, _: fn(&C, &MetadataChange) -> Vec<Key>) -> &mut Self {
        self
    }

    fn api_resources(&mut self, _: fn(&C, &Cache, &ApiResources) -> Vec<Key>) -> &mut Self {
        self
    }

    fn heartbeats(&mut self, _: fn(&C, &HeartbeatPoll, MonotonicTime) -> Vec<Key>) -> &mut Self {
        self
    }

    fn add_watch<K: TypedObject>(&mut self, _: Option<ChangeHandler<C, K>>) {
        let StartedInformers { kinds, starter, types } = &mut *self.started;
        if !types.insert(TypeId::of::<K>()) {
            return;
        }
        match ResourceRegistry::builtin().by_type(&K::api_version(&()), &K::kind(&())) {
            Some(_) => starter.start::<K>(kinds.of::<K>().and_then(KindWatches::selector)),
            None => starter.start_when_served::<K>(),
        }
    }

    fn restrict_last_watch<K: TypedObject>(&mut self, _: Restriction<K>) {}
}
