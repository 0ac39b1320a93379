//! Stops and restarts of the workloads of an App. They are annotations of its entries, so each is a revision.

use api::component::idle::SCALED_TO_ZERO;
use api::json::fields::object_in;
use serde_json::{Map, Value, json};

use super::objects::{ObjectId, WorkloadKind};
use super::{APPLIED_REPLICAS, App, AppSpec, JobRuns, WAIT_FOR, as_job, entry_digest};

/// Annotation of a workload that has no pods, or of a Job that does not run. The value is the cause.
pub const STOPPED: &str = "app.orlop.dev/stopped";
/// Annotation of a pod template: the time of the last restart of its workload.
pub const RESTARTED_AT: &str = "app.orlop.dev/restarted-at";
/// Value of [`STOPPED`] for a Job that a rollback has not run.
const BY_ROLLBACK: &str = "rollback";

/// Returns whether an entry or an object is a stopped workload.
pub fn is_stopped(workload: &Value) -> bool {
    workload["metadata"]["annotations"][STOPPED].is_string()
}

/// Stops the workload of an entry.
pub fn stop(entry: &mut Value, cause: &str) {
    annotate(entry, STOPPED, &cause.into());
}

/// Starts the workload of an entry with another template. So a Job runs again, and the strategy `Recreate` waits for
/// pods that are still stopping.
pub fn restart(entry: &mut Value, now: &str) {
    set_annotations(entry, &Value::Null, &now.into());
}

/// Stops a Job that a rollback has not run, and returns whether the entry is one. Otherwise a revision that only keeps
/// the entry would run the migration of an earlier release.
pub fn skip_after_rollback(app: &App, entry: &mut Value) -> bool {
    let is_rolled_back = app.status.as_ref().is_some_and(|status| {
        status
            .revisions
            .last()
            .is_some_and(|last| last.number != status.target_revision)
    });
    let annotations = &entry["metadata"]["annotations"];
    let runs = runs_of(app, entry);
    let is_awaited = ObjectId::of(entry).is_job() && annotations[WAIT_FOR] != "started";
    let will_end = runs.map_or(is_awaited, |runs| runs.will_end(is_awaited));
    let completed = runs.and_then(|runs| runs.completed_digest.as_ref());
    let digest = entry_digest(as_job(entry).as_ref().unwrap_or(entry));

    let is_skipped = annotations[STOPPED] == BY_ROLLBACK
        || ((is_rolled_back || app.spec.rollback_to.is_some())
            && will_end
            && completed != Some(&digest));
    if is_skipped {
        stop(entry, BY_ROLLBACK);
    }
    is_skipped
}

/// Returns the record of the runs of an entry that is a Job, or is treated as one.
pub fn runs_of<'a>(app: &'a App, entry: &Value) -> Option<&'a JobRuns> {
    let id = ObjectId::of(entry);
    let runs = app
        .status
        .as_ref()?
        .jobs
        .iter()
        .find(|runs| runs.name == id.name)?;
    (id.is_job() || runs.is_one_shot && as_job(entry).is_some()).then_some(runs)
}

/// Undoes [`skip_after_rollback`] for an entry that has changed since.
pub(super) fn unskip(entry: &mut Value) {
    if entry["metadata"]["annotations"][STOPPED] == BY_ROLLBACK {
        annotate(entry, STOPPED, &Value::Null);
    }
}

/// Changes the object for a stopped entry so that it has no pods.
pub(super) fn remove_pods(object: &mut Map<String, Value>, kind: WorkloadKind) {
    let annotations = object_in(object_in(object, "metadata"), "annotations");
    // It differs from every number, so the replicas of an autoscaler are not kept.
    annotations.insert(APPLIED_REPLICAS.into(), "stopped".into());
    // With the record of an idle Deployment, the next request would start it.
    annotations.insert(SCALED_TO_ZERO.into(), "".into());

    let spec = object_in(object, "spec");
    if kind == WorkloadKind::DaemonSet {
        // No node has this label.
        object_in(
            object_in(object_in(spec, "template"), "spec"),
            "nodeSelector",
        )
        .insert(STOPPED.into(), "true".into());
    } else {
        spec.insert("replicas".into(), json!(0));
    }
    if let Some(Value::Object(policy)) = spec.get_mut("persistentVolumeClaimRetentionPolicy") {
        policy.insert("whenScaled".into(), "Retain".into());
    }
}

/// Changes the object for a stopped CronJob so that it starts no runs.
pub(super) fn suspend(object: &mut Map<String, Value>) {
    let spec = object_in(object, "spec");
    spec.insert("suspend".into(), true.into());
    // No date matches. A start then changes the schedule, so the runs in between are not made up for.
    spec.insert("schedule".into(), "0 0 31 2 *".into());
}

fn set_annotations(entry: &mut Value, stopped: &Value, restarted_at: &Value) {
    annotate(entry, STOPPED, stopped);
    if let Some(template) = entry.pointer_mut("/spec/template") {
        annotate(template, RESTARTED_AT, restarted_at);
    }
}

/// Sets an annotation, or removes it if the value is null.
fn annotate(object: &mut Value, name: &str, value: &Value) {
    let differs = object["metadata"]["annotations"][name] != *value;
    let Some(object) = object.as_object_mut().filter(|_| differs) else {
        return;
    };
    let metadata = object_in(object, "metadata");
    let annotations = object_in(metadata, "annotations");

    annotations.insert(name.into(), value.clone());
    annotations.retain(|key, value| key != name || !value.is_null());
    if annotations.is_empty() {
        metadata.remove("annotations");
    }
}

// === impl AppSpec ===

impl AppSpec {
    /// Returns a stopped workload that is no Job or CronJob. Other workloads and routes may fail only because they need it.
    pub fn stopped_server(&self) -> Option<ObjectId> {
        let mut stopped = self
            .objects
            .iter()
            .filter(|entry| is_stopped(entry))
            .map(ObjectId::of);
        stopped.find(|id| !id.is_job() && !id.is_cron_job())
    }

    /// Copies the stops and restarts of the revision that runs, so that they are no change.
    pub fn keep_stops_and_restarts(&mut self, running: &AppSpec) {
        for entry in &mut self.objects {
            let id = ObjectId::of(entry);
            let Some(current) = running.entry(&id).filter(|_| id.has_pods()) else {
                continue;
            };
            let restarted_at =
                &current["spec"]["template"]["metadata"]["annotations"][RESTARTED_AT];
            set_annotations(
                entry,
                &current["metadata"]["annotations"][STOPPED],
                restarted_at,
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::app::{desired_object, keep_live_fields};

    fn entry(kind: &str) -> Value {
        let template = json!({"metadata": {"labels": {"a": "b"}}, "spec": {}});
        json!({"apiVersion": "apps/v1", "kind": kind, "metadata": {"name": "db"}, "spec": {"template": template}})
    }

    fn stopped(mut entry: Value) -> Value {
        stop(&mut entry, "stop");
        desired_object(&App::new("shop", AppSpec::default()), &entry, 1)
    }

    #[test]
    fn stopped_workload_has_no_pods_and_keeps_its_claims() {
        let mut deployment = stopped(entry("Deployment"));
        keep_live_fields(&mut deployment, &json!({"spec": {"replicas": 5}}));
        assert_eq!(deployment["spec"]["replicas"], 0);
        assert_eq!(deployment["metadata"]["annotations"][SCALED_TO_ZERO], "");

        let mut set = entry("StatefulSet");
        set["spec"]["persistentVolumeClaimRetentionPolicy"] = json!({"whenScaled": "Delete"});
        assert_eq!(
            stopped(set)["spec"]["persistentVolumeClaimRetentionPolicy"]["whenScaled"],
            "Retain"
        );

        let daemons = stopped(entry("DaemonSet"));
        assert_eq!(
            daemons["spec"]["template"]["spec"]["nodeSelector"],
            json!({STOPPED: "true"})
        );
        assert!(daemons["spec"]["replicas"].is_null());
    }

    #[test]
    fn stopped_cron_job_is_suspended() {
        let entry =
            json!({"apiVersion": "batch/v1", "kind": "CronJob", "spec": {"schedule": "@daily"}});
        let spec = &stopped(entry)["spec"];
        assert_eq!(spec["suspend"], true);
        assert_ne!(spec["schedule"], "@daily");
    }

    #[test]
    fn annotations_are_copied_and_removed_without_a_trace() {
        let plain = AppSpec {
            objects: vec![entry("Deployment")],
            ..AppSpec::default()
        };
        let mut changed = plain.clone();
        restart(&mut changed.objects[0], "now");
        stop(&mut changed.objects[0], "stop");

        let mut spec = plain.clone();
        spec.keep_stops_and_restarts(&changed);
        assert_eq!(spec, changed);
        spec.keep_stops_and_restarts(&plain);
        assert_eq!(spec, plain);
    }
}
