//! Counts of pods per node, which are updated as pods come and go, so that no decision has to visit
//! all pods.
//!
//! Affinity works in both directions, so there are two kinds of counts:
//!
//! - For each selector that a recent decision used: the placed pods that match it.
//! - For each affinity term of a placed pod: the placed pods that have this term.

use std::collections::BTreeMap;
use std::sync::Arc;

use api_typed::object::ObjectKey;

use super::pod_groups::{NodeCounts, PodGroups};
use super::selector_index::{Bucket, SelectorIndex};
use crate::pod::PodInfo;
use crate::selector::{AffinityTerm, Labels, PodSelector};

/// Maximum number of selectors to count. The least recently used one is dropped.
const MAX_SELECTORS: usize = 1024;

/// All pod counts.
#[derive(Debug, Default)]
pub(crate) struct PodCounts {
    /// Matching pods by selector id.
    matching: BTreeMap<Arc<str>, SelectorCount>,
    matching_index: SelectorIndex<Arc<str>>,
    /// Pods with affinity terms.
    term_counts: BTreeMap<TermId, TermCount>,
    term_index: SelectorIndex<TermId>,
    groups: PodGroups,
    /// Pods for which a replacement is or was requested, with the indexes of their nodes.
    surging: BTreeMap<ObjectKey, (Arc<PodInfo>, usize)>,
    /// Number of pods by priority.
    priorities: BTreeMap<i32, i32>,
    /// Counter of uses, which orders the selectors for eviction.
    use_counter: u64,
}

/// Identity of an affinity term. The replicas of a workload have equal terms.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct TermId {
    selector: Arc<str>,
    topology: Arc<str>,
    effect: TermEffect,
}

/// Number of pods that match a selector.
#[derive(Debug)]
struct SelectorCount {
    selector: Arc<PodSelector>,
    per_node: NodeCounts,
    bucket: Bucket,
    /// Time of the last use, for the LRU eviction.
    last_used: u64,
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
    pub(crate) per_node: NodeCounts,
    bucket: Bucket,
}

// === impl PodCounts ===

impl PodCounts {
    /// Counts a pod that was added to (`delta` 1) or removed from (-1) a node.
    pub(super) fn update(
        &mut self,
        pod: &Arc<PodInfo>,
        index: usize,
        delta: i32,
        namespaces: &BTreeMap<String, Labels>,
    ) {
        self.groups.update(pod, index, delta);
        let has_replacement_request = pod.surge_until > 0;
        if has_replacement_request {
            if delta > 0 {
                self.surging
                    .insert(pod.key.clone(), (Arc::clone(pod), index));
            } else {
                self.surging.remove(&pod.key);
            }
        }

        let with_priority = self.priorities.entry(pod.priority).or_default();
        *with_priority += delta;
        if *with_priority == 0 {
            self.priorities.remove(&pod.priority);
        }

        for id in self.matching_index.candidates(pod) {
            if let Some(count) = self.matching.get_mut(id)
                && selects(&count.selector, pod, namespaces)
            {
                count.per_node.add(index, delta);
            }
        }

        for term in &pod.affinity.anti_affinity {
            self.update_term(term, TermEffect::Forbids, index, delta);
        }
        // A placed pod that requires certain neighbours also attracts such pods, with the weight 1.
        for term in &pod.affinity.affinity {
            self.update_term(term, TermEffect::Weighs(1), index, delta);
        }
        for (weight, term) in &pod.affinity.preferred {
            self.update_term(term, TermEffect::Weighs(*weight), index, delta);
        }
    }

    /// Changes the number of pods with an affinity term on a node, and drops the term with its last
    /// pod.
    fn update_term(&mut self, term: &AffinityTerm, effect: TermEffect, index: usize, delta: i32) {
        let id = TermId {
            selector: Arc::clone(&term.pods.id),
            topology: Arc::clone(&term.topology),
            effect,
        };
        let count = self
            .term_counts
            .entry(id.clone())
            .or_insert_with(|| TermCount {
                term: term.clone(),
                per_node: NodeCounts::default(),
                bucket: self.term_index.insert(&term.pods, id.clone()),
            });

        count.per_node.add(index, delta);
        if count.per_node.as_slice().is_empty() {
            self.term_index.remove(count.bucket, &id);
            self.term_counts.remove(&id);
        }
    }

    /// Counts the pods that match a selector, unless they are already counted.
    pub(super) fn ensure(
        &mut self,
        selector: &Arc<PodSelector>,
        namespaces: &BTreeMap<String, Labels>,
    ) {
        self.use_counter += 1;
        if let Some(count) = self.matching.get_mut(&selector.id) {
            count.last_used = self.use_counter;
            return;
        }
        if self.matching.len() >= MAX_SELECTORS {
            let oldest = self.matching.values().map(|count| count.last_used).min();
            self.remove_selectors(|count| Some(count.last_used) == oldest);
        }

        // Count the pods that are placed already. `update` counts all later changes.
        let mut per_node = NodeCounts::default();
        for (pod, counts) in self.groups.in_namespace(selector.only_namespace()) {
            if selects(selector, pod, namespaces) {
                for &(index, count) in counts.as_slice() {
                    per_node.add(index, count);
                }
            }
        }

        let bucket = self
            .matching_index
            .insert(selector, Arc::clone(&selector.id));
        let count = SelectorCount {
            selector: Arc::clone(selector),
            per_node,
            bucket,
            last_used: self.use_counter,
        };
        self.matching.insert(Arc::clone(&selector.id), count);
    }

    /// Returns pairs of a node index and the number of matching pods there. Call [`Self::ensure`]
    /// first.
    pub(crate) fn matching(&self, selector: &PodSelector) -> &[(usize, i32)] {
        self.matching
            .get(&selector.id)
            .map(|count| count.per_node.as_slice())
            .unwrap_or_default()
    }

    /// Returns the node index of each matching pod for which a replacement is requested at `time`,
    /// in seconds since 1970.
    pub(crate) fn surging<'a>(
        &'a self,
        selector: &'a PodSelector,
        time: i64,
        namespaces: &'a BTreeMap<String, Labels>,
    ) -> impl Iterator<Item = usize> {
        self.surging
            .values()
            .filter(move |(pod, _)| pod.surge_until > time && selects(selector, pod, namespaces))
            .map(|(_, index)| *index)
    }

    /// Returns the affinity terms of placed pods that select a pod.
    pub(crate) fn terms_selecting<'a>(
        &'a self,
        pod: &'a PodInfo,
        namespaces: &'a BTreeMap<String, Labels>,
    ) -> impl Iterator<Item = (TermEffect, &'a TermCount)> {
        let counts = self
            .term_index
            .candidates(pod)
            .filter_map(|id| Some((id.effect, self.term_counts.get(id)?)));
        counts.filter(|(_, count)| {
            count
                .term
                .pods
                .matches(&pod.key.namespace, &pod.labels, namespaces)
        })
    }

    /// Returns the lowest priority of all pods.
    pub(crate) fn lowest_priority(&self) -> Option<i32> {
        self.priorities.keys().next().copied()
    }

    /// Drops all counts that depend on namespace labels. They are counted again when needed.
    pub(crate) fn clear_namespace_selectors(&mut self) {
        self.remove_selectors(|count| count.selector.selects_namespaces());
    }

    fn remove_selectors(&mut self, is_removed: impl Fn(&SelectorCount) -> bool) {
        for (id, count) in self.matching.extract_if(.., |_, count| is_removed(count)) {
            self.matching_index.remove(count.bucket, &id);
        }
    }
}

fn selects(selector: &PodSelector, pod: &PodInfo, namespaces: &BTreeMap<String, Labels>) -> bool {
    if selector.exclude_terminating && pod.terminating {
        return false;
    }
    selector.matches(&pod.key.namespace, &pod.labels, namespaces)
}
