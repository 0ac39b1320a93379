//! Interning of the parts of a [`PodInfo`] that are equal in the pods of a workload, and need most
//! of its memory.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::{Arc, Weak};

use crate::pod::{EquivalenceClass, PodAffinity, PodInfo};
use crate::selector::{Labels, PodSelector};

/// Minimum number of values for a cleanup.
const MIN_SWEEP_SIZE: usize = 64;

/// Interned parts of all pods.
#[derive(Debug, Default)]
pub(crate) struct SharedParts {
    classes: Interner<EquivalenceClass>,
    labels: Interner<Labels>,
    selectors: Interner<PodSelector>,
}

/// Values in use, by the hash of their key.
#[derive(Debug)]
struct Interner<T> {
    by_hash: BTreeMap<u64, Weak<T>>,
    /// Number of values at which unused values are removed.
    sweep_at: usize,
}

// === impl SharedParts ===

impl SharedParts {
    /// Makes a pod share each part that equals the part of another pod.
    pub(crate) fn share(&mut self, pod: &mut PodInfo) {
        self.classes
            .intern(&mut pod.equivalence_class, |class| &class.id);
        self.labels.intern(&mut pod.labels, |labels| labels);
        pod.spread.shrink_to_fit();

        let PodAffinity {
            affinity,
            affinity_all,
            anti_affinity,
            preferred,
        } = &mut pod.affinity;
        let spread = pod.spread.iter_mut().map(|constraint| &mut constraint.term);
        let preferred = preferred.iter_mut().map(|(_, term)| term);
        let terms = spread.chain(affinity).chain(anti_affinity).chain(preferred);
        for term in terms {
            self.selectors
                .intern(&mut term.pods, |selector| &selector.id);
        }
        if let Some(selector) = affinity_all {
            self.selectors.intern(selector, |selector| &selector.id);
        }
    }
}

// === impl Interner ===

impl<T> Default for Interner<T> {
    fn default() -> Self {
        Self {
            by_hash: BTreeMap::new(),
            sweep_at: 0,
        }
    }
}

impl<T> Interner<T> {
    /// Replaces a value by the existing one with the same key, or stores it.
    fn intern<K: Hash + Eq>(&mut self, value: &mut Arc<T>, key: fn(&T) -> &K) {
        let mut hasher = DefaultHasher::new();
        key(value).hash(&mut hasher);
        let hash = hasher.finish();

        // Hashes can collide, so compare the keys too.
        if let Some(known) = self.by_hash.get(&hash).and_then(Weak::upgrade)
            && key(&known) == key(value)
        {
            *value = known;
            return;
        }

        // Sweep whenever the map has doubled, which keeps the amortized cost constant.
        if self.by_hash.len() >= self.sweep_at.max(MIN_SWEEP_SIZE) {
            self.by_hash.retain(|_, value| value.strong_count() > 0);
            self.sweep_at = self.by_hash.len() * 2;
        }
        self.by_hash.insert(hash, Arc::downgrade(value));
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Returns a replica of a workload, and the addresses of its parts.
    fn replica(parts: &mut SharedParts, workload: usize) -> (PodInfo, [usize; 3]) {
        let owner = json!({"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": "r", "uid": "r", "controller": true});
        let pod = json!({
            "metadata": {"labels": {"app": format!("a{workload}")}, "ownerReferences": [owner]},
            "spec": {"containers": [{"name": "c", "image": format!("i{workload}")}]},
        });
        let mut pod = PodInfo::read(&serde_json::from_value(pod).expect("a pod"));
        parts.share(&mut pod);
        let addresses = [
            Arc::as_ptr(&pod.equivalence_class).addr(),
            Arc::as_ptr(&pod.labels).addr(),
            Arc::as_ptr(&pod.spread[0].term.pods).addr(),
        ];
        (pod, addresses)
    }

    #[test]
    fn equal_parts_are_shared_and_unused_ones_removed() {
        let mut parts = SharedParts::default();
        let (first, addresses) = replica(&mut parts, 0);
        for workload in 1..10 * MIN_SWEEP_SIZE {
            assert!(
                replica(&mut parts, workload)
                    .1
                    .iter()
                    .all(|address| !addresses.contains(address))
            );
        }
        assert!(parts.classes.by_hash.len() <= MIN_SWEEP_SIZE);
        assert_eq!(replica(&mut parts, 0).1, addresses);
        assert!(
            size_of_val(&first) <= 496,
            "each pod has {} bytes of its own",
            size_of_val(&first)
        );
    }
}
