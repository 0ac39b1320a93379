//! Node objects and Leases of hollow nodes.

use std::path::PathBuf;
use std::time::Duration;

use api_typed::heartbeat::HeartbeatReach;
use api_typed::node::HOLLOW_RUNTIME;
use client::Client;
use futures::StreamExt as _;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Node;
use nodeagent_core::heartbeat::LEASE_RENEW_INTERVAL;
use nodeagent_core::node_status::{MachineInfo, NodeHealth};
use tokio::sync::Semaphore;
use tokio::time::Instant;

use super::node_ip;
use crate::config::KubeletConfig;
use crate::node_status::{self, STATUS_UPDATE_INTERVAL};
use crate::{machine, node_lease};

/// Maximum number of nodes that register or update their status at the same time.
const MAX_PARALLEL_UPDATES: usize = 16;
/// Maximum number of parallel renewals. With it, 5,000 nodes stay ready while a write takes up to a
/// second.
const MAX_PARALLEL_RENEWALS: usize = 128;
/// Time between two renewals after which a node may have been marked as `Unknown`. Only the node
/// can correct that.
const MAX_RENEWAL_GAP: Duration = Duration::from_secs(30);

/// Hollow nodes of this process.
struct Nodes<'a> {
    count: usize,
    client: &'a Client,
    updates: Semaphore,
    renewals: Semaphore,
}

/// Time of the next status update of a node.
struct StatusSchedule {
    renewed_at: Instant,
    update_at: Instant,
}

/// Registers all nodes and keeps them ready, until the future is dropped.
pub(super) async fn run(names: &[String], client: &Client) {
    let updates = Semaphore::new(MAX_PARALLEL_UPDATES);
    let renewals = Semaphore::new(MAX_PARALLEL_RENEWALS);
    let nodes = Nodes {
        count: names.len(),
        client,
        updates,
        renewals,
    };

    let mut runs: futures::stream::FuturesUnordered<_> = names
        .iter()
        .enumerate()
        .map(|(index, name)| nodes.run_node(index, name))
        .collect();
    while runs.next().await.is_some() {}
}

/// Runs a request when `limit` allows it. It is boxed, so that a waiting node does not hold its
/// memory.
async fn with_permit<F: Future>(limit: &Semaphore, request: impl FnOnce() -> F) -> F::Output {
    let _permit = limit.acquire().await;
    Box::pin(request()).await
}

// === impl Nodes ===

impl Nodes<'_> {
    /// Registers a node, and then renews its Lease and updates its status as often as a kubelet
    /// does.
    async fn run_node(&self, index: usize, name: &str) {
        let uid = with_permit(&self.updates, || self.register(index, name)).await;

        // The writes of all nodes are evenly spread over their intervals.
        let offset_fraction = (index + 1) as f64 / self.count as f64;
        let renewed_at = Instant::now();
        let mut delay = LEASE_RENEW_INTERVAL.mul_f64(offset_fraction);
        let update_at = renewed_at + STATUS_UPDATE_INTERVAL.mul_f64(1.0 + offset_fraction);
        let mut schedule = StatusSchedule {
            renewed_at,
            update_at,
        };

        loop {
            let next_renewal = Instant::now() + delay;
            delay = LEASE_RENEW_INTERVAL;

            let is_renewed = with_permit(&self.renewals, || self.renew(name, uid.as_deref())).await;
            if is_renewed && schedule.handle_renewal(Instant::now()) {
                // The timeout keeps a slow update from delaying the next renewal much. The update
                // is then repeated after that renewal.
                let update = with_permit(&self.updates, || self.update_status(index, name));
                if tokio::time::timeout(LEASE_RENEW_INTERVAL, update).await == Ok(true) {
                    schedule.update_at = Instant::now() + STATUS_UPDATE_INTERVAL;
                }
            }
            tokio::time::sleep_until(next_renewal).await;
        }
    }

    /// Creates or updates a Node, and returns its UID.
    async fn register(&self, index: usize, name: &str) -> Option<String> {
        let (config, machine) = Self::config_and_machine(index, name);
        node_status::register(self.client, &machine, &config, &NodeHealth::default(), &[])
            .await
            .metadata
            .uid
    }

    /// Returns whether the status was written. A deleted Node is not created again.
    async fn update_status(&self, index: usize, name: &str) -> bool {
        let node = match self.client.get::<Node>(None, name).await {
            Ok(node) => node,
            Err(error) => {
                tracing::debug!(node = name, %error, "cannot read a hollow Node, will retry");
                return false;
            }
        };

        let (_, machine) = Self::config_and_machine(index, name);
        let health = NodeHealth::default();
        let stored = node.status.as_ref();
        let status =
            nodeagent_core::node_status::status(&machine, &health, &[], stored, Timestamp::now());
        node_status::send_status(self.client, name, &status)
            .await
            .is_some()
    }

    /// Renews the Lease, which is the only heartbeat. After a failure, the next renewal is still in
    /// time.
    async fn renew(&self, name: &str, uid: Option<&str>) -> bool {
        node_lease::renew(
            self.client,
            name,
            uid,
            HeartbeatReach::NoServer,
            LEASE_RENEW_INTERVAL,
        )
        .await
    }

    fn config_and_machine(index: usize, name: &str) -> (KubeletConfig, MachineInfo) {
        let mut config = KubeletConfig::new(name, PathBuf::from("/"), vec![node_ip(index)]);
        config.cpu_milli = Some(32_000);
        config.memory_bytes = Some(64 << 30);
        let machine = machine::machine_info(&config, HOLLOW_RUNTIME);
        (config, machine)
    }
}

// === impl StatusSchedule ===

impl StatusSchedule {
    /// Records a renewal of the Lease, and returns whether the status must be written.
    fn handle_renewal(&mut self, now: Instant) -> bool {
        if now - self.renewed_at >= MAX_RENEWAL_GAP {
            self.update_at = now;
        }
        self.renewed_at = now;
        self.update_at <= now
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn status_is_due_after_its_interval_and_after_a_gap_in_the_renewals() {
        let start = Instant::now();
        let due = |renewals: [u64; 3]| {
            let mut schedule = StatusSchedule {
                renewed_at: start,
                update_at: start + Duration::from_secs(60),
            };
            renewals.map(|second| schedule.handle_renewal(start + Duration::from_secs(second)))
        };
        assert_eq!(due([20, 40, 60]), [false, false, true]);
        assert_eq!(due([10, 45, 55]), [false, true, true]);
    }
}
