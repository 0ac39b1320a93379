//! PodTopologySpread: distributes matching pods evenly over the domains of a topology.

use std::sync::Arc;

use super::{Candidate, Plugin, SchedulingCycle};
use crate::cluster::{ClusterState, NO_DOMAIN, TopologyDomains, domain_of};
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

static NO_TOPOLOGY_LABEL: Rule = Rule {
    plugin: NAME,
    message: "node(s) didn't match pod topology spread constraints (missing required label)",
    resolved_by: ClusterEvents::NODE_LABELS,
    resolved_by_preemption: false,
};

/// Constraint with the pod counts of its domains.
struct DomainCounts<'a> {
    spread: &'a SpreadConstraint,
    topology: &'a TopologyDomains,
    counts: Vec<i64>,
    /// Domains with at least one eligible node. Empty for a preferred constraint.
    present: Vec<bool>,
}

/// Required constraint.
pub(crate) struct RequiredSpread<'a> {
    domains: DomainCounts<'a>,
    /// Minimum pod count of the domains.
    min: i64,
    too_many: Reason,
    no_label: Reason,
}

/// The plugin.
pub(crate) struct PodTopologySpread;

impl Plugin for PodTopologySpread {
    const WEIGHT: i64 = 2;
    type Cached = ();
    type State<'a> = Vec<RequiredSpread<'a>>;

    fn request_counts(cluster: &mut ClusterState, pod: &PodInfo) {
        for spread in &pod.spread {
            cluster.count_pods(&spread.term.pods);
            cluster.number_domains(&spread.term.topology);
        }
    }

    fn pre_filter<'a>(cycle: &SchedulingCycle<'a>) -> Vec<RequiredSpread<'a>> {
        let constraints = count(cycle, true).into_iter().map(|domains| {
            let present = domains.present.iter().zip(&domains.counts).filter(|(present, _)| **present);
            let number = i64::try_from(present.clone().count()).unwrap_or(i64::MAX);
            let min = present.map(|(_, count)| *count).min().unwrap_or(0);
            let has_too_few_domains = domains.spread.min_domains.is_some_and(|min| number < min);
            let topology = &domains.spread.term.topology;
            RequiredSpread {
                too_many: TOO_MANY_IN_DOMAIN.violated_for(Arc::clone(topology)),
                no_label: NO_TOPOLOGY_LABEL.violated_for(Arc::clone(topology)),
                min: if has_too_few_domains { 0 } else { min },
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
        let violated = constraints.iter().find_map(|RequiredSpread { domains, min, too_many, no_label }| {
            if domains.topology.domain(candidate.index) == NO_DOMAIN {
                return Some(no_label);
            }
            let after = domains.count(candidate.index) + i64::from(domains.spread.matches_self);
            (after - min > domains.spread.max_skew).then_some(too_many)
        });
        violated.into_iter().for_each(reject);
    }

    /// Scores nodes higher if their domains have fewer pods. This applies the preferred constraints.
    fn add_scores(
        _: &Vec<RequiredSpread<'_>>,
        cycle: &SchedulingCycle<'_>,
        nodes: &[Candidate<'_>],
        totals: &mut [i64],
    ) {
        let constraints: Vec<(DomainCounts<'_>, f64)> =
            count(cycle, false).into_iter().map(|domains| domains.with_weight(nodes)).collect();
        if constraints.is_empty() {
            return;
        }
        let raw_scores: Vec<Option<i64>> =
            nodes.iter().map(|node| raw_score(&constraints, node.index)).collect();
        let min = raw_scores.iter().flatten().min().copied().unwrap_or(0);
        let max = raw_scores.iter().flatten().max().copied().unwrap_or(0);
        for (total, score) in totals.iter_mut().zip(raw_scores) {
            *total += Self::WEIGHT
                * match score {
                    None => 0,
                    Some(_) if max == 0 => 100,
                    Some(score) => percent(max + min - score, max),
                };
        }
    }
}

/// Counts the pods of each required or preferred constraint on its eligible nodes.
fn count<'a>(cycle: &SchedulingCycle<'a>, required: bool) -> Vec<DomainCounts<'a>> {
    let chosen = cycle.pod.spread.iter().filter(|spread| spread.required == required);
    let mut constraints: Vec<DomainCounts<'a>> = chosen
        .filter_map(|spread| {
            let topology = cycle.cluster.topologies.get(&spread.term.topology)?;
            Some(DomainCounts { spread, topology, counts: vec![0; topology.size()], present: Vec::new() })
        })
        .collect();
    let topologies: Vec<&TopologyDomains> =
        constraints.iter().map(|constraint| constraint.topology).collect();
    for DomainCounts { spread, topology, counts, present } in &mut constraints {
        let pods = cycle.cluster.counts.matching(&spread.term.pods);
        let other_topologies: Vec<_> =
            topologies.iter().filter(|it| !std::ptr::eq(**it, *topology)).collect();
        // A deleted node has no domain.
        let eligible_domain = |index: usize| {
            let is_eligible = cycle.node_fits.get(index).is_some_and(|fit| {
                (!spread.honor_affinity || fit.cached.node_affinity.is_selected)
                    && (!spread.honor_taints || !fit.cached.taint_toleration.forbid)
                    && other_topologies.iter().all(|topology| topology.domain(index) != NO_DOMAIN)
            });
            if is_eligible { topology.domain(index) } else { NO_DOMAIN }
        };
        for (index, count) in pods {
            if let Some(sum) = domain_of(counts, eligible_domain(*index)) {
                *sum += i64::from(*count);
            }
        }
        if required {
            *present = vec![false; topology.size()];
            for index in 0..cycle.nodes.len() {
                if let Some(present) = domain_of(present, eligible_domain(index)) {
                    *present = true;
                }
            }
        }
    }
    constraints
}

/// Returns the weighted number of pods in the node's domains, or `None` if the node lacks a label.
fn raw_score(constraints: &[(DomainCounts<'_>, f64)], index: usize) -> Option<i64> {
    let mut sum = 0.0;
    for (domains, weight) in constraints {
        if domains.topology.domain(index) == NO_DOMAIN {
            return None;
        }
        let count = i32::try_from(domains.count(index)).unwrap_or(i32::MAX);
        let skew = i32::try_from(domains.spread.max_skew - 1).unwrap_or(i32::MAX);
        sum += f64::from(count) * weight + f64::from(skew);
    }
    // The number of pods is far below the limit of i64.
    #[allow(clippy::cast_possible_truncation)]
    Some(sum.round() as i64)
}

// === impl DomainCounts ===

impl<'a> DomainCounts<'a> {
    fn count(&self, index: usize) -> i64 {
        let domain = usize::try_from(self.topology.domain(index)).unwrap_or(usize::MAX);
        self.counts.get(domain).copied().unwrap_or(0)
    }

    /// Adds the weight of a preferred constraint. It depends on the number of domains with nodes that fit.
    fn with_weight(self, nodes: &[Candidate<'_>]) -> (DomainCounts<'a>, f64) {
        let mut seen = vec![false; self.topology.size()];
        let mut domains = 0_u32;
        for node in nodes {
            if let Some(seen) = domain_of(&mut seen, self.topology.domain(node.index)) {
                domains += u32::from(!std::mem::replace(seen, true));
            }
        }
        (self, (f64::from(domains) + 2.0).ln())
    }
}
