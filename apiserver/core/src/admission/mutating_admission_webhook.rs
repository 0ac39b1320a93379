//! MutatingAdmissionWebhook: calls the matching webhooks one after the other. Each may patch the
//! object.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;

use super::dynamic::Matcher;
use super::dynamic::reinvocation::Mutator;
use super::dynamic::versions::VersionedObjects;
use super::dynamic::webhook::{CallState, apply_failure_policy, check_allowed};
use super::plugin::prelude::*;
use crate::audit_annotations::PATCH_PREFIX;
use crate::cluster_state::admission_webhooks::AdmissionWebhook;
use crate::errors;
use crate::plan_types::PlanError;
use crate::webhook_calls::{WebhookCalls, WebhookError};

pub const PLUGIN: Plugin = Plugin {
    handles: |admission| !admission.call.state.derived.webhooks().mutating.is_empty(),
    mutate,
    ..Plugin::NO_OP
};

/// Prefix of the audit annotations that say whether a webhook has changed the object.
const MUTATION_PREFIX: &str = "mutation.webhook.admission.k8s.io/";

fn mutate(admission: &mut Admission<'_>, object: &mut Value) -> PlanResult<()> {
    let matcher = Matcher::new(admission);
    let webhooks = admission.call.state.derived.webhooks();
    for (index, hook) in webhooks.mutating().enumerate() {
        let mutator = Mutator::Webhook(index);
        if !admission.reinvocation.should_run(mutator, object) {
            continue;
        }
        let Some(objects) = matcher.match_webhook(hook, object)? else {
            continue;
        };

        let audit_key_suffix = format!("round_{}_index_{index}", admission.reinvocation.round());
        let result = call_webhook(&matcher, hook, objects, &audit_key_suffix);
        if matcher.call.audit.is_enabled() {
            let mutated = matches!(&result, Ok(Some(changed)) if changed != object);
            let value = json!({
                "configuration": hook.configuration,
                "webhook": hook.name,
                "mutated": mutated,
            });
            matcher
                .call
                .audit
                .add(format_args!("{MUTATION_PREFIX}{audit_key_suffix}"), value);
        }
        admission
            .reinvocation
            .record(mutator, hook.is_reinvoked, object, result?);
    }
    Ok(())
}

/// Calls one webhook. Returns the patched object; `None` if there is no patch. `audit_key_suffix`
/// identifies the call in audit annotations.
fn call_webhook(
    matcher: &Matcher<'_>,
    hook: &AdmissionWebhook,
    objects: VersionedObjects<'_>,
    audit_key_suffix: &str,
) -> PlanResult<Option<Value>> {
    let matched = objects.resource;
    let object = objects.object.clone();
    let response = match matcher.call_webhook(hook, objects) {
        CallState::Completed(response) => response,
        CallState::Pending(call) => {
            return Err(PlanError::NeedsWebhooks(WebhookCalls { calls: vec![call] }));
        }
    };

    let (response, patch) =
        match response.and_then(|response| Ok((response, parse_patch(response)?))) {
            Ok(parsed) => parsed,
            Err(error) => {
                apply_failure_policy(matcher, hook, &object, &error)?;
                matcher.call.audit.add(
                    format_args!("failed-open.{MUTATION_PREFIX}{audit_key_suffix}"),
                    &hook.name,
                );
                return Ok(None);
            }
        };
    check_allowed(matcher.call, hook, response)?;

    let Some(patch) = patch else { return Ok(None) };
    let patched = matcher.decode_changed(matched, apply_patch(hook, object, &patch)?)?;
    if matcher.call.audit.is_enabled() {
        let value = json!({
            "configuration": hook.configuration,
            "webhook": hook.name,
            "patch": patch,
            "patchType": "JSONPatch",
        });
        matcher
            .call
            .audit
            .add(format_args!("{PATCH_PREFIX}{audit_key_suffix}"), value);
    }
    Ok(Some(patched))
}

/// Returns the patch of a response; `None` if it has no operations.
fn parse_patch(response: &Value) -> Result<Option<Value>, WebhookError> {
    let patch = response["patch"].as_str().unwrap_or_default();
    let patch_type = &response["patchType"];
    if patch.is_empty() && patch_type.is_null() {
        return Ok(None);
    }

    if let Some(why) = patch_type_problem(patch, patch_type) {
        return Err(WebhookError::Response(why));
    }

    let undecodable = |error: String| {
        WebhookError::Response(format!(
            "received undecodable patch in webhook response: {error}"
        ))
    };
    let bytes = BASE64
        .decode(patch)
        .map_err(|error| undecodable(error.to_string()))?;
    let patch: Value =
        serde_json::from_slice(&bytes).map_err(|error| undecodable(error.to_string()))?;
    if patch.as_array().is_some_and(Vec::is_empty) {
        return Ok(None);
    }
    Ok(Some(patch))
}

/// Returns why `patch` and `patchType` of a response are not a JSON patch; `None` if they are.
fn patch_type_problem(patch: &str, patch_type: &Value) -> Option<String> {
    if patch_type.is_null() {
        return Some("webhook returned response.patch but not response.patchType".into());
    }
    if patch.is_empty() {
        return Some("webhook returned response.patchType but not response.patch".into());
    }
    match patch_type.as_str() {
        Some("JSONPatch") => None,
        Some("") | None => Some(format!(
            "webhook returned invalid response.patchType of {patch_type}"
        )),
        Some(other) => Some(format!("unsupported patch type {other:?}")),
    }
}

fn apply_patch(
    hook: &AdmissionWebhook,
    mut object: Value,
    patch: &Value,
) -> Result<Value, PlanError> {
    if object.is_null() {
        let why = format!(
            "admission webhook {:?} attempted to modify the object, which is not supported for \
             this operation",
            hook.name
        );
        return Err(errors::internal(&why).into());
    }
    api::patch::json(&mut object, patch).map_err(|error| errors::internal(&error.to_string()))?;
    Ok(object)
}
