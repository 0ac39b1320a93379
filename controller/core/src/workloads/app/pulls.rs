//! Has new images pulled before a revision stops anything (rule 3 of docs/reference/app-rules.md).
//!
//! A workload that stops first is down until its node has the new image. So a revision begins with
//! a request at each ready pod that it is going to stop. Until the nodes have answered, the
//! revision writes only Secrets, which may have the credentials for the pulls.

use std::collections::{BTreeMap, BTreeSet};

use api_typed::app::snapshots::DataReturn;
use api_typed::app::{
    AppStatus, ObjectId, Workload, WorkloadKind, WorkloadState, is_stopped, stops_first,
};
use api_typed::next_images::{NEXT_IMAGES, NextImages, PullResult, is_supported};
use api_typed::object::Object as _;
use api_typed::pod::{is_active, is_ready, node_name};
use k8s_openapi::api::core::v1::{Node, Pod, PodSpec, ServiceAccount};
use serde_json::json;

use super::view::{Stage, View};
use super::writers::Takeover;
use crate::framework::cache::Key;
use crate::framework::plan::{PlannedWrite, patch_with_uid};
use crate::framework::write::PatchType;

/// State of the pulls of the target revision.
#[derive(Default)]
pub(super) struct Pulls {
    /// Why the revision must wait.
    pub waiting: Option<String>,
    /// Changes of requests.
    pub writes: Vec<PlannedWrite>,
}

/// Pod that the revision is going to stop.
struct Predecessor<'a> {
    pod: &'a Pod,
    /// Images of its successors that the pod does not use.
    images: BTreeSet<String>,
    /// Whether a successor has a pull secret that the pod lacks. A failed pull then proves nothing.
    lacks_secrets: bool,
}

/// Requests the pulls at the beginning of a revision, and withdraws the requests after the rollout.
pub(super) fn plan(
    view: &View,
    workloads: &[Workload],
    takeovers: &[Takeover],
    status: &AppStatus,
) -> Pulls {
    let mut pulls = Pulls::default();
    if view.stage != Stage::Progressing {
        for pod in workloads
            .iter()
            .flat_map(|workload| view.pods(&workload.id))
        {
            if is_active(pod) && pod.annotation(NEXT_IMAGES).is_some() {
                pulls.writes.push(write_request(pod, None));
            }
        }
        return pulls;
    }

    // A return of data stops the pods at once.
    let has_begun = view.beginning().is_none()
        && status
            .workloads
            .iter()
            .any(|workload| workload.state != WorkloadState::Waiting);
    if !view.awaits_nodes || has_begun || DataReturn::from_app(view.app).is_some() {
        return pulls;
    }

    for Predecessor {
        pod,
        images,
        lacks_secrets,
    } in predecessors(view, workloads, takeovers)
    {
        let node = node_name(pod).unwrap_or_default();
        let names = Vec::from_iter(images.iter().map(String::as_str)).join(", ");
        let request = NextImages {
            revision: view.target,
            images,
        };
        if NextImages::of(pod).as_ref() != Some(&request) {
            let write = write_request(pod, Some(&request));
            let action = format!("ask node {node} to pull {names}");
            pulls
                .writes
                .push(view.reported(write, "FailedApply", &action));
        }

        match request.result(pod) {
            None => {
                pulls
                    .waiting
                    .get_or_insert(format!("node {node} is pulling {names}"));
            }
            Some(PullResult::Failed(why)) if !lacks_secrets => {
                pulls.waiting = Some(format!("node {node} cannot pull {names}: {why}"));
            }
            Some(PullResult::Pulled | PullResult::Failed(_)) => {}
        }
    }
    pulls
}

/// Returns the pods that serve now, and that must stop before a pod with another image starts.
fn predecessors<'a>(
    view: &View<'a>,
    workloads: &[Workload],
    takeovers: &[Takeover],
) -> Vec<Predecessor<'a>> {
    let mut by_uid = BTreeMap::new();
    for workload in workloads {
        let Some(next) = workload.pod_spec() else {
            continue;
        };
        if !stops_first(workload.entry) || is_stopped(workload.entry) || view.is_applied(workload) {
            continue;
        }

        let mut pods = Vec::new();
        if workload.kind != WorkloadKind::Job {
            pods = view.pods(&workload.id);
        }
        for takeover in takeovers
            .iter()
            .filter(|takeover| takeover.to == workload.id)
        {
            pods.extend(view.pods(&takeover.from));
        }

        for pod in pods {
            let Some(present) = &pod.spec else { continue };
            let new_images = &images(next) - &images(present);
            // With another selector, the successor may run on another node, or architecture.
            let may_move = next.node_selector != present.node_selector;
            if new_images.is_empty() || may_move || !can_ask(view, pod) {
                continue;
            }

            let predecessor = by_uid.entry(pod.uid()).or_insert(Predecessor {
                pod,
                images: BTreeSet::new(),
                lacks_secrets: false,
            });
            predecessor.images.extend(new_images);
            predecessor.lacks_secrets |= has_more_secrets(view, next, present);
        }
    }
    by_uid.into_values().collect()
}

/// Returns whether a pod serves, on a node that answers requests.
fn can_ask(view: &View, pod: &Pod) -> bool {
    let node = node_name(pod).and_then(|name| view.cache.get::<Node>(&Key::cluster(name)));
    is_active(pod) && is_ready(pod) && node.is_some_and(|node| is_supported(node))
}

/// Returns the images of containers and volumes that a node may pull.
fn images(spec: &PodSpec) -> BTreeSet<String> {
    let mut images = BTreeSet::new();
    for container in spec
        .init_containers
        .iter()
        .flatten()
        .chain(&spec.containers)
    {
        if container.image_pull_policy.as_deref() != Some("Never") {
            images.extend(container.image.clone());
        }
    }
    for volume in spec.volumes.iter().flatten() {
        if let Some(source) = &volume.image
            && source.pull_policy.as_deref() != Some("Never")
        {
            images.extend(source.reference.clone());
        }
    }
    images
}

/// Returns whether the pods of the template `next` may get a pull secret that `present` lacks.
fn has_more_secrets(view: &View, next: &PodSpec, present: &PodSpec) -> bool {
    let mut secrets = next.image_pull_secrets.as_deref().unwrap_or_default();
    if secrets.is_empty() {
        let name = next.service_account_name.as_deref().unwrap_or("default");
        let id = ObjectId::new("", "ServiceAccount", name);
        let is_changed = view
            .digests
            .get(&id)
            .is_some_and(|digest| digest != view.applied_digest(&id));
        if is_changed {
            return true;
        }
        if let Some(account) = view
            .cache
            .named::<ServiceAccount>(view.app.namespace(), name)
        {
            secrets = account.image_pull_secrets.as_deref().unwrap_or_default();
        }
    }

    let known = present.image_pull_secrets.as_deref().unwrap_or_default();
    secrets.iter().any(|secret| !known.contains(secret))
}

fn write_request(pod: &Pod, request: Option<&NextImages>) -> PlannedWrite {
    let text = request.map(|request| json!(request).to_string());
    let body = json!({"metadata": {"annotations": {NEXT_IMAGES: text}}});
    patch_with_uid::<Pod>(&pod.metadata, None, PatchType::Merge, body).ignore_missing_or_existing()
}
