//! Lets a packet filter take part in the creation and removal of sandboxes, like a chained CNI plugin.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use cri::{RuntimeError, SandboxStatus};
use futures::future::BoxFuture;

use super::metadata::SandboxRecord;
use super::{EmbeddedRuntime, network_error};

/// Packet filter for the sandboxes that have a pod IP. An error prevents the creation of the sandbox; it says what
/// failed and why.
pub trait NetworkHook: Send + Sync {
    /// Called before the sandbox gets its pod IP. Returns the addresses that it must not get.
    fn prepare<'a>(&'a self, sandbox: &'a SandboxStatus)
    -> BoxFuture<'a, Result<BTreeSet<Ipv4Addr>, String>>;

    /// Called when the sandbox has its pod IP, but no network device yet.
    fn add<'a>(&'a self, sandbox: &'a SandboxStatus) -> BoxFuture<'a, Result<(), String>>;

    /// Called when the sandbox has no network device any more. Also for sandboxes that were never added.
    fn remove(&self, sandbox: &SandboxStatus);
}

impl EmbeddedRuntime {
    /// Sets the hook for all later sandboxes. Only the first call has an effect.
    pub fn set_network_hook(&self, hook: Box<dyn NetworkHook>) {
        self.network_hook.get_or_init(|| hook);
    }

    /// Allocates the pod IP of a new sandbox.
    pub(super) async fn allocate_ip(&self, record: &SandboxRecord) -> Result<Ipv4Addr, RuntimeError> {
        let reserved = match self.network_hook.get() {
            Some(hook) => hook.prepare(&record.into()).await.map_err(RuntimeError::Internal)?,
            None => BTreeSet::new(),
        };
        self.network.allocate_ip(&record.id, &reserved).await.map_err(network_error)
    }
}
