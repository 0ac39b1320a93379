//! Cluster state for scheduling decisions: nodes, and the pods on them, including assumed pods.

mod node_fits;
mod pod_counts;
mod storage;
mod topology;
mod volume_waits;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use api::component::host_ports::HostPort;
use client_core::object::ObjectKey;
use k8s_openapi::api::core::v1::{Node, Pod};

use self::node_fits::EquivalenceCache;
pub(crate) use self::pod_counts::{PodCounts, TermEffect};
pub(crate) use self::storage::{Capacity, StorageCache, VolumeInfo};
pub use self::storage::{StorageChange, StorageObject};
pub(crate) use self::topology::{NO_DOMAIN, TopologyCache, TopologyDomains, domain_of};
use self::volume_waits::VolumeWaits;
pub use self::volume_waits::{VolumePatch, VolumeWaitResult};
use crate::diagnosis::ClusterEvents;
use crate::equivalence::EquivalenceClasses;
use crate::node::NodeInfo;
use crate::plugins;
use crate::pod::PodInfo;
use crate::resources::Resources;
use crate::selector::{Labels, PodSelector};

/// Cache of nodes and placed pods. Updated by informer events and by own decisions that are not yet confirmed.
#[derive(Debug, Default)]
pub struct SchedulerCache {
    /// Nodes by index. Indexes of deleted nodes are reused.
    pub(crate) slots: Vec<NodeState>,
    pub(crate) names: BTreeMap<Arc<str>, usize>,
    /// Indexes of deleted nodes.
    free: Vec<usize>,
    pods: BTreeMap<ObjectKey, PlacedPod>,
    /// Placed pods whose node does not exist (yet), by node name.
    pods_without_node: BTreeMap<Arc<str>, BTreeSet<ObjectKey>>,
    /// Pending pods that have or had a nominated node. The entries are newer than the status of the pods.
    pub(crate) nominations: BTreeMap<ObjectKey, Nomination>,
    pub(crate) namespaces: BTreeMap<String, Labels>,
    pub(crate) counts: PodCounts,
    pub(crate) topologies: TopologyCache,
    pub(crate) node_fits: EquivalenceCache,
    pub(crate) images: ImageStates,
    pub(crate) storage: StorageCache,
    volume_waits: VolumeWaits,
    equivalence_classes: EquivalenceClasses,
    /// Incremented with each change of a node.
    version: u64,
}

/// State of one node. Unused after the node was deleted, until another node takes its index.
#[derive(Debug, Default)]
pub(crate) struct NodeState {
    /// Whether the node exists.
    pub(crate) live: bool,
    pub(crate) info: NodeInfo,
    /// Cache version at the last change of `info`.
    pub(crate) version: u64,
    /// Sum of the pods' requests.
    pub(crate) used: Resources,
    /// CPU for scoring: containers without a request count with a default.
    pub(crate) scored_cpu: i64,
    /// Memory for scoring.
    pub(crate) scored_memory: i64,
    pub(crate) pods: Vec<Arc<PodInfo>>,
    pub(crate) ports: Vec<HostPort>,
}

/// Pod that uses resources of a node.
#[derive(Debug)]
pub(crate) struct PlacedPod {
    pub(crate) info: Arc<PodInfo>,
    node: Arc<str>,
    pub(crate) slot: Option<usize>,
    /// Assumed: scheduled, but not yet seen as bound.
    assumed: bool,
}

/// Node that is reserved for a pending pod, while the pods that it has preempted terminate.
#[derive(Debug)]
pub(crate) struct Nomination {
    pub(crate) pod: Arc<PodInfo>,
    /// `None` if the nomination was withdrawn.
    pub(crate) node: Option<Arc<str>>,
}

/// Images on the nodes, for the ImageLocality score.
#[derive(Debug, Default)]
pub(crate) struct ImageStates {
    /// Size and number of nodes by image name.
    pub(crate) known: BTreeMap<String, (i64, i64)>,
    /// Number of all nodes.
    pub(crate) nodes: i64,
    /// Incremented with each change of an image.
    version: u64,
}

/// Effect of a node change on unschedulable pods.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeEvent {
    /// Node name.
    pub node: Arc<str>,
    /// Changes of the node that may make pods schedulable.
    pub changes: ClusterEvents,
}

// === impl SchedulerCache ===

impl SchedulerCache {
    /// Creates an empty cache.
    pub fn new() -> Self {
        Self::default()
    }

    /// Returns the number of nodes.
    pub fn node_count(&self) -> usize {
        self.names.len()
    }

    /// Returns the number of placed pods.
    pub fn pod_count(&self) -> usize {
        self.pods.len()
    }

    /// Returns the node of an assumed or bound pod.
    pub fn node_of(&self, pod: &ObjectKey) -> Option<&Arc<str>> {
        self.pods.get(pod).map(|placed| &placed.node)
    }

    /// Adds or updates a node.
    pub fn set_node(&mut self, node: &Node) -> NodeEvent {
        self.set_node_info(NodeInfo::read(node))
    }

    /// Adds or updates a node from its [`NodeInfo`].
    pub fn set_node_info(&mut self, info: NodeInfo) -> NodeEvent {
        let name = Arc::clone(&info.name);
        let Some(&index) = self.names.get(&name) else {
            self.add_node(info);
            return NodeEvent { node: name, changes: ClusterEvents::all() };
        };
        let Some(old) = self.slots.get(index).map(|slot| &slot.info).filter(|old| **old != info) else {
            return NodeEvent { node: name, changes: ClusterEvents::none() };
        };
        let changes = changes(old, &info);
        if old.images != info.images {
            let old = old.images.clone();
            self.images.change(&old, &info.images);
        }
        if labels_changed(self.slots.get(index), &info) {
            self.topologies.set(index, Some(&info.labels));
        }
        self.version += 1;
        if let Some(slot) = self.slots.get_mut(index) {
            slot.info = info;
            slot.version = self.version;
        }
        NodeEvent { node: name, changes }
    }

    /// Removes a node. Its pods are kept, because the node may come back.
    pub fn remove_node(&mut self, name: &str) -> NodeEvent {
        let Some((name, index)) = self.names.remove_entry(name) else {
            return NodeEvent { node: Arc::from(name), changes: ClusterEvents::none() };
        };
        let orphaned: Vec<ObjectKey> =
            self.pods.iter().filter(|(_, pod)| pod.slot == Some(index)).map(|(key, _)| key.clone()).collect();
        for key in &orphaned {
            self.detach(key);
        }
        self.pods_without_node.entry(Arc::clone(&name)).or_default().extend(orphaned);
        if let Some(slot) = self.slots.get_mut(index) {
            let old = std::mem::take(slot);
            self.images.change(&old.info.images, &BTreeMap::new());
        }
        self.topologies.set(index, None);
        self.images.nodes -= 1;
        self.free.push(index);
        self.volume_waits.check_soon();
        NodeEvent { node: name, changes: ClusterEvents::NODE_REMOVED }
    }

    /// Adds or updates a namespace. Affinity terms can select namespaces by label.
    pub fn set_namespace(&mut self, name: &str, labels: Labels) -> ClusterEvents {
        if self.namespaces.get(name) == Some(&labels) {
            return ClusterEvents::none();
        }
        self.namespaces.insert(name.to_owned(), labels);
        self.counts.clear_namespace_selectors();
        ClusterEvents::NAMESPACE_LABELS
    }

    /// Removes a namespace.
    pub fn remove_namespace(&mut self, name: &str) {
        self.namespaces.remove(name);
        self.counts.clear_namespace_selectors();
    }

    /// Converts a pod to its [`PodInfo`]. Pods of the same equivalence class share its memory.
    pub fn pod_info(&mut self, pod: &Pod) -> Arc<PodInfo> {
        let mut info = PodInfo::read(pod);
        info.equivalence_class = self.equivalence_classes.intern(info.equivalence_class);
        Arc::new(info)
    }

    /// Adds or updates a pod from the informer. Returns the changes that may make other pods schedulable.
    pub fn set_pod(&mut self, info: Arc<PodInfo>) -> ClusterEvents {
        let known = self.nominations.remove(&info.key);
        let released = if known.is_some() { ClusterEvents::POD_REMOVED } else { ClusterEvents::none() };
        let changes = self.update_placement(Arc::clone(&info));
        let node = match known.filter(|known| known.pod.uid == info.uid) {
            _ if info.terminating || info.finished || info.node.is_some() => return changes.with(released),
            Some(known) => known.node,
            None if info.nominated_node.is_some() && !self.pods.contains_key(&info.key) => {
                info.nominated_node.clone()
            }
            None => return changes.with(released),
        };
        self.nominations.insert(info.key.clone(), Nomination { pod: info, node });
        changes
    }

    /// Returns the node that is reserved for a pending pod.
    pub fn nominated_node(&self, pod: &ObjectKey) -> Option<&Arc<str>> {
        self.nominations.get(pod)?.node.as_ref()
    }

    fn update_placement(&mut self, info: Arc<PodInfo>) -> ClusterEvents {
        let Some(node) = info.node.clone().filter(|_| info.uses_node_resources()) else {
            // An outdated event must not remove an assumed pod.
            let assumed = self.pods.get(&info.key).is_some_and(|placed| placed.assumed) && !info.finished;
            return if assumed { ClusterEvents::none() } else { self.remove_pod(&info.key) };
        };
        let mut changes = ClusterEvents::POD_PLACED;
        if let Some(placed) = self.pods.get_mut(&info.key) {
            if placed.node == node && has_same_effect(&placed.info, &info) {
                placed.assumed = false;
                return ClusterEvents::none();
            }
            changes = changes.with(ClusterEvents::POD_REMOVED);
            self.remove_pod(&info.key);
        }
        self.place(info, node, false);
        changes
    }

    /// Removes a pod. Returns the changes that may make other pods schedulable.
    pub fn remove_pod(&mut self, key: &ObjectKey) -> ClusterEvents {
        if self.nominations.remove(key).is_none() && !self.pods.contains_key(key) {
            return ClusterEvents::none();
        }
        self.detach(key);
        self.volume_waits.pod_removed(key);
        if let Some(placed) = self.pods.remove(key)
            && let Some(others) = self.pods_without_node.get_mut(&placed.node)
        {
            others.remove(key);
            if others.is_empty() {
                self.pods_without_node.remove(&placed.node);
            }
        }
        ClusterEvents::POD_REMOVED
    }

    /// Assumes that a pod runs on a node, until the informer shows it as bound.
    pub fn assume(&mut self, pod: &Arc<PodInfo>, node: &Arc<str>) {
        self.remove_pod(&pod.key);
        self.place(Arc::clone(pod), Arc::clone(node), true);
    }

    /// Removes an assumed pod after its binding has failed. A pod that was seen as bound in the meantime stays.
    pub fn forget(&mut self, key: &ObjectKey, uid: &str) -> ClusterEvents {
        let is_assumed = self.pods.get(key).is_some_and(|placed| placed.assumed && placed.info.uid == uid);
        if is_assumed { self.remove_pod(key) } else { ClusterEvents::none() }
    }

    fn add_node(&mut self, info: NodeInfo) {
        let index = self.free.pop().unwrap_or_else(|| {
            self.slots.push(NodeState::default());
            self.slots.len() - 1
        });
        self.version += 1;
        self.images.change(&BTreeMap::new(), &info.images);
        self.images.nodes += 1;
        self.topologies.set(index, Some(&info.labels));
        let name = Arc::clone(&info.name);
        self.names.insert(Arc::clone(&name), index);
        if let Some(slot) = self.slots.get_mut(index) {
            *slot = NodeState { live: true, info, version: self.version, ..NodeState::default() };
        }
        for key in self.pods_without_node.remove(&name).unwrap_or_default() {
            self.attach(&key, index);
        }
    }

    fn place(&mut self, info: Arc<PodInfo>, node: Arc<str>, assumed: bool) {
        let key = info.key.clone();
        let index = self.names.get(&node).copied();
        if index.is_none() {
            self.pods_without_node.entry(Arc::clone(&node)).or_default().insert(key.clone());
        }
        self.pods.insert(key.clone(), PlacedPod { info, node, slot: None, assumed });
        if let Some(index) = index {
            self.attach(&key, index);
        }
    }

    fn attach(&mut self, key: &ObjectKey, index: usize) {
        let Some(placed) = self.pods.get_mut(key) else { return };
        placed.slot = Some(index);
        let pod = Arc::clone(&placed.info);
        self.add_usage(&pod, index);
    }

    fn detach(&mut self, key: &ObjectKey) {
        let Some(placed) = self.pods.get_mut(key) else { return };
        let Some(index) = placed.slot.take() else { return };
        let pod = Arc::clone(&placed.info);
        self.subtract_usage(&pod, index);
    }

    /// Makes the plugins see a pod on a node.
    pub(crate) fn add_usage(&mut self, pod: &Arc<PodInfo>, index: usize) {
        let Some(slot) = self.slots.get_mut(index) else { return };
        slot.add(pod);
        self.storage.add_user(pod);
        self.counts.update(pod, index, 1, &self.namespaces);
    }

    /// Reverses [`Self::add_usage`].
    pub(crate) fn subtract_usage(&mut self, pod: &Arc<PodInfo>, index: usize) {
        let Some(slot) = self.slots.get_mut(index) else { return };
        slot.subtract(pod);
        self.storage.remove_user(pod);
        self.counts.update(pod, index, -1, &self.namespaces);
    }

    /// Updates all counts and cached results that the decision for this pod needs.
    pub(crate) fn prepare(&mut self, pod: &PodInfo) {
        plugins::request_counts(self, pod);
        self.node_fits.refresh(&pod.equivalence_class, &self.slots, self.version, &self.images);
    }

    /// Counts the pods per node that match a selector, from now on.
    pub(crate) fn count_pods(&mut self, pods: &Arc<PodSelector>) {
        self.counts.ensure(pods, &self.pods, &self.namespaces);
    }

    /// Numbers the domains of a topology, from now on.
    pub(crate) fn number_domains(&mut self, topology: &Arc<str>) {
        self.topologies.ensure(topology, &self.slots);
    }
}

fn labels_changed(slot: Option<&NodeState>, new: &NodeInfo) -> bool {
    slot.is_some_and(|slot| slot.info.labels != new.labels)
}

/// Returns whether both versions of a pod use the same resources and match the same selectors.
fn has_same_effect(old: &PodInfo, new: &PodInfo) -> bool {
    old.uid == new.uid
        && old.terminating == new.terminating
        && old.labels == new.labels
        && old.requests == new.requests
        && old.ports == new.ports
}

fn changes(old: &NodeInfo, new: &NodeInfo) -> ClusterEvents {
    let changes = [
        (old.unschedulable && !new.unschedulable, ClusterEvents::NODE_UNCORDONED),
        (old.taints != new.taints, ClusterEvents::NODE_TAINTS),
        (old.labels != new.labels, ClusterEvents::NODE_LABELS),
        (old.allocatable != new.allocatable || old.max_pods != new.max_pods, ClusterEvents::NODE_CAPACITY),
    ];
    let happened = changes.into_iter().filter(|(happened, _)| *happened);
    happened.fold(ClusterEvents::none(), |all, (_, change)| all.with(change))
}

// === impl NodeState ===

impl NodeState {
    fn add(&mut self, pod: &Arc<PodInfo>) {
        self.used.add(&pod.requests.exact);
        self.scored_cpu = self.scored_cpu.saturating_add(pod.requests.non_zero_cpu);
        self.scored_memory = self.scored_memory.saturating_add(pod.requests.non_zero_memory);
        self.pods.push(Arc::clone(pod));
        self.ports.extend(pod.ports.iter().cloned());
    }

    fn subtract(&mut self, pod: &Arc<PodInfo>) {
        self.used.subtract(&pod.requests.exact);
        self.scored_cpu = self.scored_cpu.saturating_sub(pod.requests.non_zero_cpu);
        self.scored_memory = self.scored_memory.saturating_sub(pod.requests.non_zero_memory);
        self.pods.retain(|other| !Arc::ptr_eq(other, pod));
        for port in &pod.ports {
            if let Some(index) = self.ports.iter().position(|taken| taken == port) {
                self.ports.swap_remove(index);
            }
        }
    }
}

// === impl ImageStates ===

impl ImageStates {
    fn change(&mut self, old: &BTreeMap<String, i64>, new: &BTreeMap<String, i64>) {
        if old.is_empty() && new.is_empty() {
            return;
        }
        self.version += 1;
        for (name, size) in new.iter().filter(|(name, _)| !old.contains_key(*name)) {
            let known = self.known.entry(name.clone()).or_insert((*size, 0));
            known.0 = *size;
            known.1 += 1;
        }
        for name in old.keys().filter(|name| !new.contains_key(*name)) {
            if let Some(known) = self.known.get_mut(name) {
                known.1 -= 1;
                if known.1 <= 0 {
                    self.known.remove(name);
                }
            }
        }
    }
}
