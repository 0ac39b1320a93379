//! Conversion of the core's responses to HTTP.

use api::status::Status;
use apiserver_core::Response as CoreResponse;
use apiserver_core::errors::ApiError;
use http::{HeaderMap, HeaderName, HeaderValue, Response, StatusCode, header};
use store::CommitError;

use crate::response_body::ServerBody;

/// Conversion to an HTTP response.
pub(crate) trait IntoHttp {
    /// Returns the HTTP response.
    fn into_http(self) -> Response<ServerBody>;
}

impl IntoHttp for CoreResponse {
    fn into_http(self) -> Response<ServerBody> {
        let mut response = Response::new(self.body.into());
        *response.status_mut() = self.status;

        let headers = response.headers_mut();
        headers.insert(
            header::CONTENT_TYPE,
            HeaderValue::from_static(self.content_type),
        );
        headers.insert(
            header::CACHE_CONTROL,
            const { HeaderValue::from_static("no-cache, private") },
        );
        for (name, value) in self.headers {
            headers.append(name, value);
        }
        response
    }
}

/// Returns the response for a transaction that failed.
pub(crate) fn commit_failure(error: &CommitError) -> ApiError {
    match error {
        CommitError::Unknown => Box::new(CoreResponse::failure(
            StatusCode::GATEWAY_TIMEOUT,
            "Timeout",
            "request timed out and may have been applied; check the object before retrying",
        )),
        CommitError::TooLarge { limit, .. } => Status::too_large(*limit).into(),
        CommitError::DiskFull | CommitError::NotLeader { .. } | CommitError::Closed => {
            Box::new(CoreResponse::failure(
                StatusCode::SERVICE_UNAVAILABLE,
                "ServiceUnavailable",
                &error.to_string(),
            ))
        }
    }
}

/// Returns a response with a `Status` object that describes a failure.
pub(crate) fn failure(status: StatusCode, reason: &str, message: &str) -> Response<ServerBody> {
    CoreResponse::failure(status, reason, message).into_http()
}

/// Whether a comma-separated header contains `value`, ignoring case.
pub(crate) fn header_has(headers: &HeaderMap, name: HeaderName, value: &str) -> bool {
    headers
        .get_all(name)
        .iter()
        .filter_map(|text| text.to_str().ok())
        .flat_map(|text| text.split(','))
        .any(|item| item.trim().eq_ignore_ascii_case(value))
}
