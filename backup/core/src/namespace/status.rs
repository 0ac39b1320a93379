//! Selects the parts of a status that no controller can calculate again.

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::Resource as _;
use k8s_openapi::api::apps::v1::{DaemonSet, Deployment, StatefulSet};
use k8s_openapi::api::batch::v1::{CronJob, Job};
use serde_json::{Value, json};

/// Returns the status with which an object is restored; `None` if it gets that of a new object.
pub(super) fn restored(object: &Value) -> Option<Value> {
    let status = object["status"].as_object()?;
    let api_version = object["apiVersion"].as_str()?;
    let only = |fields: &[&str]| {
        let mut kept = status.clone();
        kept.retain(|name, _| fields.contains(&name.as_str()));
        Value::Object(kept)
    };
    match (api_version, object["kind"].as_str()?) {
        (StatefulSet::API_VERSION, StatefulSet::KIND) => {
            Some(only(&["currentRevision", "collisionCount"]))
        }
        (Deployment::API_VERSION, Deployment::KIND | DaemonSet::KIND) => {
            Some(only(&["collisionCount"]))
        }
        (Job::API_VERSION, Job::KIND) if is_finished(object) => Some(object["status"].clone()),
        // The start time is not restored: the deadline would include the time since the backup.
        (Job::API_VERSION, Job::KIND) => Some(only(&[
            "succeeded",
            "failed",
            "completedIndexes",
            "failedIndexes",
            "conditions",
        ])),
        (CronJob::API_VERSION, CronJob::KIND) => {
            let mut kept = only(&["lastScheduleTime", "lastSuccessfulTime"]);
            if let Some(time) = time_before_active_jobs(&object["status"]) {
                kept["lastScheduleTime"] = json!(time);
            }
            Some(kept)
        }
        _ if is_custom(api_version) => Some(with_first_generation(object)),
        _ => None,
    }
}

fn is_finished(job: &Value) -> bool {
    let mut conditions = job["status"]["conditions"].as_array().into_iter().flatten();
    conditions
        .any(|it| it["status"] == "True" && (it["type"] == "Complete" || it["type"] == "Failed"))
}

/// Returns the time just before the last run, if its Job is active. The references to active Jobs have previous UIDs.
/// The controller adds a Job to them again if it was scheduled after the last time, and does not create it twice.
fn time_before_active_jobs(status: &Value) -> Option<Timestamp> {
    let last: Timestamp = status["lastScheduleTime"].as_str()?.parse().ok()?;
    let suffix = format!("-{}", last.as_second() / 60);
    let mut names = status["active"]
        .as_array()?
        .iter()
        .filter_map(|job| job["name"].as_str());
    last.checked_sub(SignedDuration::from_secs(1))
        .ok()
        .filter(|_| names.any(|name| name.ends_with(&suffix)))
}

/// Returns whether a group is not one of Kubernetes, whose controllers derive the status from other objects.
fn is_custom(api_version: &str) -> bool {
    api_version
        .split_once('/')
        .is_some_and(|(group, _)| group.contains('.') && !group.ends_with(".k8s.io"))
}

/// Returns the status for an object whose generation begins at 1 again.
fn with_first_generation(object: &Value) -> Value {
    let update = |part: &mut Value| {
        if let Some(observed) = part
            .get_mut("observedGeneration")
            .filter(|it| it.is_number())
        {
            *observed = json!(u8::from(*observed == object["metadata"]["generation"]));
        }
    };
    let mut status = object["status"].clone();
    update(&mut status);
    status
        .get_mut("conditions")
        .and_then(Value::as_array_mut)
        .into_iter()
        .flatten()
        .for_each(update);
    status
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
