//! Scheduling decision: filters the nodes, then selects the node with the highest score.
//!
//! A node is *feasible* if it passes all filters. In a large cluster, the search ends when it has
//! enough feasible nodes, so it may miss the best node. But a pod is never reported as
//! unschedulable while an unchecked node could fit.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use api_typed::heartbeat::NodeUsage;
use api_typed::object::ObjectKey;
use rand::Rng;

use crate::cache::SchedulerCache;
use crate::diagnosis::{ClusterEvents, Diagnosis, Reason};
use crate::plugins::{self, Candidate, ExceededSpread, NodeFit, PluginStates, SchedulingCycle};
use crate::pod::PodInfo;
use crate::score;

/// The search for nodes ends when this many were checked and [`MIN_FEASIBLE_NODES`] of them fit.
/// This keeps decisions fast in large clusters, like `percentageOfNodesToScore` of kube-scheduler.
/// <https://kubernetes.io/docs/concepts/scheduling-eviction/scheduler-perf-tuning/>
const MIN_NODES_TO_CHECK: usize = 200;
/// Replaces [`MIN_NODES_TO_CHECK`] for a pod with preferences, which only a few nodes may satisfy.
const MIN_NODES_TO_CHECK_WITH_PREFERENCES: usize = 750;
/// Distances between the indexes of checked nodes. The nodes of a pool or zone join together and
/// have adjacent indexes, so a search must not stay among them. A prime that does not divide the
/// number of nodes reaches each of them once.
const STRIDES: [usize; 3] = [101, 103, 107];
/// Number of nodes that fit which is enough to choose from. The same as in kube-scheduler.
const MIN_FEASIBLE_NODES: usize = 100;

/// Result of a scheduling decision.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ScheduleResult {
    /// Bind the pod to this node.
    Bind {
        /// Node name.
        node: Arc<str>,
    },
    /// The pod fits on no node. The [`Diagnosis`] has the reasons.
    Unschedulable,
}

// === impl SchedulerCache ===

impl SchedulerCache {
    /// Selects a node for a pod. Changes only cached results; call [`SchedulerCache::assume`] to
    /// apply the decision.
    pub fn schedule(&mut self, pod: &PodInfo, rng: &mut impl Rng) -> (ScheduleResult, Diagnosis) {
        if let Some(node) = self.only_node_if_it_fits(pod) {
            let diagnosis = Diagnosis {
                nodes: self.node_count(),
                feasible: 1,
                ..Diagnosis::default()
            };
            return (ScheduleResult::Bind { node }, diagnosis);
        }

        self.prepare(pod);
        let pod_reason = plugins::check_pod(&self.cluster, pod);
        if pod_reason.is_some() {
            let diagnosis = Diagnosis {
                nodes: self.node_count(),
                pod_reason,
                ..Diagnosis::default()
            };
            return (ScheduleResult::Unschedulable, diagnosis);
        }

        // The replacement of a moved pod prefers the node that the rebalancer chose.
        let target = self.replacement_target.take_if(|(moved, _)| {
            moved.key.namespace == pod.key.namespace && moved.labels == pod.labels
        });
        let target = target.as_ref().map(|(_, node)| node);

        let (result, diagnosis) = self.select_node(pod, target, rng);
        if result == ScheduleResult::Unschedulable
            && let Some(pod) = self.copy_counting_leaving_pods(pod)
        {
            return self.select_node(&pod, target, rng);
        }
        (result, diagnosis)
    }

    /// Returns a copy of a pod whose spread constraints also count the pods that are being
    /// replaced, or `None` if there are no such pods.
    ///
    /// Normally these pods do not count, which sends a replacement to the domain that they leave.
    /// The copy is for a second attempt, in case that domain has no room.
    pub(crate) fn copy_counting_leaving_pods(&self, pod: &PodInfo) -> Option<PodInfo> {
        let counts = &self.cluster.counts;
        let namespaces = &self.cluster.namespaces;
        for spread in pod.spread.iter().filter(|spread| spread.required) {
            let mut surging = counts.surging(&spread.term.pods, pod.created, namespaces);
            if pod.replaces_lost_pod || surging.next().is_some() {
                return Some(copy_as_non_replacement(pod));
            }
        }
        None
    }

    /// Filters and scores the nodes, and prefers `target`. Call [`SchedulerCache::prepare`] first.
    fn select_node(
        &mut self,
        pod: &PodInfo,
        target: Option<&Arc<str>>,
        rng: &mut impl Rng,
    ) -> (ScheduleResult, Diagnosis) {
        let mut diagnosis = Diagnosis {
            nodes: self.node_count(),
            ..Diagnosis::default()
        };
        let blocked_nodes = self.nodes_blocked_by_nominees(pod);
        let cycle = self.cycle(pod);
        let plugins = PluginStates::pre_filter(&cycle);

        // Filter the nodes. In a large cluster only some are checked, starting at the preferred
        // node or at random.
        let preferred = self
            .nominated_node(&pod.key)
            .or(target)
            .and_then(|name| self.cluster.names.get(name))
            .copied();
        let first = if cycle.nodes.len() <= min_nodes_to_check(pod) {
            0
        } else {
            preferred.unwrap_or_else(|| rng.random_range(0..cycle.nodes.len()))
        };
        let feasible = find_feasible_nodes(&cycle, &plugins, first, &blocked_nodes, &mut diagnosis);
        diagnosis.feasible = feasible.len();

        // The preferred node wins if the pod fits there. Scores are needed only to choose among
        // several.
        let preferred =
            preferred.and_then(|index| feasible.iter().find(|node| node.index == index));
        let chosen = if preferred.is_some() {
            preferred
        } else if feasible.len() <= 1 {
            feasible.first()
        } else {
            let scores = plugins.scores(&cycle, &feasible);
            score::choose(&scores, rng).and_then(|position| feasible.get(position))
        };

        let result = match chosen {
            Some(chosen) => ScheduleResult::Bind {
                node: Arc::clone(&chosen.node.info.name),
            },
            None => ScheduleResult::Unschedulable,
        };
        (result, diagnosis)
    }

    /// Fast path for a pod whose affinity allows a single node, such as a DaemonSet's pod. Returns
    /// that node, or `None` if the pod does not fit there, or if spread constraints or nominated
    /// pods must be considered.
    fn only_node_if_it_fits(&mut self, pod: &PodInfo) -> Option<Arc<str>> {
        let name = pod.equivalence_class.required.only_node()?;
        let index = *self.cluster.names.get(name)?;
        if !pod.spread.is_empty() || self.nominated_pods(pod).any(|(node, _)| node == index) {
            return None;
        }

        plugins::prepare_cluster(&mut self.cluster, pod);
        let cycle = SchedulingCycle {
            node_fits: &[],
            ..self.cycle(pod)
        };
        let node = &cycle.nodes[index];
        let fit = NodeFit::evaluate(&pod.equivalence_class, &node.info);
        let candidate = Candidate {
            index,
            node,
            cached: &fit.cached,
        };

        let fits = fit.reason.is_none()
            && plugins::check_pod(&self.cluster, pod).is_none()
            && PluginStates::pre_filter(&cycle).filter(pod, &candidate, |_| {});
        if fits {
            Some(Arc::clone(&node.info.name))
        } else {
            None
        }
    }

    /// Returns the reasons of all plugins against each node, by its name. The pod fits on the nodes
    /// without any.
    ///
    /// # Errors
    /// Returns the reason why the pod fits on no node at all.
    pub fn check_all_nodes(
        &mut self,
        pod: &PodInfo,
    ) -> Result<BTreeMap<Arc<str>, Vec<Reason>>, Reason> {
        if let Some(reason) = plugins::check_pod(&self.cluster, pod) {
            return Err(reason);
        }

        self.prepare(pod);
        let nodes = self.reasons_by_node(pod);
        if !nodes.values().any(Vec::is_empty)
            && let Some(pod) = self.copy_counting_leaving_pods(pod)
        {
            return Ok(self.reasons_by_node(&pod));
        }
        Ok(nodes)
    }

    fn reasons_by_node(&mut self, pod: &PodInfo) -> BTreeMap<Arc<str>, Vec<Reason>> {
        let mut blocked_nodes = self.nodes_blocked_by_nominees(pod);
        let cycle = self.cycle(pod);
        let plugins = PluginStates::pre_filter(&cycle);

        let mut nodes = BTreeMap::new();
        for (name, &index) in &self.cluster.names {
            let mut reasons = plugins.all_reasons(&cycle, &cycle.candidate(index));
            if reasons.is_empty() {
                reasons = blocked_nodes.remove(&index).unwrap_or_default();
            }
            nodes.insert(Arc::clone(name), reasons);
        }
        nodes
    }

    /// Returns the first required spread constraint of a placed pod that all placed pods together
    /// exceed.
    pub fn exceeded_spread(&mut self, key: &ObjectKey) -> Option<ExceededSpread> {
        let pod = self.unbound_copy(key)?;
        self.prepare(&pod);
        plugins::exceeded_spread(&self.cycle(&pod))
    }

    /// Returns the node that a copy of a placed pod would get. `None` also if the pod belongs to
    /// another scheduler.
    pub(crate) fn schedule_replacement(
        &mut self,
        key: &ObjectKey,
        scheduler: &str,
        rng: &mut impl Rng,
    ) -> Option<Arc<str>> {
        let pod = self.unbound_copy(key)?;
        if pod.scheduler != scheduler {
            return None;
        }

        let (result, _) = self.schedule(&pod, rng);
        match result {
            ScheduleResult::Bind { node } => Some(node),
            ScheduleResult::Unschedulable => None,
        }
    }

    /// Returns whether `target` would be better for a placed pod than its node, if the pod, its
    /// `usage` and the `leaving` pods were not there.
    pub(crate) fn prefers_node(
        &mut self,
        target: &str,
        key: &ObjectKey,
        usage: NodeUsage,
        leaving: &[ObjectKey],
    ) -> bool {
        let Some(pod) = self.unbound_copy(key) else {
            return false;
        };
        let Some((_, source)) = self.placement(key) else {
            return false;
        };
        let absent: Vec<_> = leaving
            .iter()
            .chain([key])
            .filter_map(|key| self.placement(key))
            .collect();
        self.prepare(&pod);

        // Take the pods and the measured usage off their nodes for the comparison.
        for (absent_pod, index) in &absent {
            self.cluster.subtract_usage(absent_pod, *index);
        }
        let measured = self.cluster.slots[source].measured;
        self.cluster.slots[source].measured = measured.map(|total| NodeUsage {
            cpu_millis: total.cpu_millis.saturating_sub(usage.cpu_millis),
            memory_bytes: total.memory_bytes.saturating_sub(usage.memory_bytes),
        });

        // Compare, and restore the cache.
        let target = self.cluster.names.get(target).copied();
        let is_better = target.is_some_and(|target| self.scores_higher(&pod, target, source));
        self.cluster.slots[source].measured = measured;
        for (absent_pod, index) in &absent {
            self.cluster.add_usage(absent_pod, *index);
        }
        is_better
    }

    /// Returns a placed pod and the index of its node.
    fn placement(&self, key: &ObjectKey) -> Option<(Arc<PodInfo>, usize)> {
        let placed = self.cluster.pods.get(key)?;
        Some((Arc::clone(&placed.info), placed.slot?))
    }

    /// Returns whether a pod fits on the node with the index `target`, and has a lower score or
    /// does not fit on `source`.
    fn scores_higher(&self, pod: &PodInfo, target: usize, source: usize) -> bool {
        let cycle = self.cycle(pod);
        let plugins = PluginStates::pre_filter(&cycle);

        let feasible: Vec<_> = (0..cycle.nodes.len())
            .filter(|&index| cycle.nodes[index].live && cycle.node_fits[index].reason.is_none())
            .map(|index| cycle.candidate(index))
            .filter(|node| plugins.filter(pod, node, |_| {}))
            .collect();

        let scores = plugins.scores(&cycle, &feasible);
        let position = |index| feasible.iter().position(|node| node.index == index);
        match (position(target), position(source)) {
            (Some(target), Some(source)) => scores[target] > scores[source],
            (Some(_), None) => true,
            (None, _) => false,
        }
    }

    /// Returns a copy of a placed pod without its node.
    fn unbound_copy(&self, key: &ObjectKey) -> Option<PodInfo> {
        Some(PodInfo {
            node: None,
            ..copy_as_non_replacement(&self.cluster.pods.get(key)?.info)
        })
    }

    fn cycle<'a>(&'a self, pod: &'a PodInfo) -> SchedulingCycle<'a> {
        SchedulingCycle {
            cluster: &self.cluster,
            pod,
            nodes: &self.cluster.slots,
            node_fits: self.node_fits.get(&pod.equivalence_class),
        }
    }

    /// Returns the other pods that `pod` must leave room for, with the indexes of their nominated
    /// nodes.
    fn nominated_pods(&self, pod: &PodInfo) -> impl Iterator<Item = (usize, &Arc<PodInfo>)> {
        self.nominations.values().filter_map(|nomination| {
            if nomination.pod.priority < pod.priority || nomination.pod.key == pod.key {
                return None;
            }
            let index = self.cluster.names.get(nomination.node.as_ref()?)?;
            Some((*index, &nomination.pod))
        })
    }

    /// Returns the nominated nodes of other pods on which the pod does not fit, with the reasons.
    fn nodes_blocked_by_nominees(&mut self, pod: &PodInfo) -> BTreeMap<usize, Vec<Reason>> {
        let nodes: BTreeSet<usize> = self.nominated_pods(pod).map(|(index, _)| index).collect();
        let mut blocked_nodes = BTreeMap::new();
        for index in nodes {
            let reasons = self.check_node(pod, index);
            if !reasons.is_empty() {
                blocked_nodes.insert(index, reasons);
            }
        }
        blocked_nodes
    }

    /// Returns the reasons why a pod does not fit on a node. Call [`SchedulerCache::prepare`]
    /// first.
    ///
    /// The pod must fit with and without the pods that are nominated for the node, because they may
    /// not come.
    pub(crate) fn check_node(&mut self, pod: &PodInfo, index: usize) -> Vec<Reason> {
        let reasons = self.run_filters(pod, index);
        let nominated: Vec<Arc<PodInfo>> = self
            .nominated_pods(pod)
            .filter(|(node, _)| *node == index)
            .map(|(_, nominee)| Arc::clone(nominee))
            .collect();
        if nominated.is_empty() || !reasons.is_empty() {
            return reasons;
        }

        // Check again with the nominated pods on the node.
        for nominee in &nominated {
            for term in &nominee.affinity.anti_affinity {
                self.cluster.track_topology(&term.topology);
            }
            self.cluster.add_usage(nominee, index);
        }
        let reasons = self.run_filters(pod, index);
        for nominee in &nominated {
            self.cluster.subtract_usage(nominee, index);
        }
        reasons
    }

    fn run_filters(&self, pod: &PodInfo, index: usize) -> Vec<Reason> {
        let cycle = self.cycle(pod);
        let cached = cycle.node_fits[index].reason.as_deref().cloned();
        if let Some(reason) = cached.or_else(|| plugins::check_pod(&self.cluster, pod)) {
            return vec![reason];
        }

        let mut reasons = Vec::new();
        let plugins = PluginStates::pre_filter(&cycle);
        plugins.filter(pod, &cycle.candidate(index), |reason| {
            reasons.push(reason.clone())
        });
        reasons
    }

    /// Returns whether a change of this node may make a pod schedulable that waits for
    /// `resolved_by`. Checks this node only.
    pub fn queueing_hint(&self, node: &str, pod: &PodInfo, resolved_by: ClusterEvents) -> bool {
        // `NODE_REMOVED` marks rules that span several nodes, such as pod affinity. With these, a
        // change of this node can make the pod fit elsewhere, so checking this node is not enough.
        if resolved_by.intersects(ClusterEvents::NODE_REMOVED) {
            return true;
        }

        let Some(node) = self.cluster.node(node) else {
            return false;
        };
        let fit = NodeFit::evaluate(&pod.equivalence_class, &node.info);
        if fit.reason.is_some() {
            return false;
        }

        let candidate = Candidate {
            // The states for a queueing hint have no per-node data, so the index is not used.
            index: 0,
            node,
            cached: &fit.cached,
        };
        let plugins = PluginStates::for_queueing_hint(&self.cluster);
        if plugins.filter(pod, &candidate, |_| {}) {
            return true;
        }

        // The pod does not fit now, but preemption may make room.
        pod.may_preempt
            && node
                .pods
                .iter()
                .any(|placed| placed.priority < pod.priority)
    }
}

/// Returns a copy that replaces no pod, so that all pods count for its spread constraints.
fn copy_as_non_replacement(pod: &PodInfo) -> PodInfo {
    PodInfo {
        // Requests for replacements are ignored if they expire before the pod's creation time. With
        // this time, all of them are ignored.
        created: i64::MAX,
        replaces_lost_pod: false,
        ..pod.clone()
    }
}

fn min_nodes_to_check(pod: &PodInfo) -> usize {
    if pod.prefers_domains() || !pod.equivalence_class.preferred.is_empty() {
        MIN_NODES_TO_CHECK_WITH_PREFERENCES
    } else {
        MIN_NODES_TO_CHECK
    }
}

/// Returns each index below `count` once, in steps of `stride` from `first`. The stride must be
/// coprime with `count`, and not larger.
fn strided_indexes(first: usize, stride: usize, count: usize) -> impl Iterator<Item = usize> {
    std::iter::successors(Some(first), move |index| {
        let next = index + stride;
        Some(if next < count { next } else { next - count })
    })
    .take(count)
}

/// Returns nodes on which the pod fits, and counts the reasons against the others that it checks.
/// Begins at the index `first`. If no node fits, all were checked.
fn find_feasible_nodes<'a>(
    cycle: &SchedulingCycle<'a>,
    plugins: &PluginStates<'_>,
    first: usize,
    blocked_nodes: &BTreeMap<usize, Vec<Reason>>,
    diagnosis: &mut Diagnosis,
) -> Vec<Candidate<'a>> {
    let count = cycle.nodes.len();
    let min_checked = min_nodes_to_check(cycle.pod);
    let mut feasible = Vec::with_capacity(count.min(min_checked));

    let stride = if count > min_checked {
        STRIDES
            .into_iter()
            .find(|stride| !count.is_multiple_of(*stride))
            .unwrap_or(1)
    } else {
        1
    };
    let indexes = strided_indexes(first, stride, count).filter(|index| cycle.nodes[*index].live);

    for (checked, index) in indexes.enumerate() {
        if checked >= min_checked && feasible.len() >= MIN_FEASIBLE_NODES {
            break;
        }

        let candidate = cycle.candidate(index);
        if let Some(reason) = &cycle.node_fits[index].reason {
            diagnosis.count(reason);
        } else if plugins.filter(cycle.pod, &candidate, |reason| diagnosis.count(reason)) {
            match blocked_nodes.get(&index) {
                Some(reasons) => {
                    for reason in reasons {
                        diagnosis.count(reason);
                    }
                }
                None => feasible.push(candidate),
            }
        }
    }
    feasible
}
