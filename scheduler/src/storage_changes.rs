//! Changes of all storage kinds that the scheduler watches, as one stream.

use std::future::ready;
use std::sync::Arc;

use api_typed::object::TypedObject;
use client::{InformerFactory, ListScope};
use futures::future::select_all;
use futures::stream::BoxStream;
use futures::{FutureExt as _, StreamExt as _};
use scheduler_core::{StorageChange, StorageObject};
use tokio::task::coop::unconstrained;

use crate::Error;

/// Changes of the storage objects, starting with the existing ones. Each kind has a stream.
pub(crate) struct StorageChanges([BoxStream<'static, StorageChange>; 7]);

// === impl StorageChanges ===

impl StorageChanges {
    /// Starts the informers, and waits until they are synced.
    pub(crate) async fn subscribe(informers: &InformerFactory) -> Self {
        let streams = tokio::join!(
            subscribe_when_synced(informers, StorageObject::Volume),
            subscribe_when_synced(informers, StorageObject::Claim),
            subscribe_when_synced(informers, StorageObject::Class),
            subscribe_when_synced(informers, StorageObject::Driver),
            subscribe_when_synced(informers, StorageObject::CsiNode),
            subscribe_when_synced(informers, StorageObject::Capacity),
            subscribe_when_synced(informers, StorageObject::Attachment),
        );
        Self(streams.into())
    }

    /// Returns the next change, if there is one.
    pub(crate) fn try_next(&mut self) -> Option<StorageChange> {
        // Without `unconstrained`, a task that has used up its budget would see no further change.
        self.0
            .iter_mut()
            .find_map(|changes| unconstrained(changes.next()).now_or_never().flatten())
    }

    /// Waits for the next change. Cancelling it loses no change.
    pub(crate) async fn next(&mut self) -> Result<StorageChange, Error> {
        let (change, ..) = select_all(self.0.iter_mut().map(|changes| changes.next())).await;
        change.ok_or(Error::CacheEnded("storage objects"))
    }
}

/// Starts the informer of a kind, and returns its changes once it is synced.
async fn subscribe_when_synced<K: TypedObject>(
    informers: &InformerFactory,
    variant: fn(Arc<K>) -> StorageObject,
) -> BoxStream<'static, StorageChange> {
    let informer = informers.get::<K>(ListScope::all());
    informer.synced().await;
    informer
        .subscribe()
        .filter_map(move |change| ready(StorageChange::from_cache_change(change, variant)))
        .boxed()
}
