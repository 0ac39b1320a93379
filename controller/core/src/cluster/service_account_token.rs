//! Token controller: fills the Secrets of the type `kubernetes.io/service-account-token`, and
//! deletes them with their ServiceAccount.
//!
//! Only API servers have the signing key. They add the token when this controller updates a Secret
//! that lacks one.

use api::component::token_secret::{ACCOUNT_NAME, ACCOUNT_UID, CONTROLLER, TOKEN, TYPE};
use api::rbac::Rule;
use api_typed::object::Object as _;
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::{Secret, ServiceAccount};
use serde_json::json;

use crate::framework::cache::{Cache, Key};
use crate::framework::controller::{Context, Controller, rule};
use crate::framework::plan::{
    EventInfo, InvolvedObject, LiveRead, LiveReadResult, Plan, delete, merge_patch_at_revision,
};
use crate::framework::settings::ControllerSettings;
use crate::framework::time::add_seconds;
use crate::framework::watches::{FieldSelector, Watches};
use crate::framework::write::ObjectRef;

/// Seconds until a failed read of a ServiceAccount is retried.
const RETRY_SECONDS: i64 = 10;

/// Token controller.
pub struct TokenController {
    /// CA certificate, PEM. Empty: Secrets get no `ca.crt`.
    root_ca: String,
}

impl Controller for TokenController {
    const NAME: &'static str = CONTROLLER;
    const RULES: &'static [Rule] = &[
        rule("", &["secrets"], &["delete", "list", "patch", "watch"]),
        rule("", &["serviceaccounts"], &["get", "list", "watch"]),
    ];

    fn watches(w: &mut impl Watches<Self>) {
        w.reconciles::<Secret>().selected(
            FieldSelector {
                path: "type",
                value: TYPE,
            },
            |secret| secret.type_.as_deref().unwrap_or_default(),
        );
        w.all_metadata(|_, change| {
            if !change.resource.is::<ServiceAccount>() {
                return Vec::new();
            }
            let secrets = change.cache.in_namespace::<Secret>(change.object.namespace);
            let account_secrets = secrets
                .filter(|secret| secret.annotation(ACCOUNT_NAME) == Some(change.object.name));
            account_secrets.map(|secret| secret.key()).collect()
        });
    }

    fn reconcile(&self, cache: &Cache, key: &Key, cx: &mut Context) -> Plan {
        let mut plan = Plan::default();
        let Some(secret) = cache
            .get::<Secret>(key)
            .filter(|secret| !secret.is_terminating())
        else {
            return plan;
        };

        let name = secret.annotation(ACCOUNT_NAME).unwrap_or_default();
        let read = LiveRead::Get(ObjectRef::of::<ServiceAccount>(Key::new(
            secret.namespace(),
            name,
        )));
        let account_uid = match cx.live_reads.get(&read) {
            None => return Plan::with_live_reads(vec![read]),
            Some(LiveReadResult::Found(account)) => account.uid.as_deref(),
            Some(LiveReadResult::Absent) => None,
            Some(_) => return Plan::with_requeue(add_seconds(cx.now, RETRY_SECONDS)),
        };

        let subject = InvolvedObject::new(secret.as_ref());
        let issued_for = secret.annotation(ACCOUNT_UID).filter(|uid| !uid.is_empty());
        if issued_for.is_some() && issued_for != account_uid {
            let message =
                format!("Deleted the Secret: its ServiceAccount {name} was deleted or replaced");
            let event = EventInfo::normal(&subject, "ServiceAccountDeleted", message);
            plan.push_sequential(delete::<Secret>(&secret.metadata).on_success(event));
        } else if let Some(uid) = account_uid {
            self.fill(secret, uid, &mut plan);
        } else {
            let message =
                format!("The Secret gets its token when the ServiceAccount {name} exists");
            plan.events.push(EventInfo::warning(
                &subject,
                "ServiceAccountNotFound",
                message,
            ));
        }
        plan
    }
}

impl TokenController {
    /// Creates the controller.
    pub fn new(settings: &ControllerSettings) -> Self {
        Self {
            root_ca: settings.root_ca.clone(),
        }
    }

    /// Adds the write that completes a Secret, if it lacks something or has an outdated CA
    /// certificate.
    fn fill(&self, secret: &Secret, account_uid: &str, plan: &mut Plan) {
        let stored = |key: &str| {
            secret
                .data
                .as_ref()
                .and_then(|data| data.get(key))
                .map_or(&[][..], |value| &value.0[..])
        };

        let mut data = serde_json::Map::new();
        for (key, value) in [
            ("ca.crt", self.root_ca.as_str()),
            ("namespace", secret.namespace()),
        ] {
            if !value.is_empty() && stored(key) != value.as_bytes() {
                data.insert(key.into(), json!(ByteString(value.into())));
            }
        }
        if data.is_empty() && !stored(TOKEN).is_empty() {
            return;
        }

        let body = json!({"metadata": {"annotations": {ACCOUNT_UID: account_uid}}, "data": data});
        let failure = EventInfo::warning(secret, "FailedUpdate", "Cannot fill the Secret: ");
        plan.push_sequential(
            merge_patch_at_revision::<Secret>(&secret.metadata, None, body).on_failure(failure),
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fake_cluster::FakeCluster;

    #[test]
    fn secret_waits_for_its_account_and_is_deleted_with_it() {
        let settings = ControllerSettings {
            root_ca: "ca".into(),
            ..ControllerSettings::default()
        };
        let mut cluster = FakeCluster::with(&settings, 1, &[CONTROLLER]);
        // The fake API server adds no token.
        for (name, type_) in [("ci", TYPE), ("other", "Opaque")] {
            let metadata = json!({"name": name, "annotations": {ACCOUNT_NAME: "robot"}});
            cluster.put(
                "secrets",
                json!({"metadata": metadata, "type": type_, "data": {TOKEN: "dA=="}}),
            );
        }
        cluster.settle();
        assert!(
            cluster.events[0].starts_with("ServiceAccountNotFound"),
            "{:?}",
            cluster.events
        );

        cluster.put("serviceaccounts", json!({"metadata": {"name": "robot"}}));
        cluster.settle();
        let data = json!({"ca.crt": "Y2E=", "namespace": "ZGVmYXVsdA==", TOKEN: "dA=="});
        assert_eq!(cluster.get("secrets", "ci")["data"], data);

        cluster.delete("serviceaccounts", "robot");
        cluster.put("serviceaccounts", json!({"metadata": {"name": "robot"}}));
        cluster.settle();
        assert_eq!(cluster.names("secrets"), "other");
    }
}
