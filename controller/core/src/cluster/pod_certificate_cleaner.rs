//! PodCertificateRequest cleaner: deletes old requests. Each refresh of a pod's certificate creates
//! one.

use api::rbac::Rule;
use api_typed::object::Object as _;
use k8s_openapi::api::certificates::v1::PodCertificateRequest;

use crate::framework::cache::{Cache, Key};
use crate::framework::controller::{Context, Controller, rule};
use crate::framework::plan::{Plan, delete};
use crate::framework::time::add_seconds;
use crate::framework::watches::Watches;

/// Age at which a request is deleted, whether or not its signer has answered it. The same as in
/// Kubernetes.
const MAX_AGE_SECONDS: i64 = 15 * 60;

/// PodCertificateRequest cleaner.
pub struct PodCertificateCleaner;

impl Controller for PodCertificateCleaner {
    const NAME: &'static str = "podcertificaterequestcleaner";
    const RULES: &'static [Rule] = &[rule(
        "certificates.k8s.io",
        &["podcertificaterequests"],
        &["delete", "get", "list", "watch"],
    )];

    fn watches(w: &mut impl Watches<Self>) {
        w.reconciles::<PodCertificateRequest>();
    }

    fn reconcile(&self, cache: &Cache, key: &Key, cx: &mut Context) -> Plan {
        let mut plan = Plan::default();
        let request = cache.get::<PodCertificateRequest>(key).map(AsRef::as_ref);
        let Some(request) = request.filter(|request| !request.is_terminating()) else {
            return plan;
        };

        if plan.is_due(
            add_seconds(request.creation_timestamp(), MAX_AGE_SECONDS),
            cx.now,
        ) {
            plan.push_sequential(delete::<PodCertificateRequest>(&request.metadata));
        }
        plan
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fake_cluster::FakeCluster;

    #[test]
    fn request_is_deleted_after_15_minutes() {
        let mut cluster = FakeCluster::new(1, &[PodCertificateCleaner::NAME]);
        cluster.put(
            "podcertificaterequests",
            serde_json::json!({"metadata": {"name": "r"}, "spec": {}}),
        );
        for (seconds, left) in [(MAX_AGE_SECONDS - 1, 1), (2, 0)] {
            cluster.advance(seconds);
            cluster.settle();
            assert_eq!(cluster.list("podcertificaterequests").len(), left);
        }
    }
}
