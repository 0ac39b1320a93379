//! Selects the parts of a status that no controller can calculate again.

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::Resource as _;
use k8s_openapi::api::apps::v1::{DaemonSet, Deployment, StatefulSet};
use k8s_openapi::api::batch::v1::{CronJob, Job};
use serde_json::{Value, json};

/// Returns the status with which an object is restored, or `None` if it starts with an empty
/// status.
pub(super) fn restored(object: &Value) -> Option<Value> {
    let status = object["status"].as_object()?;
    let api_version = object["apiVersion"].as_str()?;
    let keep_fields = |fields: &[&str]| {
        let mut kept_status = status.clone();
        kept_status.retain(|name, _| fields.contains(&name.as_str()));
        Value::Object(kept_status)
    };

    match (api_version, object["kind"].as_str()?) {
        (StatefulSet::API_VERSION, StatefulSet::KIND) => {
            Some(keep_fields(&["currentRevision", "collisionCount"]))
        }
        (Deployment::API_VERSION, Deployment::KIND | DaemonSet::KIND) => {
            Some(keep_fields(&["collisionCount"]))
        }
        (Job::API_VERSION, Job::KIND) if is_finished(object) => Some(object["status"].clone()),
        // The start time is not restored: the deadline would include the time since the backup.
        (Job::API_VERSION, Job::KIND) => Some(keep_fields(&[
            "succeeded",
            "failed",
            "completedIndexes",
            "failedIndexes",
            "conditions",
        ])),
        (CronJob::API_VERSION, CronJob::KIND) => {
            let mut kept_status = keep_fields(&["lastScheduleTime", "lastSuccessfulTime"]);
            if let Some(time) = time_before_active_jobs(&object["status"]) {
                kept_status["lastScheduleTime"] = json!(time);
            }
            Some(kept_status)
        }
        _ if is_custom(api_version) => Some(with_first_generation(object)),
        _ => None,
    }
}

fn is_finished(job: &Value) -> bool {
    let mut conditions = job["status"]["conditions"].as_array().into_iter().flatten();
    conditions.any(|condition| {
        condition["status"] == "True"
            && (condition["type"] == "Complete" || condition["type"] == "Failed")
    })
}

/// Returns the time just before the last run of a CronJob, if the Job of that run is active.
///
/// The references to active Jobs cannot be restored, because they contain outdated UIDs. The
/// controller lists a Job as active again, without creating it twice, if it was scheduled after
/// `lastScheduleTime`.
fn time_before_active_jobs(status: &Value) -> Option<Timestamp> {
    let last: Timestamp = status["lastScheduleTime"].as_str()?.parse().ok()?;
    // The name of a Job ends with its scheduled time, in minutes since 1970.
    let suffix = format!("-{}", last.as_second() / 60);
    let mut names = status["active"]
        .as_array()?
        .iter()
        .filter_map(|job| job["name"].as_str());
    if !names.any(|name| name.ends_with(&suffix)) {
        return None;
    }
    last.checked_sub(SignedDuration::from_secs(1)).ok()
}

/// Returns whether an API group is not part of Kubernetes. The controllers of Kubernetes derive a
/// status from other objects, but an operator may store state in it.
fn is_custom(api_version: &str) -> bool {
    api_version
        .split_once('/')
        .is_some_and(|(group, _)| group.contains('.') && !group.ends_with(".k8s.io"))
}

/// Returns the status for an object whose generation begins at 1 again.
fn with_first_generation(object: &Value) -> Value {
    let generation = &object["metadata"]["generation"];
    let mut status = object["status"].clone();
    reset_observed_generation(&mut status, generation);
    if let Some(Value::Array(conditions)) = status.get_mut("conditions") {
        for condition in conditions {
            reset_observed_generation(condition, generation);
        }
    }
    status
}

/// Sets `observedGeneration` in a status or condition to 1 if it was up to date, and otherwise to
/// 0.
fn reset_observed_generation(part: &mut Value, generation: &Value) {
    if let Some(observed) = part.get_mut("observedGeneration")
        && observed.is_number()
    {
        let was_up_to_date = *observed == *generation;
        *observed = json!(u8::from(was_up_to_date));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::namespace::StoredObject;

    fn check(api_version: &str, kind: &str, status: &Value, expected: &Value) {
        let object = json!({"apiVersion": api_version, "kind": kind, "metadata": {"generation": 7}, "status": status});
        let stored = StoredObject {
            resource: String::new(),
            object,
        };
        assert_eq!(&stored.for_creation()["status"], expected);
    }

    #[test]
    fn state_is_restored_and_observations_are_not() {
        let revisions =
            json!({"currentRevision": "db-1", "updateRevision": "db-2", "readyReplicas": 2});
        check(
            "apps/v1",
            "StatefulSet",
            &revisions,
            &json!({"currentRevision": "db-1"}),
        );
        let finished = json!({"succeeded": 1, "startTime": "t", "conditions": [{"type": "Complete", "status": "True"}]});
        check("batch/v1", "Job", &finished, &finished);
        check(
            "batch/v1",
            "Job",
            &json!({"completedIndexes": "0-3", "active": 1}),
            &json!({"completedIndexes": "0-3"}),
        );
        let idle = json!({"lastScheduleTime": "1970-01-01T00:02:00Z"});
        check("batch/v1", "CronJob", &idle, &idle);
        let running =
            json!({"lastScheduleTime": "1970-01-01T00:02:00Z", "active": [{"name": "report-2"}]});
        check(
            "batch/v1",
            "CronJob",
            &running,
            &json!({"lastScheduleTime": "1970-01-01T00:01:59Z"}),
        );
        let custom = |own, condition| json!({"primary": "db-2", "observedGeneration": own, "conditions": [{"observedGeneration": condition}]});
        check("example.com/v1", "Database", &custom(7, 6), &custom(1, 0));
        check(
            "v1",
            "PersistentVolumeClaim",
            &json!({"phase": "Bound"}),
            &Value::Null,
        );
    }
}
