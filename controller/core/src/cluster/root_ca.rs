//! Root CA publisher: writes the cluster's CA certificate into a ConfigMap of each namespace.

use std::collections::BTreeMap;

use api::rbac::{READ, Rule};
use api_typed::object::Object as _;
use k8s_openapi::api::core::v1::{ConfigMap, Namespace};
use serde_json::json;

use crate::framework::cache::{Cache, Key};
use crate::framework::controller::{Context, Controller, rule};
use crate::framework::merge_patch::diff_field;
use crate::framework::plan::{Plan, create, merge_patch_at_revision};
use crate::framework::settings::ControllerSettings;
use crate::framework::watches::Watches;

/// Name of the ConfigMap.
const ROOT_CA: &str = "kube-root-ca.crt";
const DESCRIPTION: &str = "Contains a CA bundle that can be used to verify the kube-apiserver \
    when using internal endpoints such as the internal service IP or kubernetes.default.svc. No \
    other usage is guaranteed across distributions of Kubernetes clusters.";

/// Root CA publisher. Its keys are namespaces.
pub struct RootCaPublisher {
    /// Certificate, PEM. Empty: publish nothing.
    certificate: String,
}

impl RootCaPublisher {
    /// Creates the controller.
    pub fn new(settings: &ControllerSettings) -> Self {
        Self {
            certificate: settings.root_ca.clone(),
        }
    }
}

impl Controller for RootCaPublisher {
    const NAME: &'static str = "root-ca-cert-publisher";
    const RULES: &'static [Rule] = &[
        rule(
            "",
            &["configmaps"],
            &["create", "get", "list", "update", "patch", "watch"],
        ),
        rule("", &["namespaces"], READ),
    ];

    fn watches(w: &mut impl Watches<Self>) {
        w.reconciles::<Namespace>()
            .when(|change| change.is_created())
            .maps::<ConfigMap>(|_, change| vec![Key::cluster(change.key().namespace)])
            .named(ROOT_CA);
    }

    fn reconcile(&self, cache: &Cache, key: &Key, _: &mut Context) -> Plan {
        let mut plan = Plan::default();
        let is_active = cache
            .get::<Namespace>(key)
            .is_some_and(|namespace| !namespace.is_terminating());
        if !is_active || self.certificate.is_empty() {
            return plan;
        }

        let data = BTreeMap::from([("ca.crt".to_owned(), self.certificate.clone())]);
        let Some(published) = cache.named::<ConfigMap>(&key.name, ROOT_CA) else {
            let annotations = json!({"kubernetes.io/description": DESCRIPTION});
            let metadata =
                json!({"name": ROOT_CA, "namespace": &*key.name, "annotations": annotations});
            let write =
                create::<ConfigMap>(Some(&key.name), json!({"metadata": metadata, "data": data}));
            return Plan::with_write(write.ignore_missing_or_existing());
        };

        if let Some(body) = diff_field("data", &published.data, &Some(data)) {
            plan.push_sequential(merge_patch_at_revision::<ConfigMap>(
                &published.metadata,
                None,
                body,
            ));
        }
        plan
    }
}
