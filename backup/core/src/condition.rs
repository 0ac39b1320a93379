//! Condition `BackedUp` of claims: the result of the last backup, and the time of the newest data
//! in a backup.

pub use api_typed::backup::{BACKED_UP, ClaimState, EXCLUDED, FAILED, NOT_LOCAL, state_of};
use api_typed::condition::{Condition as _, HasConditions as _};
use api_typed::storage::bound_volume_name;
use api_typed::time::to_api_time;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, PersistentVolumeClaimCondition};

use crate::manifest::Manifest;
use crate::selection::{EXCLUDE, is_excluded};

/// Result of a backup.
#[derive(Clone, Copy, Debug)]
pub enum Outcome<'a> {
    /// The backup with this ID and manifest was created.
    Created(&'a str, &'a Manifest),
    /// No backup was created, for this reason.
    Failed(&'a str),
}

/// Returns the condition of a claim after a backup, or `None` if the condition needs no change.
///
/// `is_local` receives the name of a PersistentVolume, and returns whether it is a local volume.
pub fn after_backup(
    claim: &PersistentVolumeClaim,
    is_local: impl Fn(&str) -> bool,
    outcome: Outcome,
    now: Timestamp,
) -> Option<PersistentVolumeClaimCondition> {
    let volume = bound_volume_name(claim)?;
    let stored = claim.condition(BACKED_UP);

    let (reason, message, last_good) = match outcome {
        _ if is_excluded(claim) => (EXCLUDED, format!("it is annotated with {EXCLUDE}"), None),
        _ if !is_local(volume) => (
            NOT_LOCAL,
            "backups contain only the data of local volumes".to_owned(),
            None,
        ),
        Outcome::Failed(message) => (
            FAILED,
            message.to_owned(),
            state_of(claim).and_then(|state| state.last_good),
        ),
        Outcome::Created(id, manifest) => {
            match (manifest.failed.get(volume), manifest.volumes.get(volume)) {
                (Some(message), data) => (FAILED, message.clone(), data.map(|data| data.time)),
                (None, Some(data)) => (
                    BACKED_UP,
                    format!("backup {id} has its data"),
                    Some(data.time),
                ),
                // The claim was bound while the backup was running.
                (None, None) => return None,
            }
        }
    };

    let condition = PersistentVolumeClaimCondition {
        type_: BACKED_UP.to_owned(),
        status: if reason == BACKED_UP { "True" } else { "False" }.to_owned(),
        reason: Some(reason.to_owned()),
        message: Some(message),
        last_probe_time: last_good.map(to_api_time),
        ..PersistentVolumeClaimCondition::default()
    };
    let condition = condition.replacing(stored, now);
    if Some(&condition) == stored {
        return None;
    }
    Some(condition)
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
            Some(format!(
                "{} {} {}",
                condition.reason.unwrap(),
                state.is_current,
                state.last_good.is_some()
            ))
        };
        let good = manifests("a db=1").remove(0);
        let mut partial = manifests("a").remove(0);
        assert_eq!(apply(true, Outcome::Created("1", &partial)), None);
        assert_eq!(
            apply(true, Outcome::Failed("full")).unwrap(),
            "BackupFailed false false"
        );
        assert_eq!(
            apply(true, Outcome::Created("2", &good)).unwrap(),
            "BackedUp true true"
        );
        assert_eq!(
            apply(true, Outcome::Failed("full")).unwrap(),
            "BackupFailed false true"
        );
        assert_eq!(apply(true, Outcome::Failed("full")), None);
        partial.add_failure("db", "the node is down", &[&good]);
        assert_eq!(
            apply(true, Outcome::Created("3", &partial)).unwrap(),
            "BackupFailed false true"
        );
        assert_eq!(
            apply(false, Outcome::Created("4", &good)).unwrap(),
            "NotLocal false false"
        );
    }
}
