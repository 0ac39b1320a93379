//! The lines of a plan about what ends: tasks, other Jobs, and services that have exited.

use api_typed::app::{
    AppSpec, AppStatus, ObjectId, Workload, entry_digest, is_stopped, is_worker_entry,
};
use command_plan::{Action, Impact, Plan, Step};
use serde_json::Value;

use super::Comparison;

/// Returns the services whose replicas have all exited.
pub(super) fn exited_services(status: Option<&AppStatus>) -> Vec<&str> {
    let workloads = status.into_iter().flat_map(|status| &status.workloads);
    workloads
        .filter(|workload| workload.is_exited())
        .map(|workload| workload.service.as_str())
        .collect()
}

/// Returns whether an entry starts again with the content of the `earlier` entry.
pub(super) fn is_only_restarted(earlier: &Value, entry: &Value) -> bool {
    !is_stopped(entry) && without_restart(earlier, entry) == *earlier
}

/// Returns an entry with the stops, restarts and runs of the `earlier` entry.
fn without_restart(earlier: &Value, entry: &Value) -> Value {
    let spec_of = |entry: &Value| AppSpec {
        objects: vec![entry.clone()],
        ..AppSpec::default()
    };
    let mut spec = spec_of(entry);
    spec.keep_stops_and_restarts(&spec_of(earlier));
    spec.objects.pop().unwrap_or_default()
}

impl Comparison<'_> {
    /// Returns the step for a Job if the Job runs.
    pub(super) fn job_step(&self, job: &Workload, earlier: Option<&Value>) -> Option<Step> {
        let id = &job.id;
        let latest = self.runs.iter().find(|run| run.name == id.name);
        if self.next.rollback_to.is_some()
            || is_stopped(job.entry)
            || latest.is_some_and(|run| !run.runs_again(job.entry))
        {
            return None;
        }

        if let Some(earlier) = earlier {
            let content = without_restart(earlier, job.entry);
            if entry_digest(earlier) != entry_digest(&content) {
                return Some(self.changed(Action::Run, id, earlier, &content));
            }
        }
        Some(Step::new(Action::Run, self.object(id), format!("run {id}")))
    }

    /// Adds what happens to the runs that have not ended.
    pub(super) fn add_running_jobs(&self, plan: &mut Plan) {
        for run in self.runs.iter().filter(|run| run.is_unfinished()) {
            let id = ObjectId::new("batch", "Job", &run.name);
            let object = self.object(&id);
            let is_worker = self.running.entry(&id).is_some_and(is_worker_entry);
            let next = self.next.entry(&id);
            let is_current = next.is_some_and(|entry| entry_digest(entry) == run.digest);
            let is_stopped_by_user = is_current && next.is_some_and(is_stopped);
            let is_undone = self.next.rollback_to.is_some() && !is_worker;
            let is_obsolete = !is_current || is_stopped_by_user || is_undone;

            if !is_worker && !is_stopped_by_user && !self.next.stop_jobs {
                plan.warnings.push(format!(
                    "{id} has not ended; nothing changes while it runs, unless you stop it with \
                     --stop-jobs"
                ));
            } else if is_obsolete {
                plan.interruptions
                    .push(Impact::new(&object, "it is stopped before it has ended"));
            }

            if is_obsolete && plan.steps.iter().all(|step| step.object != object) {
                let message = format!("delete {id} of an earlier revision");
                plan.steps.push(Step::new(Action::Delete, object, message));
            }
        }
    }
}
