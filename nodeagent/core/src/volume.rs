//! Volumes that a driver provides: those of claims, and inline `csi` and `nfs` volumes.

pub mod expansion;
pub mod mount_table;
pub mod policy;
pub mod spec;
pub mod usage;

use k8s_openapi::api::core::v1::{Pod, Volume};

use crate::pod;

/// Returns whether a driver provides the volume.
pub fn has_driver(volume: &Volume) -> bool {
    volume.persistent_volume_claim.is_some()
        || volume.ephemeral.is_some()
        || volume.csi.is_some()
        || volume.nfs.is_some()
}

/// Returns whether a driver provides any volume of the pod.
pub fn uses_drivers(pod: &Pod) -> bool {
    pod::spec(pod).volumes.iter().flatten().any(has_driver)
}
