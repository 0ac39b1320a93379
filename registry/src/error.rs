//! Errors in the format of the distribution API.

use axum::body::Body;
use axum::response::IntoResponse;
use http::{HeaderValue, Response, StatusCode, header};
use oci::manifest::ManifestError;
use oci::{DigestError, NameError};
use registry_core::repository::ChangeError;
use serde_json::json;

/// Why a request to the registry has failed.
#[derive(Debug, Clone, thiserror::Error)]
#[error("{message}")]
pub struct Error {
    /// The HTTP status.
    pub status: StatusCode,
    /// The code of the distribution specification, such as `BLOB_UNKNOWN`.
    pub code: &'static str,
    /// What failed, why, and what to do.
    pub message: String,
}

impl Error {
    /// Returns an error with these fields.
    pub fn new(status: StatusCode, code: &'static str, message: impl Into<String>) -> Self {
        Self {
            status,
            code,
            message: message.into(),
        }
    }

    pub(crate) fn invalid(code: &'static str, message: impl Into<String>) -> Self {
        Self::new(StatusCode::BAD_REQUEST, code, message)
    }

    pub(crate) fn not_found(code: &'static str, message: impl Into<String>) -> Self {
        Self::new(StatusCode::NOT_FOUND, code, message)
    }

    pub(crate) fn denied(message: impl Into<String>) -> Self {
        Self::new(StatusCode::FORBIDDEN, "DENIED", message)
    }

    /// Returns an error after which the client may try again.
    pub(crate) fn unavailable(message: impl Into<String>) -> Self {
        Self::new(StatusCode::SERVICE_UNAVAILABLE, "UNAVAILABLE", message)
    }

    pub(crate) fn is_not_found(&self) -> bool {
        self.status == StatusCode::NOT_FOUND
    }

    /// Returns the response with the error as JSON.
    pub fn into_response(self) -> Response<Body> {
        let body = json!({"errors": [{"code": self.code, "message": self.message}]}).to_string();
        let mut response = (
            self.status,
            [(header::CONTENT_TYPE, "application/json")],
            body,
        )
            .into_response();
        if matches!(
            self.status,
            StatusCode::TOO_MANY_REQUESTS | StatusCode::SERVICE_UNAVAILABLE
        ) {
            response
                .headers_mut()
                .insert(header::RETRY_AFTER, HeaderValue::from_static("1"));
        }
        response
    }
}

impl IntoResponse for Error {
    fn into_response(self) -> Response<Body> {
        tracing::debug!(status = %self.status, "registry request failed: {self}");
        Self::into_response(self)
    }
}

impl From<http::Error> for Error {
    fn from(error: http::Error) -> Self {
        Self::new(
            StatusCode::INTERNAL_SERVER_ERROR,
            "UNKNOWN",
            format!("cannot encode an HTTP message: {error}"),
        )
    }
}

impl From<DigestError> for Error {
    fn from(error: DigestError) -> Self {
        Self::invalid("DIGEST_INVALID", error.to_string())
    }
}

impl From<NameError> for Error {
    fn from(error: NameError) -> Self {
        match error {
            NameError::Digest(error) => error.into(),
            NameError::Tag(_) => Self::invalid("MANIFEST_INVALID", error.to_string()),
            _ => Self::invalid("NAME_INVALID", error.to_string()),
        }
    }
}

impl From<ManifestError> for Error {
    fn from(error: ManifestError) -> Self {
        let is_too_large = error == ManifestError::TooLarge;
        let status = if is_too_large {
            StatusCode::PAYLOAD_TOO_LARGE
        } else {
            StatusCode::BAD_REQUEST
        };
        Self::new(status, "MANIFEST_INVALID", error.to_string())
    }
}

impl From<ChangeError> for Error {
    fn from(error: ChangeError) -> Self {
        let (status, code) = match error {
            ChangeError::MissingReference(_) => (StatusCode::BAD_REQUEST, "MANIFEST_BLOB_UNKNOWN"),
            ChangeError::WrongSize { .. } => (StatusCode::BAD_REQUEST, "MANIFEST_INVALID"),
            ChangeError::UnknownManifest(_) => (StatusCode::NOT_FOUND, "MANIFEST_UNKNOWN"),
            ChangeError::UnknownBlob(_) => (StatusCode::NOT_FOUND, "BLOB_UNKNOWN"),
            ChangeError::InUse { .. } => (StatusCode::CONFLICT, "DENIED"),
            ChangeError::Full => (StatusCode::FORBIDDEN, "DENIED"),
        };
        Self::new(status, code, error.to_string())
    }
}
