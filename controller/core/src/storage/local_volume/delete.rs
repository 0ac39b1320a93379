//! Deletes the file of a released volume whose reclaim policy is `Delete`, and then its
//! PersistentVolume.

use api_typed::local_volume::Request;
use api_typed::object::Object as _;
use api_typed::replication::Record;
use api_typed::storage;
use k8s_openapi::api::core::v1::PersistentVolume;

use super::node_work::{FINALIZER, NodeWork};
use crate::framework::plan::{EventInfo, delete, set_finalizer};

/// Plans the next step for a volume that no cached claim is bound to.
pub(super) fn reclaim(volume: &PersistentVolume, work: &mut NodeWork) {
    // The cache may be stale, so a missing claim proves nothing. Rely on the phase that the binder
    // sets after it has confirmed that the claim is gone.
    let is_unclaimed = storage::claim_ref(volume).is_none();
    let is_released = match storage::volume_phase(volume) {
        // An administrator who removes the reference, or its uid, wants to use the volume again.
        "Released" | "Failed" if storage::claim_uid(volume).is_some() => true,
        _ => volume.is_terminating() && is_unclaimed,
    };
    if !is_released {
        return;
    }

    if storage::reclaim_policy(volume) != "Delete"
        || (work.node.is_none() && volume.is_terminating())
    {
        return remove_finalizer(volume, work);
    }

    // Wait for the end of a takeover. Otherwise the node would find no file to delete, and would
    // promote its replica afterwards.
    if work.node.is_some() && Record::of(volume).is_some_and(|record| record.takeover.is_some()) {
        return;
    }

    let cause = match work.request(volume.name(), Request::Delete) {
        Some(Ok(())) if volume.is_terminating() => return remove_finalizer(volume, work),
        Some(Ok(())) => {
            work.writes
                .push(delete::<PersistentVolume>(&volume.metadata));
            return;
        }
        Some(Err(failure)) => failure.to_string(),
        None if work.node.is_none() => {
            "the node does not exist; if it will not return, delete this PersistentVolume"
                .to_owned()
        }
        None => return,
    };

    let message = format!("cannot delete the volume on node {}: {cause}", work.name);
    work.plan
        .events
        .push(EventInfo::warning(volume, "VolumeFailedDelete", message));
}

/// Lets the deletion of a PersistentVolume finish, if it has begun.
fn remove_finalizer(volume: &PersistentVolume, work: &mut NodeWork) {
    if volume.is_terminating() {
        work.writes.extend(set_finalizer(volume, FINALIZER, false));
    }
}
