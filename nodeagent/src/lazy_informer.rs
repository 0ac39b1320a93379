//! Informer that starts when it is first used, so that a node does not watch kinds that none of its
//! pods needs.

use std::marker::PhantomData;
use std::time::Duration;

use api_typed::object::TypedObject;
use client::{ChangeStream, InformerFactory, ListScope, SharedInformer};
use tokio_util::sync::CancellationToken;

/// Maximum time to wait for the first list.
const SYNC_TIMEOUT: Duration = Duration::from_secs(5);

/// Informer for objects of the kind `K`.
pub(crate) struct LazyInformer<K> {
    informers: InformerFactory,
    scope: ListScope,
    /// One-time signal: the token is cancelled when the informer is first used.
    first_use: CancellationToken,
    kind: PhantomData<fn() -> K>,
}

/// The first list of an informer has not arrived in time.
#[derive(Debug, thiserror::Error)]
#[error("{kind} informer has not yet synced")]
pub(crate) struct NotSynced {
    kind: String,
}

impl<K: TypedObject> LazyInformer<K> {
    pub(crate) fn new(informers: &InformerFactory, scope: ListScope) -> Self {
        Self {
            informers: informers.clone(),
            scope,
            first_use: CancellationToken::new(),
            kind: PhantomData,
        }
    }

    /// Starts the informer if necessary, and waits until it has all objects.
    pub(crate) async fn synced(&self) -> Result<SharedInformer<K>, NotSynced> {
        self.first_use.cancel();
        let informer = self.informers.get(self.scope.clone());
        if tokio::time::timeout(SYNC_TIMEOUT, informer.synced())
            .await
            .is_err()
        {
            return Err(NotSynced {
                kind: K::kind(&()).into_owned(),
            });
        }
        Ok(informer)
    }

    /// Waits until the informer is used, and returns its changes.
    pub(crate) async fn subscribe(&self) -> ChangeStream<K> {
        self.first_use.cancelled().await;
        self.informers.get(self.scope.clone()).subscribe()
    }
}
