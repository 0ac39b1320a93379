//! ServiceAccount controller: creates the `default` ServiceAccount of each namespace.

use api::rbac::{READ, Rule};
use api_typed::object::Object as _;
use k8s_openapi::api::core::v1::{Namespace, ServiceAccount};
use serde_json::json;

use crate::framework::cache::{Cache, Key};
use crate::framework::controller::{Context, Controller, rule};
use crate::framework::plan::{Plan, create};
use crate::framework::watches::Watches;

/// Name of the default ServiceAccount.
const DEFAULT_ACCOUNT: &str = "default";

/// ServiceAccount controller. Its keys are namespaces.
pub struct ServiceAccountController;

impl Controller for ServiceAccountController {
    const NAME: &'static str = "service-account-controller";
    const RULES: &'static [Rule] = &[
        rule(
            "",
            &["serviceaccounts"],
            &["create", "get", "list", "watch"],
        ),
        rule("", &["namespaces"], READ),
    ];

    fn watches(w: &mut impl Watches<Self>) {
        w.reconciles::<Namespace>()
            .when(|change| change.is_created())
            .maps::<ServiceAccount>(|_, change| vec![Key::cluster(change.key().namespace)])
            .named(DEFAULT_ACCOUNT)
            .when(|change| change.is_deleted());
    }

    fn reconcile(&self, cache: &Cache, key: &Key, _: &mut Context) -> Plan {
        let mut plan = Plan::default();
        let exists = cache
            .named::<ServiceAccount>(&key.name, DEFAULT_ACCOUNT)
            .is_some();
        if !exists
            && cache
                .get::<Namespace>(key)
                .is_some_and(|namespace| !namespace.is_terminating())
        {
            let document = json!({"metadata": {"name": DEFAULT_ACCOUNT, "namespace": &*key.name}});
            let write = create::<ServiceAccount>(Some(&key.name), document);
            plan.push_sequential(write.ignore_missing_or_existing());
        }
        plan
    }
}
