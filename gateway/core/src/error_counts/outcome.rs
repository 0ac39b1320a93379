//! Decides which requests count as successes or errors of a release.
//!
//! A failure that a client can cause at will must not trigger a rollback. Such a request does not
//! count at all, and the functions here return `None` for it.

use http::{HeaderMap, Response, StatusCode};

use crate::message::{BrokenRoute, Failure};

/// Result of a request that counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The backend has responded without a server error.
    Success,
    /// The backend or the route has failed.
    Error,
}

impl Outcome {
    /// Returns the outcome for the head of a backend's response.
    pub fn of_backend<B>(response: &Response<B>) -> Option<Outcome> {
        match response.status() {
            // A client can cause these by choosing the method or the HTTP version, or by exceeding
            // a limit.
            StatusCode::NOT_IMPLEMENTED
            | StatusCode::HTTP_VERSION_NOT_SUPPORTED
            | StatusCode::TOO_MANY_REQUESTS => None,
            status if status.is_server_error() || has_grpc_error(response.headers()) => {
                Some(Outcome::Error)
            }
            _ => Some(Outcome::Success),
        }
    }

    /// Returns the outcome for the response of a filter, such as a redirect or the refusal of a
    /// rate limit.
    pub fn of_filter<B>(response: &Response<B>) -> Option<Outcome> {
        if response.extensions().get::<BrokenRoute>().is_some() {
            Some(Outcome::Error)
        } else {
            None
        }
    }

    /// Returns the outcome for a failure. The caller must leave out failures that occurred while
    /// the gateway waited for the client.
    pub fn of_failure(failure: Failure) -> Option<Outcome> {
        match failure {
            Failure::InvalidRoute
            | Failure::InvalidResponse
            | Failure::NoEndpoints
            | Failure::NotStarted
            | Failure::BackendUnavailable
            | Failure::Timeout
            | Failure::AuthUnavailable(_) => Some(Outcome::Error),
            _ => None,
        }
    }
}

/// Whether headers or trailers have the gRPC status UNKNOWN, INTERNAL, UNAVAILABLE or DATA_LOSS.
/// The client chooses the deadline and the method, so DEADLINE_EXCEEDED and UNIMPLEMENTED are no
/// errors.
pub fn has_grpc_error(headers: &HeaderMap) -> bool {
    headers
        .get("grpc-status")
        .is_some_and(|status| matches!(status.as_bytes(), b"2" | b"13" | b"14" | b"15"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_failures_of_the_server_are_errors() {
        let success = Some(Outcome::Success);
        let error = Some(Outcome::Error);
        for (status, grpc, expected) in [
            (200, "0", success),
            (404, "0", success),
            (500, "0", error),
            (501, "0", None),
            (429, "0", None),
            (200, "13", error),
            (200, "4", success),
        ] {
            let response = Response::builder()
                .status(status)
                .header("grpc-status", grpc)
                .body(())
                .unwrap();
            assert_eq!(Outcome::of_backend(&response), expected, "{status} {grpc}");
        }
        assert_eq!(
            [Failure::NoEndpoints, Failure::NotStarted].map(Outcome::of_failure),
            [error; 2]
        );
        for failure in [
            Failure::TooManyPasswords,
            Failure::BodyTimeout,
            Failure::Loop,
            Failure::Connect,
        ] {
            assert_eq!(Outcome::of_failure(failure), None, "{failure}");
        }
    }
}
