//! Serializes writes to contended keys to avoid optimistic-concurrency retries.

use std::{collections::HashMap, sync::Arc};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::OwnedMutexGuard;

/// Number of keys from which unused locks are removed.
const CLEANUP_THRESHOLD: usize = 256;

/// Locks for contended store keys.
#[derive(Default)]
pub(crate) struct KeyedMutex(Mutex<HashMap<Bytes, Arc<tokio::sync::Mutex<()>>>>);

// === impl KeyedMutex ===

impl KeyedMutex {
    /// Locks a key until the returned guard is dropped.
    pub(crate) async fn lock(&self, key: &Bytes) -> OwnedMutexGuard<()> {
        let lock = {
            let mut locks = self.0.lock();
            if locks.len() >= CLEANUP_THRESHOLD {
                // A lock that only the map refers to has no holder and no waiter.
                locks.retain(|_, lock| Arc::strong_count(lock) > 1);
            }
            locks.entry(key.clone()).or_default().clone()
        };
        lock.lock_owned().await
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn writes_to_the_same_key_are_serialized() {
        let locks = KeyedMutex::default();
        let one = Bytes::from("a");
        let other = Bytes::from("b");
        let first = locks.lock(&one).await;
        let mut second = Box::pin(locks.lock(&one));
        assert!((&mut second).now_or_never().is_none());
        assert!(
            locks.lock(&other).now_or_never().is_some(),
            "another key is not waited for"
        );
        drop(first);
        assert!(second.now_or_never().is_some());
    }
}
