//! Quota that tasks share, with permits that end when they are dropped.

use std::net::IpAddr;
use std::sync::Arc;

use parking_lot::Mutex;
use proxy_core::forwarding::Quota;

pub(super) struct Limit(Arc<Mutex<Quota>>);

pub(super) struct Permit(Arc<Mutex<Quota>>, IpAddr);

impl Limit {
    pub(super) fn new(limit: usize) -> Limit {
        Limit(Arc::new(Mutex::new(Quota::new(limit))))
    }

    /// Returns `None` if the client, or all clients together, have reached the limit.
    pub(super) fn acquire(&self, client: IpAddr) -> Option<Permit> {
        let is_allowed = self.0.lock().acquire(client);
        is_allowed.then(|| Permit(self.0.clone(), client))
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.0.lock().release(self.1);
    }
}
