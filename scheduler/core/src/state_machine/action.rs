//! Outputs of the scheduler's state machine.

use std::sync::Arc;

use api::component::disruption::disruption_target;
use api_typed::object::ObjectKey;
use client_core::clock::ClockReading;
use client_core::event_correlator::EventType;
use client_core::object::ObjectRef;
use client_core::writes::{ApiWrite, PatchType, Precondition};
use k8s_openapi::api::core::v1::Pod;
use serde_json::json;

use super::status_update::StatusUpdate;
use crate::cache::VolumePatch;
use crate::devices::{ClaimPatch, ExtendedClaim, Reservation};
use crate::pod::PodInfo;
use crate::preemption::Preemption;
use crate::queue::SchedulingAttempts;

/// Effect that the caller executes.
///
/// The caller must report the results of `Bind`, `PatchVolume` and `ReserveClaims`. If another
/// write fails, the pod's next attempt repeats it.
#[derive(Debug)]
pub enum SchedulerAction {
    /// Bind a pod. If the outcome is unknown, continue as [`crate::binding::BindProgress`] says.
    Bind(BindRequest),
    /// Patch a PersistentVolumeClaim or PersistentVolume.
    PatchVolume(Box<VolumeRequest>),
    /// Allocate and reserve the ResourceClaims of a pod.
    ReserveClaims(Box<ClaimsRequest>),
    /// Delete a preempted pod.
    DeleteVictim(Box<VictimDeletion>),
    /// Set the status of an unschedulable pod.
    UpdateStatus(StatusUpdate),
    /// Start to pass the changes of devices. Until their first lists are complete, pods with
    /// ResourceClaims are unschedulable, and there are no actions for such claims. Returned at most
    /// once.
    WatchDevices,
    /// Deallocate and delete the ResourceClaims that earlier attempts have left, unless the pod has
    /// been bound.
    DeleteStaleClaims {
        /// Unschedulable pod.
        pod: Arc<PodInfo>,
        /// Claims to delete.
        claims: Vec<ObjectKey>,
    },
    /// Deallocate ResourceClaims that keep a pod from the nodes with room, unless it has been
    /// bound.
    DeallocateClaims {
        /// Unschedulable pod.
        pod: Arc<PodInfo>,
        /// Patches of its claims.
        patches: Vec<ClaimPatch>,
    },
    /// Record a Kubernetes event.
    RecordEvent(PodEvent),
    /// Count an attempt that has ended.
    RecordAttempt {
        /// Result of the attempt.
        result: AttemptResult,
        /// Attempts of the pod; `None` if it has left the queue.
        attempts: Option<SchedulingAttempts>,
    },
    /// Count a search for pods to preempt.
    RecordPreemption {
        /// Unschedulable pod.
        preemptor: Arc<PodInfo>,
        /// Node and victims, including pods that are terminating already; `None` if nothing is
        /// preempted.
        preemption: Option<Preemption>,
    },
}

/// Binding of an assumed pod.
#[derive(Debug)]
pub struct BindRequest {
    /// Pod to bind.
    pub pod: Arc<PodInfo>,
    /// Node that was selected for the pod.
    pub node: Arc<str>,
    /// Copied from the queue, because the pod can leave it before the result arrives.
    pub(super) attempts: Option<SchedulingAttempts>,
}

/// Patch that binds a PersistentVolumeClaim of an assumed pod.
#[derive(Debug)]
pub struct VolumeRequest {
    /// Pod that waits for the claim.
    pub pod: Arc<PodInfo>,
    pub(super) patch: VolumePatch,
}

/// Writes of the ResourceClaims of an assumed pod.
#[derive(Debug)]
pub struct ClaimsRequest {
    /// Pod that uses the claims.
    pub pod: Arc<PodInfo>,
    /// Writes for its extended resources, which come first.
    pub extended: Option<ExtendedClaim>,
    /// Reservations, in order. They record how far they were written.
    pub reservations: Vec<Reservation>,
    pub(super) node: Arc<str>,
}

/// Deletion of a preempted pod.
#[derive(Debug)]
pub struct VictimDeletion {
    /// Pod that needs the room.
    pub preemptor: Arc<PodInfo>,
    /// Pod to delete.
    pub victim: Arc<PodInfo>,
    /// Patch with the condition DisruptionTarget, and the deletion. Stop at the first error.
    pub writes: [ApiWrite; 2],
}

/// Kubernetes event about a pod.
#[derive(Debug)]
pub struct PodEvent {
    /// Pod that the event is about.
    pub pod: Arc<PodInfo>,
    /// Type of the event.
    pub kind: EventType,
    /// Reason, such as `FailedScheduling`.
    pub reason: &'static str,
    /// Action that was taken or tried, such as `Binding`.
    pub action: &'static str,
    /// Message for users.
    pub message: String,
}

/// Result of an attempt to schedule a pod.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AttemptResult {
    /// The pod is bound.
    Scheduled,
    /// The pod fits on no node.
    Unschedulable,
    /// Binding the pod or its claims has failed.
    Error,
}

// === impl BindRequest ===

impl BindRequest {
    /// Returns the request that creates the binding.
    pub fn write(&self) -> ApiWrite {
        let key = &self.pod.key;
        let object = json!({
            "apiVersion": "v1",
            "kind": "Binding",
            "metadata": {"namespace": &*key.namespace, "name": &*key.name, "uid": self.pod.uid},
            "target": {"apiVersion": "v1", "kind": "Node", "name": &*self.node},
        });

        ApiWrite::CreateSubresource {
            target: ObjectRef::of::<Pod>(key.clone()),
            subresource: "binding",
            object,
        }
    }
}

// === impl VolumeRequest ===

impl VolumeRequest {
    /// Returns the request with the patch.
    pub fn write(&self) -> ApiWrite {
        ApiWrite::Patch {
            target: self.patch.target.clone(),
            subresource: None,
            // The body has the resourceVersion.
            precondition: Precondition::none(),
            kind: PatchType::Merge,
            body: self.patch.body.clone(),
        }
    }
}

// === impl VictimDeletion ===

impl VictimDeletion {
    pub(super) fn new(
        scheduler: &str,
        preemptor: &Arc<PodInfo>,
        victim: &Arc<PodInfo>,
        now: ClockReading,
    ) -> Self {
        let target = ObjectRef::of::<Pod>(victim.key.clone());
        let precondition = Precondition {
            uid: Some(victim.uid.clone()),
            resource_version: None,
        };

        let message = format!("{scheduler}: preempting to accommodate a higher priority pod");
        let condition = disruption_target(
            "PreemptionByScheduler",
            &message,
            victim.generation,
            now.wall,
        );
        let patch = ApiWrite::Patch {
            target: target.clone(),
            subresource: Some("status"),
            precondition: precondition.clone(),
            kind: PatchType::Strategic,
            body: json!({"status": {"conditions": [condition]}}),
        };
        let delete = ApiWrite::Delete {
            target,
            precondition,
            grace_period_seconds: None,
            propagation: None,
        };

        Self {
            preemptor: Arc::clone(preemptor),
            victim: Arc::clone(victim),
            writes: [patch, delete],
        }
    }
}

// === impl PodEvent ===

impl PodEvent {
    pub(super) fn scheduled(pod: Arc<PodInfo>, node: &str) -> Self {
        let message = format!("Successfully assigned {} to {node}", pod.key);
        Self {
            pod,
            kind: EventType::Normal,
            reason: "Scheduled",
            action: "Binding",
            message,
        }
    }

    pub(super) fn failed_scheduling(pod: Arc<PodInfo>, message: String) -> Self {
        Self {
            pod,
            kind: EventType::Warning,
            reason: "FailedScheduling",
            action: "Scheduling",
            message,
        }
    }

    pub(super) fn preempted(victim: Arc<PodInfo>, preemptor: &PodInfo, node: &str) -> Self {
        // The message has only the preemptor's UID, because users of other namespaces must not
        // learn its name.
        let message = format!("Preempted by pod {} on node {node}", preemptor.uid);
        Self {
            pod: victim,
            kind: EventType::Normal,
            reason: "Preempted",
            action: "Preempting",
            message,
        }
    }
}
