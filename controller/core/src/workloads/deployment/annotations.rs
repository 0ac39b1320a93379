//! Annotations in which a Deployment and its ReplicaSets store revisions and sizes.

use std::collections::BTreeMap;

use api_typed::auto_rollback;
pub use api_typed::replica_set::{DESIRED_REPLICAS, MAX_REPLICAS, max_surge};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

/// Revision number of the rollout.
pub const REVISION: &str = "deployment.kubernetes.io/revision";
/// Previous revisions of a ReplicaSet that was rolled back to.
pub const REVISION_HISTORY: &str = "deployment.kubernetes.io/revision-history";

/// Annotations of a Deployment that are not copied to its ReplicaSets.
const NOT_COPIED: [&str; 9] = [
    api_typed::idle::SCALED_TO_ZERO,
    "kubectl.kubernetes.io/last-applied-configuration",
    REVISION,
    REVISION_HISTORY,
    DESIRED_REPLICAS,
    MAX_REPLICAS,
    "deprecated.deployment.rollback.to",
    auto_rollback::OBSERVED_GENERATION,
    auto_rollback::RECORD,
];

/// Returns the revision as a number, or 0 if there is none.
pub fn revision(annotations: &BTreeMap<String, String>) -> i64 {
    annotations
        .get(REVISION)
        .and_then(|text| text.parse().ok())
        .unwrap_or(0)
}

/// Copies annotations from a Deployment to a ReplicaSet.
pub fn copy(from: &ObjectMeta, to: &mut BTreeMap<String, String>) {
    for (key, value) in from.annotations.iter().flatten() {
        if !NOT_COPIED.contains(&key.as_str()) && to.get(key) != Some(value) {
            to.insert(key.clone(), value.clone());
        }
    }
}

/// Raises the revision of a ReplicaSet to `target`, and adds the previous revision to its history.
pub fn raise_revision(annotations: &mut BTreeMap<String, String>, target: i64) {
    if revision(annotations) >= target {
        return;
    }

    let previous = annotations
        .insert(REVISION.into(), target.to_string())
        .unwrap_or_default();
    if previous.is_empty() {
        return;
    }

    let history = annotations.entry(REVISION_HISTORY.into()).or_default();
    if history.split(',').any(|entry| entry == previous) {
        return;
    }
    if !history.is_empty() {
        history.push(',');
    }
    history.push_str(&previous);
}

/// Records the sizes that the ReplicaSet was scaled for.
pub fn record_sizes(annotations: &mut BTreeMap<String, String>, desired: i32, max: i32) {
    annotations.insert(DESIRED_REPLICAS.into(), desired.to_string());
    annotations.insert(MAX_REPLICAS.into(), max.to_string());
}
