//! When the Job of a one-shot service runs, for the controller and for the plan of a deployment.

use std::borrow::Cow;
use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::Pod;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::{
    AppSpec, JobRuns, Location, MAY_COMPLETE, ObjectId, RunState, WAIT_FOR, Workload, WorkloadKind,
    digest, entry_digest,
};
use crate::object::Object as _;
use crate::pod::{container_statuses, phase};
use crate::pod_failure::{exits, is_being_stopped, run_seconds};

/// Seconds of a run after which an exit with status 0 is that of a server, which is started again.
const MAX_RUN_SECONDS: i64 = 3600;
/// Restarts of a one-shot service that was a Deployment. They take 150 seconds, in which its database can start.
const BACKOFF_LIMIT: i32 = 5;
/// Length of the digest of a template in [`JobInputs`].
const DIGEST_LENGTH: usize = 16;

/// What a Job works on: the volumes of itself and of the workloads that it uses, each claim with its
/// [identity](crate::backup::data_identity). A workload without a volume loses its files with its pods, so it is listed
/// with the digest of its template.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub struct JobInputs(BTreeMap<String, String>);

// === impl JobInputs ===

impl JobInputs {
    /// Returns the inputs of a Job among the result of [`AppSpec::workloads`]. `claim_uid` is `None` if it is unknown.
    pub fn of(
        job: &Workload,
        workloads: &[Workload],
        claim_uid: &dyn Fn(&str) -> Option<String>,
    ) -> Self {
        let mut inputs = BTreeMap::new();
        let used = job
            .uses
            .iter()
            .filter_map(|position| workloads.get(*position));
        for workload in used.chain([job]) {
            for location in &workload.locations {
                let uid = if let Location::Claim(name) = location {
                    claim_uid(name)
                } else {
                    None
                };
                inputs.insert(location.to_string(), uid.unwrap_or_default());
            }
            if workload.locations.is_empty() && workload.kind != WorkloadKind::Job {
                let template = digest(&workload.entry["spec"]["template"]);
                inputs.insert(
                    workload.id.to_string(),
                    template.chars().take(DIGEST_LENGTH).collect(),
                );
            }
        }
        Self(inputs)
    }

    /// Returns whether something is not what an `earlier` run has worked on. An unknown uid counts as the same.
    fn is_new(&self, earlier: &Self) -> bool {
        self.0.iter().any(|(name, version)| {
            earlier
                .0
                .get(name)
                .is_none_or(|before| before != version && !before.is_empty() && !version.is_empty())
        })
    }
}

// === impl JobRuns ===

impl JobRuns {
    /// Returns whether the latest run has not ended.
    pub fn is_unfinished(&self) -> bool {
        matches!(self.state, RunState::Pending | RunState::Running)
    }

    /// Returns whether a run is expected to end, so that revisions wait for that. A worker that has exited once is not,
    /// after the user has stopped it.
    pub fn will_end(&self, is_awaited: bool) -> bool {
        is_awaited || self.is_one_shot && !self.was_stopped
    }

    /// Returns whether a run would work on something that the latest one has not.
    pub fn has_new_inputs(&self, inputs: &JobInputs) -> bool {
        self.inputs
            .as_ref()
            .is_some_and(|earlier| inputs.is_new(earlier))
    }

    /// Returns whether the next revision with this entry runs it, other than a rollback.
    pub fn runs_again(&self, entry: &Value, inputs: &JobInputs) -> bool {
        let digest = entry_digest(entry);
        if self.is_unfinished() && self.digest == digest {
            let will_end = self.will_end(entry["metadata"]["annotations"][WAIT_FOR] != "started");
            return will_end && self.has_new_inputs(inputs);
        }
        self.completed_digest != Some(digest) || self.has_new_inputs(inputs)
    }
}

/// Returns whether a pod with [`MAY_COMPLETE`] has turned out to be a one-shot service.
pub fn has_completed(pod: &Pod) -> bool {
    let mut runs = container_statuses(pod)
        .flat_map(exits)
        .filter_map(|(_, exit)| run_seconds(exit));
    phase(pod) == "Succeeded"
        && pod.annotation(MAY_COMPLETE).is_some()
        && !is_being_stopped(pod)
        && runs.all(|seconds| seconds < MAX_RUN_SECONDS)
}

/// Returns the entry of the Job that takes the place of a Deployment with [`MAY_COMPLETE`]. `None` for all others.
pub fn as_job(entry: &Value) -> Option<Value> {
    let template = &entry["spec"]["template"];
    let may_complete = template["metadata"]["annotations"][MAY_COMPLETE].is_string()
        && ObjectId::of(entry).workload_kind() == Some(WorkloadKind::Deployment)
        && entry["spec"]["replicas"] == 1;
    if !may_complete {
        return None;
    }

    let spec = json!({"backoffLimit": BACKOFF_LIMIT, "template": template});
    let mut job = json!({"apiVersion": "batch/v1", "kind": "Job", "metadata": entry["metadata"], "spec": spec});
    let pod = job.pointer_mut("/spec/template/spec")?.as_object_mut()?;
    pod.insert("restartPolicy".to_owned(), json!("OnFailure"));
    let metadata = job.get_mut("metadata")?.as_object_mut()?;
    let annotations = metadata
        .entry("annotations")
        .or_insert_with(|| json!({}))
        .as_object_mut()?;
    annotations.insert(WAIT_FOR.to_owned(), json!("started"));
    Some(job)
}

// === impl AppSpec ===

impl AppSpec {
    /// Returns a spec with Jobs in the place of the Deployments that have turned out to be one-shot services.
    pub fn with_one_shots<'a>(mut spec: Cow<'a, Self>, runs: &[JobRuns]) -> Cow<'a, Self> {
        let is_one_shot = |entry: &Value| {
            runs.iter()
                .any(|run| run.is_one_shot && entry["metadata"]["name"] == *run.name)
        };
        let jobs: Vec<Option<Value>> = spec
            .objects
            .iter()
            .map(|entry| is_one_shot(entry).then(|| as_job(entry)).flatten())
            .collect();

        if jobs.iter().any(Option::is_some) {
            let replaced = spec.to_mut().objects.iter_mut().zip(jobs);
            replaced.for_each(|(entry, job)| *entry = job.unwrap_or_else(|| entry.take()));
        }
        spec
    }
}
