//! How node and controller cooperate on a claim with the annotation [`AUTO_EXPAND`].
//!
//! Only the node knows the usage, and it may write nothing but the status of the claim. So it sets a condition, and the
//! controller doubles the request. The condition names the request, so that it causes at most one expansion.

use k8s_openapi::api::core::v1::{PersistentVolumeClaim, PersistentVolumeClaimCondition};

use crate::annotations::AUTO_EXPAND;
use crate::condition::HasConditions as _;
use crate::object::Object as _;
use crate::storage::requested_bytes;

/// Type of the condition of a claim whose volume needs to grow.
pub const EXPANSION_NEEDED: &str = "ExpansionNeeded";
/// Percentage of its space or inodes from which a volume needs to grow.
pub const THRESHOLD_PERCENT: u64 = 70;

/// Whether a claim asks to be expanded when it fills.
pub fn is_enabled(claim: &PersistentVolumeClaim) -> bool {
    claim.annotation(AUTO_EXPAND) == Some("true")
}

/// Returns the condition that asks to double the current request of a claim.
pub fn condition(claim: &PersistentVolumeClaim) -> PersistentVolumeClaimCondition {
    let bytes = requested_bytes(claim);
    PersistentVolumeClaimCondition {
        type_: EXPANSION_NEEDED.to_owned(),
        status: "True".to_owned(),
        reason: Some("VolumeFilling".to_owned()),
        message: Some(format!(
            "The volume is at least {THRESHOLD_PERCENT}% full with a request of {bytes} bytes"
        )),
        ..PersistentVolumeClaimCondition::default()
    }
}

/// Whether a node has asked to double the current request of a claim.
pub fn is_needed(claim: &PersistentVolumeClaim) -> bool {
    claim
        .condition(EXPANSION_NEEDED)
        .is_some_and(|stored| stored.message == condition(claim).message)
}
