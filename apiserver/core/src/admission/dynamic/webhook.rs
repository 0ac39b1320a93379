//! What mutating and validating webhooks share: match conditions, the call, and the checks of the
//! response.

use api::admission_policy::CompiledPolicy;
use api::status::Status;
use http::StatusCode;

use super::evaluate::CelInput;
use super::versions::VersionedObjects;
use super::{Matcher, admission_request};
use crate::admission::plugin::prelude::*;
use crate::cluster_state::admission_webhooks::AdmissionWebhook;
use crate::errors;
use crate::response::Response;
use crate::webhook_calls::{ReviewKind, WebhookCall, WebhookError};

/// State of a webhook call.
pub(crate) enum CallState<'a> {
    Completed(Result<&'a Value, WebhookError>),
    /// Planning must be interrupted for this call.
    Pending(WebhookCall),
}

// === impl Matcher ===

impl<'a> Matcher<'a> {
    /// Returns the objects that a webhook gets; `None` if it does not match the request.
    ///
    /// # Errors
    ///
    /// Fails if the objects cannot be converted, if a match condition fails and the failure policy
    /// is `Fail`, or if the webhook does not support the requested dry run.
    pub fn match_webhook(
        &self,
        hook: &AdmissionWebhook,
        object: &Value,
    ) -> PlanResult<Option<VersionedObjects<'_>>> {
        let Some(matched) = self.matching_version(&hook.constraints, object) else {
            return Ok(None);
        };
        let objects = self.in_version(matched, object)?;

        if !hook.conditions.is_empty() {
            let input = CelInput::for_webhook(self, objects.clone());
            match input
                .variables(&CompiledPolicy::default(), &Value::Null)
                .all_conditions_hold(&hook.conditions)
            {
                Ok(true) => {}
                Err(why) if !hook.ignore_failures => {
                    let why = format!("match condition failed to evaluate: {why}");
                    return Err(self.call.forbidden(self.attributes.name, why).into());
                }
                Ok(false) | Err(_) => return Ok(None),
            }
        }

        if !hook.supports_dry_run
            && admission_request::is_dry_run(self.call, self.attributes.operation)
        {
            let why = format!("admission webhook {:?} does not support dry run", hook.name);
            return Err(errors::bad_request(&why).into());
        }
        Ok(Some(objects))
    }

    /// Returns the response of a webhook, or the call that is needed for it.
    pub fn call_webhook(
        &self,
        hook: &AdmissionWebhook,
        objects: VersionedObjects<'_>,
    ) -> CallState<'a> {
        let webhook_call = match self.build_call(hook, objects) {
            Ok(webhook_call) => webhook_call,
            Err(error) => return CallState::Completed(Err(error)),
        };
        match self.call.webhook_responses.get(&webhook_call) {
            Some(response) => CallState::Completed(response.as_ref().map_err(Clone::clone)),
            None => CallState::Pending(webhook_call),
        }
    }

    fn build_call(
        &self,
        hook: &AdmissionWebhook,
        objects: VersionedObjects<'_>,
    ) -> Result<WebhookCall, WebhookError> {
        if !hook.supports_v1 {
            let why = "could not create admission objects: webhook does not accept known \
                AdmissionReview versions (v1)";
            return Err(WebhookError::Call(why.to_owned()));
        }

        let may_shorten = self.may_shorten_call(hook, &objects.object);
        let target = hook.client.target(self.call.state.snapshot, hook.timeout)?;
        let mut request =
            admission_request::build_request(self.call, &self.attributes, objects.resource);
        request.insert("object".to_owned(), objects.object);
        request.insert("oldObject".to_owned(), objects.old);

        let mut call = WebhookCall::new(ReviewKind::Admission, target, &Value::Object(request));
        call.may_shorten = may_shorten;
        Ok(call)
    }
}

/// Handles a failed call: rejects the request unless the failure policy is `Ignore`, or the request
/// is a recovery write.
pub(crate) fn apply_failure_policy(
    matcher: &Matcher<'_>,
    hook: &AdmissionWebhook,
    object: &Value,
    error: &WebhookError,
) -> Result<(), ApiError> {
    if hook.ignore_failures || matcher.is_recovery_write(object) {
        return Ok(());
    }
    let why = format!("failed calling webhook {:?}: {error}", hook.name);
    Err(errors::internal(&why))
}

/// Records the audit annotations of a response, and checks that it allows the request. The error
/// contains the message of the webhook.
pub(crate) fn check_allowed(
    call: &RequestContext<'_>,
    hook: &AdmissionWebhook,
    response: &Value,
) -> Result<(), ApiError> {
    for (key, value) in response["auditAnnotations"]
        .as_object()
        .into_iter()
        .flatten()
    {
        call.audit.add(
            format_args!("{}/{key}", hook.name),
            value.as_str().unwrap_or_default(),
        );
    }
    if response["allowed"] == true {
        return Ok(());
    }

    let status = &response["status"];
    let text = |field: &str| status[field].as_str().filter(|text| !text.is_empty());
    let denied = format!("admission webhook {:?} denied the request", hook.name);
    let message = match text("message").or(text("reason")) {
        Some(why) => format!("{denied}: {why}"),
        None => format!("{denied} without explanation"),
    };

    // A rejection needs an error code, whatever the webhook returns.
    let code = status["code"]
        .as_u64()
        .and_then(|code| u16::try_from(code).ok())
        .filter(|code| *code >= 400);
    let code = code.unwrap_or(StatusCode::BAD_REQUEST.as_u16());
    let mut body = json!({
        "kind": "Status",
        "apiVersion": "v1",
        "metadata": {},
        "status": "Failure",
        "message": message,
        "code": code,
    });
    for field in ["reason", "details"] {
        if !status[field].is_null() {
            body[field] = status[field].clone();
        }
    }
    match StatusCode::from_u16(code) {
        Ok(code) => Err(Box::new(Response::document(code, &body))),
        Err(_) => Err(errors::response(&Status::internal(message)).into()),
    }
}
