//! Tracks the last heartbeat of each node, by our own clock, and the number of ready nodes per zone.

use std::collections::BTreeMap;

use api_typed::condition::HasConditions as _;
use api_typed::node::is_node_ready;
use api_typed::object::Object as _;
use jiff::Timestamp;
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::Node;

use crate::framework::settings::NodeLifecycleOptions;
use crate::framework::time::after;

#[derive(Default)]
struct NodeHeartbeat {
    last_heartbeat: Option<Timestamp>,
    renewed: Option<Timestamp>,
    status_heartbeat: Option<Timestamp>,
    zone: String,
    ready: bool,
    was_ready: bool,
}

#[derive(Default)]
struct ZoneState {
    ready: usize,
    unready: usize,
    next_eviction: Option<Timestamp>,
    /// Node with the latest permit. It gets the permit again until its taint is written.
    permitted_node: String,
}

/// State of the node lifecycle controller.
pub struct NodeHealthTracker {
    options: NodeLifecycleOptions,
    nodes: BTreeMap<String, NodeHeartbeat>,
    zones: BTreeMap<String, ZoneState>,
}

/// Whether the pods of a node may be evicted now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EvictionPermit {
    /// Eviction is allowed.
    Granted,
    /// Eviction is allowed from this time on.
    NotBefore(Timestamp),
    /// Eviction is not allowed: so many nodes are not ready that the problem is probably in the control plane.
    Refused,
}

// === impl NodeHealthTracker ===

impl NodeHealthTracker {
    /// Creates a tracker without nodes.
    pub fn new(options: NodeLifecycleOptions) -> Self {
        NodeHealthTracker { options, nodes: BTreeMap::new(), zones: BTreeMap::new() }
    }

    /// Processes a node lease. Only a changed renew time counts as a heartbeat; its value does not matter, because the
    /// node's clock can be wrong.
    pub fn observe_lease(&mut self, lease: &Lease, now: Timestamp) {
        let renewed = lease.spec.as_ref().and_then(|spec| spec.renew_time.as_ref()).map(|time| time.0);
        let health = self.nodes.entry(lease.name().to_owned()).or_default();
        if renewed.is_some() && health.renewed != renewed {
            health.renewed = renewed;
            health.last_heartbeat = Some(now);
        }
    }

    /// Processes a node. A changed heartbeat time in its status counts as a heartbeat. Returns whether the last ready
    /// node has become unready: the caller then cancels evictions.
    ///
    /// If all nodes were unready, the problem was probably in the control plane. So when the first node becomes ready
    /// again, every node gets a full grace period.
    pub fn observe_node(&mut self, node: &Node, now: Timestamp) -> bool {
        let was_down = !self.zones.is_empty() && self.is_full_disruption();
        self.update_node(node, now);
        let is_down = self.is_full_disruption();
        if was_down && !is_down {
            self.nodes.values_mut().filter(|health| health.last_heartbeat.is_some()).for_each(|health| {
                health.last_heartbeat = Some(now);
            });
        }
        is_down && !was_down
    }

    fn update_node(&mut self, node: &Node, now: Timestamp) {
        let heartbeat =
            node.condition("Ready").and_then(|ready| ready.last_heartbeat_time.as_ref()).map(|time| time.0);
        let zone = zone_of(node);
        let ready = is_node_ready(node);
        let known = self.nodes.contains_key(node.name());
        let health = self.nodes.entry(node.name().to_owned()).or_default();
        let counted = known && !health.zone.is_empty();
        if heartbeat.is_some() && health.status_heartbeat != heartbeat {
            health.status_heartbeat = heartbeat;
            health.last_heartbeat = Some(now);
        }
        let previous = counted.then(|| (std::mem::take(&mut health.zone), health.ready));
        health.zone.clone_from(&zone);
        health.ready = ready;
        if let Some((old_zone, was_ready)) = previous {
            self.count(&old_zone, was_ready, false);
        }
        self.count(&zone, ready, true);
    }

    /// Removes a deleted node.
    pub fn forget(&mut self, node: &str) {
        if let Some(health) = self.nodes.remove(node).filter(|health| !health.zone.is_empty()) {
            self.count(&health.zone, health.ready, false);
        }
    }

    fn count(&mut self, zone: &str, ready: bool, add: bool) {
        let counts = self.zones.entry(zone.to_owned()).or_default();
        let slot = if ready { &mut counts.ready } else { &mut counts.unready };
        *slot = if add { *slot + 1 } else { slot.saturating_sub(1) };
        if counts.ready + counts.unready == 0 {
            self.zones.remove(zone);
        }
    }

    /// Returns when the node becomes unresponsive without another heartbeat.
    pub fn deadline(&self, node: &Node) -> Timestamp {
        let heartbeat = self.nodes.get(node.name()).and_then(|health| health.last_heartbeat);
        let startup_deadline = || {
            node.creation_timestamp()
                .saturating_add(self.options.node_startup_grace_period)
                .unwrap_or(Timestamp::MAX)
        };
        heartbeat.map_or_else(startup_deadline, |heartbeat| {
            heartbeat.saturating_add(self.options.node_monitor_grace_period).unwrap_or(Timestamp::MAX)
        })
    }

    /// Records whether the node is ready. Returns whether it has just become unready.
    pub fn update_readiness(&mut self, node: &Node, ready: bool) -> bool {
        let health = self.nodes.entry(node.name().to_owned()).or_default();
        let became_unready = health.was_ready && !ready;
        health.was_ready = ready;
        became_unready
    }

    /// Requests a permit to evict the pods of a node. A granted permit counts towards the eviction rate.
    pub fn may_evict(&mut self, node: &Node, now: Timestamp) -> EvictionPermit {
        if self.is_full_disruption() || !self.nodes.values().any(|health| self.is_responsive(health, now)) {
            return EvictionPermit::Refused;
        }
        let key = zone_of(node);
        let large_cluster_threshold = self.options.large_cluster_size_threshold;
        let (normal, slow) = (self.options.eviction_interval, self.options.slow_eviction_interval);
        let Some(zone) = self.zones.get_mut(&key) else { return EvictionPermit::Granted };
        let total = zone.ready + zone.unready;
        // At least three nodes and 55 % of the zone.
        let mostly_unready = zone.ready > 0 && zone.unready > 2 && zone.unready * 100 >= total * 55;
        if mostly_unready && total <= large_cluster_threshold {
            return EvictionPermit::Refused;
        }
        match zone.next_eviction {
            Some(at) if now < at && zone.permitted_node != node.name() => EvictionPermit::NotBefore(at),
            _ => {
                node.name().clone_into(&mut zone.permitted_node);
                let interval = if mostly_unready { slow } else { normal };
                zone.next_eviction = Some(now.saturating_add(interval).unwrap_or(Timestamp::MAX));
                EvictionPermit::Granted
            }
        }
    }

    /// Returns whether the node is ready and responsive, even if its status was not updated yet.
    fn is_responsive(&self, health: &NodeHeartbeat, now: Timestamp) -> bool {
        let deadline = |heartbeat: Timestamp| {
            heartbeat.saturating_add(self.options.node_monitor_grace_period).unwrap_or(Timestamp::MAX)
        };
        health.ready && health.last_heartbeat.is_some_and(|heartbeat| now < deadline(heartbeat))
    }

    /// Returns whether no node of the cluster is ready.
    pub fn is_full_disruption(&self) -> bool {
        self.zones.values().all(|zone| zone.ready == 0)
    }

    /// Returns when to retry a refused eviction.
    pub fn retry_at(&self, now: Timestamp) -> Timestamp {
        after(now, 5)
    }
}

/// Returns region and zone of a node; never empty.
fn zone_of(node: &Node) -> String {
    let part = |key: &str| node.label(key).unwrap_or_default();
    format!("{}:{}", part("topology.kubernetes.io/region"), part("topology.kubernetes.io/zone"))
}
