//! What a claim says about its backups: whether it needs them, and the result of the last one.

use jiff::Timestamp;
use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use crate::condition::{Condition as _, HasConditions as _};
use crate::object::Object as _;

/// Annotation of a claim. With the value `true`, backups do not contain its data.
pub const EXCLUDE: &str = "backup.orlop.dev/exclude";
/// Annotation of a claim whose data was replaced in place: the number of the last such restore.
pub const DATA_REPLACED: &str = "backup.orlop.dev/data-replaced";
/// Annotation of such a claim: the numbers of its last restores, separated by commas. They name the files that were kept.
pub const RESTORE_NUMBERS: &str = "backup.orlop.dev/restore-numbers";
/// Type of the condition of a claim. Its `lastProbeTime` is the time of the newest data in a backup.
pub const BACKED_UP: &str = "BackedUp";
/// Reason if the last backup could not read the volume, or has failed as a whole.
pub const FAILED: &str = "BackupFailed";
/// Reason if the claim is annotated with [`EXCLUDE`].
pub const EXCLUDED: &str = "Excluded";
/// Reason if backups cannot read the volume.
pub const NOT_LOCAL: &str = "NotLocal";

/// State of the backups of a claim.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClaimState {
    /// Whether the last backup has read its volume.
    pub is_current: bool,
    /// Time of its newest data in a backup.
    pub last_good: Option<Timestamp>,
}

/// Returns whether backups leave out the data of a claim.
pub fn is_excluded(claim: &PersistentVolumeClaim) -> bool {
    claim.annotation(EXCLUDE) == Some("true")
}

/// Returns the numbers of the last restores that have replaced the data of a claim. The latest is the last.
pub fn restore_numbers(claim: &ObjectMeta) -> Vec<&str> {
    let numbers = claim
        .annotation(RESTORE_NUMBERS)
        .or(claim.annotation(DATA_REPLACED));
    numbers
        .into_iter()
        .flat_map(|list| list.split(','))
        .collect()
}

/// Returns the value of [`RESTORE_NUMBERS`] after the restore with this number.
pub fn with_restore_number(claim: &ObjectMeta, number: u64) -> String {
    const MAX_NUMBERS: usize = 64;

    let latest = number.to_string();
    let mut numbers = restore_numbers(claim);
    numbers.push(&latest);
    // An interrupted run may have recorded this number already.
    numbers.dedup();
    numbers.drain(..numbers.len().saturating_sub(MAX_NUMBERS));
    numbers.join(",")
}

/// Returns a text that changes when a claim is created again, or gets other data from a restore.
pub fn data_identity(claim: &ObjectMeta) -> String {
    [
        claim.uid(),
        claim.annotation(DATA_REPLACED).unwrap_or_default(),
    ]
    .concat()
}

/// Returns the state in the condition of a claim; `None` if it has none, or is excluded.
pub fn state_of(claim: &PersistentVolumeClaim) -> Option<ClaimState> {
    if is_excluded(claim) {
        return None;
    }

    let condition = claim.condition(BACKED_UP)?;
    Some(ClaimState {
        is_current: condition.is_true(),
        last_good: condition.last_probe_time.as_ref().map(|time| time.0),
    })
}
