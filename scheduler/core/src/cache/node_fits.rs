//! Cache of the plugins' results that depend only on a node and a pod's equivalence class. They are computed again when
//! the node changes.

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
    clock: u64,
}

#[derive(Debug, Default)]
struct CachedClass {
    per_slot: Vec<NodeFit>,
    /// Version of the nodes for which the results are valid.
    nodes: u64,
    used: u64,
}

// === impl EquivalenceCache ===

impl EquivalenceCache {
    /// Updates the results of a class.
    pub(super) fn refresh(&mut self, class: &EquivalenceClass, cluster: &ClusterState) {
        let slots = &cluster.slots;
        let version = cluster.version;
        let id = &class.node_rules_id;
        self.clock += 1;
        if !self.classes.contains_key(id) && self.classes.len() >= MAX_CLASSES {
            let oldest = self
                .classes
                .iter()
                .min_by_key(|(_, cached)| cached.used)
                .map(|(id, _)| Arc::clone(id));
            oldest.and_then(|id| self.classes.remove(&id));
        }
        let cached = self.classes.entry(Arc::clone(id)).or_default();
        cached.used = self.clock;
        if cached.nodes == version {
            return;
        }
        cached.nodes = version;
        cached.per_slot.resize_with(slots.len(), NodeFit::default);
        for (fit, slot) in cached.per_slot.iter_mut().zip(slots) {
            if slot.live && fit.version != slot.version {
                *fit = NodeFit::of(class, &slot.info);
                fit.version = slot.version;
            }
        }
    }

    /// Returns the results of a class, by node index.
    pub(crate) fn of(&self, class: &EquivalenceClass) -> &[NodeFit] {
        self.classes
            .get(&class.node_rules_id)
            .map(|cached| cached.per_slot.as_slice())
            .unwrap_or_default()
    }
}
