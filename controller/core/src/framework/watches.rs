//! Declares which changes concern a controller.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::marker::PhantomData;
use std::sync::Arc;

use api_typed::object::{Object as _, TypedObject};
use client_core::clock::MonotonicTime;
use client_core::compact_meta::CompactMeta;
use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};

use crate::framework::api_resources::ApiResources;
use crate::framework::cache::{Cache, Key};
use crate::framework::heartbeats::HeartbeatPoll;
use crate::framework::selector::Labels;
use crate::framework::write::RestMapping;

/// Change of an object. The cache contains it already.
pub struct Change<'a, K> {
    /// Cache after the change.
    pub cache: Cache<'a>,
    /// Latest state: the new state, or the last state of a deleted object.
    pub object: &'a Arc<K>,
    /// Previous state; `None` if the object was created.
    pub old: Option<&'a Arc<K>>,
    /// New state; `None` if the object was deleted.
    pub new: Option<&'a Arc<K>>,
    /// Current time.
    pub now: Timestamp,
}

/// Change of an object of any resource.
pub struct MetadataChange<'a> {
    /// Cache after the change.
    pub cache: Cache<'a>,
    /// Resource of the object.
    pub resource: &'a RestMapping,
    /// Metadata of the latest state.
    pub object: &'a ObjectSummary<'a>,
    /// What happened to the object.
    pub kind: ChangeKind,
}

/// What happened to an object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ChangeKind {
    /// It was created.
    Created,
    /// It was updated.
    Updated,
    /// It was deleted.
    Deleted,
}

/// Metadata that is known of every object.
#[derive(Clone, Debug)]
pub struct ObjectSummary<'a> {
    /// uid; may be empty.
    pub uid: Cow<'a, str>,
    /// Namespace; empty for a cluster-scoped object.
    pub namespace: &'a str,
    /// Name.
    pub name: &'a str,
    /// Revision.
    pub revision: u64,
    /// Whether it is being deleted.
    pub is_terminating: bool,
    /// Finalizers.
    pub finalizers: &'a [String],
    /// Owner references.
    pub owners: &'a [OwnerReference],
}

/// Watches of the controller `C`.
///
/// Every function returns the keys to reconcile after a change. It runs for each change in the
/// cluster, so it must be fast, and it may update the state of the controller. Keys usually name
/// objects of the kind that is reconciled.
pub trait Watches<C>: Sized {
    /// Reconciles the objects of kind `K` whenever they change.
    fn reconciles<K: TypedObject>(&mut self) -> Watch<'_, Self, C, K, K> {
        self.maps::<K>(|_, change| vec![Key::of_meta(change.object.metadata())])
            .reconciling()
    }

    /// Reconciles the keys that `keys` returns for a change of an object of kind `K`.
    fn maps<K: TypedObject>(
        &mut self,
        keys: impl Fn(&C, &Change<K>) -> Vec<Key> + Send + Sync + 'static,
    ) -> Watch<'_, Self, C, (), K> {
        self.add_watch::<K>(Some(Box::new(keys)));
        Watch {
            watches: self,
            kinds: PhantomData,
        }
    }

    /// Follows the metadata of every resource, also of those that are found at run time.
    fn all_metadata(&mut self, keys: fn(&C, &MetadataChange) -> Vec<Key>) -> &mut Self;

    /// Follows the list of served resources. `keys` receives the previous list.
    fn api_resources(&mut self, keys: fn(&C, &Cache, &ApiResources) -> Vec<Key>) -> &mut Self;

    /// Follows the heartbeats of nodes. `keys` receives the result and the time of each poll.
    fn heartbeats(&mut self, keys: fn(&C, &HeartbeatPoll, MonotonicTime) -> Vec<Key>) -> &mut Self;

    /// Adds a watch of a kind. Without `keys`, the kind is only read.
    fn add_watch<K: TypedObject>(&mut self, keys: Option<ChangeHandler<C, K>>);

    /// Changes the watch of `K` that was added last.
    fn restrict_last_watch<K: TypedObject>(&mut self, restriction: Restriction<K>);
}

/// Returns the keys to reconcile after a change.
pub type ChangeHandler<C, K> = Box<dyn Fn(&C, &Change<K>) -> Vec<Key> + Send + Sync>;

/// Restriction of a watch.
pub enum Restriction<K> {
    /// Changes that satisfy the condition.
    When(fn(&Change<K>) -> bool),
    /// Objects that the selector selects. The function returns the value of its field.
    Field(FieldSelector, fn(&K) -> &str),
}

/// Selects the objects in which a field has a value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FieldSelector {
    /// Path of the field, such as `metadata.name`.
    pub path: &'static str,
    /// Value of the field.
    pub value: &'static str,
}

/// Watch of kind `K` that was just declared, by a controller that reconciles objects of kind `O`.
/// Further watches can follow.
pub struct Watch<'w, W, C, O, K> {
    watches: &'w mut W,
    kinds: PhantomData<(C, O, K)>,
}

// === impl Watch ===

impl<'w, W: Watches<C>, C, O, K: TypedObject> Watch<'w, W, C, O, K> {
    fn reconciling(self) -> Watch<'w, W, C, K, K> {
        Watch {
            watches: self.watches,
            kinds: PhantomData,
        }
    }

    fn then<T: TypedObject>(self, keys: Option<ChangeHandler<C, T>>) -> Watch<'w, W, C, O, T> {
        self.watches.add_watch::<T>(keys);
        Watch {
            watches: self.watches,
            kinds: PhantomData,
        }
    }

    /// Ignores changes of `K` that do not satisfy the condition, for example heartbeats.
    pub fn when(self, condition: fn(&Change<K>) -> bool) -> Self {
        self.watches
            .restrict_last_watch::<K>(Restriction::When(condition));
        self
    }

    /// Watches only the objects of `K` with this name, in all namespaces.
    pub fn named(self, name: &'static str) -> Self {
        self.selected(
            FieldSelector {
                path: "metadata.name",
                value: name,
            },
            |object| object.name(),
        )
    }

    /// Watches only the objects of `K` that the selector selects. `field` returns the value of its
    /// field.
    pub fn selected(self, selector: FieldSelector, field: fn(&K) -> &str) -> Self {
        self.watches
            .restrict_last_watch::<K>(Restriction::Field(selector, field));
        self
    }

    /// Reconciles the keys that `keys` returns for a change of an object of kind `T`.
    pub fn maps<T: TypedObject>(
        self,
        keys: impl Fn(&C, &Change<T>) -> Vec<Key> + Send + Sync + 'static,
    ) -> Watch<'w, W, C, O, T> {
        self.then(Some(Box::new(keys)))
    }

    /// Reads objects of kind `T`, whose changes alone require no reconcile.
    pub fn reads<T: TypedObject>(self) -> Watch<'w, W, C, O, T> {
        self.then(None)
    }
}

impl<'w, W: Watches<C>, C: 'static, O: TypedObject, K: TypedObject> Watch<'w, W, C, O, K> {
    /// Reconciles the object that controls an object of kind `T` which has changed.
    pub fn owns<T: TypedObject>(self) -> Watch<'w, W, C, O, T> {
        self.maps(|_, change: &Change<T>| change.controllers::<O>())
    }

    /// Like [`Watch::owns`]. If the object has no controller, reconciles those that select it by
    /// its labels, because they will adopt it. `O` must be a kind that [`Cache::selecting`] finds.
    pub fn adopts<T: TypedObject>(
        self,
        selects: fn(&O, Option<&Labels>) -> bool,
    ) -> Watch<'w, W, C, O, T> {
        self.maps(move |_, change: &Change<T>| {
            let mut keys = change.controllers::<O>();
            if let Some(orphan) = change.new.filter(|new| new.controller().is_none()) {
                let labels = orphan.metadata().labels.as_ref();
                let owners = change.cache.selecting::<O>(orphan.as_ref()).into_iter();
                let adopters = owners.filter(|owner| selects(owner, labels));
                keys.extend(adopters.map(|owner| Key::of_meta(owner.metadata())));
            }
            keys
        })
    }
}

// === impl Change ===

impl<'a, K: TypedObject> Change<'a, K> {
    /// Returns the key of the object.
    pub fn key(&self) -> Key {
        Key::of_meta(self.object.metadata())
    }

    /// Returns the old state and the new state, as far as they exist.
    pub fn states(&self) -> impl Iterator<Item = &'a Arc<K>> + use<'a, K> {
        [self.old, self.new].into_iter().flatten()
    }

    /// Whether the object was created.
    pub fn is_created(&self) -> bool {
        self.old.is_none()
    }

    /// Whether the object was deleted.
    pub fn is_deleted(&self) -> bool {
        self.new.is_none()
    }

    /// Whether a part of the object differs between the old and the new state. A created or deleted
    /// object differs.
    pub fn differs<T: PartialEq>(&self, part: impl Fn(&'a K) -> T) -> bool {
        self.old.map(|old| part(old)) != self.new.map(|new| part(new))
    }

    /// Whether a condition is true for the new state, but was not for the old one.
    pub fn has_become(&self, condition: impl Fn(&K) -> bool) -> bool {
        self.new.is_some_and(|new| condition(new)) && !self.old.is_some_and(|old| condition(old))
    }

    /// Returns the objects of kind `O` whose selector may select the object now, or may have before
    /// the change.
    pub fn selecting<O: TypedObject>(&self) -> Vec<&'a Arc<O>> {
        let mut selecting = Vec::new();
        if let Some(old) = self.old
            && old.metadata().labels != self.object.metadata().labels
        {
            selecting = self.cache.selecting(old.as_ref());
        }
        selecting.extend(self.cache.selecting::<O>(self.object.as_ref()));
        selecting
    }

    /// Updates a set that has the keys of the objects which satisfy a condition.
    pub fn track(&self, keys: &mut BTreeSet<Key>, condition: impl Fn(&K) -> bool) {
        if self.new.is_some_and(|new| condition(new)) {
            keys.insert(self.key());
        } else if !keys.is_empty() {
            keys.remove(&self.key());
        }
    }

    /// Returns the keys of the old and the new controller of the object, if they are of kind `O`.
    fn controllers<O: TypedObject>(&self) -> Vec<Key> {
        let old = self.old.and_then(|old| old.controller());
        let new = self.new.and_then(|new| new.controller());
        // A controller that has not changed is only returned once.
        let new = new.filter(|new| old.is_none_or(|old| old.uid != new.uid));

        let mut keys = Vec::new();
        for owner in [old, new].into_iter().flatten() {
            let (group, _) = owner.api_version.split_once('/').unwrap_or_default();
            if owner.kind == O::kind(&()) && group == O::group(&()) {
                keys.push(Key::new(self.object.namespace(), owner.name.as_str()));
            }
        }
        keys
    }
}

// === impl ObjectSummary ===

impl<'a> From<&'a ObjectMeta> for ObjectSummary<'a> {
    fn from(meta: &'a ObjectMeta) -> Self {
        Self {
            uid: meta.uid().into(),
            namespace: meta.namespace(),
            name: meta.name(),
            revision: meta.revision().unwrap_or(0),
            is_terminating: meta.is_terminating(),
            finalizers: meta.finalizers.as_deref().unwrap_or_default(),
            owners: meta.owner_references.as_deref().unwrap_or_default(),
        }
    }
}

impl<'a> From<&'a CompactMeta> for ObjectSummary<'a> {
    fn from(meta: &'a CompactMeta) -> Self {
        let gc_meta = meta.gc_meta();
        Self {
            uid: meta.uid().to_string().into(),
            namespace: &meta.key().namespace,
            name: &meta.key().name,
            revision: meta.revision(),
            is_terminating: gc_meta.is_some_and(|gc_meta| gc_meta.deletion_timestamp.is_some()),
            finalizers: gc_meta
                .map(|gc_meta| &*gc_meta.finalizers)
                .unwrap_or_default(),
            owners: gc_meta.map(|gc_meta| &*gc_meta.owners).unwrap_or_default(),
        }
    }
}
