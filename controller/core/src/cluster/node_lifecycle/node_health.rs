//! Tracks the health of all nodes, and decides whose pods may be evicted.
//!
//! A node needs a *permit* before it is tainted with NoExecute. Permits are rate limited per zone,
//! and are denied while the failure may not be the node's own (see [`Denial`]).
//!
//! The tracker has its own clock, which only polls of a server with quorum advance. So neither a
//! step of the wall clock nor a pause of this process or of the server counts against a node.

use std::collections::BTreeMap;
use std::time::Duration;

use api_typed::heartbeat::SilenceReport;
use api_typed::node::is_node_ready;
use api_typed::object::Object as _;
use client_core::clock::MonotonicTime;
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::Node;

use super::disruption::NodeCounts;
use super::liveness::{Liveness, Responsiveness, ServerView};
use super::stalls::Stalls;
use super::taints::eviction_taint;
use crate::framework::heartbeats::HeartbeatPoll;
use crate::framework::settings::NodeLifecycleOptions;

/// Maximum time that one poll adds to the clock.
const MAX_CLOCK_STEP: Duration = Duration::from_secs(2);
/// Maximum silence of a node whose probes show that other nodes are reachable.
const MAX_PROBER_SILENCE_MILLIS: u64 = 3000;
/// Time that nodes have to return after the server did. Hosts may boot much slower than the
/// servers.
const SERVER_RETURN_PERIOD: Duration = Duration::from_secs(300);
/// Time that the last nodes have to return after the others did.
const DISRUPTION_RETURN_PERIOD: Duration = Duration::from_secs(60);
/// Time with a NoExecute taint after which a node no longer counts towards a disruption.
const DISRUPTION_WINDOW: Duration = Duration::from_secs(300);

/// State of the node lifecycle controller.
#[derive(Default)]
pub struct NodeHealthTracker {
    options: NodeLifecycleOptions,
    now: Duration,
    /// Monotonic time of the last poll.
    polled_at: Option<MonotonicTime>,
    /// Whether a poll has been answered.
    is_assessed: bool,
    /// Uptime of the server at the last report.
    uptime: Duration,
    nodes: BTreeMap<String, NodeRecord>,
    stalls: Stalls,
    /// Counts in which late nodes are healthy.
    counts: NodeCounts,
    /// Counts in which late nodes are unhealthy. Nodes that fail together do not time out in the
    /// same poll.
    counts_with_late: NodeCounts,
    /// Whether a Node has changed since the nodes were counted.
    are_counts_outdated: bool,
    /// Latest eviction permit of each zone: its time, and the node that gets it again until its
    /// taint is written.
    permits: BTreeMap<String, (Duration, String)>,
}

#[derive(Default)]
struct NodeRecord {
    liveness: Liveness,
    responsiveness: Responsiveness,
    /// Region and zone; `None` if there is only a Lease, and no Node.
    zone: Option<String>,
    is_ready: bool,
    /// Readiness at the last reconcile.
    was_ready: bool,
    /// Whether the server has returned recently, and the node has not yet.
    is_awaited: bool,
    /// Time since which the node has a NoExecute taint.
    tainted_at: Option<Duration>,
    /// Last time at which the node was unhealthy together with most others, unless it has recovered
    /// since.
    disrupted_at: Option<Duration>,
    /// Result of the last request for a permit, while the node waits for one.
    denial: Option<Denial>,
}

/// Reason why the pods of a node may not be evicted now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Denial {
    /// The controller has just started, and knows nothing about the server yet.
    NotAssessed,
    /// The servers were away, and the node may still be starting.
    ServerOutage,
    /// The share of unhealthy nodes has reached the threshold, which suggests a failed network or
    /// control plane.
    Disruption,
    /// The eviction rate is exhausted.
    RateLimit,
}

// === impl NodeHealthTracker ===

impl NodeHealthTracker {
    /// Creates a tracker without nodes.
    pub fn new(options: NodeLifecycleOptions) -> Self {
        NodeHealthTracker {
            options,
            ..Self::default()
        }
    }

    /// Processes the Lease of a node.
    pub fn observe_lease(&mut self, lease: &Lease) {
        let now = self.now;
        let is_initial = self.polled_at.is_none();
        let record = self.record(lease.name());
        if record.liveness.observe_lease(lease, now, is_initial) {
            record.responsiveness = Responsiveness::Responsive;
        }
    }

    /// Processes a Node.
    pub fn observe_node(&mut self, node: &Node) {
        let now = self.now;
        let is_initial = self.polled_at.is_none();
        let record = self.record(node.name());
        if record.liveness.observe_status(node, now, is_initial) {
            record.responsiveness = Responsiveness::Responsive;
        }

        let label = |key: &str| node.label(key).unwrap_or_default();
        record.zone = Some(format!(
            "{}:{}",
            label("topology.kubernetes.io/region"),
            label("topology.kubernetes.io/zone")
        ));
        record.is_ready = is_node_ready(node);
        if eviction_taint(node).is_some() {
            record.tainted_at.get_or_insert(now);
        } else {
            record.tainted_at = None;
        }
        if !record.is_unhealthy() {
            record.disrupted_at = None;
        }
        self.are_counts_outdated = true;
    }

    /// Removes a deleted Node.
    pub fn forget_node(&mut self, name: &str) {
        self.nodes.remove(name);
        self.are_counts_outdated = true;
    }

    /// Removes a deleted Lease that has no Node.
    pub fn forget_lease(&mut self, name: &str) {
        if self
            .nodes
            .get(name)
            .is_some_and(|record| record.zone.is_none())
        {
            self.nodes.remove(name);
        }
    }

    /// Advances the clock, and assesses all nodes. Returns those that must be reconciled.
    pub fn observe_poll(&mut self, poll: &HeartbeatPoll, at: MonotonicTime) -> Vec<String> {
        let elapsed = self
            .polled_at
            .replace(at)
            .map_or(Duration::ZERO, |last| at.saturating_sub(last));
        let report = match poll {
            HeartbeatPoll::Report(report) => Some(report),
            HeartbeatPoll::Unsupported => None,
            HeartbeatPoll::Unavailable => return Vec::new(),
        };
        self.now += elapsed.min(MAX_CLOCK_STEP);
        self.is_assessed = true;

        let mut changed = self.assess(report);
        if let Some(report) = report {
            changed.extend(self.stalls.observe(report));
        }
        let is_full_disruption = self.is_full_disruption();
        for record in self.nodes.values_mut() {
            let is_disrupted =
                |zone: &str| self.counts.eviction_rate(zone, &self.options).is_none();
            if !record.is_unhealthy() {
                record.disrupted_at = None;
            } else if record.zone.as_deref().is_some_and(is_disrupted) {
                record.disrupted_at = Some(self.now);
            }
        }

        for (name, record) in &self.nodes {
            let is_eviction_cancelled = is_full_disruption && record.tainted_at.is_some();
            let has_denial_changed =
                record.denial.is_some() && record.denial != self.denial(name, record);
            if is_eviction_cancelled || has_denial_changed {
                changed.push(name.clone());
            }
        }
        changed
    }

    /// Updates the responsiveness of all nodes. Returns those for which it has changed.
    fn assess(&mut self, report: Option<&SilenceReport>) -> Vec<String> {
        let uptime = match report {
            Some(report) => Duration::from_millis(report.uptime_millis),
            None => self.uptime,
        };
        let had_outage = uptime < self.uptime;
        self.uptime = uptime;
        let has_prober = report.is_some_and(|report| {
            report
                .silence_millis
                .values()
                .any(|millis| *millis <= MAX_PROBER_SILENCE_MILLIS)
        });

        let mut changed = Vec::new();
        for (name, record) in self
            .nodes
            .iter_mut()
            .filter(|(_, record)| record.zone.is_some())
        {
            if had_outage {
                record.liveness.observe_outage();
            }
            let server = report.map(|report| ServerView {
                uptime,
                silence: report
                    .silence_millis
                    .get(name)
                    .copied()
                    .map(Duration::from_millis),
                is_reachable: has_prober && !report.unreachable_nodes.contains(name),
            });
            record.is_awaited = uptime < SERVER_RETURN_PERIOD
                && server.is_some_and(|server| server.silence.is_none())
                && !record.liveness.has_written();

            let responsiveness = record.liveness.assess(server, self.now, &self.options);
            let previous = std::mem::replace(&mut record.responsiveness, responsiveness);
            if previous != responsiveness {
                self.are_counts_outdated = true;
                changed.push(name.clone());
            }
            // The node leaves the counts when its taint is old enough.
            self.are_counts_outdated |= record.tainted_at.is_some();
        }
        changed
    }

    /// Returns the state of a node at the last poll, or since its last write.
    pub fn responsiveness(&self, name: &str) -> Responsiveness {
        self.nodes
            .get(name)
            .map(|record| record.responsiveness)
            .unwrap_or_default()
    }

    /// Returns the stalls of the nodes at the last poll.
    pub fn stalls(&self) -> &Stalls {
        &self.stalls
    }

    /// Records whether the node is ready. Returns whether it has just become unready.
    pub fn update_readiness(&mut self, name: &str, is_ready: bool) -> bool {
        let Some(record) = self.nodes.get_mut(name) else {
            return false;
        };
        let was_ready = std::mem::replace(&mut record.was_ready, is_ready);
        was_ready && !is_ready
    }

    /// Requests a permit to evict the pods of a node. A granted permit counts towards the eviction
    /// rate.
    ///
    /// # Errors
    /// The reason for a denial. [`NodeHealthTracker::observe_poll`] returns the node when it
    /// changes.
    pub fn request_permit(&mut self, name: &str) -> Result<(), Denial> {
        self.update_counts();
        let Some(record) = self.nodes.get(name) else {
            return Err(Denial::NotAssessed);
        };

        let denial = self.denial(name, record);
        if denial.is_none()
            && record.tainted_at.is_none()
            && let Some(zone) = &record.zone
        {
            self.permits
                .insert(zone.clone(), (self.now, name.to_owned()));
        }
        self.record(name).denial = denial;
        match denial {
            Some(denial) => Err(denial),
            None => Ok(()),
        }
    }

    /// Withdraws the node's request for a permit. Returns its last denial.
    pub fn withdraw_request(&mut self, name: &str) -> Option<Denial> {
        self.nodes.get_mut(name)?.denial.take()
    }

    /// Whether no node of the cluster is healthy.
    pub fn is_full_disruption(&mut self) -> bool {
        self.update_counts();
        self.counts.is_full_disruption()
    }

    fn denial(&self, name: &str, record: &NodeRecord) -> Option<Denial> {
        if !self.is_assessed {
            return Some(Denial::NotAssessed);
        }
        if record.is_awaited {
            return Some(Denial::ServerOutage);
        }

        let zone = record.zone.as_deref().unwrap_or_default();
        let was_disrupted = record
            .disrupted_at
            .is_some_and(|at| self.now - at < DISRUPTION_RETURN_PERIOD);
        if was_disrupted {
            return Some(Denial::Disruption);
        }
        let Some(rate) = self.counts_with_late.eviction_rate(zone, &self.options) else {
            return Some(Denial::Disruption);
        };

        let last = self.permits.get(zone).filter(|(_, node)| node != name);
        let is_within_rate =
            rate > 0.0 && last.is_none_or(|(at, _)| (self.now - *at).as_secs_f64() * rate >= 1.0);
        if is_within_rate || record.tainted_at.is_some() {
            None
        } else {
            Some(Denial::RateLimit)
        }
    }

    fn update_counts(&mut self) {
        if !std::mem::take(&mut self.are_counts_outdated) {
            return;
        }

        self.counts = NodeCounts::default();
        self.counts_with_late = NodeCounts::default();
        for record in self.nodes.values() {
            let is_long_lost = record
                .tainted_at
                .is_some_and(|at| self.now - at >= DISRUPTION_WINDOW);
            if is_long_lost {
                continue;
            }
            let Some(zone) = &record.zone else {
                continue;
            };
            self.counts.add(zone, record.is_unhealthy());
            self.counts_with_late.add(
                zone,
                record.is_unhealthy() || record.responsiveness == Responsiveness::Late,
            );
        }
    }

    fn record(&mut self, name: &str) -> &mut NodeRecord {
        let liveness = Liveness::new(self.now);
        self.nodes
            .entry(name.to_owned())
            .or_insert_with(|| NodeRecord {
                liveness,
                ..NodeRecord::default()
            })
    }
}

// === impl NodeRecord ===

impl NodeRecord {
    fn is_unhealthy(&self) -> bool {
        !self.is_ready || self.responsiveness.is_unresponsive()
    }
}
