//! Decoded objects that consecutive answers share, so that each decodes only what has changed.

use std::any::{Any, TypeId};
use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use store_core::StoredValue;

use super::Decoded;

/// Maximum size of the JSON of all objects. Further objects are decoded for each answer. Decoded objects are larger
/// than their JSON, and aggregates are not counted: there is one of each type, with at most one copy of the cluster.
const MAX_BYTES: usize = 64 << 20;

/// Address and length of a stored value, and the type that it is decoded to. Snapshots share the memory of unchanged
/// values, and an address is not reused while its value is held.
pub(super) type Identity = (usize, usize, TypeId);

/// Cache for the answers of all users, from any snapshots. It changes no answer: a [`View`](super::View) authorizes a
/// read, and charges for its work, before it looks here.
#[derive(Default)]
pub struct ObjectCache(Mutex<Entries>);

#[derive(Default)]
struct Entries {
    objects: BTreeMap<Identity, Entry<(StoredValue, Decoded)>>,
    /// Size of the JSON of `objects`.
    bytes: usize,
    /// Values that are made from many objects, and that their user updates.
    aggregates: BTreeMap<TypeId, Entry<Box<dyn Any + Send>>>,
}

struct Entry<T> {
    value: T,
    /// Whether it was used since the last eviction.
    is_used: bool,
}

pub(super) fn identity<T: Any>(json: &StoredValue) -> Identity {
    (json.address(), json.len(), TypeId::of::<T>())
}

// === impl ObjectCache ===

impl ObjectCache {
    /// Removes what was not used since the last call. Returns whether anything remains.
    pub fn evict_unused(&self) -> bool {
        let Entries {
            objects,
            bytes,
            aggregates,
        } = &mut *self.0.lock();
        objects.retain(|_, entry| std::mem::take(&mut entry.is_used));
        aggregates.retain(|_, entry| std::mem::take(&mut entry.is_used));
        *bytes = objects.keys().map(|(_, length, _)| length).sum();
        !objects.is_empty() || !aggregates.is_empty()
    }

    /// Returns the result of `decode`, which must depend only on `json` and on its type.
    pub(super) fn get_or_decode<T: Any + Send + Sync, E>(
        &self,
        json: &StoredValue,
        decode: impl FnOnce() -> Result<T, E>,
    ) -> Result<Arc<T>, E> {
        let id = identity::<T>(json);
        if let Some(object) = self.get(id).and_then(|object| object.downcast().ok()) {
            return Ok(object);
        }
        let object = Arc::new(decode()?);
        self.insert(id, json, object.clone());
        Ok(object)
    }

    /// Removes the aggregate of a type. It was computed for another snapshot and another user.
    pub(crate) fn take<T: Any>(&self) -> Option<T> {
        let entry = self.0.lock().aggregates.remove(&TypeId::of::<T>())?;
        entry.value.downcast().ok().map(|value| *value)
    }

    /// Stores an aggregate for the next answer.
    pub(crate) fn put<T: Any + Send>(&self, value: T) {
        let entry: Entry<Box<dyn Any + Send>> = Entry {
            value: Box::new(value),
            is_used: true,
        };
        // It is freed after the mutex is released.
        let _replaced = self.0.lock().aggregates.insert(TypeId::of::<T>(), entry);
    }

    fn get(&self, id: Identity) -> Option<Decoded> {
        let mut entries = self.0.lock();
        let entry = entries.objects.get_mut(&id)?;
        entry.is_used = true;
        Some(Arc::clone(&entry.value.1))
    }

    fn insert(&self, id: Identity, json: &StoredValue, object: Decoded) {
        let mut entries = self.0.lock();
        if entries.bytes + json.len() <= MAX_BYTES {
            entries.bytes += json.len();
            entries.objects.insert(
                id,
                Entry {
                    value: (json.clone(), object),
                    is_used: true,
                },
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn value(json: impl Into<bytes::Bytes>) -> StoredValue {
        StoredValue::from(json.into())
    }

    fn decode(cache: &ObjectCache, json: &StoredValue, result: u8) -> u8 {
        *cache.get_or_decode(json, || Ok::<_, ()>(result)).unwrap()
    }

    #[test]
    fn entries_stay_while_they_are_used() {
        let cache = ObjectCache::default();
        let used = value("a");
        let unused = value("b");
        assert_eq!(
            [decode(&cache, &used, 1), decode(&cache, &unused, 2)],
            [1, 2]
        );
        for _ in 0..2 {
            assert!(cache.evict_unused());
            assert_eq!(decode(&cache, &used, 3), 1);
        }
        assert_eq!(decode(&cache, &unused, 4), 4);
        cache.put("aggregate");
        assert_eq!([cache.evict_unused(), cache.evict_unused()], [true, false]);
    }

    #[test]
    fn size_is_bounded() {
        let cache = ObjectCache::default();
        let small = value("a");
        decode(&cache, &value(vec![0; MAX_BYTES]), 1);
        assert_eq!(
            [decode(&cache, &small, 2), decode(&cache, &small, 3)],
            [2, 3]
        );
    }
}
