//! Informers and their changes, with the type of the objects.

use std::marker::PhantomData;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use api_typed::object::ObjectKey;
use client_core::reflector::{
    AnyCacheChange, AnyIndexer, AnyObject, CacheChange, CacheObject, Index, IndexFn, Indexer,
};

use super::cache::{AnyChangeStream, AnyInformer};

/// Cache of objects that a list-watch updates. Clones share the cache.
#[derive(derive_more::Debug)]
#[debug("SharedInformer")]
pub struct SharedInformer<T> {
    pub(super) informer: AnyInformer,
    object_type: PhantomData<fn() -> T>,
}

/// Changes of a cache, starting with the existing objects. Read them quickly, for example into a work queue, because
/// unread changes stay in memory.
#[derive(Debug)]
pub struct ChangeStream<T> {
    changes: AnyChangeStream,
    object_type: PhantomData<fn() -> T>,
}

// === impl SharedInformer ===

impl<T> Clone for SharedInformer<T> {
    fn clone(&self) -> Self {
        Self {
            informer: self.informer.clone(),
            object_type: PhantomData,
        }
    }
}

impl<T: CacheObject> SharedInformer<T> {
    /// Wraps an informer whose objects are of type `T`.
    pub(super) fn new(informer: AnyInformer) -> Self {
        Self {
            informer,
            object_type: PhantomData,
        }
    }

    /// Returns a consistent snapshot of the objects. This is cheap.
    pub fn store(&self) -> Indexer<T> {
        self.informer.store().into_typed()
    }

    /// Returns one object, without a snapshot.
    pub fn find(&self, key: &ObjectKey) -> Option<Arc<T>> {
        self.informer.find(key).map(<dyn CacheObject>::into_typed)
    }

    /// Adds a secondary index (see [`Indexer::by_index`]). Does nothing if an index with this name exists.
    pub fn add_index(&self, name: &'static str, function: IndexFn<T>) {
        self.informer.add_index(Index::new(name, function));
    }

    /// Returns a stream with the existing objects, followed by all changes.
    pub fn subscribe(&self) -> ChangeStream<T> {
        ChangeStream {
            changes: self.informer.subscribe(),
            object_type: PhantomData,
        }
    }

    /// Waits until the cache is synced.
    pub fn synced(&self) -> impl Future<Output = ()> + Send {
        self.informer.synced()
    }

    /// Whether the first list is complete.
    pub fn is_synced(&self) -> bool {
        self.informer.is_synced()
    }

    /// Whether the objects come from the disk cache, and no server has been listed since. They then count as synced, but
    /// may be of any age, and have no resource version. The first list ends this with [`CacheChange::Relisted`].
    pub fn is_restored(&self) -> bool {
        self.informer.is_restored()
    }

    /// Returns the objects unless they come from the disk cache: for decisions that must not rest on old objects.
    pub fn listed_store(&self) -> Option<Indexer<T>> {
        self.informer.listed_store().map(AnyIndexer::into_typed)
    }

    /// Replaces objects from the disk cache with what this process knows better, for all users of the informer. Has no
    /// effect on objects from a server, nor on the disk.
    pub fn amend_restored(&self, objects: Vec<T>) {
        let objects = objects
            .into_iter()
            .map(|object| Arc::new(object) as AnyObject);
        self.informer.amend_restored(objects.collect());
    }
}

// === impl ChangeStream ===

impl<T: CacheObject> ChangeStream<T> {
    /// Returns the next change; `None` if the informer has stopped.
    pub async fn next(&mut self) -> Option<CacheChange<T>> {
        self.changes.next().await.map(AnyCacheChange::into_typed)
    }

    /// Returns the next change, if there is one already.
    pub fn try_next(&mut self) -> Option<CacheChange<T>> {
        self.changes.try_next().map(AnyCacheChange::into_typed)
    }
}

impl<T: CacheObject> futures::Stream for ChangeStream<T> {
    type Item = CacheChange<T>;

    fn poll_next(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<CacheChange<T>>> {
        let change = ready!(self.changes.poll_change(context));
        Poll::Ready(change.map(AnyCacheChange::into_typed))
    }
}
