//! Rebalancer: moves stateless pods off nodes that stay overloaded, and onto nodes that have joined
//! or returned (ADR 032).
//!
//! A move works like a drain: an annotation makes the pod's ReplicaSet start a replacement, which
//! the scheduler puts on the selected node if it still fits. The pod is evicted when the
//! replacement is available.

mod moves;
mod node_history;
mod search;
mod workloads;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use api::component::disruption::SURGE_UNTIL;
use api::quantity::Quantity;
use api_typed::heartbeat::NodeUsage;
use api_typed::object::{Object as _, ObjectKey};
use client_core::clock::{ClockReading, MonotonicTime};
use client_core::packed_object::PackedObject;
use client_core::packed_pod::PackedPod;
use k8s_openapi::api::apps::v1::ReplicaSet;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use rand::Rng;
use serde_json::{Value, json};

use self::moves::Moves;
use self::node_history::NodeHistories;
use self::search::{Search, SearchResult};
use crate::cache::SchedulerCache;

/// Path of the list that [`Rebalancer::set_pod_usage`] takes.
pub const POD_METRICS_PATH: &str = "/apis/metrics.k8s.io/v1beta1/pods";

/// Interval at which nodes are observed.
const IDLE_INTERVAL: Duration = Duration::from_secs(5);
/// Interval while pods are being moved. At most one move starts in each.
const BUSY_INTERVAL: Duration = Duration::from_secs(1);
/// Delay after a search that found nothing to move. It is also the maximum age of the pods' usage.
const SEARCH_INTERVAL: Duration = Duration::from_secs(30);

/// State of the rebalancer. At its start, it treats all nodes as if they had just joined.
#[derive(Debug, Default)]
pub struct Rebalancer {
    scheduler_name: String,
    nodes: NodeHistories,
    moves: Moves,
    /// Usage of pods, and the time at which it was read.
    pod_usage: Option<(MonotonicTime, BTreeMap<ObjectKey, NodeUsage>)>,
    next_search: MonotonicTime,
    next_poll: MonotonicTime,
}

/// Objects of the cluster, and the time.
pub struct RebalancerInput<'a> {
    /// Returns all pods. This is expensive, and only needed for a search or a move.
    pub pods: &'a dyn Fn() -> Vec<Arc<PackedPod>>,
    /// All ReplicaSets.
    pub replica_sets: &'a [Arc<PackedObject<ReplicaSet>>],
    /// All PodDisruptionBudgets.
    pub budgets: &'a [Arc<PodDisruptionBudget>],
    /// Current time.
    pub now: ClockReading,
}

/// Request of the rebalancer. Failures need not be reported: it sees the results in the objects.
#[derive(Debug)]
pub enum RebalanceAction {
    /// Read [`POD_METRICS_PATH`], and call [`Rebalancer::set_pod_usage`].
    ReadPodUsage,
    /// Start a move: apply a merge patch to the pod, and record an event.
    Start(PodUpdate),
    /// Evict the pod. This is repeated until the pod terminates.
    Evict(Arc<Pod>),
    /// Give up a move: apply a merge patch to the pod, and record a warning.
    Cancel(PodUpdate),
}

/// Change of the annotation that requests a replacement.
#[derive(Debug)]
pub struct PodUpdate {
    /// Pod to move.
    pub pod: Arc<Pod>,
    /// Merge patch.
    pub patch: Value,
    /// Message of the event.
    pub message: String,
}

// === impl Rebalancer ===

impl Rebalancer {
    /// Creates a rebalancer for the pods of the scheduler with this name.
    pub fn new(scheduler_name: &str) -> Self {
        Self {
            scheduler_name: scheduler_name.to_owned(),
            ..Self::default()
        }
    }

    /// Returns when [`Self::poll`] must be called.
    pub fn poll_timeout(&self) -> MonotonicTime {
        self.next_poll
    }

    /// Sets the usage of pods from a PodMetricsList. Pass `null` if the list cannot be read.
    pub fn set_pod_usage(&mut self, list: &Value, now: MonotonicTime) {
        let pods = list["items"]
            .as_array()
            .into_iter()
            .flatten()
            .filter_map(read_pod_metrics);
        self.pod_usage = Some((now, pods.collect()));
        self.next_search = now;
    }

    /// Observes the nodes, continues the moves in progress, and starts at most one. The cache must
    /// have the current usage of the nodes.
    pub fn poll(
        &mut self,
        cache: &mut SchedulerCache,
        input: &RebalancerInput<'_>,
        rng: &mut impl Rng,
    ) -> Vec<RebalanceAction> {
        let now = input.now.moment;
        self.nodes.observe(&cache.cluster, now);
        self.moves.expire(now);
        if let Some((read_at, _)) = &self.pod_usage
            && now.saturating_sub(*read_at) >= SEARCH_INTERVAL
        {
            self.pod_usage = None;
        }

        let is_search_due = now >= self.next_search && self.nodes.has_reason_to_move(now);
        if !is_search_due && self.moves.in_progress().next().is_none() {
            self.next_poll = now + IDLE_INTERVAL;
            return Vec::new();
        }

        // Load the workloads that are being moved, and the candidates for a search.
        let moving_sets = self
            .moves
            .in_progress()
            .map(|pod_move| pod_move.replica_set_uid.as_str())
            .collect();
        let pods_on_overloaded_nodes: BTreeSet<_> = cache
            .cluster
            .slots
            .iter()
            .filter(|node| self.nodes.is_overloaded(&node.info.name, now))
            .flat_map(|node| &node.pods)
            .map(|pod| &pod.key)
            .collect();
        let workloads = workloads::select(
            input,
            &moving_sets,
            is_search_due.then_some(&pods_on_overloaded_nodes),
            rng,
        );

        // Continue the moves in progress. The end of a move may allow the next move at once.
        let previous_count = self.moves.in_progress().count();
        let mut actions = self.moves.advance(&workloads, &self.nodes, input.now);
        if self.moves.in_progress().count() < previous_count {
            self.next_search = now;
        }
        if self.moves.are_replacements_bound() {
            cache.replacement_target = None;
        }

        if is_search_due && actions.is_empty() && self.moves.can_start() {
            let search = Search {
                scheduler_name: &self.scheduler_name,
                input,
                nodes: &self.nodes,
                moves: &self.moves,
                pod_usage: self.pod_usage.as_ref().map(|(_, usage)| usage),
            };
            let result = search.run(cache, &workloads, rng);
            if let Some(action) = self.handle_search_result(cache, result, input.now) {
                actions.push(action);
            }
        }

        let is_busy = !actions.is_empty() || self.moves.in_progress().next().is_some();
        let interval = if is_busy {
            BUSY_INTERVAL
        } else {
            IDLE_INTERVAL
        };
        self.next_poll = now + interval;
        actions
    }

    fn handle_search_result(
        &mut self,
        cache: &mut SchedulerCache,
        result: SearchResult<'_>,
        now: ClockReading,
    ) -> Option<RebalanceAction> {
        let (candidate, target) = match result {
            SearchResult::Found(candidate, target) => (candidate, target),
            SearchResult::NeedsPodUsage => {
                self.next_search = now.moment + SEARCH_INTERVAL;
                return Some(RebalanceAction::ReadPodUsage);
            }
            SearchResult::Nothing => {
                // Retry soon after recent moves, because a node is briefly busy while it starts
                // replacements.
                let delay = if self.moves.recent().is_empty() {
                    SEARCH_INTERVAL
                } else {
                    IDLE_INTERVAL
                };
                self.next_search = now.moment + delay;
                return None;
            }
        };

        if candidate.is_overloaded {
            self.nodes.set_relieved(candidate.source, now.moment);
        }
        let until = self
            .moves
            .start(candidate.workload, candidate.pod, candidate.usage, now)?;

        // Tell the scheduler where the replacement should go.
        let placed = cache.cluster.pods.get(&candidate.pod.key());
        cache.replacement_target = placed.map(|placed| (Arc::clone(&placed.info), target));

        let update = PodUpdate::new(candidate.pod, Some(until), candidate.message);
        Some(RebalanceAction::Start(update))
    }
}

// === impl PodUpdate ===

impl PodUpdate {
    /// Creates the update that requests a replacement until a time in RFC 3339 format, or withdraws
    /// the request.
    fn new(pod: &Arc<Pod>, until: Option<String>, message: String) -> Self {
        let patch = json!({"metadata": {"uid": pod.uid(), "annotations": {SURGE_UNTIL: until}}});
        Self {
            pod: Arc::clone(pod),
            patch,
            message,
        }
    }
}

/// Returns the key and the usage of the pod in a PodMetrics object.
fn read_pod_metrics(metrics: &Value) -> Option<(ObjectKey, NodeUsage)> {
    let mut total = NodeUsage::default();
    for container in metrics["containers"].as_array()? {
        let cpu: Quantity = container["usage"]["cpu"].as_str()?.parse().ok()?;
        let memory: Quantity = container["usage"]["memory"].as_str()?.parse().ok()?;
        total.cpu_millis = total
            .cpu_millis
            .saturating_add(cpu.milli_value().unsigned_abs());
        total.memory_bytes = total
            .memory_bytes
            .saturating_add(memory.value().unsigned_abs());
    }

    let metadata = &metrics["metadata"];
    let key = ObjectKey::new(metadata["namespace"].as_str()?, metadata["name"].as_str()?);
    Some((key, total))
}
