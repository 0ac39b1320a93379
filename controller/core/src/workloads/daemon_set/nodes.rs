//! Determines for each node which pods are missing, surplus, failed or finished.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use api::component::revision::CONTROLLER_REVISION_HASH;
use api::generate_name;
use api_typed::app::has_exited;
use api_typed::object::Object as _;
use api_typed::pod::{is_ready, node_name, phase};
use k8s_openapi::api::apps::v1::DaemonSet;
use k8s_openapi::api::core::v1::Pod;
use rand::RngCore;

use super::node_eligibility::{set_node_affinity, target_node, tolerations};
use super::{SetState, update};
use crate::framework::plan::{EventInfo, InvolvedObject, Plan};
use crate::framework::pod_backoff::PodBackoffs;
use crate::workloads::replica_set::{create_pod, delete_pod, pod_from_template};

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
}

/// Groups pods by node.
pub fn by_node(pods: &[Arc<Pod>]) -> ByNode {
    let mut by_node = ByNode::new();
    for pod in pods {
        if let Some(node) = target_node(pod) {
            by_node
                .entry(node.to_owned())
                .or_default()
                .push(Arc::clone(pod));
        }
    }

    for pods in by_node.values_mut() {
        pods.sort_by(|a, b| {
            a.creation_timestamp()
                .cmp(&b.creation_timestamp())
                .then_with(|| a.name().cmp(b.name()))
        });
    }
    by_node
}

/// Finds missing, failed, finished and surplus pods.
pub(super) fn plan_pod_changes(
    state: &SetState,
    backoffs: &PodBackoffs,
    plan: &mut Plan,
) -> PodChanges {
    let mut changes = PodChanges::default();
    for &(node, eligibility) in &state.nodes {
        match state.pods_on(node) {
            [] if eligibility.should_run => changes.create.push(node.to_owned()),
            [] => {}
            _ if eligibility.should_continue_running => {
                delete_finished_and_surplus(state, node, backoffs, &mut changes, plan)
            }
            pods => changes
                .delete
                .extend(pods.iter().filter(|pod| !pod.is_terminating()).cloned()),
        }
    }

    // Pods with an affinity for a deleted node can never be scheduled.
    let names: BTreeSet<&str> = state.nodes.iter().map(|(name, _)| *name).collect();
    for (node, pods) in &state.by_node {
        if names.contains(node.as_str()) {
            continue;
        }
        let is_unschedulable = |pod: &&Arc<Pod>| node_name(pod).is_none() && !pod.is_terminating();
        changes
            .delete
            .extend(pods.iter().filter(is_unschedulable).cloned());
    }
    changes
}

/// Deletes the finished and surplus pods of a node on which the DaemonSet may keep running.
fn delete_finished_and_surplus(
    state: &SetState,
    node: &str,
    backoffs: &PodBackoffs,
    changes: &mut PodChanges,
    plan: &mut Plan,
) {
    let set = state.set;
    // During a surge, a node has two pods.
    let pods: Vec<&Pod> = state.pods_on(node).iter().map(Arc::as_ref).collect();
    let is_in_backoff = backoffs.count_waiting(set, node, &pods, state.now, plan) > 0;

    let mut running: Vec<&Arc<Pod>> = Vec::new();
    for pod in state
        .pods_on(node)
        .iter()
        .filter(|pod| !pod.is_terminating())
    {
        let pod_description = format!("{}/{} on node {node}", pod.namespace(), pod.name());
        match phase(pod) {
            "Failed" if is_in_backoff => {}
            "Failed" => {
                let message =
                    format!("Found failed daemon pod {pod_description}, will try to kill it");
                plan.events
                    .push(EventInfo::warning(set, "FailedDaemonPod", message));
                changes.delete.push(Arc::clone(pod));
            }
            "Succeeded" if !has_exited(pod) => {
                let message =
                    format!("Found succeeded daemon pod {pod_description}, will try to delete it");
                plan.events
                    .push(EventInfo::normal(set, "SucceededDaemonPod", message));
                changes.delete.push(Arc::clone(pod));
            }
            _ => running.push(pod),
        }
    }

    // Prefer to keep scheduled pods, and among them the oldest pod.
    running.sort_by_key(|pod| (node_name(pod).is_none(), pod.creation_timestamp()));
    if !update::allows_surge(state) {
        changes.delete.extend(running.into_iter().skip(1).cloned());
        return;
    }
    if running.len() < 2 {
        return;
    }

    // During a surge, the node keeps one updated and one outdated pod until the update is
    // available.
    let updated = running.iter().copied().find(|pod| state.is_updated(pod));
    let outdated = running.iter().copied().find(|pod| !state.is_updated(pod));
    let is_kept = |pod: &Arc<Pod>| {
        [updated, outdated]
            .into_iter()
            .flatten()
            .any(|survivor| Arc::ptr_eq(survivor, pod))
    };
    changes
        .delete
        .extend(running.iter().copied().filter(|pod| !is_kept(pod)).cloned());

    if let (Some(updated), Some(outdated)) = (updated, outdated)
        && (!is_ready(outdated) || state.is_available(updated))
    {
        changes.delete.push(Arc::clone(outdated));
    }
}

// === impl PodChanges ===

impl PodChanges {
    /// Adds the writes for these changes to the plan.
    pub fn write_into(self, set: &DaemonSet, hash: &str, rng: &mut dyn RngCore, plan: &mut Plan) {
        let subject = InvolvedObject::new(set);
        let mut template = set.spec.template.clone();
        let meta = template.metadata.get_or_insert_default();
        meta.labels
            .get_or_insert_default()
            .insert(CONTROLLER_REVISION_HASH.into(), hash.into());
        if let Some(generation) = set.annotation("deprecated.daemonset.template.generation") {
            meta.labels
                .get_or_insert_default()
                .insert("pod-template-generation".into(), generation.into());
        }
        let spec = template.spec.get_or_insert_default();
        spec.tolerations = Some(tolerations(spec));

        let creations = self.create.iter().take(BURST_REPLICAS).map(|node| {
            let pod_name = generate_name(&format!("{}-", set.name()), rng);
            set_node_affinity(template.spec.get_or_insert_default(), node);
            let document = pod_from_template(set, Some(&template), &pod_name);
            create_pod(document, &subject, format!("Created pod: {pod_name}"))
        });
        plan.push_slow_start(creations.collect());

        let deletions = self
            .delete
            .iter()
            .take(BURST_REPLICAS)
            .map(|pod| delete_pod(pod, &subject));
        plan.push_parallel(deletions.collect());
    }
}
