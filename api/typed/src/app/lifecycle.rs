//! Stops and restarts of the workloads of an App.
//!
//! They are annotations of its entries, so each stop or restart is a revision.

use api::component::idle::SCALED_TO_ZERO;
use api::json::fields::object_in;
use serde_json::{Map, Value, json};

use super::objects::{ObjectId, WorkloadKind};
use super::{APPLIED_REPLICAS, AppSpec, pod_template, pod_template_mut};

/// Annotation of a workload that has no pods, or of a Job that does not run. The value is the
/// cause.
pub const STOPPED: &str = "app.orlop.dev/stopped";
/// Annotation of a pod template: the time of the last restart of its workload.
pub const RESTARTED_AT: &str = "app.orlop.dev/restarted-at";
/// Annotation of the pod template of a Job: the generation of the App that last repeated the Job.
pub const RUN: &str = "app.orlop.dev/run";

/// Returns whether an entry or an object is a stopped workload.
pub fn is_stopped(workload: &Value) -> bool {
    workload["metadata"]["annotations"][STOPPED].is_string()
}

/// Stops the workload of an entry.
pub fn stop(entry: &mut Value, cause: &str) {
    annotate(entry, STOPPED, &cause.into());
}

/// Starts the workload of an entry with another template. So a Job runs again, and the strategy
/// `Recreate` waits for pods that are still stopping.
pub fn restart(entry: &mut Value, now: &str) {
    annotate(entry, STOPPED, &Value::Null);
    annotate_template(entry, RESTARTED_AT, &now.into());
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
    // No date matches. A start then changes the schedule, so the runs in between are not made up
    // for.
    spec.insert("schedule".into(), "0 0 31 2 *".into());
}

/// Like [`annotate`], for the pod template of a workload. A CronJob stays as it is.
pub(super) fn annotate_template(entry: &mut Value, name: &str, value: &Value) {
    if ObjectId::of(entry).is_cron_job() {
        return;
    }
    if let Some(template) = pod_template_mut(entry) {
        annotate(template, name, value);
    }
}

/// Sets an annotation, or removes it if the value is null.
pub(super) fn annotate(object: &mut Value, name: &str, value: &Value) {
    if object["metadata"]["annotations"][name] == *value {
        return;
    }
    let Some(object) = object.as_object_mut() else {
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
    /// Returns a stopped workload that is no Job or CronJob. Other workloads and routes may fail
    /// only because they need it.
    pub fn stopped_server(&self) -> Option<ObjectId> {
        let mut stopped = self
            .objects
            .iter()
            .filter(|entry| is_stopped(entry))
            .map(ObjectId::of);
        stopped.find(|id| !id.is_job() && !id.is_cron_job())
    }

    /// Copies the stops, restarts and runs of the revision that runs, so that they are no change.
    pub fn keep_stops_and_restarts(&mut self, running: &AppSpec) {
        for entry in &mut self.objects {
            let id = ObjectId::of(entry);
            if !id.has_pods() {
                continue;
            }
            let Some(current) = running.entry(&id) else {
                continue;
            };

            annotate(entry, STOPPED, &current["metadata"]["annotations"][STOPPED]);
            let template = pod_template(current).unwrap_or(&Value::Null);
            let annotations = &template["metadata"]["annotations"];
            for name in [RESTARTED_AT, RUN] {
                annotate_template(entry, name, &annotations[name]);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::app::{App, desired_object, keep_live_fields};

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
