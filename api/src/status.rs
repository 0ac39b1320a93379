//! `Status` objects: error responses and successful deletions, with the messages of Kubernetes.

use std::fmt;

use serde::Serialize;
use serde_json::{Map, Value, json};

use crate::{field_error::FieldError, registry::Resource};

/// Response with a `Status` object.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
#[error("{message}")]
pub struct Status {
    /// HTTP status code.
    pub code: u16,
    /// Machine-readable reason, such as `NotFound`. Empty for success.
    pub reason: &'static str,
    /// Human-readable message.
    pub message: String,
    /// Details, such as the affected object.
    pub details: Option<Box<StatusDetails>>,
}

/// Details of a [`Status`].
#[serde_with::apply(String => #[serde(skip_serializing_if = "String::is_empty")])]
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct StatusDetails {
    /// Name of the affected object.
    pub name: String,
    /// API group of the object.
    pub group: String,
    /// Kind or resource of the object.
    pub kind: String,
    /// UID of the object.
    pub uid: String,
    /// Causes, such as the errors of single fields.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub causes: Vec<StatusCause>,
    /// Seconds after which the client can retry. 0 if unset.
    #[serde(skip_serializing_if = "is_zero")]
    pub retry_after_seconds: u32,
}

/// Cause of a failure.
#[serde_with::apply(String => #[serde(skip_serializing_if = "String::is_empty")])]
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct StatusCause {
    /// Machine-readable reason.
    pub reason: String,
    /// Human-readable message.
    pub message: String,
    /// Path of the invalid field.
    pub field: String,
}

/// Group and plural of a resource, for error messages.
#[derive(Clone, Copy, Debug, derive_more::Display)]
#[display("{resource}{}{group}", if group.is_empty() { "" } else { "." })]
pub struct GroupResource<'a> {
    /// API group.
    pub group: &'a str,
    /// Plural name.
    pub resource: &'a str,
}

impl<'a> From<&'a Resource> for GroupResource<'a> {
    fn from(resource: &'a Resource) -> Self {
        Self {
            group: &resource.group,
            resource: &resource.plural,
        }
    }
}

/// Message for a write that is based on an old resourceVersion.
pub const MODIFIED: &str =
    "the object has been modified; please apply your changes to the latest version and try again";

/// Message for a continue token whose revision has been compacted.
pub const CONTINUE_EXPIRED: &str = "The provided continue parameter is too old to display a consistent list result. You can start a new list without the continue parameter, or use the continue token in this response to retrieve the remainder of the results. Continuing with the provided token results in an inconsistent list.";

// === impl Status ===

impl Status {
    fn new(code: u16, reason: &'static str, message: impl Into<String>) -> Self {
        Self {
            code,
            reason,
            message: message.into(),
            details: None,
        }
    }

    fn with_details(mut self, resource: GroupResource<'_>, name: &str) -> Self {
        let details = self.details.get_or_insert_default();
        details.name = name.to_owned();
        details.group = resource.group.to_owned();
        details.kind = resource.resource.to_owned();
        self
    }

    /// Sets `retryAfterSeconds`.
    pub fn retry_after(mut self, seconds: u32) -> Self {
        self.details.get_or_insert_default().retry_after_seconds = seconds;
        self
    }

    /// Adds a cause.
    pub fn with_cause(mut self, reason: &str, message: impl Into<String>, field: &str) -> Self {
        self.details
            .get_or_insert_default()
            .causes
            .push(StatusCause {
                reason: reason.to_owned(),
                message: message.into(),
                field: field.to_owned(),
            });
        self
    }

    /// 200: the object was deleted.
    pub fn deleted<'a>(resource: impl Into<GroupResource<'a>>, name: &str, uid: &str) -> Self {
        let mut status = Self::new(200, "", "").with_details(resource.into(), name);
        status.details.get_or_insert_default().uid = uid.to_owned();
        status
    }

    /// 200 or 201 without details.
    pub fn success(code: u16) -> Self {
        Self::new(code, "", "")
    }

    /// 404: the object does not exist.
    pub fn not_found<'a>(resource: impl Into<GroupResource<'a>>, name: &str) -> Self {
        let resource = resource.into();
        Self::new(404, "NotFound", format!("{resource} \"{name}\" not found"))
            .with_details(resource, name)
    }

    /// 404: the URL path does not exist.
    pub fn no_such_path() -> Self {
        let mut status = Self::new(
            404,
            "NotFound",
            "the server could not find the requested resource",
        );
        status.details = Some(Box::default());
        status
    }

    /// 409: an object with this name exists.
    pub fn already_exists<'a>(resource: impl Into<GroupResource<'a>>, name: &str) -> Self {
        let resource = resource.into();
        Self::new(
            409,
            "AlreadyExists",
            format!("{resource} \"{name}\" already exists"),
        )
        .with_details(resource, name)
    }

    /// 409: no unused name was found for `generateName`.
    pub fn no_unique_name<'a>(resource: impl Into<GroupResource<'a>>, name: &str) -> Self {
        let mut status = Self::already_exists(resource, name).retry_after(1);
        status
            .message
            .push_str(", the server was not able to generate a unique name for the object");
        status
    }

    /// 409: the request conflicts with the current state of the object.
    pub fn conflict<'a>(
        resource: impl Into<GroupResource<'a>>,
        name: &str,
        detail: impl fmt::Display,
    ) -> Self {
        let resource = resource.into();
        let message = format!("Operation cannot be fulfilled on {resource} \"{name}\": {detail}");
        Self::new(409, "Conflict", message).with_details(resource, name)
    }

    /// 409: other managers own fields of an applied configuration.
    pub fn apply_conflict(message: impl Into<String>) -> Self {
        Self::new(409, "Conflict", message)
    }

    /// 422: the object has invalid fields.
    pub fn invalid(group: &str, kind: &str, name: &str, errors: &[FieldError]) -> Self {
        let qualified = if group.is_empty() {
            kind.to_owned()
        } else {
            format!("{kind}.{group}")
        };
        let mut message = format!("{qualified} \"{name}\" is invalid");
        let mut unique: Vec<String> = Vec::new();
        for text in errors.iter().map(ToString::to_string) {
            if !unique.contains(&text) {
                unique.push(text);
            }
        }
        match unique.as_slice() {
            [] => {}
            [only] => message.push_str(&format!(": {only}")),
            several => message.push_str(&format!(": [{}]", several.join(", "))),
        }
        let status = Self::new(422, "Invalid", message).with_details(
            GroupResource {
                group,
                resource: kind,
            },
            name,
        );
        errors.iter().fold(status, |status, error| {
            status.with_cause(error.kind.reason(), error.body(), &error.path)
        })
    }

    /// 400: the request is malformed.
    pub fn bad_request(message: impl Into<String>) -> Self {
        Self::new(400, "BadRequest", message)
    }

    /// 400: the body cannot be decoded as its kind.
    pub fn cannot_decode(kind: &str, version: &str, detail: impl fmt::Display) -> Self {
        let message =
            format!("{kind} in version {version:?} cannot be handled as a {kind}: {detail}");
        Self::bad_request(message)
    }

    /// 401: the credentials are missing or invalid.
    pub fn unauthorized() -> Self {
        Self::new(401, "Unauthorized", "Unauthorized")
    }

    /// 403: the request is not allowed.
    pub fn forbidden<'a>(
        resource: impl Into<GroupResource<'a>>,
        name: &str,
        detail: impl fmt::Display,
    ) -> Self {
        let resource = resource.into();
        let message = match (resource.resource, name) {
            ("", _) => format!("forbidden: {detail}"),
            (_, "") => format!("{resource} is forbidden: {detail}"),
            (_, name) => format!("{resource} \"{name}\" is forbidden: {detail}"),
        };
        Self::new(403, "Forbidden", message).with_details(resource, name)
    }

    /// 410: the requested resourceVersion has been compacted.
    pub fn expired(message: impl Into<String>) -> Self {
        Self::new(410, "Expired", message)
    }

    /// 410: the resourceVersion of a watch has been compacted.
    pub fn too_old_resource_version(requested: u64, oldest: u64) -> Self {
        Self::expired(format!("too old resource version: {requested} ({oldest})"))
    }

    /// 504: this server has not reached the requested resourceVersion yet.
    pub fn too_large_resource_version(requested: u64, current: u64) -> Self {
        Self::timeout(
            format!("Too large resource version: {requested}, current: {current}"),
            1,
        )
        .with_cause("ResourceVersionTooLarge", "Too large resource version", "")
    }

    /// 405: the resource does not support this verb.
    pub fn method_not_allowed<'a>(resource: impl Into<GroupResource<'a>>, verb: &str) -> Self {
        let resource = resource.into();
        let message = format!("{verb} is not supported on resources of kind \"{resource}\"");
        Self::new(405, "MethodNotAllowed", message).with_details(resource, "")
    }

    /// 405: the path does not support this HTTP method.
    pub fn method_not_allowed_here() -> Self {
        let message = "the server does not allow this method on the requested resource";
        Self::new(405, "MethodNotAllowed", message)
    }

    /// 415: the server does not support the media type of the body.
    pub fn unsupported_media_type(accepted: &[&str]) -> Self {
        let accepted = accepted.join(", ");
        let message =
            "the body of the request was in an unknown format - accepted media types include";
        Self::new(
            415,
            "UnsupportedMediaType",
            format!("{message}: {accepted}"),
        )
    }

    /// 413: the body is too large.
    pub fn too_large(limit: usize) -> Self {
        Self::new(
            413,
            "RequestEntityTooLarge",
            format!("Request entity too large: limit is {limit}"),
        )
    }

    /// 504: the request timed out.
    pub fn timeout(message: impl fmt::Display, retry_after_seconds: u32) -> Self {
        Self::new(504, "Timeout", format!("Timeout: {message}")).retry_after(retry_after_seconds)
    }

    /// 429: the client sent too many requests.
    pub fn too_many_requests(message: impl Into<String>, retry_after_seconds: u32) -> Self {
        Self::new(429, "TooManyRequests", message).retry_after(retry_after_seconds)
    }

    /// 422: the request is well-formed, but cannot be processed.
    pub fn unprocessable(message: impl Into<String>) -> Self {
        Self::new(
            422,
            "Invalid",
            "the server rejected our request due to an error in our request",
        )
        .with_cause("UnexpectedServerResponse", message, "")
    }

    /// 500: an error for which Kubernetes sets no reason.
    pub fn unknown_reason(message: impl Into<String>) -> Self {
        Self::new(500, "", message)
    }

    /// 503: the server is temporarily unavailable.
    pub fn unavailable(message: impl Into<String>) -> Self {
        Self::new(503, "ServiceUnavailable", message)
    }

    /// 500: internal error of the server.
    pub fn internal(error: impl fmt::Display) -> Self {
        let error = error.to_string();
        Self::new(
            500,
            "InternalError",
            format!("Internal error occurred: {error}"),
        )
        .with_cause("", error, "")
    }

    /// Whether this is a successful response.
    pub fn is_success(&self) -> bool {
        self.code < 400
    }

    /// Returns the `Status` object.
    pub fn to_json(&self) -> Value {
        let mut object = json!({
            "kind": "Status",
            "apiVersion": "v1",
            "metadata": {},
            "status": if self.is_success() { "Success" } else { "Failure" },
        });
        if let Value::Object(map) = &mut object {
            insert_text(map, "message", &self.message);
            insert_text(map, "reason", self.reason);
            if let Some(details) = &self.details {
                map.insert("details".to_owned(), json!(details));
            }
            if !self.is_success() {
                map.insert("code".to_owned(), self.code.into());
            }
        }
        object
    }
}

fn is_zero(seconds: &u32) -> bool {
    *seconds == 0
}

fn insert_text(map: &mut Map<String, Value>, key: &str, text: &str) {
    if !text.is_empty() {
        map.insert(key.to_owned(), text.into());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::registry::ResourceRegistry;

    #[test]
    fn failures_match_kubernetes() {
        let deployments = ResourceRegistry::builtin()
            .resource("apps", "v1", "deployments")
            .expect("deployments");
        let status = Status::not_found(deployments, "web");
        assert_eq!(
            status.to_json(),
            json!({"kind": "Status", "apiVersion": "v1", "metadata": {}, "status": "Failure",
                "message": "deployments.apps \"web\" not found", "reason": "NotFound",
                "details": {"name": "web", "group": "apps", "kind": "deployments"}, "code": 404})
        );
        let error = FieldError::required("spec.selector", "");
        let status = Status::invalid("apps", "Deployment", "web", &[error]);
        assert_eq!(
            status.message,
            "Deployment.apps \"web\" is invalid: spec.selector: Required value"
        );
        assert_eq!(
            status.to_json()["details"]["causes"][0]["field"],
            "spec.selector"
        );
    }

    #[test]
    fn deletion_is_success_with_details() {
        let pods = ResourceRegistry::builtin()
            .resource("", "v1", "pods")
            .expect("pods");
        let status = Status::deleted(pods, "a", "u1").to_json();
        assert_eq!(
            (&status["status"], &status["details"]["uid"]),
            (&json!("Success"), &json!("u1"))
        );
        assert!(status.get("code").is_none());
    }
}
