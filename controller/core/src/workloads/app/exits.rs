//! Keeps a service that has exited from running again (rule 1 of docs/reference/app-rules.md).
//!
//! A workload does not replace a pod that [`has_exited`], but a drain or the garbage collector can
//! remove that pod. So when all replicas have exited, the workload is applied as if it were
//! stopped. It keeps the digest of its entry, and therefore starts with the entry's next change.

use api_typed::app::{
    self, APPLIED_DIGEST, AppStatus, BY_EXIT, CONTROLLER, STOPPED, Workload, WorkloadKind,
    WorkloadState, WorkloadStatus, has_exited, is_stopped,
};
use api_typed::object::Object as _;
use k8s_openapi::api::apps::v1::{Deployment, ReplicaSet};
use k8s_openapi::api::core::v1::Pod;

use super::live::{self, Live};
use super::objects::cached_workload;
use super::view::{Stage, View};
use crate::framework::plan::{PlannedWrite, delete};
use crate::framework::write::{ApiWrite, PatchType, Precondition};
use crate::workloads::deployment::replica_sets::same_template;

/// Returns whether the object of a workload is stopped because it has exited.
pub(super) fn is_stopped_by_exit(view: &View, workload: &Workload) -> bool {
    match view.live.get(&workload.id) {
        Some(Live::Found(meta)) => meta.annotation(STOPPED) == Some(BY_EXIT),
        _ => false,
    }
}

/// Returns whether a workload that needs a write stays exited, because nobody asked to start it.
pub(super) fn stays_exited(view: &View, workload: &Workload) -> bool {
    let Some(stored) = &view.app.status else {
        return false;
    };
    if is_stopped(workload.entry) || workload.pod_annotation(app::MAY_COMPLETE).is_none() {
        return false;
    }

    // The object is missing, and is only created again.
    if view.stage == Stage::Settled {
        let had_ended = |status: &WorkloadStatus| {
            status.service == workload.service && status.state == WorkloadState::Completed
        };
        return stored.workloads.iter().any(had_ended) || had_exited(stored, view.target, workload);
    }

    // A service that ran until the failed release replaced it must return.
    let returns_to = match view.spec.rollback_to {
        Some(copied) if view.stage != Stage::RollingBack => copied,
        _ => view.target,
    };
    view.is_rollback
        && is_stopped_by_exit(view, workload)
        && had_exited(stored, returns_to, workload)
}

fn had_exited(status: &AppStatus, number: i64, workload: &Workload) -> bool {
    let Some(revision) = status.revision(number) else {
        return false;
    };
    revision
        .exited
        .iter()
        .any(|service| service == workload.service)
}

/// Records in the target revision whether a workload has exited. The workload must be applied.
pub(super) fn record(view: &View, workload: &WorkloadStatus, status: &mut AppStatus) {
    let mut revisions = status.revisions.iter_mut();
    let Some(target) = revisions.find(|revision| revision.number == view.target) else {
        return;
    };

    if !workload.is_exited() {
        target.exited.retain(|service| *service != workload.service);
    } else if !target.exited.contains(&workload.service) {
        target.exited.push(workload.service.clone());
    }
}

/// Returns the write that applies a workload as exited. `None` if its kind is not served yet.
pub(super) fn apply_exited(view: &View, workload: &Workload) -> Option<PlannedWrite> {
    let mut entry = workload.entry.clone();
    app::stop(&mut entry, BY_EXIT);
    let mut body = app::desired_object(view.app, &entry, view.target);
    body["metadata"]["annotations"][APPLIED_DIGEST] = app::entry_digest(workload.entry).into();
    if let Some(object) = cached_workload(view, &workload.id) {
        app::keep_live_fields(&mut body, &object);
    }

    let precondition = match view.live(&workload.id) {
        Live::Found(meta) => Precondition::same_version(meta.as_ref()),
        Live::Absent | Live::Unknown(_) => Precondition::default(),
    };
    let write = ApiWrite::Patch {
        target: live::reference(view.cache, view.app, &workload.id)?,
        subresource: None,
        precondition,
        kind: PatchType::ForcedApply(CONTROLLER),
        body,
    };
    let action = format!("apply {}", workload.id);
    Some(view.guarded(view.reported(write.into(), "FailedApply", &action)))
}

/// Returns the deletions of the exited pods of earlier templates. A ReplicaSet without replicas
/// keeps such pods, so that their logs can be read until the service starts again.
pub(super) fn clean_up(view: &View, workload: &Workload) -> Vec<PlannedWrite> {
    let mut deletions = Vec::new();
    if workload.kind != WorkloadKind::Deployment {
        return deletions;
    }
    let cache = view.cache;
    let Some(deployment) = cache.named::<Deployment>(view.app.namespace(), &workload.id.name)
    else {
        return deletions;
    };

    for set in cache.owned_by::<ReplicaSet>(deployment.uid()) {
        if set.spec.replicas != Some(0) {
            continue;
        }
        for pod in cache.owned_by::<Pod>(set.uid()) {
            if has_exited(pod) && !same_template(set, &deployment.spec.template) {
                deletions.push(delete::<Pod>(&pod.metadata));
            }
        }
    }
    deletions
}
