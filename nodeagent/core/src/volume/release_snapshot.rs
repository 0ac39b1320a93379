//! Decides what the [`SnapshotRequest`] of a claim means for a pod that is about to mount the
//! claim (docs/adr/090-the-way-back.md).

use api_typed::app::snapshots::{SnapshotRequest, SnapshotState, has_started};
use api_typed::app::{APP_LABEL, Location, written_locations};
use api_typed::object::Object as _;
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod};
use serde_json::json;

/// What precedes a mount.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// Nothing.
    Mount,
    /// The node takes the snapshot.
    Take,
    /// The node reports that there is no snapshot, because the new image may have written already.
    GiveUp,
    /// The volume returns to the snapshot, and its file is kept under this number.
    Return(u64),
    /// The pod does not get the volume, because the user has given up its image.
    Refuse,
}

/// Returns what precedes the mount of a claim for a pod.
pub fn next_step(request: &SnapshotRequest, claim: &PersistentVolumeClaim, pod: &Pod) -> Step {
    let is_new_writer = pod.label(APP_LABEL) == Some(request.app.as_str())
        && request.has_new_image(pod)
        && written_locations(&json!(pod)).contains(&Location::Claim(claim.name().to_owned()));

    match (request.kept_number, request.state(claim)) {
        (Some(_), _) if is_new_writer => Step::Refuse,
        (_, SnapshotState::Returned) => Step::Mount,
        (Some(kept_number), _) => Step::Return(kept_number),
        (None, SnapshotState::Requested) if is_new_writer => {
            if has_started(pod) {
                Step::GiveUp
            } else {
                Step::Take
            }
        }
        (None, _) => Step::Mount,
    }
}

#[cfg(test)]
mod tests {
    use jiff::Timestamp;
    use serde_json::from_value;

    use super::*;

    /// Returns the steps for a pod with the old image and for a pod with the new image.
    fn steps(kept_number: Option<u64>, state: Option<SnapshotState>, phase: &str) -> [Step; 2] {
        let request = SnapshotRequest {
            app: "shop".into(),
            images: ["old".into()].into(),
            kept_number,
            ..SnapshotRequest::default()
        };
        let conditions = state.map(|state| [request.condition(&state, Timestamp::UNIX_EPOCH)]);
        let claim = json!({"metadata": {"name": "data"}, "status": {"conditions": conditions}});
        let claim = from_value(claim).unwrap();

        ["old", "new"].map(|image| {
            let mounts = json!([{"name": "data", "mountPath": "/data"}]);
            let pod = json!({
                "metadata": {"labels": {APP_LABEL: "shop"}},
                "spec": {
                    "containers": [{"name": "db", "image": image, "volumeMounts": mounts}],
                    "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": "data"}}],
                },
                "status": {"phase": phase},
            });
            next_step(&request, &claim, &from_value(pod).unwrap())
        })
    }

    #[test]
    fn snapshot_is_attempted_only_before_the_first_start_of_a_new_image() {
        assert_eq!(steps(None, None, "Pending"), [Step::Mount, Step::Take]);
        assert_eq!(steps(None, None, "Running"), [Step::Mount, Step::GiveUp]);
        let missing = Some(SnapshotState::Missing("no room".into()));
        assert_eq!(steps(None, missing, "Pending"), [Step::Mount; 2]);
    }

    #[test]
    fn no_image_gets_the_data_of_the_other_image_in_a_return() {
        let check = |state| steps(Some(7), Some(state), "Pending");
        let waiting = [Step::Return(7), Step::Refuse];
        assert_eq!(check(SnapshotState::Taken(Timestamp::UNIX_EPOCH)), waiting);
        assert_eq!(check(SnapshotState::Missing("deleted".into())), waiting);
        assert_eq!(check(SnapshotState::Returned), [Step::Mount, Step::Refuse]);
    }
}
