//! The audit `Event` of one request. It is completed while the request is handled, and encoded at
//! each stage.

use std::net::IpAddr;

use http::{HeaderMap, header};
use jiff::Timestamp;
use serde_json::{Map, Value, json};

use super::body::AuditedBody;
use super::policy::{API_VERSION, AuditLevel, AuditSettings, AuditStage};
use crate::audit_annotations::{AuditAnnotations, DECISION, PATCH_PREFIX};
use crate::authorizer::AuthzAttributes;
use crate::request::RequestInfo;
use crate::user::User;

/// Maximum length of the logged user agent, in bytes.
const MAX_USER_AGENT: usize = 1024;
/// Maximum length of the logged URI, in bytes.
const MAX_URI: usize = 8192;
/// Maximum length of a field of `objectRef` that comes from the URI, in bytes.
const MAX_REFERENCE_FIELD: usize = 1024;

/// Attributes of a request after authentication.
pub struct AuditedRequest<'a> {
    /// Value of the header `Audit-ID`.
    pub id: &'a str,
    /// Path and query, as the client has sent them.
    pub uri: &'a str,
    /// The parsed request line.
    pub info: &'a RequestInfo,
    /// The headers.
    pub headers: &'a HeaderMap,
    /// The user before impersonation; `None` if authentication has failed.
    pub user: Option<&'a User>,
    /// Remote address of the connection.
    pub peer: IpAddr,
    /// Time of arrival.
    pub received: Timestamp,
}

/// Event of one request.
#[derive(Debug)]
pub struct AuditEvent {
    settings: AuditSettings,
    is_authenticated: bool,
    /// Fields that all stages have.
    fields: Value,
    annotations: AuditAnnotations,
    request: AuditedBody,
    /// Status code and body; `None` until the response is known.
    response: Option<(u16, AuditedBody)>,
}

// === impl AuditEvent ===

impl AuditEvent {
    /// Creates the event of a request.
    pub fn new(request: &AuditedRequest<'_>, settings: AuditSettings) -> AuditEvent {
        let info = request.info;
        let mut fields = json!({
            "kind": "Event",
            "apiVersion": API_VERSION,
            "level": settings.level,
            "auditID": request.id,
            "requestURI": truncate(request.uri.as_bytes(), MAX_URI),
            "verb": AuthzAttributes::from_request(info, &info.method_verb()).verb,
            "user": request.user.map_or_else(|| json!({}), User::to_json),
            "sourceIPs": source_ips(request.headers, request.peer),
            "requestReceivedTimestamp": api::time::format_micro(request.received),
        });

        if let Some(agent) = request.headers.get(header::USER_AGENT) {
            fields["userAgent"] = truncate(agent.as_bytes(), MAX_USER_AGENT).into();
        }
        if info.is_resource {
            let reference = [
                ("apiGroup", &info.group),
                ("apiVersion", &info.version),
                ("resource", &info.resource),
                ("subresource", &info.subresource),
                ("namespace", &info.namespace),
                ("name", &info.name),
            ];
            let present = reference.into_iter().filter(|(_, value)| !value.is_empty());
            fields["objectRef"] = present
                .map(|(field, value)| (field, truncate(value.as_bytes(), MAX_REFERENCE_FIELD)))
                .collect();
        }

        AuditEvent {
            settings,
            is_authenticated: request.user.is_some(),
            fields,
            annotations: AuditAnnotations::enabled(),
            request: AuditedBody::default(),
            response: None,
        }
    }

    /// Returns what is logged about the request.
    pub fn settings(&self) -> &AuditSettings {
        &self.settings
    }

    /// Returns a shared handle for [`PlanProgress::audit`](crate::PlanProgress::audit). Annotations
    /// that are added through the handle appear in this event.
    pub fn annotations(&self) -> AuditAnnotations {
        self.annotations.clone()
    }

    /// Records the user that the request impersonates.
    pub fn set_impersonated_user(&mut self, user: &User) {
        self.fields["impersonatedUser"] = user.to_json();
    }

    /// Records the body of the request.
    pub fn set_request(&mut self, body: AuditedBody) {
        self.request = body;
    }

    /// Whether [`AuditEvent::set_response`] needs the body of a response with this status code.
    /// Non-resource paths can return keys and backups, which must never be logged.
    pub fn needs_response_body(&self, code: u16) -> bool {
        code >= 400
            || (self.settings.level == AuditLevel::RequestResponse
                && self.fields["objectRef"].is_object())
    }

    /// Records the response.
    pub fn set_response(&mut self, code: u16, body: AuditedBody) {
        self.response = Some((code, body));
    }

    /// Returns the event as a line of JSON; `None` if the stage is not logged.
    pub fn encode(&self, stage: AuditStage, now: Timestamp) -> Option<String> {
        // Kubernetes logs a failed authentication once, at the stage `ResponseStarted`.
        let stage = if self.is_authenticated {
            stage
        } else if stage == AuditStage::ResponseComplete {
            AuditStage::ResponseStarted
        } else {
            return None;
        };
        if self.settings.omit_stages.contains(&stage) {
            return None;
        }

        let mut annotations = self.annotations.to_map();
        annotations.retain(|key, _| {
            self.settings.level >= AuditLevel::Request || !key.starts_with(PATCH_PREFIX)
        });
        // Users without permissions must not be able to fill the log with bodies.
        let is_authorized = annotations
            .get(DECISION)
            .is_some_and(|value| value == "allow");
        let request = if is_authorized {
            Some(&self.request)
        } else {
            None
        };

        let mut event = self.fields.clone();
        event["stage"] = json!(stage);
        event["stageTimestamp"] = api::time::format_micro(now).into();
        if let (Some(request), Some(Value::Object(reference))) =
            (request, event.get_mut("objectRef"))
        {
            for (field, value) in &request.object_ref_fields {
                reference.entry(field).or_insert_with(|| value.clone());
            }
        }
        if stage != AuditStage::RequestReceived {
            event["responseStatus"] = self.response_status(stage);
        }
        if !annotations.is_empty() {
            event["annotations"] = json!(annotations);
        }

        // The bodies are JSON already: append them before the closing brace.
        let mut line = event.to_string();
        line.pop();
        let response = self.response.as_ref().map(|(_, body)| body);
        for (field, body) in [("requestObject", request), ("responseObject", response)] {
            if let Some(json) = body.and_then(|body| body.json.as_deref()) {
                line.extend([",\"", field, "\":", json]);
            }
        }
        Some(line + "}\n")
    }

    fn response_status(&self, stage: AuditStage) -> Value {
        let (code, mut status) = if stage == AuditStage::Panic {
            (500, json!({"status": "Failure", "reason": "InternalError"}))
        } else if let Some((code, body)) = &self.response {
            (*code, body.status_fields.clone().into())
        } else {
            (
                200,
                json!({"status": "Success", "message": "Connection closed early"}),
            )
        };
        status["code"] = code.into();
        status["metadata"] = Map::new().into();
        status
    }
}

/// Returns the first `limit` bytes of a client's text, with a marker if it is longer.
fn truncate(text: &[u8], limit: usize) -> String {
    let suffix = if text.len() > limit {
        "...TRUNCATED"
    } else {
        ""
    };
    format!(
        "{}{suffix}",
        String::from_utf8_lossy(&text[..text.len().min(limit)])
    )
}

/// Returns the addresses in `X-Forwarded-For` and `X-Real-Ip`, followed by the peer address of the
/// connection. Clients can forge all but the peer address.
fn source_ips(headers: &HeaderMap, peer: IpAddr) -> Vec<IpAddr> {
    let text = |name: &str| {
        headers
            .get(name)
            .and_then(|value| value.to_str().ok())
            .unwrap_or_default()
    };
    let mut addresses: Vec<IpAddr> = text("x-forwarded-for")
        .split(',')
        .filter_map(|address| address.trim().parse().ok())
        .collect();
    if let Ok(address) = text("x-real-ip").parse()
        && !addresses.contains(&address)
    {
        addresses.push(address);
    }
    if addresses.last() != Some(&peer) {
        addresses.push(peer);
    }
    addresses
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_text_is_truncated() {
        assert_eq!(truncate(b"ab", 2), "ab");
        assert_eq!(truncate(b"abc", 2), "ab...TRUNCATED");
    }
}
