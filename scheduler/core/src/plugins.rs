//! Plugins that filter and score nodes, named like in kube-scheduler.
//! <https://kubernetes.io/docs/reference/scheduling/config/#scheduling-plugins>
//!
//! To add a plugin, implement [`Plugin`] in a file of its own, and add a line to the list below.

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
    /// Cached results. They may depend only on the name, labels, taints and cordon of a node, and on what
    /// [`EquivalenceClass::node_rules_id`] contains.
    type Cached: Clone + Debug + Default;
    /// Data for one decision. The default stands for a pod without constraints relative to other pods.
    type State<'a>: Default;

    /// Computes the cached results, and the reason why pods of this class never fit on the node.
    fn evaluate(_: &EquivalenceClass, _: &NodeInfo) -> (Self::Cached, Option<Reason>) {
        (Self::Cached::default(), None)
    }

    /// Requests counts of pods and domains of nodes, which the cache then updates with each change.
    fn request_counts(_: &mut ClusterState, _: &PodInfo) {}

    /// Returns the reason why the pod fits on no node at all.
    fn check_pod(_: &ClusterState, _: &PodInfo) -> Option<Reason> {
        None
    }

    /// Computes the data for a decision.
    fn pre_filter<'a>(_: &SchedulingCycle<'a>) -> Self::State<'a> {
        Self::State::default()
    }

    /// Checks whether the pod fits on a node. Calls `reject` with each reason against it.
    fn filter(_: &Self::State<'_>, _: &PodInfo, _: &Candidate<'_>, _: &mut impl FnMut(&Reason)) {}

    /// Returns the score of a node, 0 to 100.
    fn score(_: &PodInfo, _: &Candidate<'_>) -> i64 {
        0
    }

    /// Adds scores, 0 to 100 times the weight, that depend on all nodes that fit.
    fn add_scores(
        _: &Self::State<'_>,
        _: &SchedulingCycle<'_>,
        _: &[Candidate<'_>],
        _: &mut [i64],
    ) {
    }
}

/// Pod to schedule, and the cluster.
pub(crate) struct SchedulingCycle<'a> {
    pub(crate) cluster: &'a ClusterState,
    pub(crate) pod: &'a PodInfo,
    /// Nodes, by index. Deleted ones are not `live`.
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

macro_rules! plugins {
    ($($module:ident::$plugin:ident,)+) => {
        $(pub(crate) mod $module;)+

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
            pub(crate) fn of(class: &EquivalenceClass, node: &NodeInfo) -> Self {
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

        /// Requests the counts that the decision for this pod needs.
        pub(crate) fn request_counts(cluster: &mut ClusterState, pod: &PodInfo) {
            $($module::$plugin::request_counts(cluster, pod);)+
        }

        /// Returns the first reason why the pod fits on no node at all.
        pub(crate) fn check_pod(cluster: &ClusterState, pod: &PodInfo) -> Option<Reason> {
            None$(.or_else(|| $module::$plugin::check_pod(cluster, pod)))+
        }

        impl<'a> PluginStates<'a> {
            /// Computes the states for a decision.
            pub(crate) fn pre_filter(cycle: &SchedulingCycle<'a>) -> Self {
                Self { $($module: $module::$plugin::pre_filter(cycle),)+ }
            }

            /// Returns whether the pod fits on a node. Otherwise, calls `reject` with the reasons of the first plugin
            /// that rejects it.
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
            pub(crate) fn all_reasons(&self, cycle: &SchedulingCycle<'_>, node: &Candidate<'_>) -> Vec<Reason> {
                let class = &cycle.pod.equivalence_class;
                let mut reasons: Vec<Reason> = Vec::new();
                $(
                    reasons.extend($module::$plugin::evaluate(class, &node.node.info).1);
                    $module::$plugin::filter(&self.$module, cycle.pod, node, &mut |reason: &Reason| {
                        reasons.push(reason.clone());
                    });
                )+
                reasons
            }

            /// Returns the total score of each node.
            pub(crate) fn scores(&self, cycle: &SchedulingCycle<'_>, nodes: &[Candidate<'_>]) -> Vec<i64> {
                let score = |node| 0 $(+ $module::$plugin::WEIGHT * $module::$plugin::score(cycle.pod, node))+;
                let mut totals: Vec<i64> = nodes.iter().map(score).collect();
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
