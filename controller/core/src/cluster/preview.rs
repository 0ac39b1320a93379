//! Preview controller: deletes a namespace whose lifetime has ended (ADR 081).

use std::collections::BTreeMap;

use api::rbac::Rule;
use api_typed::object::Object as _;
use api_typed::preview::{RENEWED, ttl};
use client_core::clock::{ClockStep, MonotonicTime};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Namespace;

use crate::framework::cache::{Cache, Key};
use crate::framework::controller::{Context, Controller, ControllerState, rule};
use crate::framework::plan::{Plan, delete};
use crate::framework::time::{ClockSteps, add_seconds};
use crate::framework::watches::Watches;
use crate::framework::write::ApiWrite;

/// Time for which a preview is watched before its deletion, so that a clock that was wrong from the
/// start can be set.
const MIN_WATCH_SECONDS: u32 = 3600;

/// Preview controller.
#[derive(Default)]
pub struct PreviewController {
    clock_steps: ClockSteps,
    /// The last renewal of each preview, and when this process first saw it.
    seen: ControllerState<BTreeMap<Key, (Timestamp, MonotonicTime)>>,
}

impl Controller for PreviewController {
    const NAME: &'static str = "preview-controller";
    const RULES: &'static [Rule] = &[rule(
        "",
        &["namespaces"],
        &["delete", "get", "list", "watch"],
    )];

    fn watches(w: &mut impl Watches<Self>) {
        w.reconciles::<Namespace>()
            .when(|change| ttl(change.object).is_some());
    }

    fn reconcile(&self, cache: &Cache, key: &Key, cx: &mut Context) -> Plan {
        let mut plan = Plan::default();
        let mut seen = self.seen.lock();
        let last = seen.remove(key);
        let Some(namespace) = cache
            .get::<Namespace>(key)
            .filter(|namespace| !namespace.is_terminating())
        else {
            return plan;
        };
        let renewed = namespace.annotation(RENEWED).map(str::parse::<Timestamp>);
        let (Some(seconds), Some(Ok(renewed))) = (ttl(namespace), renewed) else {
            return plan;
        };

        // Each renewal restarts the minimum time for which the preview is watched.
        let since = match last {
            Some((last_renewal, since)) if last_renewal == renewed => since,
            _ => cx.moment,
        };
        seen.insert(key.clone(), (renewed, since));
        let watched = u32::try_from(cx.moment.saturating_sub(since).as_secs()).unwrap_or(u32::MAX);
        let remaining = seconds.min(MIN_WATCH_SECONDS).saturating_sub(watched);
        let earliest = add_seconds(cx.now, remaining.into());
        let expiry = add_seconds(self.clock_steps.adjust(renewed, cx.now), seconds.into());

        if plan.is_due(expiry.max(earliest), cx.now) {
            let mut deletion = delete::<Namespace>(&namespace.metadata);
            // A deployment may have renewed it since the cached revision.
            if let ApiWrite::Delete { precondition, .. } = &mut deletion.write {
                precondition
                    .resource_version
                    .clone_from(&namespace.metadata.resource_version);
            }
            plan.push_sequential(deletion);
        }
        plan
    }

    fn clock_stepped(&self, step: ClockStep) {
        self.clock_steps.record(step);
    }
}

#[cfg(test)]
mod tests {
    use api_typed::preview::TTL;
    use serde_json::json;

    use super::*;
    use crate::fake_cluster::FakeCluster;

    #[test]
    fn wrong_clocks_delete_no_preview_at_once() {
        let mut cluster = FakeCluster::new(1, &[PreviewController::NAME]);
        let now = cluster.now;
        for (name, renewed) in [("a", now), ("b", add_seconds(now, -1_000_000))] {
            let annotations = json!({TTL: "7200", RENEWED: renewed.to_string()});
            cluster.put(
                "namespaces",
                json!({"metadata": {"name": name, "annotations": annotations}}),
            );
        }
        cluster.put("namespaces", json!({"metadata": {"name": "c"}}));
        cluster.settle();

        cluster.step_wall_clock(100_000_000);
        for (seconds, remaining) in [(3599, "a b c"), (1, "a c"), (3599, "a c"), (1, "c")] {
            cluster.advance(seconds);
            cluster.settle();
            assert_eq!(cluster.names("namespaces"), remaining);
        }
    }
}
