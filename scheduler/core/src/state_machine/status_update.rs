//! Status of an unschedulable pod: the condition PodScheduled and the nominated node.

use std::sync::Arc;

use api_typed::condition::{Condition as _, HasConditions as _};
use api_typed::object::Object as _;
use api_typed::pod::node_name;
use client_core::clock::ClockReading;
use client_core::error::ClientError;
use client_core::object::ObjectRef;
use client_core::writes::{ApiWrite, PatchType, Precondition};
use k8s_openapi::api::core::v1::{Pod, PodCondition};
use serde_json::{Value, json};

use crate::pod::PodInfo;

/// Maximum number of retries of a status update that conflicts with other writes.
const MAX_CONFLICT_RETRIES: usize = 5;

/// Status that an unschedulable pod should have.
#[derive(Debug)]
pub struct StatusUpdate {
    /// The pod.
    pub pod: Arc<PodInfo>,
    pub(super) message: String,
    pub(super) nominated_node: Option<Arc<str>>,
    conflicts: usize,
}

// === impl StatusUpdate ===

impl StatusUpdate {
    pub(super) fn new(
        pod: Arc<PodInfo>,
        message: String,
        nominated_node: Option<Arc<str>>,
    ) -> Self {
        Self {
            pod,
            message,
            nominated_node,
            conflicts: 0,
        }
    }

    /// Returns the patch for the latest known version of the pod. `None` if the pod already has
    /// this status, or was bound or replaced in the meantime.
    pub fn write(&self, current: &Pod, now: ClockReading) -> Option<ApiWrite> {
        if current.uid() != self.pod.uid || node_name(current).is_some() || self.is_written(current)
        {
            return None;
        }

        let condition = PodCondition {
            type_: "PodScheduled".into(),
            status: "False".into(),
            reason: Some("Unschedulable".into()),
            message: Some(self.message.clone()),
            observed_generation: current.metadata.generation,
            ..PodCondition::default()
        };
        let mut condition = json!(condition.replacing(current.condition("PodScheduled"), now.wall));
        condition["lastProbeTime"] = Value::Null;

        let status =
            json!({"conditions": [condition], "nominatedNodeName": self.nominated_node.as_deref()});
        Some(ApiWrite::Patch {
            target: ObjectRef::to(current),
            subresource: Some("status"),
            // Without the version, the patch could mark a bound pod as unschedulable.
            precondition: Precondition::same_version(current),
            kind: PatchType::Strategic,
            body: json!({"status": status}),
        })
    }

    /// Handles a failed patch. Returns whether to read the pod, and to call [`Self::write`] again.
    pub fn should_retry(&mut self, error: &ClientError) -> bool {
        self.conflicts += 1;
        error.is_conflict() && self.conflicts <= MAX_CONFLICT_RETRIES
    }

    fn is_written(&self, current: &Pod) -> bool {
        let has_condition = current.condition("PodScheduled").is_some_and(|condition| {
            condition.status == "False"
                && condition.reason.as_deref() == Some("Unschedulable")
                && condition.message.as_ref() == Some(&self.message)
                && condition.observed_generation == current.metadata.generation
        });
        let nominated_node = current
            .status
            .as_ref()
            .and_then(|status| status.nominated_node_name.as_deref());

        has_condition && nominated_node == self.nominated_node.as_deref()
    }
}
