//! The scheduler's cache: the cluster as informers report it, plus the decisions that they do not
//! show yet.
//!
//! - A pod is *assumed* from the decision for its node until an informer shows it as bound. It uses
//!   the node's resources meanwhile, so that later decisions cannot overcommit the node. If the
//!   binding fails, the pod is *forgotten*.
//! - A pod is *placed* if it is assumed or bound.
//! - A pending pod is *nominated* for a node while its preemption victims terminate there. Pods of
//!   equal or lower priority must leave room for it.
//!
//! Updates return [`ClusterEvents`], from which the queue learns which unschedulable pods to retry.

mod device_claims;
mod node_fits;
mod volume_waits;

use std::collections::BTreeMap;
use std::sync::Arc;

use api_typed::heartbeat::NodeHeartbeat;
use api_typed::object::ObjectKey;
use client_core::clock::MonotonicTime;
use k8s_openapi::api::core::v1::{Node, Pod};

use self::node_fits::EquivalenceCache;
use self::volume_waits::VolumeWaits;
pub use self::volume_waits::{VolumePatch, VolumeWaitError, VolumeWaitResult};
use crate::cluster::{ClusterState, NodeEvent};
use crate::diagnosis::ClusterEvents;
use crate::interning::SharedParts;
use crate::node::NodeInfo;
use crate::plugins;
use crate::pod::PodInfo;
use crate::selector::Labels;

/// Cache of nodes and placed pods.
#[derive(Debug, Default)]
pub struct SchedulerCache {
    pub(crate) cluster: ClusterState,
    /// Pending pods that have or had a nominated node. The entries are newer than the status of the
    /// pods.
    pub(crate) nominations: BTreeMap<ObjectKey, Nomination>,
    /// Pod that the rebalancer is moving, and the node for its replacement: the next pod with its
    /// namespace and labels.
    pub(crate) replacement_target: Option<(Arc<PodInfo>, Arc<str>)>,
    pub(crate) node_fits: EquivalenceCache,
    volume_waits: VolumeWaits,
    shared_parts: SharedParts,
}

/// Node that is reserved for a pending pod, while the pods that it has preempted terminate.
#[derive(Debug)]
pub(crate) struct Nomination {
    pub(crate) pod: Arc<PodInfo>,
    /// `None` if the nomination was withdrawn.
    pub(crate) node: Option<Arc<str>>,
}

// === impl SchedulerCache ===

impl SchedulerCache {
    /// Creates an empty cache.
    pub fn new() -> Self {
        Self::default()
    }

    /// Returns the number of nodes.
    pub fn node_count(&self) -> usize {
        self.cluster.names.len()
    }

    /// Returns the node of an assumed or bound pod.
    pub fn node_of(&self, pod: &ObjectKey) -> Option<&Arc<str>> {
        self.cluster.pods.get(pod).map(|placed| &placed.node)
    }

    /// Adds or updates a node.
    pub fn set_node(&mut self, node: &Node) -> NodeEvent {
        self.set_node_info(NodeInfo::read(node))
    }

    /// Adds or updates a node from its [`NodeInfo`].
    pub fn set_node_info(&mut self, info: NodeInfo) -> NodeEvent {
        self.cluster.set_node_info(info)
    }

    /// Removes a node. Its pods are kept, because the node may come back.
    pub fn remove_node(&mut self, name: &str) -> NodeEvent {
        if self.cluster.names.contains_key(name) {
            self.volume_waits.check_soon();
        }
        self.cluster.remove_node(name)
    }

    /// Replaces the measured usage of all nodes with the usage in `heartbeats`, which were read at
    /// `read_at`.
    pub fn set_usage(&mut self, heartbeats: &[NodeHeartbeat], read_at: MonotonicTime) {
        self.cluster.set_usage(heartbeats, read_at);
    }

    /// Drops stale measurements, and the estimates for pods that the measurements include by now.
    /// Call it after changes of pods, and before decisions.
    pub fn expire_usage(&mut self, now: MonotonicTime) {
        self.cluster.expire_usage(now);
    }

    /// Adds or updates a namespace. Affinity terms can select namespaces by label.
    pub fn set_namespace(&mut self, name: &str, labels: Labels) -> ClusterEvents {
        if self.cluster.namespaces.get(name) == Some(&labels) {
            return ClusterEvents::none();
        }
        self.cluster.namespaces.insert(name.to_owned(), labels);
        self.cluster.counts.clear_namespace_selectors();
        ClusterEvents::NAMESPACE_LABELS
    }

    /// Removes a namespace.
    pub fn remove_namespace(&mut self, name: &str) {
        self.cluster.namespaces.remove(name);
        self.cluster.counts.clear_namespace_selectors();
    }

    /// Converts a pod to its [`PodInfo`]. Pods of the same workload share most of its memory.
    pub fn pod_info(&mut self, pod: &Pod) -> Arc<PodInfo> {
        let mut info = PodInfo::read(pod);
        self.shared_parts.share(&mut info);
        Arc::new(info)
    }

    /// Adds or updates a pod from the informer. Returns the changes that may make other pods
    /// schedulable.
    pub fn set_pod(&mut self, info: Arc<PodInfo>) -> ClusterEvents {
        let previous_nomination = self.nominations.remove(&info.key);
        // If the nomination is not restored below, the room that it reserved becomes free.
        let nomination_events = if previous_nomination.is_some() {
            ClusterEvents::POD_REMOVED
        } else {
            ClusterEvents::none()
        };
        let changes = self.update_placement(Arc::clone(&info));
        if info.terminating || info.finished || info.node.is_some() {
            return changes.with(nomination_events);
        }

        // The pod is pending. A nomination in the cache is more recent than the pod's status.
        let node = if let Some(nomination) = previous_nomination
            && nomination.pod.uid == info.uid
        {
            nomination.node
        } else if info.nominated_node.is_some() && !self.cluster.pods.contains_key(&info.key) {
            info.nominated_node.clone()
        } else {
            return changes.with(nomination_events);
        };
        self.nominations
            .insert(info.key.clone(), Nomination { pod: info, node });
        changes
    }

    /// Returns the node that is reserved for a pending pod.
    pub fn nominated_node(&self, pod: &ObjectKey) -> Option<&Arc<str>> {
        self.nominations.get(pod)?.node.as_ref()
    }

    fn update_placement(&mut self, info: Arc<PodInfo>) -> ClusterEvents {
        if info.finished {
            return self.remove_pod(&info.key);
        }
        let Some(node) = info.node.clone() else {
            // An event from before the binding must not remove an assumed pod.
            if let Some(placed) = self.cluster.pods.get(&info.key)
                && placed.assumed
            {
                return ClusterEvents::none();
            }
            return self.remove_pod(&info.key);
        };

        let mut changes = ClusterEvents::POD_PLACED;
        if let Some(placed) = self.cluster.pods.get_mut(&info.key) {
            // Most updates only confirm the placement, so nothing has to be counted again.
            if placed.node == node && has_same_effect(&placed.info, &info) {
                placed.assumed = false;
                if !info.starting {
                    self.cluster.set_started(&info.key);
                }
                return ClusterEvents::none();
            }

            changes = changes.with(ClusterEvents::POD_REMOVED);
            self.remove_pod(&info.key);
        }

        self.cluster.place(info, node, false);
        changes
    }

    /// Removes a pod. Returns the changes that may make other pods schedulable.
    pub fn remove_pod(&mut self, key: &ObjectKey) -> ClusterEvents {
        if self.nominations.remove(key).is_none() && !self.cluster.pods.contains_key(key) {
            return ClusterEvents::none();
        }

        self.cluster.remove_pod(key);
        self.volume_waits.pod_removed(key);
        if self.cluster.devices.remove_pod(key) {
            return ClusterEvents::POD_REMOVED.with(ClusterEvents::DEVICES);
        }
        ClusterEvents::POD_REMOVED
    }

    /// Assumes that a pod runs on a node, until the informer shows it as bound.
    pub fn assume(&mut self, pod: &Arc<PodInfo>, node: &Arc<str>) {
        self.remove_pod(&pod.key);
        self.cluster.place(Arc::clone(pod), Arc::clone(node), true);
    }

    /// Removes an assumed pod after its binding has failed. A pod that was seen as bound in the
    /// meantime stays.
    pub fn forget(&mut self, key: &ObjectKey, uid: &str) -> ClusterEvents {
        let is_assumed = self
            .cluster
            .pods
            .get(key)
            .is_some_and(|placed| placed.assumed && placed.info.uid == uid);
        if is_assumed {
            self.remove_pod(key)
        } else {
            ClusterEvents::none()
        }
    }

    /// Updates all counts and cached results that the decision for this pod needs.
    pub(crate) fn prepare(&mut self, pod: &PodInfo) {
        plugins::prepare_cluster(&mut self.cluster, pod);
        self.node_fits
            .refresh(&pod.equivalence_class, &self.cluster);
    }
}

/// Returns whether both versions of a pod use the same resources and match the same selectors.
fn has_same_effect(old: &PodInfo, new: &PodInfo) -> bool {
    old.uid == new.uid
        && old.terminating == new.terminating
        && old.surge_until == new.surge_until
        && old.labels == new.labels
        && old.requests == new.requests
        && old.ports == new.ports
        && old.lan_addresses == new.lan_addresses
}
