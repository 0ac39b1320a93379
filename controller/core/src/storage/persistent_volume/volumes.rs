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
    let write = match claim_key(volume).zip(claim_uid(volume)) {
        None => set_phase(volume, "Available", None),
        Some((key, reserved_for)) => match cache.get::<PersistentVolumeClaim>(&key) {
            Some(claim) if claim.uid() == reserved_for => follow_claim(volume, claim),
            _ if is_released(volume) => release(volume),
            // The data of a released volume may be deleted, and the cache may lack a new claim.
            _ => {
                let read = LiveRead::Get(ObjectRef::of::<PersistentVolumeClaim>(key));
                match cx.live_reads.get(&read) {
                    Some(LiveReadResult::Found(claim))
                        if claim.uid.as_deref() == Some(reserved_for) =>
                    {
                        None
                    }
                    Some(LiveReadResult::Found(_) | LiveReadResult::Absent) => release(volume),
                    _ => return Plan::with_live_reads(vec![read]),
                }
            }
        },
    };
    write.map_or_else(Plan::default, Plan::with_write)
}

/// Handles a volume that is reserved for an existing claim.
fn follow_claim(volume: &PersistentVolume, claim: &PersistentVolumeClaim) -> Option<PlannedWrite> {
    if volume_name(claim)? == volume.name() {
        return set_phase(volume, "Bound", None);
    }
    if volume.annotation(PROVISIONED_BY).is_some() && reclaim_policy(volume) == "Delete" {
        return release(volume);
    }
    let body = match volume.annotation(BOUND_BY_CONTROLLER) {
        Some(_) => {
            json!({"metadata": {"annotations": {BOUND_BY_CONTROLLER: null}}, "spec": {"claimRef": null}})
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

/// Releases a volume. With the policy `Delete`, its provisioner then deletes it. It fails if nothing can reclaim it.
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
            "the reclaim policy Recycle is not supported; empty the volume, then remove spec.claimRef",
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

/// Returns the write that changes the phase, if it is another one.
fn set_phase(
    volume: &PersistentVolume,
    phase: &str,
    message: Option<&str>,
) -> Option<PlannedWrite> {
    let body = json!({"status": {"phase": phase, "message": message}});
    (volume_phase(volume) != phase)
        .then(|| status_patch::<PersistentVolume>(&volume.metadata, body))
}
