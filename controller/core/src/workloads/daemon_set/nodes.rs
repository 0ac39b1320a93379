//! Determines for each node which pods are missing, surplus, failed or finished.

use std::collections::BTreeMap;
use std::sync::Arc;

use api::component::revision::CONTROLLER_REVISION_HASH;
use api::generate_name;
use api_typed::object::Object as _;
use api_typed::pod::{is_available, is_ready, node_name, phase};
use jiff::Timestamp;
use k8s_openapi::api::apps::v1::DaemonSet;
use k8s_openapi::api::core::v1::{Node, Pod, PodSpec};
use rand::RngCore;

use super::node_eligibility::{
    NodeEligibility, NodeRequirements, set_node_affinity, target_node, tolerations,
};
use super::{DaemonSetInput, PodBackoffs, update};
use crate::framework::controller::ControllerState;
use crate::framework::merge_patch::to_json;
use crate::framework::plan::{EventInfo, InvolvedObject, Plan, create};
use crate::workloads::replica_set::{delete_pod, pod_from_template};

/// Maximum number of pods to create or delete in one plan.
const BURST_REPLICAS: usize = 250;

/// Pods of the DaemonSet by node, oldest first. Includes pods that are not scheduled yet.
pub type ByNode = BTreeMap<String, Vec<Arc<Pod>>>;

/// Pods to create and delete.
#[derive(Default)]
pub struct PodChanges {
    /// Names of the nodes that need a new pod.
    pub create: Vec<String>,
    /// Pods to delete.
    pub delete: Vec<Arc<Pod>>,
    /// Events to record.
    pub events: Vec<EventInfo>,
    /// Time at which the next failed pod may be replaced.
    pub requeue_at: Option<Timestamp>,
}

/// Groups pods by node.
pub fn by_node(pods: &[Arc<Pod>]) -> ByNode {
    let mut by_node = ByNode::new();
    for pod in pods {
        if let Some(node) = target_node(pod) {
            by_node.entry(node.to_owned()).or_default().push(Arc::clone(pod));
        }
    }
    for pods in by_node.values_mut() {
        pods.sort_by(|a, b| {
            a.creation_timestamp().cmp(&b.creation_timestamp()).then_with(|| a.name().cmp(b.name()))
        });
    }
    by_node
}

/// Returns all nodes with their eligibility for the DaemonSet.
pub fn node_eligibilities<'a>(
    input: &'a DaemonSetInput,
) -> impl Iterator<Item = (&'a Arc<Node>, NodeEligibility)> {
    let template = &input.daemon_set.spec.template;
    let requirements = NodeRequirements::of(template.spec.as_ref().unwrap_or(&PodSpec::default()));
    input.nodes.iter().map(move |node| (node, requirements.eligibility(node)))
}

/// Finds missing, failed, finished and surplus pods.
pub fn plan_pod_changes(
    input: &DaemonSetInput,
    by_node: &ByNode,
    hash: &str,
    backoffs: &ControllerState<PodBackoffs>,
    now: Timestamp,
    changes: &mut PodChanges,
) {
    for (node, eligible) in node_eligibilities(input) {
        let node = node.name();
        match by_node.get(node).map(Vec::as_slice) {
            None | Some([]) if eligible.should_run => changes.create.push(node.to_owned()),
            Some(pods) if eligible.should_continue_running => {
                check_node_pods(input, node, pods, hash, backoffs, now, changes)
            }
            Some(pods) => changes.delete.extend(pods.iter().filter(|pod| !pod.is_terminating()).cloned()),
            None => {}
        }
    }
    // Pods with an affinity for a deleted node can never be scheduled.
    let names: std::collections::BTreeSet<&str> = input.nodes.iter().map(|node| node.name()).collect();
    for (_, pods) in by_node.iter().filter(|(node, _)| !names.contains(node.as_str())) {
        let is_unschedulable = |pod: &&Arc<Pod>| node_name(pod).is_none() && !pod.is_terminating();
        changes.delete.extend(pods.iter().filter(is_unschedulable).cloned());
    }
}

fn check_node_pods(
    input: &DaemonSetInput,
    node: &str,
    pods: &[Arc<Pod>],
    hash: &str,
    backoffs: &ControllerState<PodBackoffs>,
    now: Timestamp,
    changes: &mut PodChanges,
) {
    let set = input.daemon_set;
    let subject = InvolvedObject::of(set);
    let mut running: Vec<&Arc<Pod>> = Vec::new();
    for pod in pods.iter().filter(|pod| !pod.is_terminating()) {
        let pod_description = format!("{}/{} on node {node}", pod.namespace(), pod.name());
        match phase(pod) {
            "Failed" => match backoffs.lock().may_replace(set.uid(), node, pod.uid(), now) {
                Ok(()) => {
                    let message = format!("Found failed daemon pod {pod_description}, will try to kill it");
                    changes.events.push(EventInfo::warning(&subject, "FailedDaemonPod", message));
                    changes.delete.push(Arc::clone(pod));
                }
                Err(at) => {
                    changes.requeue_at = Some(changes.requeue_at.map_or(at, |earlier| earlier.min(at)))
                }
            },
            "Succeeded" => {
                let message = format!("Found succeeded daemon pod {pod_description}, will try to delete it");
                changes.events.push(EventInfo::normal(&subject, "SucceededDaemonPod", message));
                changes.delete.push(Arc::clone(pod));
            }
            _ => running.push(pod),
        }
    }
    // Scheduled pods before unscheduled ones, then older before younger.
    running.sort_by_key(|pod| (node_name(pod).is_none(), pod.creation_timestamp()));
    if !update::surges(input) {
        changes.delete.extend(running.into_iter().skip(1).cloned());
        return;
    }
    if running.len() < 2 {
        return;
    }
    let is_new = |pod: &&Arc<Pod>| pod.label(CONTROLLER_REVISION_HASH) == Some(hash);
    let newest = running.iter().copied().find(is_new);
    let oldest = running.iter().copied().find(|pod| !is_new(pod));
    let is_kept = |pod: &Arc<Pod>| [newest, oldest].into_iter().flatten().any(|each| Arc::ptr_eq(each, pod));
    changes.delete.extend(running.iter().copied().filter(|pod| !is_kept(pod)).cloned());
    if let (Some(newest), Some(oldest)) = (newest, oldest) {
        let min_ready = set.spec.min_ready_seconds.unwrap_or(0);
        if !is_ready(oldest) || is_available(newest, min_ready, now) {
            changes.delete.push(Arc::clone(oldest));
        }
    }
}

// === impl PodChanges ===

impl PodChanges {
    /// Adds the writes for these changes to the plan.
    pub fn write_into(self, set: &DaemonSet, hash: &str, rng: &mut dyn RngCore, plan: &mut Plan) {
        let subject = InvolvedObject::of(set);
        let mut template = set.spec.template.clone();
        let meta = template.metadata.get_or_insert_default();
        meta.labels.get_or_insert_default().insert(CONTROLLER_REVISION_HASH.into(), hash.into());
        if let Some(generation) = set.annotation("deprecated.daemonset.template.generation") {
            meta.labels.get_or_insert_default().insert("pod-template-generation".into(), generation.into());
        }
        let mut spec = template.spec.take().unwrap_or_default();
        spec.tolerations = Some(tolerations(&spec));
        let creations = self.create.iter().take(BURST_REPLICAS).map(|node| {
            let pod_name = generate_name(&format!("{}-", set.name()), rng);
            let mut pod_spec = spec.clone();
            set_node_affinity(&mut pod_spec, node);
            let mut document = pod_from_template(set, Some(&template), &pod_name);
            if let Some(field) = document.get_mut("spec") {
                *field = to_json(&pod_spec);
            }
            create::<Pod>(Some(set.namespace()), document)
                .on_success(EventInfo::normal(
                    &subject,
                    "SuccessfulCreate",
                    format!("Created pod: {pod_name}"),
                ))
                .on_failure(EventInfo::warning(&subject, "FailedCreate", "Error creating: "))
        });
        plan.push_slow_start(creations.collect());
        let deletions = self.delete.iter().take(BURST_REPLICAS).map(|pod| delete_pod(pod, &subject));
        plan.push_parallel(deletions.collect());
    }
}
