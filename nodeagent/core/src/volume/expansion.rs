//! The node's part of expanding a volume, and its progress in the status of the claim (KEP-1790).

use api::component::storage::PRE_RESIZE_CAPACITY;
use api_typed::auto_expand::EXPANSION_NEEDED;
use api_typed::condition::{self, HasConditions as _};
use api_typed::object::Object;
use api_typed::storage;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{
    PersistentVolume, PersistentVolumeClaim, PersistentVolumeClaimCondition,
};
use serde_json::{Value, json};

/// Annotation of a claim whose driver needs no call on the node.
const NOT_REQUIRED: &str = "volume.kubernetes.io/node-expansion-not-required";
/// Condition of a claim whose volume has grown, but not its file system.
const FILE_SYSTEM_PENDING: &str = "FileSystemResizePending";
const NODE_ERROR: &str = "NodeResizeError";
/// Conditions that are removed when an expansion finishes.
const RESIZE_CONDITIONS: [&str; 5] = [
    FILE_SYSTEM_PENDING,
    NODE_ERROR,
    "Resizing",
    "ControllerResizeError",
    EXPANSION_NEEDED,
];
const IN_PROGRESS: &str = "NodeResizeInProgress";

/// Reason to expand a volume on a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Expansion {
    /// The claim waits for this node to expand the volume.
    Pending,
    /// Another node has completed the claim's expansion, but each node that shares the volume must
    /// follow.
    Shared,
}

/// Step of an expansion.
#[derive(Clone, Copy, Debug)]
pub enum Progress<'a> {
    /// The driver is about to be called.
    Started,
    /// The volume has the capacity of this PersistentVolume.
    Finished(&'a PersistentVolume),
    /// The driver has failed with this message, and is called again.
    Failed(&'a str),
    /// The driver has refused the size with this message.
    Infeasible(&'a str),
}

/// Returns the size of a claim according to its status.
pub fn claim_bytes(claim: &PersistentVolumeClaim) -> i64 {
    let status = claim.status.as_ref();
    storage::storage_bytes(status.and_then(|status| status.capacity.as_ref()))
}

/// Returns the size that a volume has when a node publishes it. The status of a claim that was just
/// bound has none yet.
pub fn published_bytes(claim: &PersistentVolumeClaim, volume: &PersistentVolume) -> i64 {
    match claim_bytes(claim) {
        0 => storage::capacity_bytes(volume),
        bytes => bytes,
    }
}

fn resize_status(claim: &PersistentVolumeClaim) -> Option<&str> {
    claim
        .status
        .as_ref()?
        .allocated_resource_statuses
        .as_ref()?
        .get("storage")
        .map(String::as_str)
}

/// Returns why the node must expand a volume, or `None` if it need not. `node_bytes` is the size to
/// which this node last expanded the volume.
pub fn due(
    claim: &PersistentVolumeClaim,
    volume: &PersistentVolume,
    node_bytes: i64,
) -> Option<Expansion> {
    if let Some(status) = resize_status(claim) {
        return match status {
            "NodeResizePending" | IN_PROGRESS => Some(Expansion::Pending),
            _ => None,
        };
    }

    if claim_bytes(claim) < storage::capacity_bytes(volume) {
        // Older resizers only set the condition, and a claim that was created again only has the
        // annotation.
        let is_pending = claim.condition(FILE_SYSTEM_PENDING).is_some()
            || volume.annotation(PRE_RESIZE_CAPACITY).is_some();
        if is_pending {
            return Some(Expansion::Pending);
        }
        return None;
    }

    // The claim has its new size, but this node may not have expanded a shared volume yet.
    let is_shared = storage::claim_access_modes(claim)
        .iter()
        .any(|mode| mode == "ReadWriteMany");
    if is_shared && node_bytes < claim_bytes(claim) && claim.annotation(NOT_REQUIRED).is_none() {
        return Some(Expansion::Shared);
    }
    None
}

/// Returns the conditions that remain after an expansion, or `None` to remove the empty list.
fn remaining_conditions(
    claim: &PersistentVolumeClaim,
) -> Option<Vec<PersistentVolumeClaimCondition>> {
    let mut conditions = claim.conditions().to_vec();
    conditions.retain(|condition| !RESIZE_CONDITIONS.contains(&condition.type_.as_str()));
    if conditions.is_empty() {
        None
    } else {
        Some(conditions)
    }
}

/// Returns the conditions of a claim, with the error of a driver as the last condition.
fn conditions_with_error(
    claim: &PersistentVolumeClaim,
    message: &str,
    now: Timestamp,
) -> Vec<PersistentVolumeClaimCondition> {
    let error = PersistentVolumeClaimCondition {
        type_: NODE_ERROR.to_owned(),
        status: "True".to_owned(),
        message: Some(format!("failed to expand pvc with {message}")),
        ..PersistentVolumeClaimCondition::default()
    };
    let mut conditions = claim.conditions().to_vec();
    condition::set_last(&mut conditions, error, now);
    conditions
}

/// Returns the merge patch for the status of a claim. The API server rejects the patch if the claim
/// has changed meanwhile.
pub fn status_patch(
    claim: &PersistentVolumeClaim,
    progress: Progress<'_>,
    now: Timestamp,
) -> Value {
    let status = match progress {
        Progress::Started => json!({"allocatedResourceStatuses": {"storage": IN_PROGRESS}}),
        Progress::Finished(volume) => json!({
            "allocatedResourceStatuses": null,
            "capacity": volume.spec.as_ref().map(|spec| &spec.capacity),
            "conditions": remaining_conditions(claim),
        }),
        Progress::Failed(message) => {
            json!({"conditions": conditions_with_error(claim, message, now)})
        }
        Progress::Infeasible(message) => json!({
            "allocatedResourceStatuses": {"storage": "NodeResizeInfeasible"},
            "conditions": conditions_with_error(claim, message, now),
        }),
    };

    json!({"metadata": {"resourceVersion": claim.resource_version()}, "status": status})
}

#[cfg(test)]
mod tests {
    use serde_json::from_value;

    use super::*;

    const GIB: i64 = 1 << 30;

    fn volume() -> PersistentVolume {
        from_value(json!({"spec": {"capacity": {"storage": "2Gi"}}})).unwrap()
    }

    fn claim(mode: &str, size: &str, mut status: Value) -> PersistentVolumeClaim {
        status["capacity"] = json!({"storage": size});
        from_value(
            json!({"metadata": {"resourceVersion": "7"}, "spec": {"accessModes": [mode]}, "status": status}),
        )
        .unwrap()
    }

    #[test]
    fn node_expands_only_when_it_is_its_turn() {
        let resize = |status: &str| json!({"allocatedResourceStatuses": {"storage": status}});
        let condition = json!({"conditions": [{"type": FILE_SYSTEM_PENDING, "status": "True"}]});
        for (mode, size, status, node_bytes, expected) in [
            (
                "ReadWriteOnce",
                "1Gi",
                resize("ControllerResizeInProgress"),
                GIB,
                None,
            ),
            (
                "ReadWriteOnce",
                "1Gi",
                resize("NodeResizePending"),
                GIB,
                Some(Expansion::Pending),
            ),
            (
                "ReadWriteOnce",
                "1Gi",
                resize(IN_PROGRESS),
                GIB,
                Some(Expansion::Pending),
            ),
            (
                "ReadWriteOnce",
                "1Gi",
                resize("NodeResizeInfeasible"),
                GIB,
                None,
            ),
            (
                "ReadWriteOnce",
                "1Gi",
                condition,
                GIB,
                Some(Expansion::Pending),
            ),
            ("ReadWriteOnce", "1Gi", json!({}), GIB, None),
            ("ReadWriteOnce", "2Gi", json!({}), GIB, None),
            (
                "ReadWriteMany",
                "2Gi",
                json!({}),
                GIB,
                Some(Expansion::Shared),
            ),
            ("ReadWriteMany", "2Gi", json!({}), 2 * GIB, None),
        ] {
            let claim = claim(mode, size, status);
            assert_eq!(due(&claim, &volume(), node_bytes), expected, "{claim:?}");
        }
    }

    #[test]
    fn finished_expansion_keeps_unrelated_conditions() {
        let conditions =
            ["Resizing", "ModifyingVolume"].map(|type_| json!({"type": type_, "status": "True"}));
        let claim = claim("ReadWriteOnce", "1Gi", json!({"conditions": conditions}));
        let status = json!({
            "allocatedResourceStatuses": null, "capacity": {"storage": "2Gi"}, "conditions": [conditions[1]],
        });
        assert_eq!(
            status_patch(&claim, Progress::Finished(&volume()), Timestamp::UNIX_EPOCH),
            json!({"metadata": {"resourceVersion": "7"}, "status": status})
        );
    }
}
