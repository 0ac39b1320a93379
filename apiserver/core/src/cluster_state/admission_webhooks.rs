//! Index of the admission webhooks.

use std::sync::Arc;
use std::time::Duration;

use api::admission_policy::{self, CompiledExpression, PolicyTypes};
use api::json::fields::items;
use bytes::Bytes;
use imbl::OrdMap;
use serde_json::Value;

use super::match_constraints::MatchConstraints;
use crate::object;
use crate::storage_keys;
use crate::webhook_calls::client_config::WebhookClientConfig;

/// Timeout of a webhook without `timeoutSeconds`.
const DEFAULT_TIMEOUT_SECONDS: u64 = 10;

/// Index of the webhooks of all configurations, in the order in which they are called: by the names
/// of the configurations, then as listed there. Cheap to clone.
#[derive(Clone, Default)]
pub struct WebhookIndex {
    pub(crate) mutating: OrdMap<Bytes, Arc<[AdmissionWebhook]>>,
    pub(crate) validating: OrdMap<Bytes, Arc<[AdmissionWebhook]>>,
}

/// One webhook of a configuration.
#[derive(Debug)]
pub(crate) struct AdmissionWebhook {
    pub name: String,
    /// Name of the configuration.
    pub configuration: String,
    pub constraints: MatchConstraints,
    /// `matchConditions`: all of them must be true.
    pub conditions: Vec<CompiledExpression>,
    pub client: WebhookClientConfig,
    pub timeout: Duration,
    /// Whether the webhook supports `AdmissionReview` v1.
    pub supports_v1: bool,
    /// Whether the webhook may be called for dry runs (`sideEffects`).
    pub supports_dry_run: bool,
    /// `failurePolicy: Ignore`: a failed call does not reject the request.
    pub ignore_failures: bool,
    /// `reinvocationPolicy: IfNeeded`: called again if the object changes afterwards.
    pub is_reinvoked: bool,
}

// === impl WebhookIndex ===

impl WebhookIndex {
    fn webhooks_for_key(
        &mut self,
        key: &[u8],
    ) -> Option<&mut OrdMap<Bytes, Arc<[AdmissionWebhook]>>> {
        if key.starts_with(storage_keys::MUTATING_WEBHOOKS) {
            Some(&mut self.mutating)
        } else if key.starts_with(storage_keys::VALIDATING_WEBHOOKS) {
            Some(&mut self.validating)
        } else {
            None
        }
    }

    /// Adds or replaces a configuration.
    pub(crate) fn put(&mut self, key: &Bytes, value: &[u8]) {
        let Some(webhooks) = self.webhooks_for_key(key) else {
            return;
        };
        let Some(configuration) = object::parse(value) else {
            return;
        };

        let hooks: Arc<[AdmissionWebhook]> = items(&configuration["webhooks"])
            .iter()
            .map(|hook| AdmissionWebhook::read(&configuration, hook))
            .collect();
        if hooks.is_empty() {
            webhooks.remove(key);
        } else {
            webhooks.insert(key.clone(), hooks);
        }
    }

    /// Removes a configuration.
    pub(crate) fn remove(&mut self, key: &[u8]) {
        if let Some(webhooks) = self.webhooks_for_key(key) {
            webhooks.remove(key);
        }
    }

    pub(crate) fn mutating(&self) -> impl Iterator<Item = &AdmissionWebhook> {
        self.mutating.values().flat_map(|hooks| hooks.iter())
    }

    pub(crate) fn validating(&self) -> impl Iterator<Item = &AdmissionWebhook> {
        self.validating.values().flat_map(|hooks| hooks.iter())
    }
}

// === impl AdmissionWebhook ===

impl AdmissionWebhook {
    fn read(configuration: &Value, webhook: &Value) -> AdmissionWebhook {
        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        let seconds = webhook["timeoutSeconds"]
            .as_u64()
            .unwrap_or(DEFAULT_TIMEOUT_SECONDS);
        let (compiled, _errors) = admission_policy::compile(webhook, &PolicyTypes::default());

        AdmissionWebhook {
            name: text(&webhook["name"]),
            configuration: text(&configuration["metadata"]["name"]),
            constraints: MatchConstraints::parse(webhook, "rules"),
            conditions: compiled.conditions,
            client: WebhookClientConfig::read(&webhook["clientConfig"]),
            timeout: Duration::from_secs(seconds),
            supports_v1: items(&webhook["admissionReviewVersions"])
                .iter()
                .any(|version| version == "v1"),
            supports_dry_run: matches!(
                webhook["sideEffects"].as_str(),
                Some("None" | "NoneOnDryRun")
            ),
            ignore_failures: webhook["failurePolicy"] == "Ignore",
            is_reinvoked: webhook["reinvocationPolicy"] == "IfNeeded",
        }
    }
}
