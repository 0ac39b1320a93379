//! Cache of the plugins' results that depend only on a node and a pod's equivalence class. They are
//! computed again when the node changes.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::cluster::ClusterState;
use crate::plugins::NodeFit;
use crate::pod::EquivalenceClass;

/// Maximum number of cached classes. The least recently used one is dropped.
const MAX_CLASSES: usize = 256;

/// Cached results by [`EquivalenceClass::node_rules_id`].
#[derive(Debug, Default)]
pub(crate) struct EquivalenceCache {
    classes: BTreeMap<Arc<str>, CachedClass>,
    /// Counter of uses, which orders the classes for eviction.
    use_counter: u64,
}

#[derive(Debug, Default)]
struct CachedClass {
    per_slot: Vec<NodeFit>,
    /// Version of the nodes for which the results are valid.
    cluster_version: u64,
    last_used: u64,
}

// === impl EquivalenceCache ===

impl EquivalenceCache {
    /// Updates the results of a class.
    pub(super) fn refresh(&mut self, class: &EquivalenceClass, cluster: &ClusterState) {
        let slots = &cluster.slots;
        let version = cluster.version;
        let id = &class.node_rules_id;
        self.use_counter += 1;
        if !self.classes.contains_key(id) && self.classes.len() >= MAX_CLASSES {
            self.evict_least_recently_used();
        }

        let cached = self.classes.entry(Arc::clone(id)).or_default();
        cached.last_used = self.use_counter;
        if cached.cluster_version == version {
            return;
        }

        // Evaluate only the nodes that have changed.
        cached.cluster_version = version;
        cached.per_slot.resize_with(slots.len(), NodeFit::default);
        for (fit, slot) in cached.per_slot.iter_mut().zip(slots) {
            if slot.live && fit.version != slot.version {
                *fit = NodeFit::evaluate(class, &slot.info);
                fit.version = slot.version;
            }
        }
    }

    fn evict_least_recently_used(&mut self) {
        let oldest = self.classes.iter().min_by_key(|(_, class)| class.last_used);
        if let Some((id, _)) = oldest {
            let id = Arc::clone(id);
            self.classes.remove(&id);
        }
    }

    /// Returns the results of a class, by node index.
    pub(crate) fn get(&self, class: &EquivalenceClass) -> &[NodeFit] {
        self.classes
            .get(&class.node_rules_id)
            .map(|cached| cached.per_slot.as_slice())
            .unwrap_or_default()
    }
}
