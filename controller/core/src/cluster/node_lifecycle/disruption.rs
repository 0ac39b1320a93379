//! Counts unhealthy nodes, and derives the eviction rate from their share.
//!
//! A zone or cluster with too many unhealthy nodes is *disrupted*, and evicts pods slowly or not at
//! all. This follows [Kubernetes], except that two unhealthy nodes are enough for a disruption, and
//! that the whole cluster is checked like a zone.
//!
//! [Kubernetes]: https://kubernetes.io/docs/concepts/architecture/nodes/#rate-limits-on-eviction

use std::collections::BTreeMap;

use crate::framework::settings::NodeLifecycleOptions;

/// Numbers of nodes in the cluster and in each zone.
#[derive(Debug, Default)]
pub struct NodeCounts {
    cluster: Counts,
    zones: BTreeMap<String, Counts>,
}

#[derive(Clone, Copy, Debug, Default)]
struct Counts {
    total: usize,
    unhealthy: usize,
}

// === impl NodeCounts ===

impl NodeCounts {
    /// Counts a node.
    pub fn add(&mut self, zone: &str, is_unhealthy: bool) {
        self.cluster.add(is_unhealthy);
        match self.zones.get_mut(zone) {
            Some(counts) => counts.add(is_unhealthy),
            None => self
                .zones
                .entry(zone.to_owned())
                .or_default()
                .add(is_unhealthy),
        }
    }

    /// Whether there are nodes, and none is healthy.
    pub fn is_full_disruption(&self) -> bool {
        self.cluster.is_full_disruption()
    }

    /// Returns the nodes per second whose pods may be evicted in a zone; `None` if too many nodes
    /// are unhealthy.
    pub fn eviction_rate(&self, zone: &str, options: &NodeLifecycleOptions) -> Option<f64> {
        if self.is_full_disruption() {
            return None;
        }

        // The pods of a zone that is down as a whole move to the other zones.
        let zone = self
            .zones
            .get(zone)
            .filter(|zone| !zone.is_full_disruption());
        let disrupted = std::iter::once(&self.cluster).chain(zone).filter(|counts| {
            counts.unhealthy >= 2
                && counts.unhealthy as f64 / counts.total as f64 >= options.unhealthy_zone_threshold
        });

        // If both the zone and the cluster are disrupted, the smaller size decides.
        match disrupted.map(|counts| counts.total).min() {
            None => Some(options.node_eviction_rate),
            Some(size) if size > options.large_cluster_size_threshold => {
                Some(options.secondary_node_eviction_rate)
            }
            Some(_) => None,
        }
    }
}

// === impl Counts ===

impl Counts {
    fn add(&mut self, is_unhealthy: bool) {
        self.total += 1;
        self.unhealthy += usize::from(is_unhealthy);
    }

    fn is_full_disruption(self) -> bool {
        self.total > 0 && self.unhealthy == self.total
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks the rate in the first of these zones, each given as unhealthy and all nodes.
    #[track_caller]
    fn check(zones: &[(usize, usize)], expected: Option<f64>) {
        let mut counts = NodeCounts::default();
        for (zone, &(unhealthy, total)) in zones.iter().enumerate() {
            (0..total).for_each(|node| counts.add(&zone.to_string(), node < unhealthy));
        }
        assert_eq!(
            counts.eviction_rate("0", &NodeLifecycleOptions::default()),
            expected
        );
    }

    #[test]
    fn rate_depends_on_the_share_of_unhealthy_nodes() {
        check(&[(1, 1)], None);
        check(&[(1, 2)], Some(0.1));
        check(&[(2, 3)], None);
        check(&[(2, 4)], Some(0.1));
        check(&[(25, 49)], None);
        check(&[(40, 51)], Some(0.01));
        check(&[(51, 51)], None);
        check(&[(3, 3), (0, 6)], Some(0.1));
        check(&[(2, 3), (0, 6)], None);
        check(&[(1, 1), (1, 1), (0, 1)], None);
    }
}
