//! Decisions of the workload controllers that explanations need too.

use std::sync::Arc;

use api_typed::object::TypedObject;
use k8s_openapi::api::apps::v1::{Deployment, ReplicaSet};
use k8s_openapi::api::core::v1::{Node, Pod, PodSpec, PodTemplateSpec};
use serde_json::Value;

use crate::workloads::daemon_set::node_eligibility::NodeRequirements;
use crate::workloads::deployment::replica_sets::PlannedReplicaSets;
use crate::workloads::horizontal_pod_autoscaler::replica_calculator::request_of;
use crate::workloads::replica_set;

/// State of the rollout of a Deployment.
pub struct Rollout {
    /// ReplicaSet with the template of the Deployment.
    pub current: Option<Arc<ReplicaSet>>,
    /// Whether no old pod may stop before a new one is available.
    pub needs_surge: bool,
}

/// Returns the state of the rollout of a Deployment with these ReplicaSets.
pub fn rollout(deployment: &Deployment, sets: Vec<Arc<ReplicaSet>>) -> Rollout {
    let sets = PlannedReplicaSets::new(deployment, sets);
    Rollout {
        current: sets.new_set().and_then(|set| set.object.clone()),
        needs_surge: sets.is_rolling() && sets.max_unavailable() == 0,
    }
}

/// Returns the JSON of the pod that a controller creates from a template.
pub fn pod_from_template<O: TypedObject>(
    owner: &O,
    template: &PodTemplateSpec,
    name: &str,
) -> Value {
    replica_set::pod_from_template(owner, Some(template), name)
}

/// Returns the nodes that should run a pod of a DaemonSet with this template.
pub fn daemon_nodes<'a>(spec: &PodSpec, nodes: &'a [Arc<Node>]) -> Vec<&'a Arc<Node>> {
    let requirements = NodeRequirements::new(spec);
    nodes
        .iter()
        .filter(|node| requirements.eligibility(node).should_run)
        .collect()
}

/// Returns why an autoscaler cannot compute the utilization of a resource by a pod or one of its
/// containers.
pub fn missing_request(pod: &Pod, resource: &str, container: Option<&str>) -> Option<String> {
    request_of(pod, resource, container)
        .err()
        .map(|error| error.to_string())
}
