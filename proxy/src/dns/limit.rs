//! Quota that tasks share, with permits that end when they are dropped.

use std::net::IpAddr;
use std::sync::Arc;

use parking_lot::Mutex;
use proxy_core::forwarding::Quota;

/// Limit for the concurrent queries or connections of clients.
pub(super) struct Limit(Arc<Mutex<Quota>>);

/// One operation of a client, which counts against the [`Limit`] until it is dropped.
pub(super) struct Permit {
    quota: Arc<Mutex<Quota>>,
    client: IpAddr,
}

impl Limit {
    pub(super) fn new(limit: usize) -> Limit {
        Limit(Arc::new(Mutex::new(Quota::new(limit))))
    }

    /// Returns `None` if the client, or all clients together, have reached the limit.
    pub(super) fn acquire(&self, client: IpAddr) -> Option<Permit> {
        if !self.0.lock().acquire(client) {
            return None;
        }
        Some(Permit {
            quota: self.0.clone(),
            client,
        })
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.quota.lock().release(self.client);
    }
}
