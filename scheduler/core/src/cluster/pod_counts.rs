//! Pod counts per node, updated as pods come and go: pods that match a selector, and pods with their own affinity
//! terms.

use std::collections::BTreeMap;
use std::sync::Arc;

use api_typed::object::ObjectKey;

use super::PlacedPod;
use crate::pod::PodInfo;
use crate::selector::{AffinityTerm, Labels, PodSelector};

/// Maximum number of selectors to count. The least recently used one is dropped.
const MAX_SELECTORS: usize = 1024;

/// All pod counts.
#[derive(Debug, Default)]
pub(crate) struct PodCounts {
    /// Matching pods by selector id.
    matching: BTreeMap<Arc<str>, SelectorCount>,
    /// Pods with affinity terms, by selector id, topology key and effect.
    term_counts: BTreeMap<(Arc<str>, Arc<str>, TermEffect), TermCount>,
    clock: u64,
}

/// Number of pods that match a selector.
#[derive(Debug)]
struct SelectorCount {
    pods: Arc<PodSelector>,
    per_slot: Vec<i32>,
    /// Time of the last use, for the LRU eviction.
    used: u64,
}

/// Effect of a placed pod's affinity term on a new pod that matches it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum TermEffect {
    /// Required anti-affinity: the new pod must not be in the same domain.
    Forbids,
    /// Preference for the same domain; negative for anti-affinity.
    Weighs(i64),
}

/// Number of placed pods with the same term.
#[derive(Debug)]
pub(crate) struct TermCount {
    pub(crate) term: AffinityTerm,
    pub(crate) per_slot: Vec<i32>,
    total: i64,
}

// === impl PodCounts ===

impl PodCounts {
    /// Counts a pod that was added to (`delta` 1) or removed from (-1) a node.
    pub(super) fn update(
        &mut self,
        pod: &PodInfo,
        index: usize,
        delta: i32,
        namespaces: &BTreeMap<String, Labels>,
    ) {
        for count in self.matching.values_mut() {
            if count.matches(pod, namespaces) {
                add(&mut count.per_slot, index, delta);
            }
        }
        let affinity = &pod.affinity;
        if affinity.is_empty() {
            return;
        }
        let forbids = affinity.anti_affinity.iter().map(|term| (TermEffect::Forbids, term));
        // A required affinity also counts as a preference of weight 1 in the other direction.
        let requires = affinity.affinity.iter().map(|term| (TermEffect::Weighs(1), term));
        let weighs = affinity.preferred.iter().map(|(weight, term)| (TermEffect::Weighs(*weight), term));
        for (effect, term) in forbids.chain(requires).chain(weighs) {
            let id = (Arc::clone(&term.pods.id), Arc::clone(&term.topology), effect);
            let term_counts = self.term_counts.entry(id.clone()).or_insert_with(|| TermCount {
                term: term.clone(),
                per_slot: Vec::new(),
                total: 0,
            });
            add(&mut term_counts.per_slot, index, delta);
            term_counts.total += i64::from(delta);
            if term_counts.total == 0 {
                self.term_counts.remove(&id);
            }
        }
    }

    /// Counts the pods that match a selector, unless they are already counted.
    pub(super) fn ensure(
        &mut self,
        pods: &Arc<PodSelector>,
        placed: &BTreeMap<ObjectKey, PlacedPod>,
        namespaces: &BTreeMap<String, Labels>,
    ) {
        self.clock += 1;
        if let Some(count) = self.matching.get_mut(&pods.id) {
            count.used = self.clock;
            return;
        }
        if self.matching.len() >= MAX_SELECTORS {
            let oldest =
                self.matching.iter().min_by_key(|(_, count)| count.used).map(|(id, _)| Arc::clone(id));
            oldest.and_then(|id| self.matching.remove(&id));
        }
        let mut count = SelectorCount { pods: Arc::clone(pods), per_slot: Vec::new(), used: self.clock };
        for pod in placed.values() {
            if let Some(index) = pod.slot
                && count.matches(&pod.info, namespaces)
            {
                add(&mut count.per_slot, index, 1);
            }
        }
        self.matching.insert(Arc::clone(&pods.id), count);
    }

    /// Returns the number of matching pods per node. Nodes beyond the end have none.
    pub(crate) fn matching(&self, pods: &PodSelector) -> &[i32] {
        self.matching.get(&pods.id).map(|count| count.per_slot.as_slice()).unwrap_or_default()
    }

    /// Returns the affinity terms of placed pods.
    pub(crate) fn term_counts(&self) -> impl Iterator<Item = (TermEffect, &TermCount)> {
        self.term_counts.iter().map(|((_, _, effect), term_counts)| (*effect, term_counts))
    }

    pub(crate) fn term_topologies(&self) -> Vec<Arc<str>> {
        let mut keys: Vec<Arc<str>> = Vec::new();
        for (_, topology, _) in self.term_counts.keys() {
            if !keys.contains(topology) {
                keys.push(Arc::clone(topology));
            }
        }
        keys
    }

    /// Drops all counts that depend on namespace labels. They are counted again when needed.
    pub(super) fn clear_namespace_selectors(&mut self) {
        self.matching.retain(|_, count| !count.pods.selects_namespaces());
    }
}

// === impl SelectorCount ===

impl SelectorCount {
    fn matches(&self, pod: &PodInfo, namespaces: &BTreeMap<String, Labels>) -> bool {
        !(self.pods.exclude_terminating && pod.terminating)
            && self.pods.matches(&pod.key.namespace, &pod.labels, namespaces)
    }
}

fn add(per_slot: &mut Vec<i32>, index: usize, delta: i32) {
    if per_slot.len() <= index {
        per_slot.resize(index + 1, 0);
    }
    if let Some(count) = per_slot.get_mut(index) {
        *count += delta;
    }
}
