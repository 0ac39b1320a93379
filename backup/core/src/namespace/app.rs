//! Restores an App so that its controller neither runs a finished Job again nor fails a revision.

use std::collections::BTreeMap;

use api_typed::app::{APP_LABEL, Phase};
use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use serde_json::{Value, json};

use super::StoredObject;
use crate::report::Report;

/// Removes the fields of an App's status that describe its pods at the time of the backup.
///
/// A rollout in the phase `Observing` starts that phase again. Otherwise the time since the backup
/// would count as time in which its pods were healthy.
pub(super) fn reset_rollout(status: &mut Value) {
    let Value::Object(fields) = status else {
        return;
    };
    fields.retain(|name, _| !matches!(name.as_str(), "workloads" | "conditions"));

    if let Some(Value::Array(revisions)) = fields.get_mut("revisions") {
        for revision in revisions {
            restart_observation(revision);
        }
    }
    restart_observation(status);
}

/// Moves a status or a revision from the phase `Observing` back to `Progressing`.
fn restart_observation(part: &mut Value) {
    if let Value::Object(fields) = part
        && fields.get("phase") == Some(&json!(Phase::Observing))
    {
        fields.insert("phase".to_owned(), json!(Phase::Progressing));
        fields.remove("readyAt");
    }
}

/// Makes the deadlines of an unfinished rollout or rollback count from `now`, in an App that is
/// about to be created.
pub fn restart_deadlines(app: &mut Value, now: Timestamp) {
    let revisions = app
        .pointer_mut("/status/revisions")
        .and_then(Value::as_array_mut);
    let Some(last) = revisions.and_then(|revisions| revisions.last_mut()) else {
        return;
    };

    for (phase, field) in [
        (Phase::Progressing, "startedAt"),
        (Phase::RollingBack, "failedAt"),
    ] {
        if last["phase"] == json!(phase) {
            last[field] = json!(Time(now));
        }
    }
}

/// Returns the objects that an App owns, also through other objects.
pub fn owned_by<'a>(app: &StoredObject, objects: &'a [StoredObject]) -> Vec<&'a StoredObject> {
    let namespaced_objects = || {
        objects
            .iter()
            .filter(|object| object.namespace() == app.namespace())
    };
    let by_uid: BTreeMap<_, _> = namespaced_objects()
        .map(|object| (object.uid(), object))
        .collect();
    namespaced_objects()
        .filter(|object| {
            object
                .ancestors(&by_uid)
                .any(|owner| owner.uid() == app.uid())
        })
        .collect()
}

/// Returns whether the spec or the Job runs of an App changed since the backup.
///
/// The objects of such an App must not be restored: the App may have pruned them, and a Job that
/// was running may have completed.
pub fn has_changed_since_backup(app: &StoredObject, present: &Value) -> bool {
    ["/spec", "/status/jobs"]
        .iter()
        .any(|part| present.pointer(part) != app.object.pointer(part))
}

/// Returns the name of an object that belongs to an App, and whose restore failed.
///
/// The App must not be created without that object. Its controller would treat a missing Job as
/// failed, and could not apply a missing revision.
pub fn failed_part(
    app: &StoredObject,
    objects: &[&StoredObject],
    report: &Report,
) -> Option<String> {
    // An App without a UID is a copy for another namespace. Any failure holds it back: once the
    // copy exists, a repeated command restores only its data, and not the failed object.
    if app.uid().is_empty() {
        return report.failures().next().map(|(name, _)| name.to_owned());
    }

    let parts = objects.iter().filter(|object| {
        object.object["metadata"]["labels"][APP_LABEL] == app.name() && !object.is_app()
    });
    parts
        .map(|object| object.display_name())
        .find(|name| report.failures().any(|(failed, _)| failed == name))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::namespace::creation_order;
    use crate::namespace::tests::stored;
    use crate::report::{Outcome, Subject};

    #[test]
    fn runs_and_revisions_come_back_and_the_observation_starts_again() {
        let mut app = stored("orlop.dev/v1", "App", "shop", None);
        let jobs = json!([{"name": "migrate", "state": "Completed"}]);
        let first = json!({"phase": "Succeeded", "readyAt": "t"});
        app.object["metadata"]["generation"] = json!(2);
        app.object["status"] = json!({
            "observedGeneration": 2, "phase": "Observing", "jobs": jobs,
            "revisions": [first, {"phase": "Observing", "readyAt": "t"}],
            "workloads": [{"startedAt": "t"}], "conditions": [{"type": "Ready", "status": "True"}],
        });
        let revisions = json!([first, {"phase": "Progressing"}]);
        let expected = json!({"observedGeneration": 1, "phase": "Progressing", "jobs": jobs, "revisions": revisions});
        assert_eq!(app.for_creation()["status"], expected);
        for (phase, field) in [("Progressing", "startedAt"), ("RollingBack", "failedAt")] {
            let mut app = json!({"status": {"revisions": [{"phase": phase, field: "t"}]}});
            restart_deadlines(&mut app, Timestamp::UNIX_EPOCH);
            assert_eq!(app["status"]["revisions"][0][field], "1970-01-01T00:00:00Z");
        }
    }

    #[test]
    fn app_comes_after_its_objects_and_only_with_them() {
        let mut objects = [
            stored("orlop.dev/v1", "App", "shop", None),
            stored("batch/v1", "Job", "migrate-1", None),
            stored("apps/v1", "Deployment", "web", Some("shop")),
            stored("apps/v1", "ReplicaSet", "web-1", Some("web")),
        ];
        objects[1].object["metadata"]["labels"] = json!({APP_LABEL: "shop"});
        let names = |objects: &[&StoredObject]| {
            objects
                .iter()
                .map(|object| object.name())
                .collect::<Vec<_>>()
                .join(" ")
        };
        let app = &objects[0];
        let order = creation_order(&objects, "shop");
        assert_eq!(names(&order), "web-1 web migrate-1 shop");
        assert_eq!(names(&owned_by(app, &objects)), "web web-1");
        assert!(
            !has_changed_since_backup(app, &app.object)
                && has_changed_since_backup(app, &json!({"spec": {"retry": 1}}))
        );
        assert!(has_changed_since_backup(
            app,
            &json!({"status": {"jobs": [{"state": "Completed"}]}})
        ));
        let mut report = Report::default();
        report.set(Subject::image("shop/other"), Outcome::Failed, "refused");
        assert_eq!(failed_part(app, &order, &report), None);
        report.set(order[2].subject(), Outcome::Failed, "refused");
        assert_eq!(
            failed_part(app, &order, &report).unwrap(),
            "jobs.batch/migrate-1"
        );
    }
}
