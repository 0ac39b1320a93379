//! Services that end by themselves (rule 1 of docs/reference/app-rules.md).
//!
//! A pod has *exited* if it has [`MAY_COMPLETE`], and its program ended with status 0 although
//! nothing stopped it. A workload has exited when all its replicas have. The App controller then
//! stops the workload with the cause [`BY_EXIT`], so that the fact outlasts the pods.

use k8s_openapi::api::core::v1::Pod;
use serde_json::Value;

use super::{App, ObjectId, STOPPED, WorkloadState, WorkloadStatus};
use crate::object::Object as _;
use crate::pod::phase;
use crate::pod_failure::is_being_stopped;

/// Annotation of a pod whose workload does not replace the pod after an exit with status 0.
pub const MAY_COMPLETE: &str = "app.orlop.dev/may-complete";
/// Value of [`STOPPED`] for a workload that has exited. Only the object has it, never the entry.
pub const BY_EXIT: &str = "exit";

/// Returns whether a pod has exited. Its workload counts such a pod as an available replica.
///
/// This assumes that the node agent restarts a container that the agent itself stopped.
pub fn has_exited(pod: &Pod) -> bool {
    phase(pod) == "Succeeded" && pod.annotation(MAY_COMPLETE).is_some() && !is_being_stopped(pod)
}

/// Returns whether an object is a workload that has exited.
pub fn is_stopped_by_exit(workload: &Value) -> bool {
    workload["metadata"]["annotations"][STOPPED] == BY_EXIT
}

// === impl App ===

impl App {
    /// Returns whether at least one replica of a workload has exited.
    pub fn has_exited_pods(&self, id: &ObjectId) -> bool {
        let Some(status) = &self.status else {
            return false;
        };
        if let Some(removed) = status.removed.iter().find(|removed| removed.id == *id) {
            return removed.has_exited_pods;
        }

        status.workloads.iter().any(|workload| {
            workload.has_exited_pods && workload.kind == id.kind && workload.name == id.name
        })
    }
}

// === impl WorkloadStatus ===

impl WorkloadStatus {
    /// Returns whether all replicas of the workload have exited.
    pub fn is_exited(&self) -> bool {
        self.has_exited_pods && self.state == WorkloadState::Completed
    }
}
