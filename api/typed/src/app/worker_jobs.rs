//! Compatibility with revisions from before docs/adr/088-roles-are-declared.md.
//!
//! In such a revision, a service without `restart` can be a Job: a *worker Job*. A worker Job is
//! no task. It is ready while it runs, nothing waits for its end, and a rollback starts it again.
//! The next deployment replaces it with a Deployment.

use k8s_openapi::api::batch::v1::Job;
use serde_json::Value;

use super::{ObjectId, Workload};
use crate::object::Object as _;

/// Annotation that has the value [`STARTED`] in a worker Job.
const WAIT_FOR: &str = "app.orlop.dev/wait-for";
const STARTED: &str = "started";

/// Returns whether a Job is a worker Job.
pub fn is_worker_job(job: &Job) -> bool {
    job.annotation(WAIT_FOR) == Some(STARTED)
}

/// Returns whether an entry is a worker Job.
pub fn is_worker_entry(entry: &Value) -> bool {
    ObjectId::of(entry).is_job() && entry["metadata"]["annotations"][WAIT_FOR] == STARTED
}

impl Workload<'_> {
    /// Returns whether the workload is a worker Job.
    pub fn may_run_forever(&self) -> bool {
        is_worker_entry(self.entry)
    }
}
