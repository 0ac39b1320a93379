//! Condition `BackedUp` of claims: the result of the last backup, and the time of the newest data in a backup.

use api_typed::condition::{Condition as _, HasConditions as _};
use api_typed::storage::bound_volume_name;
use api_typed::time::to_api_time;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, PersistentVolumeClaimCondition};

use crate::manifest::Manifest;
use crate::selection::{EXCLUDE, is_excluded};

/// Type of the condition. Its `lastProbeTime` is the time of the newest data in a backup.
pub const BACKED_UP: &str = "BackedUp";
/// Reason if the last backup could not read the volume, or has failed as a whole.
pub const FAILED: &str = "BackupFailed";
/// Reason if the claim is annotated with [`EXCLUDE`].
pub const EXCLUDED: &str = "Excluded";
/// Reason if backups cannot read the volume.
pub const NOT_LOCAL: &str = "NotLocal";

/// Result of a backup.
#[derive(Clone, Copy, Debug)]
pub enum Outcome<'a> {
    /// The backup with this ID and manifest was created.
    Created(&'a str, &'a Manifest),
    /// No backup was created, for this reason.
    Failed(&'a str),
}

/// State of the backups of a claim.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClaimState {
    /// Whether the last backup has read its volume.
    pub is_current: bool,
    /// Time of its newest data in a backup.
    pub last_good: Option<Timestamp>,
}

/// Returns the state in the condition of a claim; `None` if it has none, or is excluded.
pub fn state_of(claim: &PersistentVolumeClaim) -> Option<ClaimState> {
    let condition = claim.condition(BACKED_UP).filter(|_| !is_excluded(claim))?;
    Some(ClaimState {
        is_current: condition.is_true(),
        last_good: condition.last_probe_time.as_ref().map(|it| it.0),
    })
}

/// Returns the condition of a claim after a backup; `None` if it needs no change. `is_local` returns whether the
/// PersistentVolume with a name is a local volume.
pub fn after_backup(
    claim: &PersistentVolumeClaim,
    is_local: impl Fn(&str) -> bool,
    outcome: Outcome,
    now: Timestamp,
) -> Option<PersistentVolumeClaimCondition> {
    let volume = bound_volume_name(claim)?;
    let stored = claim.condition(BACKED_UP);
    let (reason, why, last_good) = match outcome {
        _ if is_excluded(claim) => (EXCLUDED, format!("it is annotated with {EXCLUDE}"), None),
        _ if !is_local(volume) => {
            (NOT_LOCAL, "backups contain only the data of local volumes".to_owned(), None)
        }
        Outcome::Failed(why) => (FAILED, why.to_owned(), state_of(claim).and_then(|it| it.last_good)),
        Outcome::Created(id, manifest) => match (manifest.failed.get(volume), manifest.volumes.get(volume)) {
            (Some(why), data) => (FAILED, why.clone(), data.map(|it| it.time)),
            (None, Some(data)) => (BACKED_UP, format!("backup {id} has its data"), Some(data.time)),
            // It was bound during the backup.
            (None, None) => return None,
        },
    };
    let condition = PersistentVolumeClaimCondition {
        type_: BACKED_UP.to_owned(),
        status: if reason == BACKED_UP { "True" } else { "False" }.to_owned(),
        reason: Some(reason.to_owned()),
        message: Some(why),
        last_probe_time: last_good.map(to_api_time),
        ..PersistentVolumeClaimCondition::default()
    };
    Some(condition.replacing(stored, now)).filter(|condition| Some(condition) != stored)
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;
    use crate::manifest::tests::manifests;

    #[test]
    fn condition_keeps_the_time_of_the_last_good_backup() {
        let mut claim: PersistentVolumeClaim = from_value(json!({
            "metadata": {"annotations": {"pv.kubernetes.io/bind-completed": "yes"}},
            "spec": {"volumeName": "db"},
            "status": {"phase": "Bound"},
        }))
        .unwrap();
        let mut apply = |is_local: bool, outcome: Outcome| {
            let condition = after_backup(&claim, |_| is_local, outcome, Timestamp::UNIX_EPOCH)?;
            claim.status.as_mut().unwrap().conditions = Some(vec![condition.clone()]);
            let state = state_of(&claim).unwrap();
            Some(format!("{} {} {}", condition.reason.unwrap(), state.is_current, state.last_good.is_some()))
        };
        let good = manifests("a db=1").remove(0);
        let mut partial = manifests("a").remove(0);
        assert_eq!(apply(true, Outcome::Created("1", &partial)), None);
        assert_eq!(apply(true, Outcome::Failed("full")).unwrap(), "BackupFailed false false");
        assert_eq!(apply(true, Outcome::Created("2", &good)).unwrap(), "BackedUp true true");
        assert_eq!(apply(true, Outcome::Failed("full")).unwrap(), "BackupFailed false true");
        assert_eq!(apply(true, Outcome::Failed("full")), None);
        partial.add_failure("db", "the node is down", &[&good]);
        assert_eq!(apply(true, Outcome::Created("3", &partial)).unwrap(), "BackupFailed false true");
        assert_eq!(apply(false, Outcome::Created("4", &good)).unwrap(), "NotLocal false false");
    }
}
