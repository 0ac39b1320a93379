//! PodTopologySpread: distributes matching pods evenly over the domains of a topology.
//!
//! The *skew* of a domain is its number of matching pods minus the lowest number in any domain. A
//! required constraint rejects the nodes on which the pod would raise the skew above `maxSkew`. A
//! preferred constraint only lowers the scores of nodes in fuller domains.
//!
//! Only *eligible* nodes count: they have the topology labels, and satisfy the constraint's
//! policies for node affinity and taints.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::{Candidate, Plugin, SchedulingCycle};
use crate::cluster::{ClusterState, NO_DOMAIN, TopologyDomains, domain_entry};
use crate::diagnosis::{ClusterEvents, Reason, Rule};
use crate::pod::{PodInfo, SpreadConstraint};
use crate::score::percent;

const NAME: &str = "PodTopologySpread";

static TOO_MANY_IN_DOMAIN: Rule = Rule {
    plugin: NAME,
    message: "node(s) didn't match pod topology spread constraints",
    resolved_by: ClusterEvents::NODE_TAINTS
        .with(ClusterEvents::NODE_LABELS)
        .with(ClusterEvents::NODE_REMOVED)
        .with(ClusterEvents::POD_PLACED)
        .with(ClusterEvents::POD_REMOVED),
    resolved_by_preemption: true,
};

static NO_TOPOLOGY_LABEL: Rule = Rule::new(
    NAME,
    "node(s) didn't match pod topology spread constraints (missing required label)",
    ClusterEvents::NODE_LABELS,
);

/// Constraint with the pod counts of its domains.
struct DomainCounts<'a> {
    spread: &'a SpreadConstraint,
    topology: &'a TopologyDomains,
    counts: Vec<i64>,
    /// Domains with at least one eligible node. Empty for a preferred constraint.
    has_eligible_node: Vec<bool>,
}

/// Required constraint.
pub(crate) struct RequiredSpread<'a> {
    domains: DomainCounts<'a>,
    /// Minimum pod count of the domains.
    min: i64,
    too_many: Reason,
    no_label: Reason,
}

/// Required spread constraint that the placed pods exceed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExceededSpread {
    /// Index in `topologySpreadConstraints`.
    pub index: usize,
    /// Domain with the most pods, and their number.
    pub most: (String, i64),
    /// Domain with the fewest pods, and their number; `None` if there are fewer domains than
    /// `minDomains`.
    pub fewest: Option<(String, i64)>,
}

/// Plugin that filters nodes by the required constraints, and scores them by the preferred
/// constraints.
pub(crate) struct PodTopologySpread;

impl Plugin for PodTopologySpread {
    const WEIGHT: i64 = 2;
    type Cached = ();
    type State<'a> = Vec<RequiredSpread<'a>>;

    fn prepare_cluster(cluster: &mut ClusterState, pod: &PodInfo) {
        for spread in &pod.spread {
            cluster.track_selector(&spread.term.pods);
            cluster.track_topology(&spread.term.topology);
        }
    }

    fn pre_filter<'a>(cycle: &SchedulingCycle<'a>) -> Vec<RequiredSpread<'a>> {
        let constraints = count_pods(cycle, |spread| spread.required)
            .into_iter()
            .map(|domains| {
                let topology = &domains.spread.term.topology;
                RequiredSpread {
                    too_many: TOO_MANY_IN_DOMAIN.violated_for(Arc::clone(topology)),
                    no_label: NO_TOPOLOGY_LABEL.violated_for(Arc::clone(topology)),
                    min: domains.emptiest_domain().map_or(0, |(_, count)| count),
                    domains,
                }
            });
        constraints.collect()
    }

    fn filter(
        constraints: &Vec<RequiredSpread<'_>>,
        _: &PodInfo,
        candidate: &Candidate<'_>,
        reject: &mut impl FnMut(&Reason),
    ) {
        for constraint in constraints {
            let domains = &constraint.domains;
            if domains.topology.domain(candidate.index) == NO_DOMAIN {
                reject(&constraint.no_label);
                return;
            }

            let count_with_pod =
                domains.count(candidate.index) + i64::from(domains.spread.matches_self);
            if count_with_pod - constraint.min > domains.spread.max_skew {
                reject(&constraint.too_many);
                return;
            }
        }
    }

    /// Scores nodes higher if their domains have fewer pods. This applies the preferred
    /// constraints.
    fn add_scores(
        _: &Vec<RequiredSpread<'_>>,
        cycle: &SchedulingCycle<'_>,
        nodes: &[Candidate<'_>],
        totals: &mut [i64],
    ) {
        let constraints: Vec<(DomainCounts<'_>, f64)> =
            count_pods(cycle, |spread| !spread.required)
                .into_iter()
                .map(|domains| domains.with_weight(nodes))
                .collect();
        if constraints.is_empty() {
            return;
        }

        let raw_scores: Vec<Option<i64>> = nodes
            .iter()
            .map(|node| raw_score(&constraints, node.index))
            .collect();
        let min = raw_scores.iter().flatten().min().copied().unwrap_or(0);
        let max = raw_scores.iter().flatten().max().copied().unwrap_or(0);

        // Invert the raw scores, so that the emptiest domain scores 100.
        for (total, raw_score) in totals.iter_mut().zip(raw_scores) {
            let score = match raw_score {
                None => 0,
                Some(_) if max == 0 => 100,
                Some(score) => percent(max + min - score, max),
            };
            *total += Self::WEIGHT * score;
        }
    }
}

/// Returns the first required constraint of the cycle's pod that the placed pods exceed.
pub(crate) fn exceeded_spread(cycle: &SchedulingCycle<'_>) -> Option<ExceededSpread> {
    count_pods(cycle, |spread| spread.required)
        .into_iter()
        .find_map(|domains| {
            let (fullest_domain, max) =
                domains.eligible_domains().max_by_key(|(_, count)| *count)?;
            let fewest = domains.emptiest_domain();
            let min = fewest.map_or(0, |(_, count)| count);
            if max - min <= domains.spread.max_skew {
                return None;
            }

            let index = cycle
                .pod
                .spread
                .iter()
                .position(|spread| std::ptr::eq(spread, domains.spread))?;
            Some(ExceededSpread {
                index,
                most: (domains.name(fullest_domain), max),
                fewest: fewest.map(|(domain, count)| (domains.name(domain), count)),
            })
        })
}

/// Counts the matching pods on eligible nodes, for each of the pod's constraints that `include`
/// accepts.
fn count_pods<'a>(
    cycle: &SchedulingCycle<'a>,
    include: fn(&SpreadConstraint) -> bool,
) -> Vec<DomainCounts<'a>> {
    let mut constraints = Vec::new();
    for spread in &cycle.pod.spread {
        if include(spread)
            && let Some(topology) = cycle.cluster.topologies.get(&spread.term.topology)
        {
            constraints.push(DomainCounts {
                spread,
                topology,
                counts: vec![0; topology.size()],
                has_eligible_node: Vec::new(),
            });
        }
    }
    let topologies: Vec<&TopologyDomains> = constraints
        .iter()
        .map(|constraint| constraint.topology)
        .collect();

    for DomainCounts {
        spread,
        topology,
        counts,
        has_eligible_node,
    } in &mut constraints
    {
        let pods = cycle.cluster.counts.matching(&spread.term.pods);
        let mut other_topologies = topologies.clone();
        other_topologies.retain(|entry| !std::ptr::eq(*entry, *topology));
        // Deleted nodes need no check, because they have no domain.
        let eligible_domain = |index: usize| {
            if is_eligible(cycle, spread, &other_topologies, index) {
                topology.domain(index)
            } else {
                NO_DOMAIN
            }
        };

        for (index, count) in pods {
            if let Some(sum) = domain_entry(counts, eligible_domain(*index)) {
                *sum += i64::from(*count);
            }
        }

        // The minimum of a required constraint includes eligible domains without pods.
        if spread.required {
            *has_eligible_node = vec![false; topology.size()];
            for index in 0..cycle.nodes.len() {
                if let Some(has_eligible_node) =
                    domain_entry(has_eligible_node, eligible_domain(index))
                {
                    *has_eligible_node = true;
                }
            }
            subtract_leaving_pods(cycle, spread, eligible_domain, counts);
        }
    }
    constraints
}

/// Returns whether a node satisfies the policies of a constraint, and has the labels of the pod's
/// other constraints.
fn is_eligible(
    cycle: &SchedulingCycle<'_>,
    spread: &SpreadConstraint,
    other_topologies: &[&TopologyDomains],
    index: usize,
) -> bool {
    let Some(fit) = cycle.node_fits.get(index) else {
        return false;
    };
    if spread.honor_affinity && !fit.cached.node_affinity.is_selected {
        return false;
    }
    if spread.honor_taints && fit.cached.taint_toleration.has_hard_taint {
        return false;
    }
    other_topologies
        .iter()
        .all(|topology| topology.domain(index) != NO_DOMAIN)
}

/// Subtracts the pods that are deleted when their replacements are available. If they counted, the
/// replacements would go to all domains alike, and the domain that they leave would end with too
/// few pods.
///
/// Nothing is subtracted in a domain where no node accepts the pod, such as a cordoned zone. That
/// domain would lower the minimum, and the skew would then rule out all other domains too. If its
/// nodes only lack room, `SchedulerCache::schedule` makes a second attempt without this
/// subtraction.
fn subtract_leaving_pods(
    cycle: &SchedulingCycle<'_>,
    spread: &SpreadConstraint,
    eligible_domain: impl Fn(usize) -> u32,
    counts: &mut [i64],
) {
    let cluster = cycle.cluster;
    let pods = &spread.term.pods;
    let is_lost = |index: usize| cycle.pod.replaces_lost_pod && cycle.nodes[index].info.is_lost();

    let mut leaving = Vec::new();
    for &(index, count) in cluster.counts.matching(pods) {
        if is_lost(index) {
            leaving.push((index, count));
        }
    }
    // A cancelled drain never removes its request, so ignore requests that expired before this pod
    // was created.
    for index in cluster
        .counts
        .surging(pods, cycle.pod.created, &cluster.namespaces)
    {
        if !is_lost(index) {
            leaving.push((index, 1));
        }
    }
    if leaving.is_empty() {
        return;
    }

    let usable_domains: BTreeSet<u32> = cycle
        .node_fits
        .iter()
        .enumerate()
        .filter(|(_, fit)| fit.reason.is_none())
        .map(|(index, _)| eligible_domain(index))
        .collect();
    for (index, count) in leaving {
        let domain = eligible_domain(index);
        if usable_domains.contains(&domain)
            && let Some(sum) = domain_entry(counts, domain)
        {
            *sum -= i64::from(count);
        }
    }
}

/// Returns the weighted number of pods in the node's domains, or `None` if the node lacks a label.
fn raw_score(constraints: &[(DomainCounts<'_>, f64)], index: usize) -> Option<i64> {
    let mut sum = 0.0;
    for (domains, weight) in constraints {
        if domains.topology.domain(index) == NO_DOMAIN {
            return None;
        }
        let count = i32::try_from(domains.count(index)).unwrap_or(i32::MAX);
        // The same offset is added for every node, so a larger `maxSkew` weakens the differences.
        let skew = i32::try_from(domains.spread.max_skew - 1).unwrap_or(i32::MAX);
        sum += f64::from(count) * weight + f64::from(skew);
    }
    // The number of pods is far below the limit of i64.
    #[allow(clippy::cast_possible_truncation)]
    Some(sum.round() as i64)
}

// === impl DomainCounts ===

impl<'a> DomainCounts<'a> {
    /// Returns the label value of a domain.
    fn name(&self, domain: usize) -> String {
        self.topology.value(domain).unwrap_or_default().to_owned()
    }

    /// Returns the number of pods in the domain of the node with this index.
    fn count(&self, index: usize) -> i64 {
        let domain = usize::try_from(self.topology.domain(index)).unwrap_or(usize::MAX);
        self.counts.get(domain).copied().unwrap_or(0)
    }

    /// Returns the domains of a required constraint that have an eligible node, each with its
    /// number of pods.
    fn eligible_domains(&self) -> impl Iterator<Item = (usize, i64)> {
        (0..self.has_eligible_node.len())
            .filter(|domain| self.has_eligible_node[*domain])
            .map(|domain| (domain, self.counts[domain]))
    }

    /// Returns the eligible domain with the fewest pods; `None` if there are fewer than
    /// `minDomains`.
    fn emptiest_domain(&self) -> Option<(usize, i64)> {
        if let Some(min_domains) = self.spread.min_domains {
            let domains = i64::try_from(self.eligible_domains().count()).unwrap_or(i64::MAX);
            if domains < min_domains {
                return None;
            }
        }
        self.eligible_domains().min_by_key(|(_, count)| *count)
    }

    /// Pairs a preferred constraint with its weight, `ln(domains + 2)` as in kube-scheduler. Only
    /// the domains of `nodes` count.
    fn with_weight(self, nodes: &[Candidate<'_>]) -> (DomainCounts<'a>, f64) {
        let mut seen = vec![false; self.topology.size()];
        let mut domains = 0_u32;
        for node in nodes {
            if let Some(seen) = domain_entry(&mut seen, self.topology.domain(node.index))
                && !*seen
            {
                *seen = true;
                domains += 1;
            }
        }
        (self, (f64::from(domains) + 2.0).ln())
    }
}
