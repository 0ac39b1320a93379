//! Selects the next pod to move.
//!
//! For each candidate, the scheduler selects the node that a replacement would get. The pod moves
//! from its *source* to that *target* if the source is overloaded, or if the target has just joined
//! and has fewer pods. The target must also score higher, and must not become busy.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use api_typed::heartbeat::NodeUsage;
use api_typed::object::{Object as _, ObjectKey};
use api_typed::pod::node_name;
use k8s_openapi::api::core::v1::Pod;
use rand::Rng;
use rand::seq::SliceRandom as _;

use super::RebalancerInput;
use super::moves::Moves;
use super::node_history::{NORMAL_UTILIZATION, NodeHistories};
use super::workloads::{self, Workload, Workloads};
use crate::cache::SchedulerCache;

/// Maximum number of pods for which a search asks the scheduler. They are a random sample.
const MAX_CANDIDATES: usize = 256;

/// State of the rebalancer that a search reads.
pub(super) struct Search<'a> {
    pub(super) scheduler_name: &'a str,
    pub(super) input: &'a RebalancerInput<'a>,
    pub(super) nodes: &'a NodeHistories,
    pub(super) moves: &'a Moves,
    pub(super) pod_usage: Option<&'a BTreeMap<ObjectKey, NodeUsage>>,
}

pub(super) enum SearchResult<'w> {
    Nothing,
    /// A pod could move, but the decision needs the usage of pods, which has not been read.
    NeedsPodUsage,
    /// Move this pod to this node.
    Found(Candidate<'w>, Arc<str>),
}

/// Pod that may be moved.
pub(super) struct Candidate<'w> {
    pub(super) workload: &'w Workload,
    pub(super) pod: &'w Arc<Pod>,
    pub(super) source: &'w str,
    pub(super) is_overloaded: bool,
    /// Usage of the pod; zero if it is unknown.
    pub(super) usage: NodeUsage,
    /// Reason for the move, once it is selected.
    pub(super) message: String,
}

// === impl Search ===

impl Search<'_> {
    pub(super) fn run<'w>(
        &self,
        cache: &mut SchedulerCache,
        workloads: &'w Workloads<'w>,
        rng: &mut impl Rng,
    ) -> SearchResult<'w> {
        let now = self.input.now.moment;
        for candidate in self.candidates(cache, workloads, rng) {
            let key = candidate.pod.key();
            let source = candidate.source;
            let Some(target) = cache.schedule_replacement(&key, self.scheduler_name, rng) else {
                continue;
            };
            if *target == *source || !self.nodes.accepts_pods(&target, now) {
                continue;
            }

            // There must be a reason to move. Recent moves may have resolved an overload already.
            let evens_out =
                self.nodes.has_joined(&target, now) && self.evens_out(cache, &candidate, &target);
            let overload_percent = if candidate.is_overloaded {
                self.projected_utilization(cache, source, NodeUsage::default())
                    .filter(|percent| *percent >= NORMAL_UTILIZATION)
            } else {
                None
            };
            if !evens_out && overload_percent.is_none() {
                continue;
            }

            let Some(pod_usage) = self.pod_usage else {
                return SearchResult::NeedsPodUsage;
            };
            let target_utilization = self.projected_utilization(cache, &target, candidate.usage);
            if target_utilization.is_some_and(|percent| percent >= NORMAL_UTILIZATION) {
                continue;
            }
            // Without measurements of both the pod and the target, a move could just shift the
            // overload.
            let is_measured = target_utilization.is_some() && pod_usage.contains_key(&key);
            if overload_percent.is_some() && !is_measured {
                continue;
            }

            let leaving: Vec<ObjectKey> = self
                .moves
                .in_progress()
                .map(|pod_move| pod_move.pod.key())
                .collect();
            if !cache.prefers_node(&target, &key, candidate.usage, &leaving) {
                continue;
            }

            let reason = match overload_percent {
                Some(percent) => {
                    format!("{source} stays overloaded ({percent}% of its CPU or memory)")
                }
                None => format!("{target} has fewer pods than {source}"),
            };
            let message = format!("Moving the pod from {source} to {target}: {reason}");
            let selected = Candidate {
                message,
                is_overloaded: overload_percent.is_some(),
                ..candidate
            };
            return SearchResult::Found(selected, target);
        }
        SearchResult::Nothing
    }

    /// Returns the pods that may be moved: first the largest pods of overloaded nodes, then the
    /// pods of the fullest nodes.
    fn candidates<'w>(
        &self,
        cache: &SchedulerCache,
        workloads: &'w Workloads<'w>,
        rng: &mut impl Rng,
    ) -> Vec<Candidate<'w>> {
        let mut candidates = Vec::new();
        for workload in workloads.values() {
            if !self.moves.allows(workload) {
                continue;
            }

            for pod in &workload.pods {
                let Some(source) = node_name(pod).filter(|node| self.nodes.is_available(node))
                else {
                    continue;
                };
                if workloads::is_movable(pod) && !self.moves.involves(pod) {
                    let is_overloaded = self.nodes.is_overloaded(source, self.input.now.moment);
                    let usage = self
                        .pod_usage
                        .and_then(|usage_by_pod| usage_by_pod.get(&pod.key()))
                        .copied()
                        .unwrap_or_default();
                    candidates.push(Candidate {
                        workload,
                        pod,
                        source,
                        is_overloaded,
                        usage,
                        message: String::new(),
                    });
                }
            }
        }

        // Take a random sample, in which pods of overloaded nodes have precedence.
        candidates.shuffle(rng);
        candidates.sort_by_key(|candidate| !candidate.is_overloaded);
        candidates.truncate(MAX_CANDIDATES);
        candidates
            .retain(|candidate| workloads::is_within_budget(candidate.pod, self.input.budgets));

        candidates.sort_by_cached_key(|candidate| {
            let freed_percent = match cache.cluster.node(candidate.source) {
                Some(source) if candidate.is_overloaded => {
                    Some(source.utilization(candidate.usage).highest())
                }
                _ => None,
            };
            let pod_counts = self.pod_counts(cache, candidate.workload, candidate.source);
            Reverse((freed_percent, pod_counts))
        });
        candidates
    }

    /// Returns whether a move makes the replicas more even, or leaves them as even as before and
    /// makes all pods more even. So a series of such moves always ends.
    fn evens_out(&self, cache: &SchedulerCache, candidate: &Candidate<'_>, target: &str) -> bool {
        let (replicas, pods) = self.pod_counts(cache, candidate.workload, candidate.source);
        let (target_replicas, target_pods) = self.pod_counts(cache, candidate.workload, target);

        // A move changes a difference by 2, so a difference of 1 would only be reversed.
        let improves_replicas = replicas > target_replicas + 1;
        let keeps_replicas_even = replicas > target_replicas;
        let improves_pods = pods > target_pods + 1;
        improves_replicas || (keeps_replicas_even && improves_pods)
    }

    /// Returns the number of a workload's pods and of all pods on a node, after the moves in
    /// progress.
    fn pod_counts(
        &self,
        cache: &SchedulerCache,
        workload: &Workload,
        name: &str,
    ) -> (usize, usize) {
        let replicas = workload
            .pods
            .iter()
            .filter(|pod| node_name(pod) == Some(name) && !self.moves.is_moving(pod.uid()))
            .count();
        let pods = match cache.cluster.node(name) {
            Some(node) => node
                .pods
                .iter()
                .filter(|pod| !pod.terminating && !self.moves.is_moving(&pod.uid))
                .count(),
            None => 0,
        };
        (replicas, pods)
    }

    /// Returns the higher of a node's CPU and memory utilization after the recent moves and with
    /// `added`, in percent.
    fn projected_utilization(
        &self,
        cache: &SchedulerCache,
        name: &str,
        added: NodeUsage,
    ) -> Option<i64> {
        let state = cache.cluster.node(name)?;
        let measured = state.measured?;
        let mut cpu_millis = measured.cpu_millis.saturating_add(added.cpu_millis);
        let mut memory_bytes = measured.memory_bytes.saturating_add(added.memory_bytes);

        for pod_move in self.moves.recent() {
            if pod_move.target.as_deref() == Some(name) {
                cpu_millis = cpu_millis.saturating_add(pod_move.usage.cpu_millis);
                memory_bytes = memory_bytes.saturating_add(pod_move.usage.memory_bytes);
            } else if node_name(&pod_move.pod) == Some(name) {
                cpu_millis = cpu_millis.saturating_sub(pod_move.usage.cpu_millis);
                memory_bytes = memory_bytes.saturating_sub(pod_move.usage.memory_bytes);
            }
        }

        let usage = NodeUsage {
            cpu_millis,
            memory_bytes,
        };
        Some(state.utilization(usage).highest())
    }
}
