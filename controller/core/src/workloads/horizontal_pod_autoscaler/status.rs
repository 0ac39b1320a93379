//! Status and conditions of a HorizontalPodAutoscaler.

use api_typed::condition::{self, Condition as _};
use jiff::Timestamp;
use k8s_openapi::api::autoscaling::v2::{
    HorizontalPodAutoscaler, HorizontalPodAutoscalerCondition, HorizontalPodAutoscalerStatus,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use crate::framework::merge_patch::diff_field;
use crate::framework::plan::{Plan, patch_with_uid};
use crate::framework::write::PatchType;

/// Condition: the scale of the target can be read and written.
pub const ABLE_TO_SCALE: &str = "AbleToScale";
/// Condition: the metrics result in a number of replicas.
pub const SCALING_ACTIVE: &str = "ScalingActive";
/// Condition: a bound or a rate limit has changed this number.
pub const SCALING_LIMITED: &str = "ScalingLimited";
/// Condition: the autoscaler, and not a user, has scaled the target to zero.
pub const SCALED_TO_ZERO: &str = "ScaledToZero";

/// Status that an evaluation builds.
pub struct StatusUpdate<'a> {
    /// Status to write.
    pub next: HorizontalPodAutoscalerStatus,
    written: HorizontalPodAutoscalerStatus,
    metadata: &'a ObjectMeta,
    now: Timestamp,
}

// === impl StatusUpdate ===

impl<'a> StatusUpdate<'a> {
    /// Starts with the stored status.
    pub fn new(autoscaler: &'a HorizontalPodAutoscaler, now: Timestamp) -> Self {
        let metadata = &autoscaler.metadata;
        let written = autoscaler.status.clone().unwrap_or_default();
        let next = HorizontalPodAutoscalerStatus {
            observed_generation: metadata.generation,
            ..written.clone()
        };
        StatusUpdate {
            next,
            written,
            metadata,
            now,
        }
    }

    /// Whether a condition is true.
    pub fn is_true(&self, kind: &str) -> bool {
        condition::find(self.next.conditions.as_deref().unwrap_or_default(), kind)
            .is_some_and(|condition| condition.is_true())
    }

    /// Sets a condition.
    pub fn set(&mut self, kind: &str, is_true: bool, reason: &str, message: &str) {
        let status = if is_true { "True" } else { "False" };

        let condition = HorizontalPodAutoscalerCondition {
            type_: kind.to_owned(),
            status: status.to_owned(),
            reason: Some(reason.to_owned()),
            message: Some(message.to_owned()),
            ..HorizontalPodAutoscalerCondition::default()
        };

        // A reconcile can set a condition several times. Only a status that is written counts as a
        // transition.
        let written = condition::find(self.written.conditions.as_deref().unwrap_or_default(), kind);
        let conditions = self.next.conditions.get_or_insert_default();
        condition::insert(conditions, condition.replacing(written, self.now));
    }

    /// Adds a write of the changes so far, which runs only if the previous steps of the plan
    /// succeed.
    pub fn write(&mut self, plan: &mut Plan) {
        let Some(mut body) = diff_field("status", &self.written, &self.next) else {
            return;
        };
        // The field is required, also if it is zero.
        body["status"]["desiredReplicas"] = self.next.desired_replicas.into();

        // No resourceVersion: nobody else writes the status, and a plan can write it more than
        // once.
        plan.push_sequential(patch_with_uid::<HorizontalPodAutoscaler>(
            self.metadata,
            Some("status"),
            PatchType::Merge,
            body,
        ));
        self.written = self.next.clone();
    }
}
