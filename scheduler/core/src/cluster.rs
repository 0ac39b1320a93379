//! The cluster as the plugins see it: nodes, their bound and assumed pods, storage and devices.
//!
//! Each node occupies a *slot* in a vector, and all per-node data is addressed by the index of that
//! slot. An index is stable while the node exists. The slot of a deleted node stays in the vector,
//! marked as not `live`, until a new node reuses it.
//!
//! Pods and nodes arrive through different watches, so a pod can be placed on a node that is
//! unknown. It is *attached* to a slot, and counted there, only while the node exists.

mod pod_counts;
mod pod_groups;
mod selector_index;
mod storage;
mod topology;
mod usage;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use api::component::host_ports::HostPort;
use api_typed::heartbeat::NodeUsage;
use api_typed::object::ObjectKey;

pub(crate) use self::pod_counts::{PodCounts, TermEffect};
pub(crate) use self::storage::{Capacity, StorageCache, VolumeInfo};
pub use self::storage::{StorageChange, StorageObject};
pub(crate) use self::topology::{NO_DOMAIN, TopologyCache, TopologyDomains, domain_entry};
pub(crate) use self::usage::Utilization;
use self::usage::{MeasurementState, UnmeasuredPods, UsageDeadlines};
use crate::devices::DeviceCache;
use crate::diagnosis::ClusterEvents;
use crate::node::NodeInfo;
use crate::pod::PodInfo;
use crate::resources::Resources;
use crate::selector::{Labels, PodSelector};

/// Nodes and placed pods, with the counts that plugins have requested.
#[derive(Debug, Default)]
pub(crate) struct ClusterState {
    /// Nodes by index. Indexes of deleted nodes are reused.
    pub(crate) slots: Vec<NodeState>,
    /// Slot index of each existing node.
    pub(crate) names: BTreeMap<Arc<str>, usize>,
    /// Indexes of deleted nodes.
    free_slots: Vec<usize>,
    pub(crate) pods: BTreeMap<ObjectKey, PlacedPod>,
    /// Placed pods whose node does not exist (yet), by node name.
    pods_without_node: BTreeMap<Arc<str>, BTreeSet<ObjectKey>>,
    pub(crate) namespaces: BTreeMap<String, Labels>,
    pub(crate) counts: PodCounts,
    pub(crate) topologies: TopologyCache,
    pub(crate) images: ImageStates,
    pub(crate) storage: StorageCache,
    pub(crate) devices: DeviceCache,
    usage_deadlines: UsageDeadlines,
    /// Incremented with each change of a node that can affect cached results of plugins.
    pub(crate) version: u64,
}

/// State of one node. Unused after the node was deleted, until another node takes its index.
#[derive(Debug, Default)]
pub(crate) struct NodeState {
    /// Whether the node exists.
    pub(crate) live: bool,
    pub(crate) info: NodeInfo,
    /// Cache version at the last change of its labels, its taints or its cordon.
    pub(crate) version: u64,
    /// Sum of the pods' requests.
    pub(crate) used: Resources,
    /// CPU for scoring: containers without a request count with a default.
    pub(crate) scored_cpu: i64,
    /// Memory for scoring.
    pub(crate) scored_memory: i64,
    pub(crate) pods: Vec<Arc<PodInfo>>,
    pub(crate) ports: Vec<HostPort>,
    /// Usage in the node's last heartbeat, if that is fresh. It does not change `version`.
    pub(crate) measured: Option<NodeUsage>,
    unmeasured: UnmeasuredPods,
}

/// Pod that uses resources of a node.
#[derive(Debug)]
pub(crate) struct PlacedPod {
    pub(crate) info: Arc<PodInfo>,
    pub(crate) node: Arc<str>,
    /// Index of the node, or `None` while the node does not exist.
    pub(crate) slot: Option<usize>,
    /// Assumed: scheduled, but not yet seen as bound.
    pub(crate) assumed: bool,
    measurement: MeasurementState,
}

/// Images on the nodes, for the ImageLocality score.
#[derive(Debug, Default)]
pub(crate) struct ImageStates {
    /// Size of each image by its name, and by the indexes of the nodes that have it.
    pub(crate) sizes: BTreeMap<String, BTreeMap<usize, i64>>,
}

/// Effect of a node change on unschedulable pods.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeEvent {
    /// Node name.
    pub node: Arc<str>,
    /// Changes of the node that may make pods schedulable.
    pub changes: ClusterEvents,
}

// === impl ClusterState ===

impl ClusterState {
    /// Returns the node with this name.
    pub(crate) fn node(&self, name: &str) -> Option<&NodeState> {
        self.slots.get(*self.names.get(name)?)
    }

    /// Adds or updates a node from its [`NodeInfo`].
    pub(crate) fn set_node_info(&mut self, info: NodeInfo) -> NodeEvent {
        let name = Arc::clone(&info.name);
        let Some(&index) = self.names.get(&name) else {
            self.add_node(info);
            return NodeEvent {
                node: name,
                changes: ClusterEvents::all(),
            };
        };
        let old = &self.slots[index].info;
        if *old == info {
            return NodeEvent {
                node: name,
                changes: ClusterEvents::none(),
            };
        }

        let changes = node_changes(old, &info);
        if old.images != info.images {
            self.images
                .replace_node_images(index, &old.images, &info.images);
        }
        if old.labels != info.labels {
            self.topologies.set(index, Some(&info.labels));
        }

        // Invalidate the cached results of plugins if their inputs have changed.
        if old.labels != info.labels
            || old.taints != info.taints
            || old.unschedulable != info.unschedulable
        {
            self.version += 1;
            self.slots[index].version = self.version;
        }

        self.slots[index].info = info;
        NodeEvent {
            node: name,
            changes,
        }
    }

    /// Removes a node. Its pods are kept, because the node may come back.
    pub(crate) fn remove_node(&mut self, name: &str) -> NodeEvent {
        let Some((name, index)) = self.names.remove_entry(name) else {
            return NodeEvent {
                node: Arc::from(name),
                changes: ClusterEvents::none(),
            };
        };

        let orphaned: Vec<ObjectKey> = self.slots[index]
            .pods
            .iter()
            .map(|pod| pod.key.clone())
            .collect();
        for key in orphaned {
            self.detach(&key);
            self.pods_without_node
                .entry(Arc::clone(&name))
                .or_default()
                .insert(key);
        }

        let old = std::mem::take(&mut self.slots[index]);
        self.images
            .replace_node_images(index, &old.info.images, &BTreeMap::new());
        self.topologies.set(index, None);
        self.free_slots.push(index);
        NodeEvent {
            node: name,
            changes: ClusterEvents::NODE_REMOVED,
        }
    }

    fn add_node(&mut self, info: NodeInfo) {
        let index = self.free_slots.pop().unwrap_or_else(|| {
            self.slots.push(NodeState::default());
            self.slots.len() - 1
        });
        self.version += 1;
        self.images
            .replace_node_images(index, &BTreeMap::new(), &info.images);
        self.topologies.set(index, Some(&info.labels));

        let name = Arc::clone(&info.name);
        self.names.insert(Arc::clone(&name), index);
        self.slots[index] = NodeState {
            live: true,
            info,
            version: self.version,
            ..NodeState::default()
        };

        // Count the pods that arrived before their node.
        for key in self.pods_without_node.remove(&name).unwrap_or_default() {
            self.attach(&key, index);
        }
    }

    /// Puts a pod on a node, which need not exist yet.
    pub(crate) fn place(&mut self, info: Arc<PodInfo>, node: Arc<str>, assumed: bool) {
        let key = info.key.clone();
        let index = self.names.get(&node).copied();
        if index.is_none() {
            self.pods_without_node
                .entry(Arc::clone(&node))
                .or_default()
                .insert(key.clone());
        }

        let measurement = if info.starting {
            MeasurementState::Starting
        } else {
            MeasurementState::Measured
        };
        let placed = PlacedPod {
            info,
            node,
            slot: None,
            assumed,
            measurement,
        };
        self.pods.insert(key.clone(), placed);

        if let Some(index) = index {
            self.attach(&key, index);
        }
    }

    /// Removes a placed pod.
    pub(crate) fn remove_pod(&mut self, key: &ObjectKey) {
        self.detach(key);
        self.usage_deadlines.just_started.remove(key);
        if let Some(placed) = self.pods.remove(key)
            && let Some(pods) = self.pods_without_node.get_mut(&placed.node)
        {
            pods.remove(key);
            if pods.is_empty() {
                self.pods_without_node.remove(&placed.node);
            }
        }
    }

    /// Starts to count a placed pod on the node in slot `index`.
    fn attach(&mut self, key: &ObjectKey, index: usize) {
        let Some(placed) = self.pods.get_mut(key) else {
            return;
        };
        placed.slot = Some(index);
        let pod = Arc::clone(&placed.info);
        if placed.measurement != MeasurementState::Measured {
            self.slots[index].unmeasured.update(&pod, 1);
        }
        self.add_usage(&pod, index);
    }

    /// Stops counting a placed pod on its node.
    fn detach(&mut self, key: &ObjectKey) {
        let Some(placed) = self.pods.get_mut(key) else {
            return;
        };
        let Some(index) = placed.slot.take() else {
            return;
        };
        let pod = Arc::clone(&placed.info);
        if placed.measurement != MeasurementState::Measured {
            self.slots[index].unmeasured.update(&pod, -1);
        }
        self.subtract_usage(&pod, index);
    }

    /// Makes the plugins see a pod on a node.
    pub(crate) fn add_usage(&mut self, pod: &Arc<PodInfo>, index: usize) {
        let Some(slot) = self.slots.get_mut(index) else {
            return;
        };
        slot.add(pod);
        self.storage.add_user(pod);
        self.counts.update(pod, index, 1, &self.namespaces);
    }

    /// Reverses [`Self::add_usage`].
    pub(crate) fn subtract_usage(&mut self, pod: &Arc<PodInfo>, index: usize) {
        let Some(slot) = self.slots.get_mut(index) else {
            return;
        };
        slot.subtract(pod);
        self.storage.remove_user(pod);
        self.counts.update(pod, index, -1, &self.namespaces);
    }

    /// Starts to maintain the number of pods on each node that match a selector.
    pub(crate) fn track_selector(&mut self, pods: &Arc<PodSelector>) {
        self.counts.ensure(pods, &self.namespaces);
    }

    /// Starts to maintain the domain of each node for a topology key, such as its zone.
    pub(crate) fn track_topology(&mut self, topology: &Arc<str>) {
        self.topologies.ensure(topology, &self.slots);
    }
}

/// Returns the changes of a node that may make pods schedulable.
fn node_changes(old: &NodeInfo, new: &NodeInfo) -> ClusterEvents {
    let mut changes = ClusterEvents::none();
    if old.unschedulable && !new.unschedulable {
        changes = changes.with(ClusterEvents::NODE_UNCORDONED);
    }
    if old.taints != new.taints {
        changes = changes.with(ClusterEvents::NODE_TAINTS);
    }
    if old.labels != new.labels {
        changes = changes.with(ClusterEvents::NODE_LABELS);
    }
    if old.allocatable != new.allocatable
        || old.max_pods != new.max_pods
        || old.local_space != new.local_space
    {
        changes = changes.with(ClusterEvents::NODE_CAPACITY);
    }
    changes
}

// === impl NodeState ===

impl NodeState {
    fn add(&mut self, pod: &Arc<PodInfo>) {
        self.used.add(&pod.requests.exact);
        self.scored_cpu = self.scored_cpu.saturating_add(pod.requests.non_zero_cpu);
        self.scored_memory = self
            .scored_memory
            .saturating_add(pod.requests.non_zero_memory);
        self.pods.push(Arc::clone(pod));
        self.ports.extend(pod.ports.iter().cloned());
    }

    fn subtract(&mut self, pod: &Arc<PodInfo>) {
        self.used.subtract(&pod.requests.exact);
        self.scored_cpu = self.scored_cpu.saturating_sub(pod.requests.non_zero_cpu);
        self.scored_memory = self
            .scored_memory
            .saturating_sub(pod.requests.non_zero_memory);

        self.pods.retain(|placed| !Arc::ptr_eq(placed, pod));
        for port in &pod.ports {
            if let Some(index) = self.ports.iter().position(|taken| taken == port) {
                self.ports.swap_remove(index);
            }
        }
    }
}

// === impl ImageStates ===

impl ImageStates {
    fn replace_node_images(
        &mut self,
        index: usize,
        old: &BTreeMap<String, i64>,
        new: &BTreeMap<String, i64>,
    ) {
        for (name, size) in new {
            if old.get(name) != Some(size) {
                let nodes = self.sizes.entry(name.clone()).or_default();
                nodes.insert(index, *size);
            }
        }

        for name in old.keys().filter(|name| !new.contains_key(*name)) {
            let Some(nodes) = self.sizes.get_mut(name) else {
                continue;
            };
            nodes.remove(&index);
            if nodes.is_empty() {
                self.sizes.remove(name);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn removed_node_without_pods_is_forgotten() {
        let mut cluster = ClusterState::default();
        let name: Arc<str> = Arc::from("node-1");

        cluster.set_node_info(NodeInfo {
            name: Arc::clone(&name),
            ..NodeInfo::default()
        });
        cluster.remove_node(&name);

        assert_eq!(Arc::strong_count(&name), 1, "{cluster:?}");
    }
}
