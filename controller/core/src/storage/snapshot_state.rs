//! Queries and writes of snapshots that the snapshot controller and the local volume controller
//! share.

use api_typed::object::Object as _;
use api_typed::snapshot::{
    VolumeSnapshot, VolumeSnapshotClass, VolumeSnapshotContent, source_snapshot,
};
use api_typed::storage;
use api_typed::time::to_api_time;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use serde_json::{Value, json};

use crate::framework::cache::Cache;
use crate::framework::plan::{PlannedWrite, status_patch};

/// Returns whether the cache is still listing a kind of the snapshot API, so objects may be
/// missing.
pub fn is_listing(cache: &Cache) -> bool {
    cache.is_listing::<VolumeSnapshot>()
        || cache.is_listing::<VolumeSnapshotContent>()
        || cache.is_listing::<VolumeSnapshotClass>()
}

/// Returns the field `error` of a status.
pub fn status_error(message: &str, now: Timestamp) -> Value {
    json!({"message": message, "time": to_api_time(now)})
}

/// Returns a claim that is still waiting to be restored from a snapshot.
pub fn restoring_claim<'a>(
    snapshot: &VolumeSnapshot,
    cache: &Cache<'a>,
) -> Option<&'a PersistentVolumeClaim> {
    let mut claims = cache
        .in_namespace::<PersistentVolumeClaim>(snapshot.namespace())
        .map(AsRef::as_ref);
    claims.find(|claim| {
        source_snapshot(claim) == Some(snapshot.key()) && storage::volume_name(claim).is_none()
    })
}

/// Returns the content of a snapshot, if it belongs to a local volume and is bound to this
/// snapshot.
pub fn bound_content<'a>(
    snapshot: &VolumeSnapshot,
    cache: &Cache<'a>,
) -> Option<&'a VolumeSnapshotContent> {
    let content = cache.get::<VolumeSnapshotContent>(&snapshot.content_key())?;
    if content.is_local() && content.is_bound_to(snapshot) {
        Some(content)
    } else {
        None
    }
}

/// Returns whether a content is being deleted, and no snapshot needs it.
pub fn is_released(content: &VolumeSnapshotContent, cache: &Cache) -> bool {
    if !content.is_terminating() {
        return false;
    }
    let Some(snapshot) = cache.get::<VolumeSnapshot>(&content.snapshot_key()) else {
        return true;
    };
    if !content.is_bound_to(snapshot) {
        return true;
    }
    if !snapshot.is_terminating() {
        return false;
    }

    // A deleted snapshot still needs its data while a claim is restored from it.
    content.handle().is_none() || restoring_claim(snapshot, cache).is_none()
}

/// Returns the write that changes the status of a content.
pub fn patch_content_status(content: &VolumeSnapshotContent, status: Value) -> PlannedWrite {
    status_patch::<VolumeSnapshotContent>(&content.metadata, json!({"status": status}))
}

/// Returns the write that records the failure of a content. The snapshot is not tried again.
pub fn fail_content(content: &VolumeSnapshotContent, why: &str, now: Timestamp) -> PlannedWrite {
    let message = format!("{why}; create a new VolumeSnapshot to try again");
    patch_content_status(
        content,
        json!({"readyToUse": false, "error": status_error(&message, now)}),
    )
}
