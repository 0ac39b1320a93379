//! Selects the next pod to move.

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
    /// The scheduler has another node for some pod, and the rest depends on what the pod uses.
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
            let evens_out =
                self.nodes.has_joined(&target, now) && self.evens_out(cache, &candidate, &target);
            let overload = self.projected_utilization(cache, source, NodeUsage::default());
            let overload = overload
                .filter(|percent| candidate.is_overloaded && *percent >= NORMAL_UTILIZATION);
            if *target == *source
                || !self.nodes.accepts_pods(&target, now)
                || (!evens_out && overload.is_none())
            {
                continue;
            }
            let Some(pod_usage) = self.pod_usage else {
                return SearchResult::NeedsPodUsage;
            };
            let after = self.projected_utilization(cache, &target, candidate.usage);
            // The pod may be the cause of the overload, and the target may be busy.
            let is_guess = overload.is_some() && (after.is_none() || !pod_usage.contains_key(&key));
            let leaving: Vec<ObjectKey> = self.moves.in_progress().map(|it| it.pod.key()).collect();
            if is_guess
                || after.is_some_and(|percent| percent >= NORMAL_UTILIZATION)
                || !cache.prefers_node(&target, &key, candidate.usage, &leaving)
            {
                continue;
            }
            let reason = match overload {
                Some(percent) => {
                    format!("{source} stays overloaded ({percent}% of its CPU or memory)")
                }
                None => format!("{target} has fewer pods than {source}"),
            };
            let message = format!("Moving the pod from {source} to {target}: {reason}");
            let found = Candidate {
                message,
                is_overloaded: overload.is_some(),
                ..candidate
            };
            return SearchResult::Found(found, target);
        }
        SearchResult::Nothing
    }

    /// Returns the pods that may be moved: first the largest ones of overloaded nodes, then those of the fullest nodes.
    fn candidates<'w>(
        &self,
        cache: &SchedulerCache,
        workloads: &'w Workloads<'w>,
        rng: &mut impl Rng,
    ) -> Vec<Candidate<'w>> {
        let mut candidates = Vec::new();
        for workload in workloads
            .values()
            .filter(|workload| self.moves.allows(workload))
        {
            for pod in &workload.pods {
                let Some(source) = node_name(pod).filter(|node| self.nodes.is_available(node))
                else {
                    continue;
                };
                if workloads::is_movable(pod) && !self.moves.involves(pod) {
                    let is_overloaded = self.nodes.is_overloaded(source, self.input.now.moment);
                    let usage = self
                        .pod_usage
                        .and_then(|all| all.get(&pod.key()))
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
        candidates.shuffle(rng);
        candidates.sort_by_key(|it| !it.is_overloaded);
        candidates.truncate(MAX_CANDIDATES);
        candidates.retain(|it| workloads::is_within_budget(it.pod, self.input.budgets));
        candidates.sort_by_cached_key(|it| {
            let overloaded = cache.cluster.node(it.source).filter(|_| it.is_overloaded);
            let relief = overloaded.map(|source| source.utilization(it.usage).highest());
            Reverse((relief, self.pod_counts(cache, it.workload, it.source)))
        });
        candidates
    }

    /// Returns whether a move makes the replicas more even, or leaves them as even as before and makes all pods more even.
    /// So a series of such moves always ends.
    fn evens_out(&self, cache: &SchedulerCache, candidate: &Candidate<'_>, target: &str) -> bool {
        let (replicas, pods) = self.pod_counts(cache, candidate.workload, candidate.source);
        let (target_replicas, target_pods) = self.pod_counts(cache, candidate.workload, target);
        replicas > target_replicas + 1 || (replicas > target_replicas && pods > target_pods + 1)
    }

    /// Returns the number of a workload's pods and of all pods on a node, after the moves in progress.
    fn pod_counts(
        &self,
        cache: &SchedulerCache,
        workload: &Workload,
        name: &str,
    ) -> (usize, usize) {
        let stays = |uid: &str| !self.moves.in_progress().any(|it| it.pod.uid() == uid);
        let replicas = workload
            .pods
            .iter()
            .filter(|pod| node_name(pod) == Some(name) && stays(pod.uid()));
        let pods = cache
            .cluster
            .node(name)
            .into_iter()
            .flat_map(|node| &node.pods);
        (
            replicas.count(),
            pods.filter(|pod| !pod.terminating && stays(&pod.uid))
                .count(),
        )
    }

    /// Returns the higher of a node's CPU and memory utilization after the recent moves and with `added`, in percent.
    fn projected_utilization(
        &self,
        cache: &SchedulerCache,
        name: &str,
        added: NodeUsage,
    ) -> Option<i64> {
        let state = cache.cluster.node(name)?;
        let measured = state.measured?;
        let project = |amount: fn(&NodeUsage) -> u64| {
            self.moves.recent().iter().fold(
                amount(&measured).saturating_add(amount(&added)),
                |sum, it| {
                    if it.target.as_deref() == Some(name) {
                        sum.saturating_add(amount(&it.usage))
                    } else if node_name(&it.pod) == Some(name) {
                        sum.saturating_sub(amount(&it.usage))
                    } else {
                        sum
                    }
                },
            )
        };
        let usage = NodeUsage {
            cpu_millis: project(|it| it.cpu_millis),
            memory_bytes: project(|it| it.memory_bytes),
        };
        Some(state.utilization(usage).highest())
    }
}
