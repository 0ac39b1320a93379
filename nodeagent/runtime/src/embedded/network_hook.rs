//! Lets a packet filter take part in the creation and removal of sandboxes, like a chained CNI
//! plugin.

use std::collections::BTreeSet;
use std::error::Error;
use std::net::IpAddr;

use cri::{RuntimeError, SandboxStatus};
use futures::future::BoxFuture;
use hostnet::error_chain;

use super::metadata::SandboxRecord;
use super::{EmbeddedRuntime, network_error};

/// Error of a [`NetworkHook`]. It wraps the implementation's own error type.
#[derive(Debug, thiserror::Error)]
#[error(transparent)]
pub struct NetworkHookError(Box<dyn Error + Send + Sync>);

/// Packet filter for the sandboxes that have a pod IP. An error prevents the creation of the
/// sandbox; it says what failed and why.
pub trait NetworkHook: Send + Sync {
    /// Called instead of the other methods for a sandbox in the network of the node, whose packets
    /// are not filtered.
    fn admit_host_network(&self) -> Result<(), NetworkHookError>;

    /// Called before the sandbox gets its pod IPs. Returns the addresses that it must not get.
    fn prepare<'a>(
        &'a self,
        sandbox: &'a SandboxStatus,
    ) -> BoxFuture<'a, Result<BTreeSet<IpAddr>, NetworkHookError>>;

    /// Called when the sandbox has its pod IPs, but no network device yet.
    fn add<'a>(&'a self, sandbox: &'a SandboxStatus)
    -> BoxFuture<'a, Result<(), NetworkHookError>>;

    /// Called when the sandbox has no network device any more. Also for sandboxes that were never
    /// added.
    fn remove(&self, sandbox: &SandboxStatus);
}

impl NetworkHookError {
    /// Wraps an error. The event of the pod shows it with its causes.
    pub fn new(error: impl Error + Send + Sync + 'static) -> NetworkHookError {
        NetworkHookError(Box::new(error))
    }
}

impl From<NetworkHookError> for RuntimeError {
    fn from(error: NetworkHookError) -> RuntimeError {
        RuntimeError::Internal(error_chain(&error))
    }
}

impl EmbeddedRuntime {
    /// Sets the hook for all later sandboxes. Only the first call has an effect.
    pub fn set_network_hook(&self, hook: Box<dyn NetworkHook>) {
        self.network_hook.get_or_init(|| hook);
    }

    /// Allocates the pod IPs of a new sandbox. Reuses the pod's `previous` addresses if possible.
    pub(super) async fn allocate_ips(
        &self,
        record: &SandboxRecord,
        previous: &[IpAddr],
    ) -> Result<Vec<IpAddr>, RuntimeError> {
        let reserved = match self.network_hook.get() {
            Some(hook) => hook.prepare(&record.into()).await?,
            None => BTreeSet::new(),
        };

        if self
            .network
            .claim_ips(&record.id, previous, &reserved)
            .await
        {
            return Ok(previous.to_vec());
        }
        self.network
            .allocate_ips(&record.id, &reserved)
            .await
            .map_err(network_error)
    }
}
