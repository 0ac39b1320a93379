//! Conditions and annotations of disruptions, which the API server, the scheduler and controllers write.
//! <https://kubernetes.io/docs/concepts/workloads/pods/disruptions/>

use jiff::Timestamp;
use serde_json::{Value, json};

use super::condition;
use crate::time;

/// Type of the pod condition that tells why a pod is about to be deleted.
pub const DISRUPTION_TARGET: &str = "DisruptionTarget";
/// Type of the condition of a PodDisruptionBudget.
pub const DISRUPTION_ALLOWED: &str = "DisruptionAllowed";
/// Reason of [`DISRUPTION_ALLOWED`] if the status of the budget cannot be calculated.
pub const SYNC_FAILED: &str = "SyncFailed";

/// Annotation of a pod that is being drained, and whose budget has no pod to spare. Until the time in its value
/// (RFC 3339), the pod's ReplicaSet runs an additional pod. Kubernetes does not have it.
pub const SURGE_UNTIL: &str = "orlop.dev/surge-until";
/// Annotation of a replacement: the name of the pod on a lost node for which it was created.
pub const REPLACES: &str = "orlop.dev/replaces";

/// Returns the pod condition [`DISRUPTION_TARGET`]. `generation` is the pod's generation
/// (KEP-5067).
pub fn disruption_target(
    reason: &str,
    message: &str,
    generation: Option<i64>,
    now: Timestamp,
) -> Value {
    let mut target = json!({
        "type": DISRUPTION_TARGET,
        "status": "True",
        "reason": reason,
        "message": message,
        "lastProbeTime": null,
    });
    if let Some(generation) = generation {
        target["observedGeneration"] = generation.into();
    }
    condition::changed_at(target, &time::format(now))
}

/// Sets `disruptionsAllowed` and its condition in the status of a budget. An error says why the number cannot be
/// calculated, and allows no disruption.
pub fn set_disruptions_allowed(status: &mut Value, allowed: Result<i64, &str>, now: Timestamp) {
    let (value, reason, message) = match allowed {
        Ok(1..) => ("True", "SufficientPods", ""),
        Ok(_) => ("False", "InsufficientPods", ""),
        Err(error) => ("False", SYNC_FAILED, error),
    };
    let mut condition = json!({
        "type": DISRUPTION_ALLOWED,
        "status": value,
        "reason": reason,
        "message": message,
    });
    if let Some(generation) = status.get("observedGeneration") {
        condition["observedGeneration"] = generation.clone();
    }
    condition::set_in_status(status, condition, &time::format(now));
    status["disruptionsAllowed"] = allowed.unwrap_or(0).max(0).into();
}
