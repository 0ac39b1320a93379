//! Webhook calls that a plan needs, and their responses.
//!
//! Planning does no I/O. When it needs a webhook, it stops with [`WebhookCalls`]. The server makes
//! the calls, then plans again with the [`WebhookResponses`]. A response belongs to exactly one
//! request body. So after a conflict, only calls whose content has changed are repeated.

use std::collections::BTreeMap;
use std::time::Duration;

use api::json::fields::items;
use bytes::Bytes;
use serde_json::Value;

pub use crate::service_endpoints::Endpoint;

pub(crate) mod client_config;

/// Webhook calls that planning waits for. They can be made in any order or in parallel.
#[derive(Clone, Debug, Default)]
pub struct WebhookCalls {
    /// The calls; never empty.
    pub calls: Vec<WebhookCall>,
}

/// One POST request to a webhook.
#[derive(Clone, Debug)]
pub struct WebhookCall {
    /// URL, always `https`. The certificate of the webhook must be valid for its host.
    pub url: String,
    /// How to connect to the host.
    pub route: WebhookRoute,
    /// CA certificates (PEM) to verify the webhook. If it is empty, the host's CAs are trusted.
    pub ca_bundle: Bytes,
    /// Timeout, including the time to connect.
    pub timeout: Duration,
    /// Whether the timeout may be shortened while the webhook answers no calls.
    pub may_shorten: bool,
    /// Type of the review.
    pub review: ReviewKind,
    /// `request` of the review as JSON, without its uid.
    request: Bytes,
}

/// How to connect to a webhook.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WebhookRoute {
    /// Connect to the host in the URL.
    Host,
    /// Connect to the host that a service of type `ExternalName` refers to.
    ExternalName(String),
    /// Connect to one of the ready endpoints of the service.
    Endpoints(Vec<Endpoint>),
}

/// Type of a review.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReviewKind {
    /// `AdmissionReview` of `admission.k8s.io/v1`.
    Admission,
    /// `ConversionReview` of `apiextensions.k8s.io/v1`.
    Conversion,
}

/// Reason why a webhook call has no valid response.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum WebhookError {
    /// The webhook was not reachable, or did not return success.
    #[error("failed to call webhook: {0}")]
    Call(String),
    /// The response does not match the request.
    #[error("received invalid webhook response: {0}")]
    Response(String),
}

/// Result of a webhook call: the `response` of its review, or an error.
pub type WebhookResponse = Result<Value, WebhookError>;

/// All webhook responses for one API request.
#[derive(Clone, Debug, Default)]
pub struct WebhookResponses {
    responses: BTreeMap<CallKey, WebhookResponse>,
}

/// URL (with the timeout), CA bundle and request of a call. Webhooks with the same URL can trust
/// different CAs.
type CallKey = (String, Bytes, Bytes);

// === impl ReviewKind ===

impl ReviewKind {
    fn kind(self) -> &'static str {
        match self {
            ReviewKind::Admission => "AdmissionReview",
            ReviewKind::Conversion => "ConversionReview",
        }
    }

    fn api_version(self) -> &'static str {
        match self {
            ReviewKind::Admission => "admission.k8s.io/v1",
            ReviewKind::Conversion => "apiextensions.k8s.io/v1",
        }
    }
}

// === impl WebhookCall ===

impl WebhookCall {
    /// Creates a call with this `request`, which has no uid.
    pub(crate) fn new(review: ReviewKind, target: WebhookTarget, request: &Value) -> WebhookCall {
        let WebhookTarget {
            url,
            route,
            ca_bundle,
            timeout,
        } = target;
        WebhookCall {
            url,
            route,
            ca_bundle,
            timeout,
            may_shorten: false,
            review,
            request: request.to_string().into(),
        }
    }

    fn key(&self) -> CallKey {
        (
            self.url.clone(),
            self.ca_bundle.clone(),
            self.request.clone(),
        )
    }

    /// Returns the request body. `uid` identifies this call.
    pub fn body(&self, uid: &str) -> Bytes {
        let kind = self.review.kind();
        let api_version = self.review.api_version();

        // The request is already encoded. Replace its opening brace with the envelope and the uid.
        let rest = self.request.get(1..).unwrap_or_default();
        let mut body = format!(
            "{{\"kind\":\"{kind}\",\"apiVersion\":\"{api_version}\",\"request\":{{\"uid\":\"{uid}\""
        )
        .into_bytes();
        if rest != b"}" {
            body.push(b',');
        }
        body.extend_from_slice(rest);
        body.push(b'}');
        body.into()
    }

    /// Parses the response to a call with this uid.
    ///
    /// # Errors
    ///
    /// Fails unless the body is a review of the right kind and version, with a `response` for this
    /// uid.
    pub fn read(&self, uid: &str, body: &[u8]) -> WebhookResponse {
        let document: Value = serde_json::from_slice(body).map_err(|error| {
            WebhookError::Call(format!("webhook response is not valid JSON: {error}"))
        })?;
        let response = &document["response"];
        if !response.is_object() {
            let why = match self.review {
                ReviewKind::Admission => "webhook response was absent",
                ReviewKind::Conversion => "no response provided",
            };
            return Err(WebhookError::Response(why.to_owned()));
        }

        let response_uid = response["uid"].as_str().unwrap_or_default();
        if response_uid != uid {
            return Err(WebhookError::Response(format!(
                "expected response.uid={uid:?}, got {response_uid:?}"
            )));
        }

        let text = |field: &str| document[field].as_str().unwrap_or_default();
        let api_version = text("apiVersion");
        let kind = text("kind");
        if (api_version, kind) != (self.review.api_version(), self.review.kind()) {
            let version = self.review.api_version();
            let expected = self.review.kind();
            return Err(WebhookError::Response(format!(
                "expected webhook response of {version}, Kind={expected}, got {api_version}, \
                 Kind={kind}"
            )));
        }

        match document {
            Value::Object(mut document) => Ok(document.remove("response").unwrap_or_default()),
            _ => Err(WebhookError::Response(
                "webhook response was absent".to_owned(),
            )),
        }
    }
}

/// Destination of a webhook call.
pub(crate) struct WebhookTarget {
    pub url: String,
    pub route: WebhookRoute,
    pub ca_bundle: Bytes,
    pub timeout: Duration,
}

// === impl WebhookResponses ===

impl WebhookResponses {
    /// Stores the response to a call.
    pub fn put(&mut self, webhook_call: &WebhookCall, response: WebhookResponse) {
        self.responses.insert(webhook_call.key(), response);
    }

    /// Returns the response to a call.
    pub(crate) fn get(&self, webhook_call: &WebhookCall) -> Option<&WebhookResponse> {
        self.responses.get(&webhook_call.key())
    }

    /// Returns the distinct warnings of all responses.
    pub(crate) fn warnings(&self) -> Vec<&str> {
        let mut warnings = Vec::new();
        for response in self.responses.values().flatten() {
            for warning in items(&response["warnings"])
                .iter()
                .filter_map(Value::as_str)
            {
                if !warnings.contains(&warning) {
                    warnings.push(warning);
                }
            }
        }
        warnings
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn webhook_call() -> WebhookCall {
        let target = WebhookTarget {
            url: "https://hook.example/".to_owned(),
            route: WebhookRoute::Host,
            ca_bundle: Bytes::new(),
            timeout: Duration::from_secs(1),
        };
        WebhookCall::new(ReviewKind::Admission, target, &json!({"name": "a"}))
    }

    #[track_caller]
    fn check(response: Value, expected: Result<Value, &str>) {
        let found = webhook_call().read("u", response.to_string().as_bytes());
        assert_eq!(
            found.map_err(|error| error.to_string()),
            expected.map_err(str::to_owned)
        );
    }

    #[test]
    fn calls_with_different_ca_bundles_have_their_own_responses() {
        let mut responses = WebhookResponses::default();
        responses.put(
            &webhook_call(),
            Err(WebhookError::Call("unknown issuer".to_owned())),
        );
        assert!(responses.get(&webhook_call()).is_some());
        assert!(
            responses
                .get(&WebhookCall {
                    ca_bundle: "PEM".into(),
                    ..webhook_call()
                })
                .is_none()
        );
    }

    #[test]
    fn body_contains_review_with_uid() {
        let body: Value = serde_json::from_slice(&webhook_call().body("u")).expect("JSON");
        let expected = json!({"kind": "AdmissionReview", "apiVersion": "admission.k8s.io/v1",
            "request": {"uid": "u", "name": "a"}});
        assert_eq!(body, expected);
    }

    #[test]
    fn rejects_responses_that_do_not_match_the_request() {
        let review = |response: Value| json!({"kind": "AdmissionReview", "apiVersion": "admission.k8s.io/v1", "response": response});
        let response = json!({"uid": "u", "allowed": true});
        check(review(response.clone()), Ok(response.clone()));
        check(
            review(Value::Null),
            Err("received invalid webhook response: webhook response was absent"),
        );
        check(
            review(json!({"uid": "v"})),
            Err("received invalid webhook response: expected response.uid=\"u\", got \"v\""),
        );
        check(
            json!({"kind": "AdmissionReview", "apiVersion": "admission.k8s.io/v1beta1", "response": response}),
            Err(
                "received invalid webhook response: expected webhook response of \
                 admission.k8s.io/v1, Kind=AdmissionReview, got admission.k8s.io/v1beta1, \
                 Kind=AdmissionReview",
            ),
        );
    }
}
