//! TTL-after-finished controller: deletes a Job and its pods `ttlSecondsAfterFinished` after it has
//! finished (KEP-592).

use api::rbac::Rule;
use api_typed::condition::Condition as _;
use api_typed::object::Object as _;
use client_core::clock::ClockStep;
use jiff::Timestamp;
use k8s_openapi::api::batch::v1::Job;

use crate::framework::cache::{Cache, Key};
use crate::framework::controller::{Context, Controller, rule};
use crate::framework::plan::{Plan, delete_with};
use crate::framework::time::{ClockSteps, add_seconds};
use crate::framework::watches::Watches;
use crate::framework::write::{ApiWrite, Propagation};
use crate::workloads::job::finished_condition;

/// TTL-after-finished controller.
#[derive(Default)]
pub struct TtlAfterFinishedController {
    clock_steps: ClockSteps,
}

impl Controller for TtlAfterFinishedController {
    const NAME: &'static str = "ttl-after-finished-controller";
    const RULES: &'static [Rule] = &[rule(
        "batch",
        &["jobs"],
        &["delete", "get", "list", "watch"],
    )];

    fn watches(w: &mut impl Watches<Self>) {
        w.reconciles::<Job>()
            .when(|change| finished_with_ttl(change.object).is_some());
    }

    fn reconcile(&self, cache: &Cache, key: &Key, cx: &mut Context) -> Plan {
        let mut plan = Plan::default();
        let Some(job) = cache.get::<Job>(key).filter(|job| !job.is_terminating()) else {
            return plan;
        };
        let Some((finished_at, ttl_seconds)) = finished_with_ttl(job) else {
            return plan;
        };

        let expiry = add_seconds(self.clock_steps.adjust(finished_at, cx.now), ttl_seconds);
        if plan.is_due(expiry, cx.now) {
            let mut deletion =
                delete_with::<Job>(&job.metadata, None, Some(Propagation::Foreground));
            // The deletion must fail if the Job changed, because its TTL may have been extended.
            if let ApiWrite::Delete { precondition, .. } = &mut deletion.write {
                precondition
                    .resource_version
                    .clone_from(&job.metadata.resource_version);
            }
            plan.push_sequential(deletion);
        }
        plan
    }

    fn clock_stepped(&self, step: ClockStep) {
        self.clock_steps.record(step);
    }
}

/// Returns when a Job has finished, and its TTL in seconds.
fn finished_with_ttl(job: &Job) -> Option<(Timestamp, i64)> {
    let seconds = job.spec.as_ref()?.ttl_seconds_after_finished?;
    Some((finished_condition(job)?.transition_time()?, seconds.into()))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::fake_cluster::FakeCluster;

    #[test]
    fn deletes_only_finished_jobs_whose_time_has_passed() {
        let mut cluster = FakeCluster::new(1, &[TtlAfterFinishedController::NAME]);
        for (name, kind, ttl) in [
            ("a", "Failed", Some(60)),
            ("b", "FailureTarget", Some(0)),
            ("c", "Complete", None),
        ] {
            let condition = json!({
                "type": kind,
                "status": "True",
                "lastTransitionTime": cluster.now.to_string(),
            });
            let spec = json!({"ttlSecondsAfterFinished": ttl});
            cluster.put(
                "jobs",
                json!({
                    "metadata": {"name": name},
                    "spec": spec,
                    "status": {"conditions": [condition]},
                }),
            );
        }
        cluster.step_wall_clock(100_000_000);
        for (seconds, remaining) in [(59, "a b c"), (1, "b c")] {
            cluster.advance(seconds);
            cluster.settle();
            assert_eq!(cluster.names("jobs"), remaining);
        }
    }
}
