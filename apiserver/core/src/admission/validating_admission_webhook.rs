//! ValidatingAdmissionWebhook: calls all matching webhooks in parallel. Each of them can reject the
//! request.

use super::dynamic::Matcher;
use super::dynamic::webhook::{CallState, apply_failure_policy, check_allowed};
use super::plugin::prelude::*;
use crate::plan_types::PlanError;
use crate::webhook_calls::{WebhookCalls, WebhookError};

pub const PLUGIN: Plugin = Plugin {
    handles: |admission| {
        !admission
            .call
            .state
            .derived
            .webhooks()
            .validating
            .is_empty()
    },
    validate,
    ..Plugin::NO_OP
};

/// Prefix of the audit annotations for ignored failures. The position among the matching webhooks
/// follows.
const FAILED_OPEN_PREFIX: &str = "failed-open.validating.webhook.admission.k8s.io/round_0_index_";

fn validate(admission: &mut Admission<'_>, object: &Value) -> PlanResult<()> {
    let matcher = Matcher::new(admission);
    let mut pending_calls = Vec::new();
    let mut result = Ok(());
    let mut matched_count = 0;
    for hook in admission.call.state.derived.webhooks().validating() {
        let Some(objects) = matcher.match_webhook(hook, object)? else {
            continue;
        };
        let index = matched_count;
        matched_count += 1;
        let response = match matcher.call_webhook(hook, objects) {
            CallState::Completed(response) => response.and_then(check_no_patch),
            CallState::Pending(webhook_call) => {
                pending_calls.push(webhook_call);
                continue;
            }
        };

        let verdict = match response {
            Ok(response) => check_allowed(matcher.call, hook, response),
            Err(error) => {
                let verdict = apply_failure_policy(&matcher, hook, object, &error);
                if verdict.is_ok() {
                    matcher
                        .call
                        .audit
                        .add(format_args!("{FAILED_OPEN_PREFIX}{index}"), &hook.name);
                }
                verdict
            }
        };
        // Report the first rejection in the order of the webhooks, whichever response arrived
        // first.
        if result.is_ok() {
            result = verdict;
        }
    }

    if !pending_calls.is_empty() {
        return Err(PlanError::NeedsWebhooks(WebhookCalls {
            calls: pending_calls,
        }));
    }
    result.map_err(PlanError::from)
}

/// Checks that a response has no patch: validating webhooks may not change objects.
fn check_no_patch(response: &Value) -> Result<&Value, WebhookError> {
    for field in ["patch", "patchType"] {
        if !response[field].is_null() {
            let why = format!("validating webhook may not return response.{field}");
            return Err(WebhookError::Response(why));
        }
    }
    Ok(response)
}
