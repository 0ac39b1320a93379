//! Sets the phase of a volume, and undoes reservations that their claim does not need.

use api::component::storage::{BOUND_BY_CONTROLLER, PROVISIONED_BY};
use api_typed::object::Object as _;
use api_typed::storage::{
    claim_key, claim_uid, csi_source, is_released, reclaim_policy, volume_name, volume_phase,
};
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use serde_json::json;

use crate::framework::cache::Cache;
use crate::framework::controller::Context;
use crate::framework::plan::{
    EventInfo, LiveRead, LiveReadResult, Plan, PlannedWrite, merge_patch_at_revision, status_patch,
};
use crate::framework::write::ObjectRef;

pub(super) fn reconcile(cache: &Cache, volume: &PersistentVolume, cx: &Context) -> Plan {
    let plan = |write: Option<PlannedWrite>| write.map(Plan::with_write).unwrap_or_default();
    let (Some(key), Some(reserved_for)) = (claim_key(volume), claim_uid(volume)) else {
        return plan(set_phase(volume, "Available", None));
    };

    if let Some(claim) = cache.get::<PersistentVolumeClaim>(&key)
        && claim.uid() == reserved_for
    {
        return plan(follow_claim(volume, claim));
    }
    if is_released(volume) {
        return plan(release(volume));
    }

    // Releasing a volume can delete its data, and the cache may lack a new claim. Confirm with a
    // live read that the claim is gone.
    let read = LiveRead::Get(ObjectRef::of::<PersistentVolumeClaim>(key));
    match cx.live_reads.get(&read) {
        Some(LiveReadResult::Found(claim)) if claim.uid.as_deref() == Some(reserved_for) => {
            Plan::default()
        }
        Some(LiveReadResult::Found(_) | LiveReadResult::Absent) => plan(release(volume)),
        _ => Plan::with_live_reads(vec![read]),
    }
}

/// Handles a volume that is reserved for an existing claim.
fn follow_claim(volume: &PersistentVolume, claim: &PersistentVolumeClaim) -> Option<PlannedWrite> {
    if volume_name(claim)? == volume.name() {
        return set_phase(volume, "Bound", None);
    }

    // The claim is bound to another volume, so undo the reservation.
    if volume.annotation(PROVISIONED_BY).is_some() && reclaim_policy(volume) == "Delete" {
        return release(volume);
    }
    let body = match volume.annotation(BOUND_BY_CONTROLLER) {
        Some(_) => {
            json!({
                "metadata": {"annotations": {BOUND_BY_CONTROLLER: null}},
                "spec": {"claimRef": null},
            })
        }
        // The reservation of an administrator stays, for a later claim with this name.
        None => json!({"spec": {"claimRef": {"uid": null}}}),
    };
    Some(merge_patch_at_revision::<PersistentVolume>(
        &volume.metadata,
        None,
        body,
    ))
}

/// Marks a volume as `Released`, after which its provisioner applies the policy `Delete`. If
/// nothing can apply the reclaim policy, the next call marks the volume as `Failed`.
fn release(volume: &PersistentVolume) -> Option<PlannedWrite> {
    if !is_released(volume) {
        return set_phase(volume, "Released", None);
    }

    let has_deleter = match volume.annotation(PROVISIONED_BY) {
        Some(provisioner) => !provisioner.starts_with("kubernetes.io/"),
        None => csi_source(volume).is_some(),
    };
    let (reason, message) = match reclaim_policy(volume) {
        "Recycle" => (
            "VolumeFailedRecycle",
            "the reclaim policy Recycle is not supported; empty the volume, then remove \
             spec.claimRef",
        ),
        "Delete" if !has_deleter => (
            "VolumeFailedDelete",
            "no provisioner can delete this volume; delete its data, then the PersistentVolume",
        ),
        _ => return None,
    };

    let event = EventInfo::warning(volume, reason, message);
    Some(set_phase(volume, "Failed", Some(message))?.on_success(event))
}

/// Returns the write that sets the phase, or `None` if the volume is already in this phase.
fn set_phase(
    volume: &PersistentVolume,
    phase: &str,
    message: Option<&str>,
) -> Option<PlannedWrite> {
    if volume_phase(volume) == phase {
        return None;
    }

    let body = json!({"status": {"phase": phase, "message": message}});
    Some(status_patch::<PersistentVolume>(&volume.metadata, body))
}
