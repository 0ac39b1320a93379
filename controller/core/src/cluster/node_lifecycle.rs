//! Node lifecycle controller: marks nodes without heartbeats as `Unknown`, taints unhealthy nodes,
//! and marks their pods as not ready.

mod disruption;
mod liveness;
mod node_health;
mod stalls;
mod taints;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use api::rbac::{READ, Rule};
use api_typed::condition::{Condition as _, HasConditions as _};
use api_typed::object::Object as _;
use api_typed::pod::{is_ready, node_name};
use api_typed::time::to_api_time;
use jiff::Timestamp;
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::{Node, NodeCondition, Pod, PodCondition};
use serde_json::json;

use self::liveness::Responsiveness;
use self::node_health::{Denial, NodeHealthTracker};
use crate::framework::cache::{Cache, Key};
use crate::framework::controller::{Context, Controller, ControllerState, rule};
use crate::framework::merge_patch::to_json;
use crate::framework::node::lifecycle_state;
use crate::framework::plan::{EventInfo, Plan, PlannedWrite, patch_with_uid};
use crate::framework::settings::ControllerSettings;
use crate::framework::watches::{Change, Watches};
use crate::framework::write::PatchType;

/// Conditions that become `Unknown` when the kubelet stops sending heartbeats.
const KUBELET_CONDITIONS: [&str; 4] = ["Ready", "MemoryPressure", "DiskPressure", "PIDPressure"];

/// Namespace of the Leases that the kubelets renew.
pub(crate) const NODE_LEASES: &str = "kube-node-lease";

/// Node lifecycle controller.
pub struct NodeLifecycleController {
    health: ControllerState<NodeHealthTracker>,
}

impl Controller for NodeLifecycleController {
    const NAME: &'static str = "node-controller";
    const RULES: &'static [Rule] = &[
        rule(
            "",
            &["nodes"],
            &["delete", "get", "list", "patch", "update", "watch"],
        ),
        rule("", &["nodes/status"], &["patch", "update"]),
        rule("", &["pods"], &["delete", "get", "list", "watch"]),
        rule("", &["pods/status"], &["patch", "update"]),
        rule("coordination.k8s.io", &["leases"], READ),
        rule("apps", &["daemonsets"], READ),
    ];

    fn watches(w: &mut impl Watches<Self>) {
        w.heartbeats(|this, poll, at| {
            let changed = this.health.lock().observe_poll(poll, at);
            changed
                .iter()
                .map(|name| Key::cluster(name.as_str()))
                .collect()
        });
        w.reconciles::<Node>()
            .when(|change| !change.is_deleted() && change.differs(|node| lifecycle_state(node)))
            .maps::<Node>(Self::node_changed)
            .maps::<Lease>(Self::lease_changed)
            .when(|change| change.object.namespace() == NODE_LEASES)
            .maps::<Pod>(|_, change| unready_node_of(change).into_iter().collect())
            .when(|change| change.has_become(is_ready));
    }

    fn reconcile(&self, cache: &Cache, key: &Key, cx: &mut Context) -> Plan {
        let Some(node) = cache.get::<Node>(key) else {
            return Plan::default();
        };
        let pods: Vec<&Arc<Pod>> = cache.on_node(&key.name).collect();
        reconcile(node, &pods, &mut self.health.lock(), cx.now)
    }
}

impl NodeLifecycleController {
    /// Creates the controller.
    pub fn new(settings: &ControllerSettings) -> Self {
        Self {
            health: ControllerState::new(NodeHealthTracker::new(settings.node_lifecycle.clone())),
        }
    }

    /// Records a change of a Node. Another watch decides whether it requires a reconcile.
    fn node_changed(&self, change: &Change<Node>) -> Vec<Key> {
        match change.new {
            Some(node) => self.health.lock().observe_node(node),
            None => self.health.lock().forget_node(change.object.name()),
        }
        Vec::new()
    }

    /// Records a change of a Lease. It requires no reconcile.
    fn lease_changed(&self, change: &Change<Lease>) -> Vec<Key> {
        match change.new {
            Some(lease) => self.health.lock().observe_lease(lease),
            None => self.health.lock().forget_lease(change.object.name()),
        }
        Vec::new()
    }
}

/// Returns the node of a pod that reports to be ready although the node is not.
fn unready_node_of(change: &Change<Pod>) -> Option<Key> {
    let key = Key::cluster(node_name(change.new?)?);
    let node = change.cache.get::<Node>(&key)?;
    let ready = node.condition("Ready")?;
    if ready.status == "True" {
        None
    } else {
        Some(key)
    }
}

/// Reconciles a node: its conditions, its taints, and the readiness of its pods.
fn reconcile(
    node: &Node,
    pods: &[&Arc<Pod>],
    tracker: &mut NodeHealthTracker,
    now: Timestamp,
) -> Plan {
    let mut plan = Plan::default();
    let responsiveness = tracker.responsiveness(node.name());
    let is_unresponsive = responsiveness.is_unresponsive();
    let reported = node
        .condition("Ready")
        .map_or("Unknown", |ready| ready.status.as_str());
    let never_reported = node.condition("Ready").is_none() && !is_unresponsive;
    let ready = if is_unresponsive { "Unknown" } else { reported };

    if tracker.update_readiness(node.name(), ready == "True") {
        let message = format!("Node {} status is now: NodeNotReady", node.name());
        plan.events
            .push(EventInfo::normal(node, "NodeNotReady", message));
    }

    // Decide on the taints. The one that evicts pods is rate limited.
    let is_avoided = tracker.stalls().is_avoided(node.name());
    let mut desired =
        taints::desired_taints(node, ready, never_reported, is_unresponsive, is_avoided);
    let previous_denial = tracker.withdraw_request(node.name());
    let is_failing = is_unresponsive || ready == "False";
    if let Some(denial) = limit_eviction(node, &mut desired.no_execute, is_failing, tracker)
        && previous_denial != Some(denial)
        && !pods.is_empty()
    {
        plan.events
            .extend(eviction_withheld(node, denial, is_unresponsive));
    }

    // Taints first, because their patch requires the unchanged resourceVersion.
    taints::sync(node, &desired, now, &mut plan);
    if is_unresponsive && let Some(write) = set_conditions_unknown(node, now) {
        plan.push_parallel(vec![write]);
    }
    if let Some(write) = tracker.stalls().condition_write(node, now) {
        plan.push_parallel(vec![write]);
    }
    if reported == "False" || responsiveness == Responsiveness::Lost {
        let ready_pods = pods.iter().filter(|pod| is_ready(pod));
        plan.push_parallel(ready_pods.map(|pod| set_pod_not_ready(pod, now)).collect());
    }
    plan
}

/// Resets the desired NoExecute taint to the current taint, unless the node is granted an eviction
/// permit. Returns the reason if the permit was denied.
///
/// Only a failing node requests a permit. Any other node that is `Unknown` is about to report its
/// status, or has not been observed for long enough.
fn limit_eviction(
    node: &Node,
    desired: &mut Option<&'static str>,
    is_failing: bool,
    tracker: &mut NodeHealthTracker,
) -> Option<Denial> {
    // As in Kubernetes, evictions are cancelled when no node is left to run the pods.
    let mut current = taints::eviction_taint(node);
    if current.is_some() && tracker.is_full_disruption() {
        current = None;
    }
    if desired.is_none() || *desired == current {
        return None;
    }

    if !is_failing {
        *desired = current;
        return None;
    }
    match tracker.request_permit(node.name()) {
        Ok(()) => None,
        Err(denial) => {
            *desired = current;
            Some(denial)
        }
    }
}

/// Returns the event that explains a denial. A node that reports that it is not ready is usually
/// starting or stopping, so that is no warning.
fn eviction_withheld(node: &Node, denial: Denial, is_unresponsive: bool) -> Option<EventInfo> {
    let why = match denial {
        Denial::ServerOutage => {
            "the API server has just returned, and the node may still be starting"
        }
        Denial::Disruption => {
            "most nodes have failed at once, so the cause is probably the network or the servers"
        }
        Denial::NotAssessed | Denial::RateLimit => return None,
    };

    let message = format!("Pods of node {} are not evicted yet: {why}", node.name());
    if is_unresponsive {
        Some(EventInfo::warning(node, "EvictionWithheld", message))
    } else {
        Some(EventInfo::normal(node, "EvictionWithheld", message))
    }
}

/// Returns the patch that sets the conditions of an unresponsive node to `Unknown`.
fn set_conditions_unknown(node: &Node, now: Timestamp) -> Option<PlannedWrite> {
    let changed: Vec<NodeCondition> = KUBELET_CONDITIONS
        .into_iter()
        .filter_map(|kind| match node.condition(kind) {
            Some(current) if current.status == "Unknown" => None,
            Some(current) => Some(NodeCondition {
                status: "Unknown".into(),
                reason: Some("NodeStatusUnknown".into()),
                message: Some("Kubelet stopped posting node status.".into()),
                ..current.clone()
            }),
            None => Some(NodeCondition {
                type_: kind.into(),
                status: "Unknown".into(),
                reason: Some("NodeStatusNeverUpdated".into()),
                message: Some("Kubelet never posted node status.".into()),
                last_heartbeat_time: Some(to_api_time(node.creation_timestamp())),
                ..NodeCondition::default()
            }),
        })
        .map(|unknown| unknown.changed_at(now))
        .collect();
    if changed.is_empty() {
        return None;
    }

    let body = json!({"status": {"conditions": to_json(&changed)}});
    Some(patch_with_uid::<Node>(
        &node.metadata,
        Some("status"),
        PatchType::Strategic,
        body,
    ))
}

fn set_pod_not_ready(pod: &Pod, now: Timestamp) -> PlannedWrite {
    let not_ready = PodCondition {
        type_: "Ready".into(),
        status: "False".into(),
        ..PodCondition::default()
    };
    let body =
        json!({"status": {"conditions": [not_ready.replacing(pod.condition("Ready"), now)]}});
    let event = EventInfo::warning(pod, "NodeNotReady", "Node is not ready");
    patch_with_uid::<Pod>(&pod.metadata, Some("status"), PatchType::Strategic, body)
        .on_success(event)
        .ignore_missing_or_existing()
}
