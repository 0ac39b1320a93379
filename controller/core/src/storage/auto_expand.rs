//! Doubles the request of a claim whose volume fills, if the claim asks for that. See
//! [`api_typed::auto_expand`].

use api::quantity::{Quantity, QuantityFormat};
use api::rbac::Rule;
use api_typed::auto_expand::{self, THRESHOLD_PERCENT};
use api_typed::object::Object as _;
use api_typed::storage;
use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use serde_json::json;

use crate::framework::cache::{Cache, Key};
use crate::framework::controller::{Context, Controller, rule};
use crate::framework::plan::{EventInfo, Plan, merge_patch_at_revision};
use crate::framework::watches::Watches;

/// Controller of the annotation `orlop.dev/auto-expand`.
pub struct AutoExpandController;

impl Controller for AutoExpandController {
    const NAME: &'static str = "volume-auto-expand-controller";
    const RULES: &'static [Rule] = &[rule(
        "",
        &["persistentvolumeclaims"],
        &["get", "list", "patch", "watch"],
    )];

    fn watches(w: &mut impl Watches<Self>) {
        w.reconciles::<PersistentVolumeClaim>()
            .when(|change| auto_expand::is_enabled(change.object));
    }

    fn reconcile(&self, cache: &Cache, key: &Key, _: &mut Context) -> Plan {
        let mut plan = Plan::default();
        let Some(claim) = cache.get::<PersistentVolumeClaim>(key).map(AsRef::as_ref) else {
            return plan;
        };
        if !auto_expand::is_enabled(claim)
            || !auto_expand::is_needed(claim)
            || claim.is_terminating()
        {
            return plan;
        }

        // A volume can be larger than the request, so double whichever is larger.
        let capacity = storage::storage_bytes(
            claim
                .status
                .as_ref()
                .and_then(|status| status.capacity.as_ref()),
        );
        let bytes = storage::requested_bytes(claim)
            .max(capacity)
            .saturating_mul(2);
        let size = Quantity::from_value(bytes, QuantityFormat::BinarySi).to_string();

        let success_message =
            format!("Requested {size}, because the volume is at least {THRESHOLD_PERCENT}% full");
        let failure_message = format!(
            "The volume is at least {THRESHOLD_PERCENT}% full, but its request cannot grow to \
             {size}: "
        );
        let body = json!({"spec": {"resources": {"requests": {"storage": size}}}});
        plan.push_sequential(
            merge_patch_at_revision::<PersistentVolumeClaim>(&claim.metadata, None, body)
                .on_success(EventInfo::normal(claim, "AutoExpand", success_message))
                .on_failure(EventInfo::warning(
                    claim,
                    "AutoExpandFailed",
                    failure_message,
                )),
        );
        plan
    }
}

#[cfg(test)]
mod tests {
    use api_typed::annotations::AUTO_EXPAND;
    use serde_json::from_value;

    use super::*;
    use crate::fake_cluster::FakeCluster;

    const CLAIMS: &str = "persistentvolumeclaims";

    #[test]
    fn condition_doubles_the_request_once_and_only_with_the_annotation() {
        for (annotation, capacity, expected) in [
            ("true", "1Gi", "2Gi"),
            ("true", "5Gi", "10Gi"),
            ("false", "1Gi", "1Gi"),
        ] {
            let mut cluster = FakeCluster::new(1, &[AutoExpandController::NAME]);
            let claim = json!({
                "metadata": {"name": "data", "annotations": {AUTO_EXPAND: annotation}},
                "spec": {"resources": {"requests": {"storage": "1Gi"}}},
                "status": {"capacity": {"storage": capacity}},
            });
            let condition = auto_expand::condition(&from_value(claim.clone()).unwrap());
            let request = |cluster: &mut FakeCluster| {
                cluster.settle();
                cluster.get(CLAIMS, "data")["spec"]["resources"]["requests"]["storage"].clone()
            };
            cluster.put(CLAIMS, claim);
            assert_eq!(request(&mut cluster), "1Gi");
            cluster.patch(
                CLAIMS,
                "data",
                json!({"status": {"conditions": [condition]}}),
            );
            assert_eq!(request(&mut cluster), expected);
        }
    }
}
