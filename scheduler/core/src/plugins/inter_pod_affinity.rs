//! InterPodAffinity: domains that are required, forbidden or preferred because of other pods.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::{Candidate, Plugin, SchedulingCycle};
use crate::cluster::{ClusterState, NO_DOMAIN, TermEffect, TopologyDomains};
use crate::diagnosis::{ClusterEvents, Reason, Rule};
use crate::pod::{PodAffinity, PodInfo};
use crate::score::add_relative_to_range;
use crate::selector::{AffinityTerm, PodSelector};

const NAME: &str = "InterPodAffinity";

const RESOLVED_BY: ClusterEvents = ClusterEvents::NODE_LABELS
    .with(ClusterEvents::NODE_REMOVED)
    .with(ClusterEvents::NAMESPACE_LABELS)
    .with(ClusterEvents::POD_PLACED)
    .with(ClusterEvents::POD_REMOVED);

static AFFINITY: Rule = Rule::new(NAME, "node(s) didn't match pod affinity rules", RESOLVED_BY);

static ANTI_AFFINITY: Rule = Rule::new(
    NAME,
    "node(s) didn't match pod anti-affinity rules",
    RESOLVED_BY,
)
.or_preemption();

/// The anti-affinity of an existing pod matches this pod.
static EXISTING_ANTI_AFFINITY: Rule = Rule::new(
    NAME,
    "node(s) didn't satisfy existing pods anti-affinity rules",
    RESOLVED_BY,
)
.or_preemption();

/// Affinity data for one pod to schedule, by domain.
#[derive(Default)]
pub(crate) struct AffinityState<'a> {
    /// Per required affinity term: the number of pods that match all terms.
    required: Vec<DomainSums<'a>>,
    /// No existing pod matches the required affinity terms, but this pod matches them itself: it
    /// may be the first of its group.
    is_first_of_group: bool,
    /// Per required anti-affinity term: the number of matching pods.
    forbidden: Vec<DomainSums<'a>>,
    /// Number of placed pods whose required anti-affinity matches this pod, by topology key.
    forbidden_by_placed_pods: BTreeMap<&'a str, DomainSums<'a>>,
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

/// Plugin that applies the affinity terms of the pod, and the terms of placed pods that select it.
pub(crate) struct InterPodAffinity;

impl Plugin for InterPodAffinity {
    const WEIGHT: i64 = 2;
    type Cached = ();
    type State<'a> = AffinityState<'a>;

    fn prepare_cluster(cluster: &mut ClusterState, pod: &PodInfo) {
        let PodAffinity {
            affinity,
            affinity_all,
            anti_affinity,
            preferred,
        } = &pod.affinity;
        for term in anti_affinity
            .iter()
            .chain(preferred.iter().map(|(_, term)| term))
        {
            cluster.track_selector(&term.pods);
            cluster.track_topology(&term.topology);
        }
        if let Some(selector) = affinity_all {
            cluster.track_selector(selector);
        }
        for term in affinity {
            cluster.track_topology(&term.topology);
        }

        // The terms of placed pods are always counted, but their topologies may not be cached.
        let terms = cluster.counts.terms_selecting(pod, &cluster.namespaces);
        let topologies: Vec<_> = terms
            .map(|(_, placed)| Arc::clone(&placed.term.topology))
            .collect();
        for topology in &topologies {
            cluster.track_topology(topology);
        }
    }

    fn pre_filter<'a>(cycle: &SchedulingCycle<'a>) -> AffinityState<'a> {
        let cluster = cycle.cluster;
        let pod = cycle.pod;
        let PodAffinity {
            affinity,
            affinity_all,
            anti_affinity,
            preferred,
        } = &pod.affinity;
        let mut state = AffinityState::default();

        // Count the placed pods that the pod's own terms select.
        if let Some(selector) = affinity_all {
            state.required = affinity
                .iter()
                .filter_map(|term| DomainSums::count(cluster, term, selector, &AFFINITY))
                .collect();
            state.is_first_of_group = state.required.iter().all(DomainSums::is_zero)
                && selector.matches(&pod.key.namespace, &pod.labels, &cluster.namespaces);
        }
        state.forbidden = anti_affinity
            .iter()
            .filter_map(|term| DomainSums::count(cluster, term, &term.pods, &ANTI_AFFINITY))
            .collect();
        for (weight, term) in preferred {
            if let Some(topology) = cluster.topologies.get(&term.topology) {
                let counts = cluster.counts.matching(&term.pods);
                add_counts(&mut state.weights, term, topology, counts, *weight);
            }
        }

        // Count the placed pods whose terms select this pod.
        for (effect, placed) in cluster.counts.terms_selecting(pod, &cluster.namespaces) {
            let term = &placed.term;
            let counts = placed.per_node.as_slice();
            let Some(topology) = cluster.topologies.get(&term.topology) else {
                continue;
            };
            match effect {
                TermEffect::Weighs(weight) => {
                    add_counts(&mut state.weights, term, topology, counts, weight)
                }
                TermEffect::Forbids => add_counts(
                    &mut state.forbidden_by_placed_pods,
                    term,
                    topology,
                    counts,
                    1,
                ),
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
        for term in &state.required {
            let lacks_label = term.topology.domain(index) == NO_DOMAIN;
            let lacks_pods = !state.is_first_of_group && term.at_node(index) <= 0;
            if lacks_label || lacks_pods {
                reject(&term.reason);
                return;
            }
        }

        for term in state
            .forbidden
            .iter()
            .chain(state.forbidden_by_placed_pods.values())
        {
            if term.at_node(index) > 0 {
                reject(&term.reason);
                return;
            }
        }
    }

    fn add_scores(
        state: &AffinityState<'_>,
        _: &SchedulingCycle<'_>,
        nodes: &[Candidate<'_>],
        totals: &mut [i64],
    ) {
        if !state.weights.is_empty() {
            add_relative_to_range(totals, nodes, Self::WEIGHT, |node| {
                state
                    .weights
                    .values()
                    .map(|term| term.at_node(node.index))
                    .sum()
            });
        }
    }
}

/// Adds the pod counts of a term, times a factor, to the sums of its topology.
fn add_counts<'a>(
    by_topology: &mut BTreeMap<&'a str, DomainSums<'a>>,
    term: &'a AffinityTerm,
    topology: &'a TopologyDomains,
    per_node: &[(usize, i32)],
    factor: i64,
) {
    let domains = by_topology
        .entry(&term.topology)
        .or_insert_with(|| DomainSums {
            topology,
            sums: vec![0; topology.size()],
            // Only anti-affinity uses the reason. Preferences never reject a node.
            reason: EXISTING_ANTI_AFFINITY.violated_for(Arc::clone(&term.topology)),
        });
    topology.add_to(&mut domains.sums, per_node, factor);
}

// === impl DomainSums ===

impl<'a> DomainSums<'a> {
    /// Counts the pods that match `pods` in each domain of a term's topology.
    fn count(
        cluster: &'a ClusterState,
        term: &AffinityTerm,
        pods: &PodSelector,
        rule: &'static Rule,
    ) -> Option<Self> {
        let topology = cluster.topologies.get(&term.topology)?;
        Some(Self {
            topology,
            sums: topology.sum(cluster.counts.matching(pods)),
            reason: rule.violated_for(Arc::clone(&term.topology)),
        })
    }

    fn is_zero(&self) -> bool {
        self.sums.iter().all(|sum| *sum == 0)
    }

    /// Returns the sum for the domain of a node; 0 if it has none.
    fn at_node(&self, index: usize) -> i64 {
        let domain = usize::try_from(self.topology.domain(index)).unwrap_or(usize::MAX);
        self.sums.get(domain).copied().unwrap_or(0)
    }
}
