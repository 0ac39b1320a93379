//! Maps nodes to their topology domains.
//!
//! A *topology* is a node label, such as `topology.kubernetes.io/zone`. A *domain* is the set of
//! nodes with the same value of that label. Domains are numbered, so that plugins can count pods in
//! vectors instead of maps.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::NodeState;
use crate::selector::Labels;

/// Domain of nodes without the label.
pub(crate) const NO_DOMAIN: u32 = u32::MAX;
/// Number of domains beyond two per node that a topology may accumulate before it is rebuilt.
const SPARE_DOMAINS: usize = 64;

/// Cache of the topologies in use.
#[derive(Debug, Default)]
pub(crate) struct TopologyCache {
    by_key: BTreeMap<Arc<str>, TopologyDomains>,
}

/// Domains of one topology key.
#[derive(Debug, Default)]
pub(crate) struct TopologyDomains {
    key: Arc<str>,
    /// Domain number by label value.
    values: BTreeMap<String, u32>,
    /// Domain by node index.
    by_slot: Vec<u32>,
}

// === impl TopologyCache ===

impl TopologyCache {
    /// Numbers the domains of a topology, unless they are cached.
    pub(super) fn ensure(&mut self, key: &Arc<str>, slots: &[NodeState]) {
        if self.by_key.contains_key(key) {
            return;
        }

        let mut topology = TopologyDomains {
            key: Arc::clone(key),
            ..TopologyDomains::default()
        };
        for (index, slot) in slots.iter().enumerate() {
            topology.set(index, slot.live.then_some(&slot.info.labels));
        }
        self.by_key.insert(Arc::clone(key), topology);
    }

    /// Updates the labels of a node; `None` if it was deleted.
    pub(super) fn set(&mut self, index: usize, labels: Option<&Labels>) {
        // Domains are never renumbered. Drop a topology when most of its domains are unused; it is
        // rebuilt when needed.
        self.by_key
            .retain(|_, topology| topology.size() <= 2 * topology.by_slot.len() + SPARE_DOMAINS);
        for topology in self.by_key.values_mut() {
            topology.set(index, labels);
        }
    }

    pub(crate) fn get(&self, key: &str) -> Option<&TopologyDomains> {
        self.by_key.get(key)
    }
}

// === impl TopologyDomains ===

impl TopologyDomains {
    /// Returns the domain of a node, or [`NO_DOMAIN`].
    pub(crate) fn domain(&self, index: usize) -> u32 {
        self.by_slot.get(index).copied().unwrap_or(NO_DOMAIN)
    }

    /// Returns the number of domains, including domains without nodes.
    pub(crate) fn size(&self) -> usize {
        self.values.len()
    }

    /// Returns the label value of a domain.
    pub(crate) fn value(&self, domain: usize) -> Option<&str> {
        self.values
            .iter()
            .find(|(_, number)| usize::try_from(**number) == Ok(domain))
            .map(|(value, _)| value.as_str())
    }

    /// Sums counts per node to counts per domain.
    pub(crate) fn sum(&self, per_node: &[(usize, i32)]) -> Vec<i64> {
        let mut sums = vec![0; self.size()];
        self.add_to(&mut sums, per_node, 1);
        sums
    }

    /// Adds counts per node, times a factor, to sums per domain.
    pub(crate) fn add_to(&self, sums: &mut [i64], per_node: &[(usize, i32)], factor: i64) {
        for (index, count) in per_node {
            if let Some(sum) = domain_entry(sums, self.domain(*index)) {
                *sum += i64::from(*count) * factor;
            }
        }
    }

    fn set(&mut self, index: usize, labels: Option<&Labels>) {
        if self.by_slot.len() <= index {
            self.by_slot.resize(index + 1, NO_DOMAIN);
        }

        let next_domain = u32::try_from(self.values.len()).unwrap_or(NO_DOMAIN);
        self.by_slot[index] = match labels.and_then(|labels| labels.get(&*self.key)) {
            Some(value) => *self.values.entry(value.clone()).or_insert(next_domain),
            None => NO_DOMAIN,
        };
    }
}

/// Returns a domain's entry in a slice with one entry per domain, or `None` for [`NO_DOMAIN`].
pub(crate) fn domain_entry<T>(values: &mut [T], domain: u32) -> Option<&mut T> {
    values.get_mut(usize::try_from(domain).ok()?)
}
