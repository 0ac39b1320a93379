//! Error responses: the `Status` for a request that fails.

use api::status::Status;
use http::StatusCode;

use crate::response::Response;

/// Response to a rejected request.
pub type ApiError = Box<Response>;

impl From<Status> for ApiError {
    fn from(status: Status) -> ApiError {
        Box::new(response(&status))
    }
}

/// Returns a response with this status.
pub fn response(status: &Status) -> Response {
    let code = StatusCode::from_u16(status.code).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    let mut response = Response::document(code, &status.to_json());
    if let Some(details) = &status.details
        && details.retry_after_seconds > 0
    {
        let seconds = details.retry_after_seconds.into();
        response.headers.push((http::header::RETRY_AFTER, seconds));
    }
    response
}

/// 400 with a message.
pub fn bad_request(message: &str) -> ApiError {
    Status::bad_request(message).into()
}

/// 404: the path does not exist.
pub fn no_such_path() -> ApiError {
    Status::no_such_path().into()
}

/// 406: none of the accepted media types is available.
pub fn not_acceptable(offered: &str) -> ApiError {
    let message = format!("only the following media types are accepted: {offered}");
    Box::new(Response::failure(
        StatusCode::NOT_ACCEPTABLE,
        "NotAcceptable",
        &message,
    ))
}

/// 409 with a message.
pub fn conflict(message: &str) -> ApiError {
    Box::new(Response::failure(StatusCode::CONFLICT, "Conflict", message))
}

/// 409: the writer was elected by a Lease that has another holder now.
pub fn stale_leader(lease: &str) -> ApiError {
    conflict(&format!(
        "Lease {lease} has a new holder; writes of the former leader are rejected"
    ))
}

/// 503: the server does not have the current cluster state yet.
pub fn starting() -> ApiError {
    Status::unavailable("the server is starting: waiting for a quorum").into()
}

/// 503: the server is stopping.
pub fn stopping() -> ApiError {
    Status::unavailable("the server is stopping").into()
}

/// 500: an unexpected error.
pub fn internal(message: &str) -> ApiError {
    Status::internal(message).into()
}
