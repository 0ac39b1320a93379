//! Objects of caches, and the changes that caches report.
//!
//! Caches hold `dyn CacheObject`, so that their code is compiled once and not for each kind. All objects of one cache
//! have the same [`ObjectType`].

use std::any::{Any, TypeId, type_name};
use std::borrow::Cow;
use std::fmt;
use std::sync::Arc;

use api_typed::json::FromJson;
use api_typed::object::{Object, ObjectKey};

use super::AnyIndexer;

/// Object that can be cached.
pub trait CacheObject: Any + Send + Sync {
    /// Returns the namespace (empty for cluster-scoped objects) and the name.
    fn identity(&self) -> ObjectKey;

    /// Returns the resource version, or an empty string.
    fn version(&self) -> Cow<'_, str>;

    /// Whether both are versions of the same object. False if the object was deleted and re-created.
    fn is_same_object(&self, other: &dyn CacheObject) -> bool;

    /// Removes the managed fields, which no cache needs.
    fn strip_managed_fields(&mut self) {}

    /// Frees a copy that only speeds up the first read. The objects of a list are too many to keep theirs.
    fn drop_decoded_copy(&mut self) {}

    /// Replaces parts of the object by equal ones that the cache already has, before it is stored under `key`.
    fn share_with_cache(&mut self, _key: &ObjectKey, _cache: &AnyIndexer) {}
}

/// Shared object of any type.
pub type AnyObject = Arc<dyn CacheObject>;

/// Type of the objects of a cache, as a value.
#[derive(Clone, Copy, Debug)]
pub struct ObjectType {
    id: TypeId,
    decode: fn(&str) -> Result<AnyObject, serde_json::Error>,
}

/// Change of the cache.
#[derive(Debug)]
pub enum CacheChange<T: ?Sized> {
    /// The object is new or changed.
    Applied {
        /// New state.
        new: Arc<T>,
        /// Previous state, if any. If another object had the same name, it was reported as deleted before.
        old: Option<Arc<T>>,
    },
    /// The object was deleted.
    Deleted {
        /// Last known state.
        last: Arc<T>,
    },
    /// The first list is complete. Reported once.
    Synced,
    /// A later list is complete. Objects that are as old as the list and were not reported no longer exist.
    Relisted {
        /// Resource version of the collection.
        resource_version: String,
    },
}

/// Change of a cache of any type.
pub type AnyCacheChange = CacheChange<dyn CacheObject>;

// === impl CacheObject ===

impl<T: Object> CacheObject for T {
    fn identity(&self) -> ObjectKey {
        ObjectKey::of_meta(self.metadata())
    }

    fn version(&self) -> Cow<'_, str> {
        Cow::Borrowed(self.metadata().resource_version())
    }

    fn is_same_object(&self, other: &dyn CacheObject) -> bool {
        self.metadata().uid() == other.typed::<Self>().metadata().uid()
    }

    fn strip_managed_fields(&mut self) {
        self.metadata_mut().managed_fields = None;
    }
}

impl dyn CacheObject {
    /// Returns the object if it has the type `T`.
    pub fn downcast_ref<T: Any>(&self) -> Option<&T> {
        (self as &dyn Any).downcast_ref()
    }

    /// Returns the object for changes if it has the type `T`.
    pub fn downcast_mut<T: Any>(&mut self) -> Option<&mut T> {
        (self as &mut dyn Any).downcast_mut()
    }

    /// Returns the shared object if it has the type `T`.
    pub fn downcast<T: Any + Send + Sync>(self: Arc<Self>) -> Option<Arc<T>> {
        (self as Arc<dyn Any + Send + Sync>).downcast().ok()
    }

    /// Returns an object of a cache whose type is known to be `T`.
    ///
    /// # Panics
    /// If the object has another type.
    pub fn typed<T: Any>(&self) -> &T {
        let Some(object) = self.downcast_ref() else {
            wrong_type(type_name::<T>())
        };
        object
    }

    /// Like [`Self::typed`], for a shared object.
    pub fn into_typed<T: Any + Send + Sync>(self: Arc<Self>) -> Arc<T> {
        let Some(object) = self.downcast() else {
            wrong_type(type_name::<T>())
        };
        object
    }
}

impl fmt::Debug for dyn CacheObject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}@{}", self.identity(), self.version())
    }
}

/// Reports a cached object that does not have the `expected` type. If it were skipped, it would count as deleted.
///
/// # Panics
/// Always.
#[cold]
#[expect(
    clippy::panic,
    reason = "caches are found by the type of their objects"
)]
pub fn wrong_type(expected: &str) -> ! {
    panic!("cached object is not of type {expected}")
}

// === impl ObjectType ===

impl ObjectType {
    /// Returns the value for the type `T`.
    pub fn of<T: CacheObject + FromJson>() -> Self {
        Self {
            id: TypeId::of::<T>(),
            decode: |json| Ok(Arc::new(T::from_json(json)?)),
        }
    }

    /// Returns the ID of the type.
    pub fn id(&self) -> TypeId {
        self.id
    }

    /// Decodes an object. It is not shared yet, so [`Arc::get_mut`] can change it.
    ///
    /// # Errors
    /// See [`FromJson::from_json`].
    pub fn decode(&self, json: &str) -> Result<AnyObject, serde_json::Error> {
        (self.decode)(json)
    }
}

// === impl CacheChange ===

impl<T: ?Sized> CacheChange<T> {
    fn map<U: ?Sized>(self, convert: fn(Arc<T>) -> Arc<U>) -> CacheChange<U> {
        match self {
            Self::Applied { new, old } => CacheChange::Applied {
                new: convert(new),
                old: old.map(convert),
            },
            Self::Deleted { last } => CacheChange::Deleted {
                last: convert(last),
            },
            Self::Synced => CacheChange::Synced,
            Self::Relisted { resource_version } => CacheChange::Relisted { resource_version },
        }
    }
}

impl<T: CacheObject> CacheChange<T> {
    /// Returns the change without the type of its objects.
    pub fn into_any(self) -> AnyCacheChange {
        self.map::<dyn CacheObject>(|object| object)
    }
}

impl AnyCacheChange {
    /// Returns the change of a cache whose type is known to be `T`.
    ///
    /// # Panics
    /// If the objects have another type.
    pub fn into_typed<T: Any + Send + Sync>(self) -> CacheChange<T> {
        self.map(<dyn CacheObject>::into_typed)
    }
}

impl<T: ?Sized> Clone for CacheChange<T> {
    fn clone(&self) -> Self {
        match self {
            Self::Applied { new, old } => Self::Applied {
                new: Arc::clone(new),
                old: old.clone(),
            },
            Self::Deleted { last } => Self::Deleted {
                last: Arc::clone(last),
            },
            Self::Synced => Self::Synced,
            Self::Relisted { resource_version } => Self::Relisted {
                resource_version: resource_version.clone(),
            },
        }
    }
}
