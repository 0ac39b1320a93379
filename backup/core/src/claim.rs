//! Decides how a claim of a backup gets its data, given the claim and the volumes that the cluster
//! has.

pub use api_typed::local_volume::RESTORED_FROM;
use api_typed::local_volume::{is_local_claim, node_of};
use api_typed::object::Object as _;
use api_typed::storage;
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};

use crate::selection::{self, is_being_deleted};
use crate::volume_file::Choice;

/// Facts about one claim that is restored.
#[derive(Clone, Copy, Debug)]
pub struct ClaimState<'a> {
    /// Claim in the backup.
    pub stored: &'a PersistentVolumeClaim,
    /// Claim with the same name in the cluster.
    pub present: Option<&'a PersistentVolumeClaim>,
    /// All PersistentVolumes of the cluster.
    pub volumes: &'a [PersistentVolume],
    /// Whether `--skip-data` names the claim.
    pub skips_data: bool,
    /// Flags that decide whether the data of an existing volume is replaced.
    pub choice: Choice,
}

/// Way in which a claim gets its data.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum ClaimAction<'a> {
    /// The claim receives no data, for this reason. A missing claim is created without a volume.
    WithoutData(&'static str),
    /// The claim is bound to this volume. `None` means that its PersistentVolume must be created
    /// from the backup.
    Bind(Option<&'a PersistentVolume>),
    /// The claim keeps this volume, whose data is replaced.
    Replace(&'a PersistentVolume),
}

/// Reason why a claim cannot get its data.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ClaimRefusal {
    /// The claim in the cluster is being deleted.
    #[error(
        "the claim is being deleted, and with it its data; delete its pods, and wait until it is \
         gone"
    )]
    Terminating,
    /// The claim in the cluster has this other volume.
    #[error(
        "the claim is not the one in the backup: it has another volume, {0}. Replace the data of \
         that volume with --overwrite, which deletes its pods, or keep it with --skip-data"
    )]
    OtherVolume(String),
    /// The claim in the cluster cannot take the data.
    #[error(
        "the claim is not the one in the backup, and has another volumeMode or no local volume; \
         delete it and its workload, or keep it with --skip-data"
    )]
    Incompatible,
    /// The claim in the cluster names this local volume, which only a restore of its data would
    /// create.
    #[error(
        "the claim waits for its volume {0}, and cannot get another one; to go on without its \
         data, delete the claim and its pods first"
    )]
    WaitsForData(String),
    /// The data of the claim is to be replaced, but the backup cannot have it.
    #[error(
        "it had no local volume, so its data is not in the backup; keep its present data with \
         --skip-data"
    )]
    NotLocal,
    /// This volume is being deleted.
    #[error("its volume {0} is being deleted; wait until it is gone")]
    VolumeDeleted(String),
    /// This volume is reserved for another claim.
    #[error("its volume {0} belongs to another claim")]
    VolumeTaken(String),
}

/// Decides how a claim gets its data. A claim with the same name is the same claim only if it has
/// the same volume.
///
/// # Errors
/// When the claim would not be bound to its data.
pub fn decide<'a>(state: &ClaimState<'a>) -> Result<ClaimAction<'a>, ClaimRefusal> {
    let ClaimState {
        stored,
        present,
        volumes,
        ..
    } = *state;
    let find_volume = |name: &str| volumes.iter().find(|volume| volume.name() == name);
    let present_volume_name = present.and_then(storage::volume_name);
    let replaces_data =
        state.choice.wants_backup() && !state.skips_data && !selection::is_excluded(stored);

    let Some(name) = storage::volume_name(stored) else {
        // The claim was unbound in the backup, so nothing can replace the data that it has now.
        let has_newer_data = replaces_data && present_volume_name.is_some();
        return if has_newer_data {
            Err(ClaimRefusal::NotLocal)
        } else {
            Ok(ClaimAction::WithoutData("it had no volume"))
        };
    };

    if state.skips_data {
        // After a failed upload, the claim names a volume that does not exist. `volumeName` is
        // immutable, so without the data the claim would wait forever.
        if present_volume_name == Some(name)
            && find_volume(name).is_none()
            && is_local_claim(stored)
        {
            return Err(ClaimRefusal::WaitsForData(name.to_owned()));
        }
        return Ok(ClaimAction::WithoutData("--skip-data names it"));
    }

    if present.is_some_and(|claim| claim.is_terminating()) {
        return Err(ClaimRefusal::Terminating);
    }

    // A claim that was recreated after the backup has another volume.
    let other_volume_name =
        present_volume_name.filter(|present_volume_name| *present_volume_name != name);
    let is_gone = find_volume(name).is_none() && present_volume_name.is_none();
    if selection::is_excluded(stored) && (other_volume_name.is_some() || is_gone) {
        return Ok(ClaimAction::WithoutData("it is excluded from backups"));
    }
    if present
        .is_some_and(|claim| storage::requests_block(claim) != storage::requests_block(stored))
    {
        return Err(ClaimRefusal::Incompatible);
    }

    let volume = find_volume(other_volume_name.unwrap_or(name));
    if let Some(volume) = volume {
        if is_being_deleted(volume) || volume.is_terminating() {
            return Err(ClaimRefusal::VolumeDeleted(volume.name().to_owned()));
        }
        if storage::claim_key(volume).is_some_and(|key| key != stored.key()) {
            return Err(ClaimRefusal::VolumeTaken(volume.name().to_owned()));
        }
    }

    let local_volume = volume.filter(|volume| node_of(volume).is_some());
    match (other_volume_name, local_volume) {
        (_, Some(local)) if replaces_data => Ok(ClaimAction::Replace(local)),
        (None, None) if replaces_data && volume.is_some() => Err(ClaimRefusal::NotLocal),
        (None, _) => Ok(ClaimAction::Bind(volume)),
        (Some(_), None) => Err(ClaimRefusal::Incompatible),
        // An earlier restore already wrote the data to the other volume.
        (Some(_), Some(local)) if local.annotation(RESTORED_FROM) == Some(name) => {
            Ok(ClaimAction::Bind(volume))
        }
        (Some(_), Some(local)) if state.choice.overwrite => Ok(ClaimAction::Replace(local)),
        (Some(other), Some(_)) => Err(ClaimRefusal::OtherVolume(other.to_owned())),
    }
}

#[cfg(test)]
mod tests {
    use api_typed::local_volume::DRIVER;
    use serde_json::{from_value, json};

    use super::*;

    const OVERWRITE: Choice = Choice {
        adopt: false,
        overwrite: true,
    };

    fn claim(volume: &str) -> PersistentVolumeClaim {
        from_value(json!({"metadata": {"namespace": "shop", "name": "data"}, "spec": {"volumeName": volume}}))
            .unwrap()
    }

    fn volume(name: &str, claim: &str, restored_from: &str) -> PersistentVolume {
        let annotations =
            json!({"pv.kubernetes.io/provisioned-by": DRIVER, RESTORED_FROM: restored_from});
        from_value(json!({
            "metadata": {"name": name, "annotations": annotations},
            "spec": {
                "csi": {"driver": DRIVER, "volumeHandle": name, "volumeAttributes": {"node": "n"}},
                "claimRef": {"namespace": "shop", "name": claim},
            },
        }))
        .unwrap()
    }

    #[test]
    fn claim_with_the_same_name_is_not_taken_for_the_one_in_the_backup() {
        let stored = claim("original");
        let replaced = claim("empty");
        let pending = claim("");
        let empty = [volume("empty", "data", "")];
        let filled = [volume("empty", "data", "original")];
        let state = ClaimState {
            stored: &stored,
            present: Some(&replaced),
            volumes: &empty,
            skips_data: false,
            choice: Choice::default(),
        };
        assert_eq!(
            decide(&state),
            Err(ClaimRefusal::OtherVolume("empty".into()))
        );
        assert_eq!(
            decide(&ClaimState {
                choice: OVERWRITE,
                ..state
            }),
            Ok(ClaimAction::Replace(&empty[0]))
        );
        assert!(matches!(
            decide(&ClaimState {
                skips_data: true,
                ..state
            }),
            Ok(ClaimAction::WithoutData(_))
        ));
        let repeated = ClaimState {
            volumes: &filled,
            ..state
        };
        assert_eq!(decide(&repeated), Ok(ClaimAction::Bind(Some(&filled[0]))));
        assert_eq!(
            decide(&ClaimState {
                present: Some(&pending),
                ..state
            }),
            Ok(ClaimAction::Bind(None))
        );
        let taken = [volume("original", "other", "")];
        let refusal = ClaimRefusal::VolumeTaken("original".into());
        assert_eq!(
            decide(&ClaimState {
                present: None,
                volumes: &taken,
                ..state
            }),
            Err(refusal)
        );
    }

    #[test]
    fn overwrite_replaces_the_data_of_a_bound_claim_or_is_refused() {
        let stored = claim("original");
        let local = [volume("original", "data", "")];
        let state = ClaimState {
            stored: &stored,
            present: Some(&stored),
            volumes: &local,
            skips_data: false,
            choice: OVERWRITE,
        };
        assert_eq!(decide(&state), Ok(ClaimAction::Replace(&local[0])));

        let mut excluded = stored.clone();
        excluded.metadata.annotations =
            Some([(selection::EXCLUDE.to_owned(), "true".to_owned())].into());
        assert_eq!(
            decide(&ClaimState {
                stored: &excluded,
                ..state
            }),
            Ok(ClaimAction::Bind(Some(&local[0])))
        );

        let mut foreign = local.clone();
        foreign[0].metadata.annotations = None;
        assert_eq!(
            decide(&ClaimState {
                volumes: &foreign,
                ..state
            }),
            Err(ClaimRefusal::NotLocal)
        );
        assert_eq!(
            decide(&ClaimState {
                stored: &claim(""),
                ..state
            }),
            Err(ClaimRefusal::NotLocal)
        );
    }

    #[test]
    fn claim_that_would_wait_for_ever_is_not_skipped() {
        let mut stored = claim("original");
        stored.metadata.annotations = Some(
            [(
                "volume.kubernetes.io/storage-provisioner".to_owned(),
                DRIVER.to_owned(),
            )]
            .into(),
        );
        let state = ClaimState {
            stored: &stored,
            present: Some(&stored),
            volumes: &[],
            skips_data: true,
            choice: Choice::default(),
        };
        assert_eq!(
            decide(&state),
            Err(ClaimRefusal::WaitsForData("original".into()))
        );
        assert!(
            decide(&ClaimState {
                present: None,
                ..state
            })
            .is_ok()
        );
        assert!(
            decide(&ClaimState {
                volumes: &[volume("original", "data", "")],
                ..state
            })
            .is_ok()
        );
    }
}
