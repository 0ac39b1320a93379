//! Plugins that filter and score nodes, named like in kube-scheduler.
//! <https://kubernetes.io/docs/reference/scheduling/config/#scheduling-plugins>
//!
//! A *decision* is one attempt to find a node for one pod. It calls the methods of [`Plugin`] in
//! this order:
//!
//! 1. `prepare_cluster` and `evaluate` bring the cached data up to date.
//! 2. `check_pod` can reject the pod without looking at any node.
//! 3. `pre_filter` computes the state for this decision, with which `filter` checks each node.
//! 4. `score` and `add_scores` rank the nodes that fit.
//!
//! To add a plugin, implement [`Plugin`] in a new module, and add it to the `plugins!` list at the
//! end of this file.

mod dynamic_resources;
mod image_locality;
mod inter_pod_affinity;
mod network_attachments;
mod node_affinity;
mod node_name;
mod node_ports;
mod node_resources_balanced_allocation;
mod node_resources_fit;
mod node_runtime;
mod node_unschedulable;
mod node_usage;
mod node_volume_limits;
mod pod_topology_spread;
mod taint_toleration;
pub(crate) mod volume_binding;
mod volume_restrictions;
mod volume_transfer;
mod volume_zone;

use std::fmt::Debug;

pub use self::pod_topology_spread::ExceededSpread;
pub(crate) use self::pod_topology_spread::exceeded_spread;
use crate::cluster::{ClusterState, NodeState};
use crate::diagnosis::Reason;
use crate::node::NodeInfo;
use crate::pod::{EquivalenceClass, PodInfo};

/// Plugin of the scheduler. It implements the methods that it needs; the others have no effect.
pub(crate) trait Plugin {
    /// Weight of the scores.
    const WEIGHT: i64 = 1;
    /// Cached results. They may depend only on the name, labels, taints and cordon of a node, and
    /// on what [`EquivalenceClass::node_rules_id`] contains.
    type Cached: Clone + Debug + Default;
    /// Data for one decision. The default stands for a pod without constraints relative to other
    /// pods.
    type State<'a>: Default;

    /// Computes the cached results, and the reason why pods of this class never fit on the node.
    fn evaluate(_: &EquivalenceClass, _: &NodeInfo) -> (Self::Cached, Option<Reason>) {
        (Self::Cached::default(), None)
    }

    /// Stores the data that the later steps read in the cluster state, such as counts of matching
    /// pods. This is the only step that may change the cluster state.
    fn prepare_cluster(_: &mut ClusterState, _: &PodInfo) {}

    /// Returns the reason why the pod fits on no node at all.
    fn check_pod(_: &ClusterState, _: &PodInfo) -> Option<Reason> {
        None
    }

    /// Computes the data for a decision.
    fn pre_filter<'a>(_: &SchedulingCycle<'a>) -> Self::State<'a> {
        Self::State::default()
    }

    /// Checks whether the pod fits on a node. Calls `reject` with each reason against it.
    fn filter(
        _state: &Self::State<'_>,
        _pod: &PodInfo,
        _node: &Candidate<'_>,
        _reject: &mut impl FnMut(&Reason),
    ) {
    }

    /// Returns the score of a node, 0 to 100.
    fn score(_: &PodInfo, _: &Candidate<'_>) -> i64 {
        0
    }

    /// Adds a score to each node's entry in `totals`: 0 to 100, times the weight. Use this instead
    /// of [`Self::score`] if a score is relative to the other nodes that fit.
    fn add_scores(
        _state: &Self::State<'_>,
        _cycle: &SchedulingCycle<'_>,
        _nodes: &[Candidate<'_>],
        _totals: &mut [i64],
    ) {
    }
}

/// Pod to schedule, and the cluster.
pub(crate) struct SchedulingCycle<'a> {
    pub(crate) cluster: &'a ClusterState,
    pub(crate) pod: &'a PodInfo,
    /// Nodes, by index. Deleted nodes are not `live`.
    pub(crate) nodes: &'a [NodeState],
    /// Cached results of the pod's class, by node index.
    pub(crate) node_fits: &'a [NodeFit],
}

/// Node that the pod may run on.
#[derive(Clone, Copy)]
pub(crate) struct Candidate<'a> {
    pub(crate) index: usize,
    pub(crate) node: &'a NodeState,
    pub(crate) cached: &'a CachedResults,
}

/// Cached results of all plugins for one node and equivalence class.
#[derive(Clone, Debug, Default)]
pub(crate) struct NodeFit {
    /// Version of the node for which the results are valid.
    pub(crate) version: u64,
    /// Reason why the pod never fits on the node, regardless of other pods.
    pub(crate) reason: Option<Box<Reason>>,
    pub(crate) cached: CachedResults,
}

/// Generates the code that calls each plugin in turn. The calls are static, because they run for
/// each node of each decision.
macro_rules! plugins {
    ($($module:ident::$plugin:ident,)+) => {
        /// Cached results of each plugin.
        #[derive(Clone, Debug, Default)]
        #[allow(dead_code, reason = "most plugins cache nothing")]
        pub(crate) struct CachedResults {
            $(pub(crate) $module: <$module::$plugin as Plugin>::Cached,)+
        }

        /// State of each plugin for one decision.
        #[derive(Default)]
        pub(crate) struct PluginStates<'a> {
            $($module: <$module::$plugin as Plugin>::State<'a>,)+
        }

        impl NodeFit {
            /// Computes the results for a node. The first plugin that rejects it gives the reason.
            pub(crate) fn evaluate(class: &EquivalenceClass, node: &NodeInfo) -> Self {
                let mut reason = None;
                let cached = CachedResults {
                    $($module: {
                        let (cached, rejection) = $module::$plugin::evaluate(class, node);
                        reason = reason.or(rejection);
                        cached
                    },)+
                };
                Self { version: 0, reason: reason.map(Box::new), cached }
            }
        }

        /// Lets each plugin prepare the cluster state for this pod's decision.
        pub(crate) fn prepare_cluster(cluster: &mut ClusterState, pod: &PodInfo) {
            $($module::$plugin::prepare_cluster(cluster, pod);)+
        }

        /// Returns the first reason why the pod fits on no node at all.
        pub(crate) fn check_pod(cluster: &ClusterState, pod: &PodInfo) -> Option<Reason> {
            $(
                if let Some(reason) = $module::$plugin::check_pod(cluster, pod) {
                    return Some(reason);
                }
            )+
            None
        }

        impl<'a> PluginStates<'a> {
            /// Computes the states for a decision.
            pub(crate) fn pre_filter(cycle: &SchedulingCycle<'a>) -> Self {
                Self { $($module: $module::$plugin::pre_filter(cycle),)+ }
            }

            /// Returns whether the pod fits on a node. Otherwise, calls `reject` with the reasons
            /// of the first plugin that rejects it.
            pub(crate) fn filter(
                &self,
                pod: &PodInfo,
                node: &Candidate<'_>,
                mut reject: impl FnMut(&Reason),
            ) -> bool {
                let mut fits = true;
                $(
                    $module::$plugin::filter(&self.$module, pod, node, &mut |reason| {
                        fits = false;
                        reject(reason);
                    });
                    if !fits {
                        return false;
                    }
                )+
                fits
            }

            /// Returns the reasons of all plugins that reject a node.
            pub(crate) fn all_reasons(
                &self,
                cycle: &SchedulingCycle<'_>,
                node: &Candidate<'_>,
            ) -> Vec<Reason> {
                let class = &cycle.pod.equivalence_class;
                let mut reasons: Vec<Reason> = Vec::new();
                $(
                    if let (_, Some(reason)) = $module::$plugin::evaluate(class, &node.node.info) {
                        reasons.push(reason);
                    }
                    $module::$plugin::filter(&self.$module, cycle.pod, node, &mut |reason| {
                        reasons.push(reason.clone());
                    });
                )+
                reasons
            }

            /// Returns the total score of each node.
            pub(crate) fn scores(
                &self,
                cycle: &SchedulingCycle<'_>,
                nodes: &[Candidate<'_>],
            ) -> Vec<i64> {
                let mut totals = Vec::with_capacity(nodes.len());
                for node in nodes {
                    let mut sum = 0;
                    $(sum += $module::$plugin::WEIGHT * $module::$plugin::score(cycle.pod, node);)+
                    totals.push(sum);
                }

                $($module::$plugin::add_scores(&self.$module, cycle, nodes, &mut totals);)+
                totals
            }
        }
    };
}

impl<'a> SchedulingCycle<'a> {
    /// Returns the node with this index, with its cached results.
    pub(crate) fn candidate(&self, index: usize) -> Candidate<'a> {
        Candidate {
            index,
            node: &self.nodes[index],
            cached: &self.node_fits[index].cached,
        }
    }
}

impl<'a> PluginStates<'a> {
    /// Returns the states for a check of one node, without the constraints relative to other pods.
    pub(crate) fn for_queueing_hint(cluster: &'a ClusterState) -> Self {
        Self {
            node_resources_fit: Some(&cluster.devices),
            ..Self::default()
        }
    }
}

// In the order in which they filter nodes.
plugins! {
    node_unschedulable::NodeUnschedulable,
    node_name::NodeName,
    taint_toleration::TaintToleration,
    node_affinity::NodeAffinity,
    node_runtime::NodeRuntime,
    node_ports::NodePorts,
    network_attachments::NetworkAttachments,
    node_resources_fit::NodeResourcesFit,
    volume_restrictions::VolumeRestrictions,
    volume_transfer::VolumeTransfer,
    node_volume_limits::NodeVolumeLimits,
    volume_binding::VolumeBinding,
    volume_zone::VolumeZone,
    node_resources_balanced_allocation::NodeResourcesBalancedAllocation,
    node_usage::NodeUsage,
    image_locality::ImageLocality,
    pod_topology_spread::PodTopologySpread,
    inter_pod_affinity::InterPodAffinity,
    dynamic_resources::DynamicResources,
}
