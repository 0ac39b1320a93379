//! Snapshots from before a new image, and the return to them (docs/adr/090-the-way-back.md).
//!
//! Three records connect the parties. Each record has one writer:
//!
//! - The App controller annotates a claim with a [`SnapshotRequest`].
//! - The node agent answers with a condition of the claim, which is a [`SnapshotState`].
//! - `orlop rollout undo --with-data` annotates the App with a [`DataReturn`].

use std::collections::{BTreeMap, BTreeSet};

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{
    Container, PersistentVolumeClaim, PersistentVolumeClaimCondition, Pod,
};
use serde::{Deserialize, Serialize};

use super::{App, AppObjects, Location, PodOwner};
use crate::backup::data_identity;
use crate::condition::{Condition as _, HasConditions as _};
use crate::object::Object as _;
use crate::pod;
use crate::time::to_api_time;

/// Annotation of a claim with a [`SnapshotRequest`] as JSON.
pub const SNAPSHOT_REQUEST: &str = "app.orlop.dev/snapshot";
/// Annotation of an App with a [`DataReturn`] as JSON.
pub const DATA_RETURN: &str = "app.orlop.dev/return-data";
/// Type of the condition of a claim. Its message begins with the number of the request.
const CONDITION: &str = "ReleaseSnapshot";
const TAKEN: &str = "Taken";
const MISSING: &str = "Missing";
const RETURNED: &str = "Returned";

/// Request to snapshot a volume before a pod with a new image writes to it.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct SnapshotRequest {
    /// Identifies the snapshot. It is about the time of the request, in seconds since 1970.
    pub number: u64,
    /// Name of the App.
    pub app: String,
    /// Name of the revision that brings the new image.
    pub revision: String,
    /// [`data_identity`] of the claim. A restore changes it, which cancels the request.
    pub data: String,
    /// Images that wrote to the volume before that revision. Every other image is *new*.
    pub images: BTreeSet<String>,
    /// If the volume must return to the snapshot: the number under which its file is kept.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub kept_number: Option<u64>,
}

/// Answer of a node to a [`SnapshotRequest`].
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum SnapshotState {
    /// No pod with a new image has asked for the volume yet.
    Requested,
    /// The node has the data of this time.
    Taken(Timestamp),
    /// There is no snapshot, for this reason.
    Missing(String),
    /// The volume has returned to the snapshot.
    Returned,
}

/// A user's consent that claims return to their snapshots.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub struct DataReturn {
    /// Generation of the App that the consent is for.
    pub generation: i64,
    /// [`SnapshotRequest::number`] by the name of the claim.
    pub claims: BTreeMap<String, u64>,
}

/// Returns whether a container of a pod has started.
pub fn has_started(pod: &Pod) -> bool {
    pod::phase(pod) == "Running"
        || pod::container_statuses(pod).any(|status| {
            let mut states = status.state.iter().chain(&status.last_state);
            states.any(|state| state.running.is_some() || state.terminated.is_some())
        })
}

/// Returns the entries whose pods write to a claim.
pub fn writers<'a, 'b>(objects: &'a AppObjects<'b>, claim: &str) -> Vec<&'a PodOwner<'b>> {
    let location = Location::Claim(claim.to_owned());
    let mut writers = Vec::new();
    for owner in objects.pod_owners() {
        if owner.locations.contains(&location) || is_claim_of_replica(owner, claim) {
            writers.push(owner);
        }
    }
    writers
}

/// Returns whether a claim is named `TEMPLATE-STATEFULSET-ORDINAL`.
fn is_claim_of_replica(owner: &PodOwner<'_>, claim: &str) -> bool {
    owner.claim_templates.iter().any(|template| {
        let prefix = format!("{}-{}-", template.name(), owner.id.name);
        claim
            .strip_prefix(&prefix)
            .is_some_and(|ordinal| ordinal.parse::<u32>().is_ok())
    })
}

/// Returns the images of the [`writers`] of a claim.
pub fn writer_images(objects: &AppObjects<'_>, claim: &str) -> BTreeSet<String> {
    writers(objects, claim)
        .into_iter()
        .flat_map(|owner| images_of(owner.main_containers()))
        .collect()
}

fn images_of(containers: &[Container]) -> impl Iterator<Item = String> {
    containers
        .iter()
        .filter_map(|container| container.image.clone())
}

// === impl SnapshotRequest ===

impl SnapshotRequest {
    /// Returns the request for the present data of a claim.
    pub fn from_claim(claim: &PersistentVolumeClaim) -> Option<Self> {
        // Error ignored: the next release replaces an annotation that someone has damaged.
        let request: Self = serde_json::from_str(claim.annotation(SNAPSHOT_REQUEST)?).ok()?;
        if request.data != data_identity(&claim.metadata) {
            return None;
        }
        Some(request)
    }

    /// Returns whether a pod has an image that the snapshot does not belong to.
    pub fn has_new_image(&self, pod: &Pod) -> bool {
        let mut images = pod.spec.iter().flat_map(|spec| images_of(&spec.containers));
        images.any(|image| !self.images.contains(&image))
    }

    /// Returns the answer to this request.
    pub fn state(&self, claim: &PersistentVolumeClaim) -> SnapshotState {
        let Some(condition) = claim.condition(CONDITION) else {
            return SnapshotState::Requested;
        };
        let message = condition.message.as_deref().unwrap_or_default();
        let Some(text) = message.strip_prefix(&self.message_prefix()) else {
            return SnapshotState::Requested;
        };

        match (condition.reason.as_deref(), &condition.last_probe_time) {
            (Some(TAKEN), Some(time)) => SnapshotState::Taken(time.0),
            (Some(RETURNED), _) => SnapshotState::Returned,
            _ => SnapshotState::Missing(text.to_owned()),
        }
    }

    /// Returns the condition with which a node answers this request.
    pub fn condition(
        &self,
        state: &SnapshotState,
        now: Timestamp,
    ) -> PersistentVolumeClaimCondition {
        let (reason, time, text) = match state {
            SnapshotState::Requested => (MISSING, now, "it was not taken"),
            SnapshotState::Taken(time) => (TAKEN, *time, "it has the data from before a new image"),
            SnapshotState::Missing(text) => (MISSING, now, text.as_str()),
            SnapshotState::Returned => (RETURNED, now, "the volume has returned to it"),
        };
        let condition = PersistentVolumeClaimCondition {
            type_: CONDITION.to_owned(),
            status: if reason == TAKEN { "True" } else { "False" }.to_owned(),
            reason: Some(reason.to_owned()),
            message: Some(self.message_prefix() + text),
            last_probe_time: Some(to_api_time(time)),
            ..PersistentVolumeClaimCondition::default()
        };
        condition.changed_at(now)
    }

    fn message_prefix(&self) -> String {
        format!("snapshot {}: ", self.number)
    }
}

// === impl DataReturn ===

impl DataReturn {
    /// Returns the consent that was written together with the present `spec` of an App.
    pub fn from_app(app: &App) -> Option<Self> {
        // Error ignored: a damaged annotation is no consent.
        let consent: Self = serde_json::from_str(app.annotation(DATA_RETURN)?).ok()?;
        if app.spec.rollback_to.is_none() || app.metadata.generation != Some(consent.generation) {
            return None;
        }
        Some(consent)
    }
}
