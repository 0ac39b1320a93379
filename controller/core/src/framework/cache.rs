//! Cache of the objects that the controllers watch.
//!
//! [`CacheSnapshot`] never changes: a change creates another version that shares nearly all memory
//! with it. So controllers reconcile at the same time, each on its own snapshot, without a lock.
//!
//! Tables do not know the type of their objects, so that they are compiled once and not for each
//! kind. [`Cache`] restores the type when a controller reads.

mod entry;
mod kind;
mod table;

use std::any::TypeId;
use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use api::selector::LabelSelector;
pub use api_typed::object::ObjectKey as Key;
use api_typed::object::TypedObject;
use imbl::OrdMap;
use jiff::Timestamp;

pub(crate) use self::entry::{Entry, SharedObject};
pub use self::kind::CachedKind;
pub use self::table::resource_claim_reference;
pub(crate) use self::table::{ObjectChange, Table};
use crate::framework::api_resources::ApiResources;
use crate::framework::selector::Labels;
use crate::framework::write::RestMapping;

/// Objects at one time, by kind. Cloning is cheap.
#[derive(Clone, Default)]
pub struct CacheSnapshot {
    /// A [`Table`] for each type.
    tables: BTreeMap<TypeId, Arc<Table>>,
    /// Number of objects by resource and namespace, also of resources without a table.
    counts: OrdMap<(String, Arc<str>), usize>,
    /// Resources that the API server serves.
    resources: Arc<ApiResources>,
    /// Kinds whose tables have packed objects. Only appended to.
    packed_kinds: Vec<TypeId>,
}

/// Number of objects that reads have unpacked so far, for each packed kind.
pub(crate) struct UnpackCounts(Vec<usize>);

/// Kinds that a controller has declared in its watches.
#[derive(Clone, Debug, Default)]
pub struct ReadableKinds {
    /// Name of the controller.
    pub controller: &'static str,
    /// Types of the declared kinds.
    pub types: BTreeSet<TypeId>,
}

/// Cache as one controller sees it.
///
/// Only kinds of the controller's watches may be read: other tables could be empty. Tests and debug
/// builds check this.
#[derive(Clone, Copy)]
pub struct Cache<'a> {
    snapshot: &'a CacheSnapshot,
    readable: &'a ReadableKinds,
    /// Number of objects that were returned in lists.
    listed: Option<&'a Cell<usize>>,
}

/// Iterator over objects. It is boxed, so that the code that walks a table is not compiled again
/// for each caller.
type Objects<'a, 'q> = Box<dyn Iterator<Item = &'a dyn SharedObject> + 'q>;

/// Returns the keys of a set that are in a namespace.
pub fn keys_in_namespace<'a>(
    keys: &'a BTreeSet<Key>,
    namespace: &'a str,
) -> impl Iterator<Item = &'a Key> {
    keys.range(Key::new(namespace, "")..)
        .take_while(move |key| &*key.namespace == namespace)
}

// === impl CacheSnapshot ===

impl CacheSnapshot {
    fn table(&self, kind: TypeId) -> Option<&Table> {
        self.tables.get(&kind).map(Arc::as_ref)
    }

    /// Returns the table of a kind for changes.
    pub(crate) fn table_mut(&mut self, kind: TypeId) -> &mut Table {
        Arc::make_mut(self.tables.entry(kind).or_default())
    }

    /// Records that the table of a kind has packed objects, so that their unpacked copies are
    /// limited.
    pub(crate) fn add_packed_kind(&mut self, kind: TypeId) {
        if !self.packed_kinds.contains(&kind) {
            self.packed_kinds.push(kind);
        }
    }

    /// Returns how many objects have been unpacked so far, for [`Self::make_room_since`].
    pub(crate) fn unpack_counts(&self) -> UnpackCounts {
        let tables = self.packed_kinds.iter().map(|kind| self.table(*kind));
        UnpackCounts(
            tables
                .map(|table| table.map_or(0, |table| table.unpacked.lock().reads()))
                .collect(),
        )
    }

    /// Raises the limits, so that the objects unpacked since `before` stay unpacked for a while.
    /// Returns whether there are such objects; the caller should then call
    /// [`Self::limit_unpacked`].
    pub(crate) fn make_room_since(&self, before: &UnpackCounts, now: Timestamp) -> bool {
        let mut has_unpacked = false;
        for (kind, before) in self.packed_kinds.iter().zip(&before.0) {
            let Some(table) = self.table(*kind) else {
                continue;
            };
            let mut unpacked = table.unpacked.lock();
            let count = unpacked.reads().wrapping_sub(*before);
            unpacked.make_room(count, now);
            has_unpacked |= count > 0;
        }
        has_unpacked
    }

    /// Drops the oldest unpacked copies of each kind that has too many.
    pub(crate) fn limit_unpacked(self: &mut Arc<Self>, now: Timestamp) {
        for index in 0..self.packed_kinds.len() {
            let kind = self.packed_kinds[index];
            let Some(table) = self.table(kind) else {
                continue;
            };
            let excess = table.unpacked.lock().take_excess(table.count(), now);
            if !excess.is_empty() {
                Arc::make_mut(self).table_mut(kind).drop_copies(excess);
            }
        }
    }

    /// Adds a created object to the number of objects, or subtracts a deleted one.
    pub fn count_change(&mut self, resource: &RestMapping, namespace: &str, is_created: bool) {
        let key = (resource.to_string(), Arc::from(namespace));
        let count = self.counts.get(&key).copied().unwrap_or(0);
        let count = if is_created {
            count + 1
        } else {
            count.saturating_sub(1)
        };

        if count == 0 {
            self.counts.remove(&key);
        } else {
            self.counts.insert(key, count);
        }
    }

    /// Stores the resources that the API server serves, and returns the previous ones. Objects of
    /// resources that are not served any more no longer count.
    pub fn set_resources(&mut self, resources: ApiResources) -> Arc<ApiResources> {
        if resources.failure.is_none() {
            let served: BTreeSet<String> = resources
                .by_kind
                .values()
                .map(ToString::to_string)
                .collect();
            let removed: Vec<_> = self
                .counts
                .keys()
                .filter(|(resource, _)| !served.contains(resource))
                .cloned()
                .collect();
            for key in removed {
                self.counts.remove(&key);
            }
        }

        std::mem::replace(&mut self.resources, Arc::new(resources))
    }

    /// Marks the list of served resources as incomplete.
    pub fn set_resources_failure(&mut self, reason: &str) {
        Arc::make_mut(&mut self.resources).failure = Some(reason.to_owned());
    }
}

// === impl Cache ===

impl<'a> Cache<'a> {
    /// Returns the view of a controller.
    pub fn new(snapshot: &'a CacheSnapshot, readable: &'a ReadableKinds) -> Self {
        Self {
            snapshot,
            readable,
            listed: None,
        }
    }

    /// Returns a view that adds the number of objects which it returns in lists to `listed`.
    pub(crate) fn counting(self, listed: &'a Cell<usize>) -> Self {
        Self {
            listed: Some(listed),
            ..self
        }
    }

    fn list<'q>(
        &self,
        objects: Option<impl IntoIterator<Item = &'a dyn SharedObject> + 'q>,
    ) -> Objects<'a, 'q>
    where
        'a: 'q,
    {
        let Some(objects) = objects else {
            return Box::new(std::iter::empty());
        };

        let listed = self.listed;
        Box::new(objects.into_iter().inspect(move |_| {
            if let Some(listed) = listed {
                listed.set(listed.get() + 1);
            }
        }))
    }

    fn table<K: TypedObject>(&self) -> Option<&'a Table> {
        debug_assert!(
            self.readable.types.contains(&TypeId::of::<K>()),
            "{} reads {}, but does not watch it: add w.reads::<{}>() to its watches",
            self.readable.controller,
            K::plural(&()),
            K::kind(&()),
        );
        self.snapshot.table(TypeId::of::<K>())
    }

    /// Whether objects of a custom resource are missing, because it is served but has not been
    /// listed yet.
    pub fn is_listing<K: TypedObject>(&self) -> bool {
        self.table::<K>().is_some_and(Table::is_listing)
    }

    /// Returns an object by key.
    pub fn get<K: TypedObject>(&self, key: &Key) -> Option<&'a Arc<K>> {
        self.table::<K>()?.get(key).map(typed)
    }

    /// Returns an object by namespace and name. The namespace is empty for cluster-scoped objects.
    pub fn named<K: TypedObject>(&self, namespace: &str, name: &str) -> Option<&'a Arc<K>> {
        self.get(&Key::new(namespace, name))
    }

    /// Returns all objects of a kind, ordered by namespace and name.
    pub fn all<K: TypedObject>(&self) -> impl Iterator<Item = &'a Arc<K>> + use<'a, K> {
        self.list(self.table::<K>().map(Table::iter)).map(typed)
    }

    /// Returns the objects of a namespace, ordered by name.
    pub fn in_namespace<K: TypedObject>(
        &self,
        namespace: &str,
    ) -> impl Iterator<Item = &'a Arc<K>> + use<'a, K> {
        self.list(self.table::<K>().map(|table| table.in_namespace(namespace)))
            .map(typed)
    }

    /// Returns the objects that the controller with this uid owns.
    pub fn owned_by<K: TypedObject>(
        &self,
        owner: &str,
    ) -> impl Iterator<Item = &'a Arc<K>> + use<'a, K> {
        self.list(self.table::<K>().map(|table| table.owned_by(owner)))
            .map(typed)
    }

    /// Returns the objects that an owner controls, and the orphans that its selector may select.
    pub fn claimable<K: TypedObject>(&self, owner: &impl TypedObject) -> Vec<Arc<K>> {
        let Some(table) = self.table::<K>() else {
            return Vec::new();
        };
        let objects = table
            .owned_by(owner.uid())
            .chain(table.adoptable_by(owner.namespace(), owner));
        self.list(Some(objects)).map(typed).cloned().collect()
    }

    /// Returns the objects that belong to a node, for example its pods.
    pub fn on_node<K: TypedObject>(
        &self,
        node: &str,
    ) -> impl Iterator<Item = &'a Arc<K>> + use<'a, K> {
        self.list(self.table::<K>().map(|table| table.on_node(node)))
            .map(typed)
    }

    /// Returns the objects that refer to a key: pods to their claims, volumes to their claim and to
    /// their unique name.
    pub fn referring_to<K: TypedObject>(
        &self,
        target: &Key,
    ) -> impl Iterator<Item = &'a Arc<K>> + use<'a, K> {
        self.list(self.table::<K>().map(|table| table.referring_to(target)))
            .map(typed)
    }

    /// Returns the objects of a namespace that have a label with this value.
    pub fn labeled<'q, K: TypedObject>(
        &self,
        namespace: &str,
        name: &'q str,
        value: &'q str,
    ) -> impl Iterator<Item = &'a Arc<K>> + use<'a, 'q, K>
    where
        'a: 'q,
    {
        self.list(
            self.table::<K>()
                .map(|table| table.labeled(namespace, name, value)),
        )
        .map(typed)
    }

    /// Returns the objects of a namespace that have all of these labels, ordered by name.
    pub fn with_labels<K: TypedObject>(&self, namespace: &str, labels: &Labels) -> Vec<&'a Arc<K>> {
        let labels = labels
            .iter()
            .map(|(name, value)| (name.as_str(), value.as_str()));
        let objects = self
            .table::<K>()
            .map(|table| table.with_rarest_label(namespace, &mut labels.clone()));
        let has_labels = |object: &&Arc<K>| {
            labels
                .clone()
                .all(|(name, value)| object.label(name) == Some(value))
        };
        self.list(objects).map(typed).filter(has_labels).collect()
    }

    /// Returns the objects of a namespace that a selector selects, ordered by name.
    pub fn selected<K: TypedObject>(
        &self,
        namespace: &str,
        selector: &LabelSelector,
    ) -> Vec<&'a Arc<K>> {
        let objects = self
            .table::<K>()
            .map(|table| table.with_rarest_label(namespace, &mut selector.required_labels()));
        self.list(objects)
            .filter(|object| selector.matches(&object.metadata().labels))
            .map(typed)
            .collect()
    }

    /// Returns the Services, workloads or PodDisruptionBudgets whose selector may select an object,
    /// ordered by name. The caller must check the selectors.
    pub fn selecting<K: TypedObject>(&self, object: &impl TypedObject) -> Vec<&'a Arc<K>> {
        let labels = object.metadata().labels.as_ref();
        let objects = self
            .table::<K>()
            .map(|table| table.selecting(object.namespace(), labels));
        self.list(objects).map(typed).collect()
    }

    /// Returns the number of objects of a resource in a namespace. Every served resource is
    /// counted, in all its versions.
    pub fn count(&self, resource: &RestMapping, namespace: &str) -> usize {
        self.snapshot
            .counts
            .get(&(resource.to_string(), Arc::from(namespace)))
            .copied()
            .unwrap_or(0)
    }

    /// Returns the resources that the API server serves.
    pub fn resources(&self) -> &'a ApiResources {
        &self.snapshot.resources
    }
}

fn typed<K: TypedObject>(object: &dyn SharedObject) -> &Arc<K> {
    object.typed()
}

#[test]
fn keys_of_other_namespaces_are_left_out() {
    let keys = BTreeSet::from([Key::new("a", "x"), Key::new("b", "x"), Key::new("bb", "x")]);
    assert_eq!(
        Vec::from_iter(keys_in_namespace(&keys, "b")),
        [&Key::new("b", "x")]
    );
}
