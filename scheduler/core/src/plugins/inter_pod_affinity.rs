//! InterPodAffinity: domains that are required, forbidden or preferred because of other pods.

use std::collections::BTreeMap;
use std::sync::Arc;

use api::selector::LabelSelector;
use client_core::component;
use k8s_openapi::api::core::v1::{PodAffinityTerm, PodSpec, WeightedPodAffinityTerm};

use super::{Candidate, Plugin, SchedulingCycle};
use crate::cache::{NO_DOMAIN, SchedulerCache, TermEffect, TopologyDomains};
use crate::diagnosis::{ClusterEvents, Reason, Rule};
use crate::pod::PodInfo;
use crate::score::add_relative_to_range;
use crate::selector::{AffinityTerm, Labels, NamespaceSelector, PodSelector, with_label_keys};

const NAME: &str = "InterPodAffinity";

const RESOLVED_BY: ClusterEvents = ClusterEvents::NODE_LABELS
    .with(ClusterEvents::NODE_REMOVED)
    .with(ClusterEvents::NAMESPACE_LABELS)
    .with(ClusterEvents::POD_PLACED)
    .with(ClusterEvents::POD_REMOVED);

static AFFINITY: Rule = Rule {
    plugin: NAME,
    message: "node(s) didn't match pod affinity rules",
    resolved_by: RESOLVED_BY,
    resolved_by_preemption: false,
};

static ANTI_AFFINITY: Rule = Rule {
    plugin: NAME,
    message: "node(s) didn't match pod anti-affinity rules",
    resolved_by: RESOLVED_BY,
    resolved_by_preemption: true,
};

/// The anti-affinity of an existing pod matches this pod.
static EXISTING_ANTI_AFFINITY: Rule = Rule {
    plugin: NAME,
    message: "node(s) didn't satisfy existing pods anti-affinity rules",
    resolved_by: RESOLVED_BY,
    resolved_by_preemption: true,
};

/// Affinity of a pod to other pods.
#[derive(Clone, Debug, Default)]
pub struct PodAffinity {
    /// Required affinity terms. Each has its own topology, but a pod only counts if it matches all terms.
    pub affinity: Vec<AffinityTerm>,
    /// Selector for pods that match all required affinity terms.
    pub affinity_all: Option<Arc<PodSelector>>,
    /// Required anti-affinity terms.
    pub anti_affinity: Vec<AffinityTerm>,
    /// Preferred terms with their weights; negative for anti-affinity.
    pub preferred: Vec<(i64, AffinityTerm)>,
}

/// Affinity data for one pod to schedule, by domain.
#[derive(Default)]
pub(crate) struct AffinityState<'a> {
    /// Per required affinity term: the number of pods that match all terms.
    required: Vec<DomainSums<'a>>,
    /// No existing pod matches the required affinity terms, but this pod matches them itself: it may be the first of
    /// its group.
    is_first: bool,
    /// Per required anti-affinity term: the number of matching pods.
    forbidden: Vec<DomainSums<'a>>,
    /// Number of placed pods whose required anti-affinity matches this pod, by topology key.
    excluded: BTreeMap<&'a str, DomainSums<'a>>,
    /// Sum of the preferences, by topology key.
    weights: BTreeMap<&'a str, DomainSums<'a>>,
}

/// Sums for the domains of one topology.
struct DomainSums<'a> {
    topology: &'a TopologyDomains,
    sums: Vec<i64>,
    /// Reason to reject a node because of its domain.
    reason: Reason,
}

/// The plugin.
pub(crate) struct InterPodAffinity;

impl Plugin for InterPodAffinity {
    const WEIGHT: i64 = 2;
    type Cached = ();
    type State<'a> = AffinityState<'a>;

    fn request_counts(cluster: &mut SchedulerCache, pod: &PodInfo) {
        let PodAffinity { affinity, affinity_all, anti_affinity, preferred } = &pod.affinity;
        for term in anti_affinity.iter().chain(preferred.iter().map(|(_, term)| term)) {
            cluster.count_pods(&term.pods);
            cluster.number_domains(&term.topology);
        }
        affinity_all.iter().for_each(|all| cluster.count_pods(all));
        affinity.iter().for_each(|term| cluster.number_domains(&term.topology));
        for topology in cluster.counts.term_topologies() {
            cluster.number_domains(&topology);
        }
    }

    fn pre_filter<'a>(cycle: &SchedulingCycle<'a>) -> AffinityState<'a> {
        let (cluster, pod) = (cycle.cluster, cycle.pod);
        let PodAffinity { affinity, affinity_all, anti_affinity, preferred } = &pod.affinity;
        let sums = |term: &'a AffinityTerm, pods: &PodSelector, rule: &'static Rule| {
            let topology = cluster.topologies.get(&term.topology)?;
            let reason = rule.violated_for(Arc::clone(&term.topology));
            Some(DomainSums { topology, sums: topology.sum(cluster.counts.matching(pods)), reason })
        };
        let mut state = AffinityState::default();
        if let Some(all) = affinity_all {
            state.required = affinity.iter().filter_map(|term| sums(term, all, &AFFINITY)).collect();
            state.is_first = state.required.iter().all(|term| term.sums.iter().all(|count| *count == 0))
                && all.matches(&pod.key.namespace, &pod.labels, &cluster.namespaces);
        }
        let forbidden = anti_affinity.iter().filter_map(|term| sums(term, &term.pods, &ANTI_AFFINITY));
        state.forbidden = forbidden.collect();
        for (weight, term) in preferred {
            if let Some(topology) = cluster.topologies.get(&term.topology) {
                let counts = cluster.counts.matching(&term.pods);
                add(&mut state.weights, term, topology, counts, *weight);
            }
        }
        for (effect, placed) in cluster.counts.term_counts() {
            let term = &placed.term;
            if term.pods.matches(&pod.key.namespace, &pod.labels, &cluster.namespaces)
                && let Some(topology) = cluster.topologies.get(&term.topology)
            {
                match effect {
                    TermEffect::Weighs(weight) => {
                        add(&mut state.weights, term, topology, &placed.per_slot, weight)
                    }
                    TermEffect::Forbids => add(&mut state.excluded, term, topology, &placed.per_slot, 1),
                }
            }
        }
        state
    }

    fn filter(
        state: &AffinityState<'_>,
        _: &PodInfo,
        candidate: &Candidate<'_>,
        reject: &mut impl FnMut(&Reason),
    ) {
        let index = candidate.index;
        let lacks_pods = |term: &&DomainSums<'_>| {
            term.topology.domain(index) == NO_DOMAIN || (!state.is_first && term.sum(index) <= 0)
        };
        let violated = state
            .required
            .iter()
            .find(lacks_pods)
            .or_else(|| state.forbidden.iter().find(|term| term.sum(index) > 0))
            .or_else(|| state.excluded.values().find(|term| term.sum(index) > 0));
        violated.into_iter().for_each(|term| reject(&term.reason));
    }

    fn add_scores(
        state: &AffinityState<'_>,
        _: &SchedulingCycle<'_>,
        nodes: &[Candidate<'_>],
        totals: &mut [i64],
    ) {
        if !state.weights.is_empty() {
            add_relative_to_range(totals, nodes, Self::WEIGHT, |node| {
                state.weights.values().map(|term| term.sum(node.index)).sum()
            });
        }
    }
}

/// Adds the pod counts of a term, times a factor, to the sums of its topology.
fn add<'a>(
    to: &mut BTreeMap<&'a str, DomainSums<'a>>,
    term: &'a AffinityTerm,
    topology: &'a TopologyDomains,
    per_slot: &[i32],
    factor: i64,
) {
    let domains = to.entry(&term.topology).or_insert_with(|| DomainSums {
        topology,
        sums: vec![0; topology.size()],
        reason: EXISTING_ANTI_AFFINITY.violated_for(Arc::clone(&term.topology)),
    });
    topology.add_to(&mut domains.sums, per_slot, factor);
}

// === impl DomainSums ===

impl DomainSums<'_> {
    /// Returns the sum for the domain of a node; 0 if it has none.
    fn sum(&self, index: usize) -> i64 {
        let domain = usize::try_from(self.topology.domain(index)).unwrap_or(usize::MAX);
        self.sums.get(domain).copied().unwrap_or(0)
    }
}

// === impl PodAffinity ===

impl PodAffinity {
    /// Compiles the affinity and anti-affinity of a pod.
    pub fn read(spec: &PodSpec, namespace: &str, labels: &Labels) -> Self {
        let Some(affinity) = &spec.affinity else { return Self::default() };
        let condition = |term: &PodAffinityTerm| condition(term, namespace, labels);
        let read = |term: &PodAffinityTerm| AffinityTerm {
            pods: Arc::new(PodSelector::new(vec![condition(term)], false)),
            topology: Arc::from(term.topology_key.as_str()),
        };
        let weigh = |sign: i64| {
            move |one: &WeightedPodAffinityTerm| (sign * i64::from(one.weight), read(&one.pod_affinity_term))
        };
        let (near, far) = (affinity.pod_affinity.as_ref(), affinity.pod_anti_affinity.as_ref());
        let required = near.and_then(|near| near.required_during_scheduling_ignored_during_execution.as_deref());
        let forbidden = far.and_then(|far| far.required_during_scheduling_ignored_during_execution.as_deref());
        let preferred =
            near.and_then(|near| near.preferred_during_scheduling_ignored_during_execution.as_deref());
        let avoided = far.and_then(|far| far.preferred_during_scheduling_ignored_during_execution.as_deref());
        let required = required.unwrap_or_default();
        let all = || Arc::new(PodSelector::new(required.iter().map(condition).collect(), false));
        let preferred = preferred.unwrap_or_default().iter().map(weigh(1));
        Self {
            affinity: required.iter().map(read).collect(),
            affinity_all: (!required.is_empty()).then(all),
            anti_affinity: forbidden.unwrap_or_default().iter().map(read).collect(),
            preferred: preferred.chain(avoided.unwrap_or_default().iter().map(weigh(-1))).collect(),
        }
    }

    /// Returns whether there are no terms.
    pub fn is_empty(&self) -> bool {
        self.affinity.is_empty() && self.anti_affinity.is_empty() && self.preferred.is_empty()
    }
}

fn condition(
    term: &PodAffinityTerm,
    namespace: &str,
    labels: &Labels,
) -> (NamespaceSelector, LabelSelector) {
    let selector = component::label_selector(term.label_selector.as_ref());
    let selector = with_label_keys(selector, term.match_label_keys.as_ref(), labels, true);
    let selector = with_label_keys(selector, term.mismatch_label_keys.as_ref(), labels, false);
    (NamespaceSelector::read(term.namespaces.as_ref(), term.namespace_selector.as_ref(), namespace), selector)
}
