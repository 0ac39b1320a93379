//! Expands the file of a volume, and then leaves it to the node to grow the file system.
//! <https://kubernetes.io/docs/concepts/storage/persistent-volumes/#expanding-persistent-volumes-claims>

use api_typed::condition::{Condition as _, HasConditions as _};
use api_typed::local_volume::Request;
use api_typed::object::Object as _;
use api_typed::storage;
use k8s_openapi::api::core::v1::{
    PersistentVolume, PersistentVolumeClaim, PersistentVolumeClaimCondition,
    PersistentVolumeClaimStatus,
};
use serde_json::json;

use super::node_work::{NodeWork, size_for, storage_list};
use crate::framework::plan::{EventInfo, merge_patch_at_revision, status_patch};

/// State of an expansion in the status of a claim.
struct Progress<'a> {
    /// Entry of `allocatedResourceStatuses`.
    status: &'static str,
    /// Type of the condition.
    condition: &'static str,
    /// Message of the condition and of the event.
    message: &'a str,
    /// Reason of the event.
    reason: &'static str,
}

const RESIZING: Progress = Progress {
    status: "ControllerResizeInProgress",
    condition: "Resizing",
    message: "Waiting for the node to allocate the space",
    reason: "Resizing",
};
const FAILED: Progress = Progress {
    condition: "ControllerResizeError",
    reason: "VolumeResizeFailed",
    ..RESIZING
};
const FILE_SYSTEM_PENDING: Progress = Progress {
    status: "NodeResizePending",
    condition: "FileSystemResizePending",
    message: "Waiting for the node to grow the volume, which it does while a pod uses it",
    reason: "FileSystemResizeRequired",
};

/// Plans the next step if a claim requests more than it has.
pub(super) fn expand(
    volume: &PersistentVolume,
    claim: &PersistentVolumeClaim,
    work: &mut NodeWork,
) {
    let Some(status) = &claim.status else {
        return;
    };
    if storage::claim_phase(claim) != "Bound" {
        return;
    }

    let bytes = size_for(claim);
    let capacity = storage::capacity_bytes(volume).unsigned_abs();
    if bytes <= capacity {
        // The file is large enough. Only the file system may still have to grow.
        let is_passed_to_node =
            resize_status(status).is_some_and(|status| status.starts_with("Node"));
        if storage::storage_bytes(status.capacity.as_ref()).unsigned_abs() < capacity
            && !is_passed_to_node
        {
            report_progress(claim, status, capacity, &FILE_SYSTEM_PENDING, work);
        }
        return;
    }

    match work.request(volume.name(), Request::Expand { bytes }) {
        None => report_progress(claim, status, bytes, &RESIZING, work),
        Some(Err(error)) => {
            let message = format!("cannot expand the volume on node {}: {error}", work.name);
            report_progress(
                claim,
                status,
                bytes,
                &Progress {
                    message: &message,
                    ..FAILED
                },
                work,
            );
        }
        Some(Ok(())) => {
            let body = json!({"spec": {"capacity": storage_list(bytes)}});
            work.writes
                .push(merge_patch_at_revision::<PersistentVolume>(
                    &volume.metadata,
                    None,
                    body,
                ));
        }
    }
}

fn resize_status(status: &PersistentVolumeClaimStatus) -> Option<&str> {
    status
        .allocated_resource_statuses
        .as_ref()?
        .get("storage")
        .map(String::as_str)
}

/// Updates the status of a claim that is expanded to `bytes`, unless it shows this progress
/// already.
fn report_progress(
    claim: &PersistentVolumeClaim,
    status: &PersistentVolumeClaimStatus,
    bytes: u64,
    progress: &Progress,
    work: &mut NodeWork,
) {
    let stored = claim.condition(progress.condition);
    if resize_status(status) == Some(progress.status)
        && storage::storage_bytes(status.allocated_resources.as_ref()).unsigned_abs() == bytes
        && stored.is_some_and(|condition| condition.message.as_deref() == Some(progress.message))
    {
        return;
    }

    let resize_conditions = [
        RESIZING.condition,
        FAILED.condition,
        FILE_SYSTEM_PENDING.condition,
    ];
    let mut conditions = claim.conditions().to_vec();
    conditions.retain(|condition| !resize_conditions.contains(&condition.type_()));
    let condition = PersistentVolumeClaimCondition {
        type_: progress.condition.to_owned(),
        status: "True".to_owned(),
        message: Some(progress.message.to_owned()),
        ..PersistentVolumeClaimCondition::default()
    };
    conditions.push(condition.replacing(stored, work.now));

    let body = json!({"status": {
        "allocatedResources": storage_list(bytes),
        "allocatedResourceStatuses": {"storage": progress.status},
        "conditions": conditions,
    }});
    let mut event = EventInfo::normal(claim, progress.reason, progress.message);
    event.warning = progress.reason == FAILED.reason;
    let write = status_patch::<PersistentVolumeClaim>(&claim.metadata, body);
    work.writes.push(write.on_success(event));
}
