//! State of the last rollout of a ReplicaSet, as it is stored in its annotation.

use api_typed::auto_rollback::RECORD;
use api_typed::object::Object as _;
use k8s_openapi::api::apps::v1::ReplicaSet;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use serde::{Deserialize, Serialize};

use crate::workloads::deployment::annotations;

/// Last rollout of a ReplicaSet.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Record {
    /// Revision of the rollout. The ReplicaSet gets a higher one when it is rolled out again.
    pub(super) revision: i64,
    pub(super) began: Time,
    pub(super) state: State,
    /// Whether the last rollout that has come to an end was a success or a rollback.
    pub(super) is_good: bool,
    /// Number of rollbacks from this ReplicaSet since its last success.
    pub(super) rollbacks: u32,
}

/// State of a rollout.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) enum State {
    Progressing,
    /// All pods were updated and available at this time.
    Observing(Time),
    /// With a warning, if something was not observed or not confirmed.
    Succeeded(Option<String>),
    /// It had finished before the Deployment got the annotation.
    NotObserved,
    Failed(Failure),
    /// It is the rollback after this failure, and is never rolled back itself.
    Restored(Failure),
}

/// Failure of a rollout.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Failure {
    /// Revision that has failed.
    pub(super) revision: i64,
    pub(super) reason: String,
    pub(super) message: String,
    /// Revision that the ReplicaSet to return to had at that time.
    pub(super) return_to: Option<i64>,
    /// Name of that ReplicaSet.
    pub(super) replica_set: Option<String>,
}

impl Record {
    /// Returns the record of a ReplicaSet, if it has a valid one.
    pub(super) fn of(set: &ReplicaSet) -> Option<Record> {
        serde_json::from_str(set.annotation(RECORD)?).ok()
    }
}

/// Returns the revision of a ReplicaSet.
pub(super) fn revision(set: &ReplicaSet) -> i64 {
    set.metadata.annotations.as_ref().map_or(0, annotations::revision)
}
