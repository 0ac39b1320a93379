//! Tracks *lost* nodes: nodes with a taint for being unreachable or not ready.
//!
//! A pod on a lost node is replaced before it is evicted, unless it is *exempt*
//! ([`LostNode::exemption`]), for example because two copies of the pod must not run at once.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use api::component::disruption::REPLACES;
use api::component::taints::{
    DEFAULT_TOLERATION_SECONDS, NO_EXECUTE, NOT_READY, Taint, UNREACHABLE,
};
use api_typed::component::toleration;
use api_typed::network_attachment::has_networks;
use api_typed::node::taints;
use api_typed::object::{Object as _, TypedObject};
use api_typed::pod::{is_active, is_stateless, node_name};
use client_core::clock::MonotonicTime;
use k8s_openapi::api::apps::v1::ReplicaSet;
use k8s_openapi::api::core::v1::{Node, Pod, PodSpec, Toleration};

use crate::framework::cache::{Cache, Key};
use crate::framework::controller::ControllerState;
use crate::framework::watches::Change;
use crate::workloads::deployment::annotations::max_surge;

/// Time for which a node must be not ready before its pods get replacements. A starting agent is
/// briefly not ready.
const NOT_READY_DELAY: Duration = Duration::from_secs(10);

/// State of a lost node.
#[derive(Clone, Copy, Debug)]
pub struct LostNode {
    /// Key of its taints: [`UNREACHABLE`] or [`NOT_READY`].
    pub taint: &'static str,
    /// Time until its pods get replacements. `None` without a NoExecute taint: then no replacement
    /// is created, but those that exist stay.
    pub replace_in: Option<Duration>,
}

/// Taint that marks a node as unreachable or not ready.
#[derive(PartialEq, Eq)]
struct HealthTaint {
    key: &'static str,
    is_no_execute: bool,
}

/// Lost nodes by name.
pub type LostNodes = BTreeMap<String, LostNode>;

/// Finds the lost nodes among those that run the pods of a controller.
#[derive(Default)]
pub struct LostNodeTracker {
    /// Time at which each node was first seen with the NoExecute taint [`NOT_READY`].
    not_ready_since: ControllerState<BTreeMap<String, MonotonicTime>>,
}

// === impl LostNodeTracker ===

impl LostNodeTracker {
    /// Returns the owners of kind `O` of the pods on a node that was lost, has returned, or was
    /// deleted.
    pub fn node_changed<O: TypedObject>(&self, change: &Change<Node>) -> Vec<Key> {
        if !change.differs(health_taint) {
            return Vec::new();
        }
        self.not_ready_since.lock().remove(change.object.name());

        let owners = change
            .cache
            .on_node::<Pod>(change.object.name())
            .filter_map(|pod| {
                let owner = pod
                    .controller()
                    .filter(|owner| owner.kind == O::kind(&()))?;
                Some(Key::new(pod.namespace(), owner.name.as_str()))
            });
        owners.collect()
    }

    /// Returns the lost nodes of these pods.
    pub fn lost_nodes(&self, cache: &Cache, pods: &[Arc<Pod>], now: MonotonicTime) -> LostNodes {
        let active = || pods.iter().filter(|pod| is_active(pod));
        let replaced: BTreeSet<&str> = active()
            .filter_map(|pod| pod.annotation(REPLACES))
            .collect();
        let mut has_replaced_pod: BTreeMap<&str, bool> = BTreeMap::new();
        for pod in active() {
            if let Some(node) = node_name(pod) {
                *has_replaced_pod.entry(node).or_default() |= replaced.contains(pod.name());
            }
        }

        let mut lost_nodes = LostNodes::new();
        for (name, has_replaced_pod) in has_replaced_pod {
            let state = match cache.named::<Node>("", name) {
                Some(node) => self.state(node, now),
                // Deleting a lost node does not bring its pods back, so their replacements stay.
                None if has_replaced_pod => Some(LostNode {
                    taint: UNREACHABLE,
                    replace_in: None,
                }),
                None => None,
            };
            if let Some(state) = state {
                lost_nodes.insert(name.to_owned(), state);
            }
        }
        lost_nodes
    }

    fn state(&self, node: &Node, now: MonotonicTime) -> Option<LostNode> {
        let HealthTaint {
            key: taint,
            is_no_execute,
        } = health_taint(node)?;
        let replace_in = if !is_no_execute {
            None
        } else if taint == UNREACHABLE {
            Some(Duration::ZERO)
        } else {
            let mut not_ready_since = self.not_ready_since.lock();
            let since = *not_ready_since.entry(node.name().to_owned()).or_insert(now);
            Some((since + NOT_READY_DELAY).saturating_sub(now))
        };
        Some(LostNode { taint, replace_in })
    }
}

// === impl LostNode ===

impl LostNode {
    /// Returns whether its pods get replacements now.
    pub fn is_due(self) -> bool {
        self.replace_in == Some(Duration::ZERO)
    }

    /// Returns the state for messages.
    pub fn description(self) -> &'static str {
        if self.taint == UNREACHABLE {
            "unreachable"
        } else {
            "not ready"
        }
    }

    /// Returns why a pod of this node must not get a replacement while it exists, or `None` if it
    /// may.
    pub fn exemption(self, set: &ReplicaSet, pod: &Pod) -> Option<&'static str> {
        if has_networks(pod) {
            return Some("it has an address on the LAN");
        }

        let template = set
            .spec
            .template
            .as_ref()
            .and_then(|template| template.spec.as_ref());
        // Admission adds a toleration to every pod. One that is longer than the default was
        // somebody's choice.
        let is_longer = |toleration: &Toleration| {
            toleration
                .toleration_seconds
                .is_none_or(|seconds| seconds > DEFAULT_TOLERATION_SECONDS)
        };
        if !is_stateless(pod) {
            Some("it has a volume that holds state")
        } else if max_surge(&set.metadata) == Some(0) {
            Some("its Deployment has the strategy Recreate, or maxSurge 0")
        } else if template
            .and_then(|spec| spec.node_name.as_deref())
            .is_some_and(|name| !name.is_empty())
        {
            Some("its template sets nodeName")
        } else if self.tolerations(template, NO_EXECUTE).next().is_some() {
            Some("its template has a toleration for this")
        } else if self
            .tolerations(pod.spec.as_ref(), NO_EXECUTE)
            .any(is_longer)
        {
            Some("it tolerates this for longer than the default")
        } else {
            None
        }
    }

    /// Returns the tolerations of a pod or template for the taint of this node with an effect.
    pub fn tolerations<'a>(
        self,
        spec: Option<&'a PodSpec>,
        effect: &'static str,
    ) -> impl Iterator<Item = &'a Toleration> {
        let taint = Taint {
            key: self.taint,
            value: "",
            effect,
        };
        let tolerations = spec
            .into_iter()
            .flat_map(|spec| spec.tolerations.iter().flatten());
        tolerations.filter(move |entry| toleration(entry).tolerates(&taint))
    }
}

/// Returns the most severe taint that marks a node as unreachable or not ready.
fn health_taint(node: &Node) -> Option<HealthTaint> {
    let health_taints = taints(node).iter().filter_map(|taint| {
        let key = [NOT_READY, UNREACHABLE]
            .into_iter()
            .find(|key| taint.key == *key)?;
        Some(HealthTaint {
            key,
            is_no_execute: taint.effect == NO_EXECUTE,
        })
    });
    health_taints.max_by_key(|taint| (taint.is_no_execute, taint.key == UNREACHABLE))
}
