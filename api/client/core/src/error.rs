//! Errors of API requests.

use std::error::Error as Cause;

use http::StatusCode;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Status;

type BoxError = Box<dyn Cause + Send + Sync>;

/// Error of an API request.
#[derive(Debug, thiserror::Error)]
pub enum ClientError {
    /// The API server rejected the request.
    #[error("{}", plain_text(&message(.0)))]
    Status(Box<Status>),
    /// The request or its response was lost. It is unknown whether a write was applied.
    #[error("request failed: {}", cause(.0))]
    Transport(BoxError),
    /// The response has an unexpected format.
    #[error("invalid response from the API server")]
    Decode(#[source] serde_json::Error),
    /// The object cannot be serialized, or a name cannot be used in a URL.
    #[error("invalid request: {0}")]
    Request(#[source] BoxError),
}

// === impl ClientError ===

impl ClientError {
    /// Returns the HTTP status code, if the API server responded.
    pub fn code(&self) -> Option<u16> {
        u16::try_from(self.status()?.code?).ok()
    }

    /// Returns the machine-readable reason, if the API server sent one.
    pub fn reason(&self) -> Option<&str> {
        self.status()?.reason.as_deref()
    }

    /// Returns the complete `Status`, if the API server sent one.
    pub fn status(&self) -> Option<&Status> {
        match self {
            Self::Status(status) => Some(status),
            _ => None,
        }
    }

    /// Whether the `Status` has a cause with this reason.
    pub fn has_cause(&self, reason: &str) -> bool {
        let causes = self
            .status()
            .and_then(|status| status.details.as_ref()?.causes.as_deref());
        causes
            .unwrap_or_default()
            .iter()
            .any(|cause| cause.reason.as_deref() == Some(reason))
    }

    /// Whether the object does not exist.
    pub fn is_not_found(&self) -> bool {
        self.code() == Some(404)
    }

    /// Whether a precondition failed.
    pub fn is_conflict(&self) -> bool {
        self.code() == Some(409) && self.reason() != Some("AlreadyExists")
    }

    /// Whether an object with this name already exists.
    pub fn is_already_exists(&self) -> bool {
        self.reason() == Some("AlreadyExists")
    }

    /// Whether the requested resource version is too old.
    pub fn is_expired(&self) -> bool {
        self.code() == Some(410) || matches!(self.reason(), Some("Expired" | "Gone"))
    }

    /// Whether the same request may succeed later, because the server was overloaded or unreachable.
    pub fn is_transient(&self) -> bool {
        match self {
            Self::Status(_) => matches!(self.code(), Some(429 | 500..=599)),
            Self::Transport(_) => true,
            Self::Decode(_) | Self::Request(_) => false,
        }
    }

    /// Whether the outcome of a write is unknown: it may have been applied, or may still be.
    pub fn is_outcome_unknown(&self) -> bool {
        matches!(self, Self::Transport(_)) || self.code() == Some(504)
    }

    /// Returns the error for a lost request or response.
    pub fn transport(source: impl Into<BoxError>) -> Self {
        Self::Transport(source.into())
    }

    /// Returns the error for an invalid request.
    pub fn request(source: impl Into<BoxError>) -> Self {
        Self::Request(source.into())
    }

    /// Returns the error for a response with this status code and body.
    pub fn from_response(code: StatusCode, body: &[u8]) -> Self {
        // Error ignored: proxies answer with other bodies, whose text becomes the message.
        let status = serde_json::from_slice::<Status>(body)
            .ok()
            .filter(|status| status.code.is_some() || status.message.is_some())
            .unwrap_or_else(|| {
                let text =
                    String::from_utf8_lossy(body.get(..body.len().min(1024)).unwrap_or_default());
                let text = text.trim();
                let message = if text.is_empty() {
                    format!("server returned HTTP {code}")
                } else {
                    format!("server returned HTTP {code}: {text}")
                };
                Status {
                    status: Some("Failure".to_owned()),
                    message: Some(message),
                    ..Status::default()
                }
            });
        let code = status.code.unwrap_or_else(|| i32::from(code.as_u16()));
        Self::Status(Box::new(Status {
            code: Some(code),
            ..status
        }))
    }
}

/// Returns the innermost cause. The errors around it repeat its text.
fn cause(error: &BoxError) -> String {
    let mut cause: &(dyn Cause + 'static) = error.as_ref();
    while let Some(inner) = cause.source() {
        cause = inner;
    }
    plain_text(&cause.to_string())
}

/// Replaces the text of rustls for a lost connection, which has a link for programmers. Servers also pass it on.
pub fn plain_text(text: &str) -> String {
    const START: &str = "peer closed connection without sending TLS close_notify";
    let Some((before, after)) = text.split_once(START) else {
        return text.to_owned();
    };
    let after = match after.strip_prefix(": https://") {
        Some(link) => link.trim_start_matches(|c: char| !c.is_whitespace()),
        None => after,
    };
    format!("{before}the connection was closed unexpectedly{after}")
}

fn message(status: &Status) -> String {
    match (&status.message, &status.reason) {
        (Some(message), _) if !message.is_empty() => message.clone(),
        (_, Some(reason)) => reason.clone(),
        _ => format!("server returned HTTP {}", status.code.unwrap_or_default()),
    }
}

/// Returns the result of a request, or `None` if its object does not exist.
///
/// # Errors
/// Any other error of the request.
pub fn unless_missing<T>(result: Result<T, ClientError>) -> Result<Option<T>, ClientError> {
    match result {
        Err(error) if error.is_not_found() => Ok(None),
        result => result.map(Some),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn responses_are_converted_to_errors() {
        let conflict = br#"{"kind":"Status","apiVersion":"v1","status":"Failure","reason":"Conflict","message":"m","code":409}"#;
        let error = ClientError::from_response(StatusCode::CONFLICT, conflict);
        assert!(error.is_conflict() && !error.is_already_exists() && !error.is_transient());
        assert_eq!(error.to_string(), "m");
        let plain = ClientError::from_response(StatusCode::BAD_GATEWAY, b" upstream is down\n");
        assert_eq!(
            plain.to_string(),
            "server returned HTTP 502 Bad Gateway: upstream is down"
        );
        assert!(plain.is_transient());
        assert_eq!(plain.code(), Some(502));
        let expired = ClientError::from_response(StatusCode::GONE, b"");
        assert!(expired.is_expired());
    }

    #[test]
    fn message_contains_the_cause_once() {
        #[derive(Debug, thiserror::Error)]
        #[error("connecting: {0}")]
        struct Outer(#[source] std::io::Error);
        let error = ClientError::transport(Outer(std::io::Error::other("no route to host")));
        assert_eq!(error.to_string(), "request failed: no route to host");
    }
}
