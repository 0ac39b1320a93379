//! When the tasks of an App run (rule 2 of docs/reference/app-rules.md).
//!
//! The controller runs a Job once for each pod template. A *task* is the Job of a Compose service,
//! and runs in every deployment that changes something. So the author of such a revision changes
//! the template, with [`AppSpec::repeat_tasks`].

use std::collections::BTreeSet;

use serde_json::Value;

use super::lifecycle::{RUN, annotate_template};
use super::start_order::dependency_names;
use super::{
    App, AppSpec, JobRuns, ObjectId, RunState, SERVICE_LABEL, STOPPED, Workload, entry_digest,
    is_stopped, is_worker_entry, lifecycle, stop,
};

/// Value of [`STOPPED`] for a Job that a rollback has not run.
const BY_ROLLBACK: &str = "rollback";

/// Returns the record of the runs of an entry that is a Job.
pub fn runs_of<'a>(app: &'a App, entry: &Value) -> Option<&'a JobRuns> {
    let id = ObjectId::of(entry);
    if !id.is_job() {
        return None;
    }
    let status = app.status.as_ref()?;
    status.jobs.iter().find(|runs| runs.name == id.name)
}

/// Stops a Job that a rollback has not run, and returns whether the entry is such a Job. Otherwise
/// the next revision, even a restart, would run the migration of an earlier release.
pub fn skip_after_rollback(app: &App, entry: &mut Value) -> bool {
    if is_skipped(entry) {
        return true;
    }
    if !is_expected_to_end(entry) || !is_after_rollback(app) {
        return false;
    }

    let completed = runs_of(app, entry).and_then(|runs| runs.completed_digest.as_ref());
    if completed == Some(&entry_digest(entry)) {
        return false;
    }
    stop(entry, BY_ROLLBACK);
    true
}

/// Undoes [`skip_after_rollback`].
pub(super) fn unskip(entry: &mut Value) {
    if is_skipped(entry) {
        lifecycle::annotate(entry, STOPPED, &Value::Null);
    }
}

fn is_skipped(entry: &Value) -> bool {
    entry["metadata"]["annotations"][STOPPED] == BY_ROLLBACK
}

fn is_expected_to_end(entry: &Value) -> bool {
    ObjectId::of(entry).is_job() && !is_worker_entry(entry)
}

/// Returns whether an App runs the result of an automatic rollback or of `rollout undo`.
fn is_after_rollback(app: &App) -> bool {
    let is_rolled_back = app.status.as_ref().is_some_and(|status| {
        let last = status.revisions.last();
        last.is_some_and(|last| last.number != status.target_revision)
    });
    is_rolled_back || app.spec.rollback_to.is_some()
}

// === impl AppSpec ===

impl AppSpec {
    /// Lets the selected tasks run again when this spec becomes the next revision of `app`.
    pub fn repeat_tasks(&mut self, app: &App, selects: &dyn Fn(&Value) -> bool) {
        self.repeat_jobs(app, &|entry| {
            entry["metadata"]["labels"][SERVICE_LABEL].is_string() && selects(entry)
        });
    }

    /// Like [`AppSpec::repeat_tasks`], but includes the Jobs of manifests. A Job is left out if the
    /// user has stopped the Job, or a service that the Job depends on, even indirectly.
    pub fn repeat_jobs(&mut self, app: &App, selects: &dyn Fn(&Value) -> bool) {
        let unavailable = self.unavailable_services();

        // Unlike a time, the generation is the same for two clients that make the same change.
        let generation = app.metadata.generation.unwrap_or(0).saturating_add(1);
        let stamp = Value::from(generation.to_string());
        for entry in &mut self.objects {
            let lacks_dependency = dependency_names(entry).any(|name| unavailable.contains(name));
            if !is_expected_to_end(entry) || !selects(entry) || lacks_dependency {
                continue;
            }

            unskip(entry);
            if !is_stopped(entry) {
                annotate_template(entry, RUN, &stamp);
            }
        }
    }

    /// Returns the stopped services, and all workloads that depend on these services.
    fn unavailable_services(&self) -> BTreeSet<String> {
        let mut services = BTreeSet::<String>::new();
        loop {
            let known = services.len();
            for entry in &self.objects {
                let is_stopped_service = is_stopped(entry) && !ObjectId::of(entry).is_job();
                if is_stopped_service || dependency_names(entry).any(|name| services.contains(name))
                {
                    services.extend(Workload::service_of(entry).map(str::to_owned));
                }
            }
            if services.len() == known {
                return services;
            }
        }
    }
}

// === impl JobRuns ===

impl JobRuns {
    /// Returns whether the latest run has not ended.
    pub fn is_unfinished(&self) -> bool {
        matches!(self.state, RunState::Pending | RunState::Running)
    }

    /// Returns whether a revision with this entry starts a run, unless the revision is a rollback.
    pub fn runs_again(&self, entry: &Value) -> bool {
        let digest = entry_digest(entry);
        let is_running = self.is_unfinished() && self.digest == digest;
        !is_running && self.completed_digest != Some(digest)
    }
}
