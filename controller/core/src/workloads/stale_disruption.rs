//! Resets the condition `DisruptionTarget` of pods that were not deleted after all, for example
//! because the scheduler stopped during a preemption. Otherwise, a Job would take a later failure
//! for a disruption (KEP-3329).

use api::component::condition;
use api::component::disruption::DISRUPTION_TARGET;
use api::rbac::{READ, Rule};
use api_typed::condition::{Condition as _, HasConditions as _};
use api_typed::pod::is_active;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;
use serde_json::json;

use crate::framework::cache::{Cache, Key};
use crate::framework::controller::{Context, Controller, rule};
use crate::framework::plan::{Plan, patch_with_uid};
use crate::framework::time::add_seconds;
use crate::framework::watches::Watches;
use crate::framework::write::PatchType;

/// Seconds after which the condition is stale.
const STALE_AFTER_SECONDS: i64 = 120;

/// The controller. In Kubernetes, it is a part of the disruption controller.
pub struct StaleDisruptionController;

impl Controller for StaleDisruptionController {
    const NAME: &'static str = "stale-pod-disruption-controller";
    const RULES: &'static [Rule] = &[
        rule("", &["pods"], READ),
        rule("", &["pods/status"], &["patch"]),
    ];

    fn watches(w: &mut impl Watches<Self>) {
        w.reconciles::<Pod>()
            .when(|change| stale_at(change.object).is_some());
    }

    fn reconcile(&self, cache: &Cache, key: &Key, cx: &mut Context) -> Plan {
        let mut plan = Plan::default();
        let Some(pod) = cache.get::<Pod>(key) else {
            return plan;
        };

        if stale_at(pod).is_some_and(|time| plan.is_due(time, cx.now)) {
            // The patch is untyped JSON, because only an explicit null removes a field.
            let reset = json!({
                "type": DISRUPTION_TARGET,
                "status": "False",
                "reason": null,
                "message": null,
                "observedGeneration": pod.metadata.generation,
            });
            let condition = condition::changed_at(reset, &api::time::format(cx.now));
            let body = json!({
                "metadata": {"resourceVersion": pod.metadata.resource_version},
                "status": {"conditions": [condition]},
            });
            let write =
                patch_with_uid::<Pod>(&pod.metadata, Some("status"), PatchType::Strategic, body);
            plan.push_sequential(write);
        }
        plan
    }
}

/// Returns when the condition of a pod becomes stale. A condition that the kubelet set never does,
/// because the kubelet stops pods without deleting them.
fn stale_at(pod: &Pod) -> Option<Timestamp> {
    let target = pod.condition(DISRUPTION_TARGET)?;
    let awaits_deletion = target.status == "True"
        && target.reason.as_deref() != Some("TerminationByKubelet")
        && is_active(pod);
    if !awaits_deletion {
        return None;
    }

    let since = target.transition_time().unwrap_or(Timestamp::UNIX_EPOCH);
    Some(add_seconds(since, STALE_AFTER_SECONDS))
}

#[cfg(test)]
mod tests {
    use api::component::disruption::disruption_target;

    use super::*;
    use crate::fake_cluster::FakeCluster;

    #[test]
    fn condition_is_reset_after_the_timeout() {
        for (reason, seconds, expected) in [
            ("PreemptionByScheduler", STALE_AFTER_SECONDS - 1, "True"),
            ("PreemptionByScheduler", STALE_AFTER_SECONDS, "False"),
            ("TerminationByKubelet", STALE_AFTER_SECONDS, "True"),
        ] {
            let mut cluster = FakeCluster::new(1, &[StaleDisruptionController::NAME]);
            let conditions = [disruption_target(reason, "", None, cluster.now)];
            cluster.put(
                "pods",
                json!({"metadata": {"name": "p"}, "status": {"conditions": conditions}}),
            );
            cluster.settle();
            cluster.advance(seconds);
            cluster.settle();
            assert_eq!(
                cluster.list("pods")[0]["status"]["conditions"][0]["status"],
                expected
            );
        }
    }
}
