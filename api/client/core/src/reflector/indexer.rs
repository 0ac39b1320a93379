//! Objects of a cache: an ordered map with cheap snapshots and secondary indexes.

use std::marker::PhantomData;
use std::sync::Arc;

use api_typed::object::ObjectKey;
use imbl::OrdMap;

use super::{AnyObject, CacheObject};

/// Function that returns the values of an object in a secondary index.
pub type IndexFn<T> = fn(&T) -> Vec<Arc<str>>;

/// Objects of type `T` by key. A clone is a snapshot. It is cheap because it shares all data.
#[derive(derive_more::Debug)]
#[debug("{objects:?}")]
pub struct Indexer<T> {
    objects: AnyIndexer,
    object_type: PhantomData<fn() -> T>,
}

/// [`Indexer`] for objects of any one type.
#[derive(Clone, Default, derive_more::Debug)]
#[debug("{} objects at version {resource_version:?}", objects.len())]
pub struct AnyIndexer {
    objects: OrdMap<ObjectKey, AnyObject>,
    indexes: Vec<(Index, IndexEntries)>,
    resource_version: Arc<str>,
}

/// Definition of a secondary index.
#[derive(Clone)]
pub struct Index {
    name: &'static str,
    values: Arc<AnyIndexFn>,
}

type AnyIndexFn = dyn Fn(&dyn CacheObject) -> Vec<Arc<str>> + Send + Sync;

/// Objects of one index, by value and key.
type IndexEntries = OrdMap<(Arc<str>, ObjectKey), AnyObject>;

/// Iterator over objects. It is boxed, so that the code that walks the maps is not compiled again for each caller.
type Objects<'a> = Box<dyn Iterator<Item = &'a AnyObject> + Send + 'a>;

// === impl Indexer ===

impl<T> Default for Indexer<T> {
    fn default() -> Self {
        AnyIndexer::default().into_typed()
    }
}

impl<T> Clone for Indexer<T> {
    fn clone(&self) -> Self {
        self.objects.clone().into_typed()
    }
}

impl<T: CacheObject> FromIterator<T> for Indexer<T> {
    fn from_iter<I: IntoIterator<Item = T>>(objects: I) -> Self {
        let mut store = Self::default();
        for object in objects {
            store.insert(object.identity(), Arc::new(object));
        }
        store
    }
}

impl<T: CacheObject> Indexer<T> {
    /// Returns the object with this key.
    pub fn get(&self, key: &ObjectKey) -> Option<&T> {
        self.objects.get(key).map(typed)
    }

    /// Like [`Self::get`], for an object that outlives the snapshot.
    pub fn get_shared(&self, key: &ObjectKey) -> Option<Arc<T>> {
        self.objects.get(key).map(shared)
    }

    /// Returns the object with this namespace (empty for cluster-scoped objects) and name.
    pub fn get_by_name(&self, namespace: &str, name: &str) -> Option<&T> {
        self.get(&ObjectKey::new(namespace, name))
    }

    /// Returns all objects, ordered by namespace and name.
    pub fn iter(&self) -> impl Iterator<Item = &T> {
        self.objects.iter().map(typed)
    }

    /// Like [`Self::iter`], for objects that outlive the snapshot.
    pub fn iter_shared(&self) -> impl Iterator<Item = Arc<T>> {
        self.objects.iter().map(shared)
    }

    /// Returns the objects of one namespace.
    pub fn in_namespace<'a>(&'a self, namespace: &'a str) -> impl Iterator<Item = &'a T> {
        self.objects.in_namespace(namespace).map(typed)
    }

    /// Returns the objects with this value in the index of this name; none if the index does not exist.
    pub fn by_index<'a>(
        &'a self,
        index: &str,
        value: &'a str,
    ) -> impl Iterator<Item = &'a T> + use<'a, T> {
        self.objects.by_index(index, value).map(typed)
    }

    /// Like [`Self::by_index`], for objects that outlive the snapshot.
    pub fn by_index_shared(&self, index: &str, value: &str) -> Vec<Arc<T>> {
        self.objects.by_index(index, value).map(shared).collect()
    }

    /// Returns the number of objects.
    pub fn len(&self) -> usize {
        self.objects.len()
    }

    /// Whether there are no objects.
    pub fn is_empty(&self) -> bool {
        self.objects.is_empty()
    }

    /// Returns the resource version of the collection that the cache corresponds to.
    pub fn resource_version(&self) -> &str {
        self.objects.resource_version()
    }

    /// Inserts an object, and returns the one that it replaces.
    pub fn insert(&mut self, key: ObjectKey, object: Arc<T>) -> Option<Arc<T>> {
        self.objects
            .insert(key, object)
            .map(<dyn CacheObject>::into_typed)
    }

    /// Removes an object and returns it.
    pub fn remove(&mut self, key: &ObjectKey) -> Option<Arc<T>> {
        self.objects.remove(key).map(<dyn CacheObject>::into_typed)
    }

    /// Adds an index for existing and future objects. Does nothing if an index with this name exists.
    pub fn add_index(&mut self, name: &'static str, function: IndexFn<T>) {
        self.objects.add_index(Index::new(name, function));
    }
}

fn typed<T: CacheObject>(object: &AnyObject) -> &T {
    object.typed()
}

fn shared<T: CacheObject>(object: &AnyObject) -> Arc<T> {
    Arc::clone(object).into_typed()
}

// === impl Index ===

impl Index {
    /// Returns the definition of an index for objects of type `T`.
    pub fn new<T: CacheObject>(name: &'static str, function: IndexFn<T>) -> Self {
        Self {
            name,
            values: Arc::new(move |object: &dyn CacheObject| function(object.typed())),
        }
    }
}

// === impl AnyIndexer ===

impl AnyIndexer {
    /// Returns the typed form of a cache whose objects are known to be of type `T`. Otherwise its reads panic.
    pub fn into_typed<T>(self) -> Indexer<T> {
        Indexer {
            objects: self,
            object_type: PhantomData,
        }
    }

    /// Returns the object with this key.
    pub fn get(&self, key: &ObjectKey) -> Option<&AnyObject> {
        self.objects.get(key)
    }

    /// Returns all objects, ordered by namespace and name.
    pub fn iter(&self) -> Objects<'_> {
        Box::new(self.objects.values())
    }

    /// Returns all keys in order.
    pub(super) fn keys(&self) -> impl Iterator<Item = &ObjectKey> {
        self.objects.keys()
    }

    fn in_namespace<'a>(&'a self, namespace: &'a str) -> Objects<'a> {
        let entries = self.objects.range(ObjectKey::new(namespace, "")..);
        Box::new(
            entries
                .take_while(move |(key, _)| &*key.namespace == namespace)
                .map(|(_, object)| object),
        )
    }

    fn by_index<'a>(&'a self, name: &str, value: &'a str) -> Objects<'a> {
        let Some((_, entries)) = self.indexes.iter().find(|(index, _)| index.name == name) else {
            return Box::new(std::iter::empty());
        };
        let entries = entries.range((Arc::from(value), ObjectKey::new("", ""))..);
        Box::new(
            entries
                .take_while(move |((found, _), _)| found.as_ref() == value)
                .map(|(_, object)| object),
        )
    }

    /// Returns the number of objects.
    pub fn len(&self) -> usize {
        self.objects.len()
    }

    /// Whether there are no objects.
    pub fn is_empty(&self) -> bool {
        self.objects.is_empty()
    }

    /// Returns the resource version of the collection that the cache corresponds to.
    pub fn resource_version(&self) -> &str {
        &self.resource_version
    }

    /// Returns the stored key that equals `key`, or else `key` with the namespace string of a neighbor.
    pub(super) fn key_of(&self, mut key: ObjectKey) -> ObjectKey {
        let neighbor = self
            .objects
            .get_prev(&key)
            .or_else(|| self.objects.get_next(&key));
        match neighbor {
            Some((known, _)) if *known == key => return known.clone(),
            Some((near, _)) if near.namespace == key.namespace => {
                key.namespace = Arc::clone(&near.namespace)
            }
            _ => {}
        }
        key
    }

    /// Returns up to `count` objects before a key, and up to `count + 1` from that key on.
    pub(crate) fn around(&self, key: &ObjectKey, count: usize) -> impl Iterator<Item = &AnyObject> {
        let before = self.objects.range(..key.clone()).rev().take(count);
        let after = self.objects.range(key.clone()..).take(count + 1);
        before.chain(after).map(|(_, object)| object)
    }

    /// Inserts an object, and returns the one that it replaces.
    pub(crate) fn insert(&mut self, key: ObjectKey, object: AnyObject) -> Option<AnyObject> {
        let old = self.objects.insert(key.clone(), Arc::clone(&object));
        for (index, entries) in &mut self.indexes {
            let values = (index.values)(object.as_ref());
            if let Some(old) = &old {
                for stale in (index.values)(old.as_ref())
                    .into_iter()
                    .filter(|value| !values.contains(value))
                {
                    entries.remove(&(stale, key.clone()));
                }
            }
            for value in values {
                entries.insert((value, key.clone()), Arc::clone(&object));
            }
        }
        old
    }

    /// Removes an object and returns it.
    pub(super) fn remove(&mut self, key: &ObjectKey) -> Option<AnyObject> {
        let old = self.objects.remove(key)?;
        for (index, entries) in &mut self.indexes {
            for value in (index.values)(old.as_ref()) {
                entries.remove(&(value, key.clone()));
            }
        }
        Some(old)
    }

    /// Adds an index for existing and future objects. Does nothing if an index with this name exists.
    pub(super) fn add_index(&mut self, index: Index) {
        if self
            .indexes
            .iter()
            .any(|(known, _)| known.name == index.name)
        {
            return;
        }

        let mut entries = OrdMap::new();
        for (key, object) in &self.objects {
            for value in (index.values)(object.as_ref()) {
                entries.insert((value, key.clone()), Arc::clone(object));
            }
        }
        self.indexes.push((index, entries));
    }

    pub(super) fn set_resource_version(&mut self, version: &str) {
        if !version.is_empty() && *self.resource_version != *version {
            self.resource_version = Arc::from(version);
        }
    }
}
