//! Last failure to reach an endpoint, for `orlop why`.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Instant;

use http::StatusCode;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

/// Seconds after which a failure is no longer reported.
const MAX_AGE_SECONDS: u64 = 600;
/// Maximum length of a message, in characters.
const MAX_MESSAGE_CHARS: usize = 200;
/// Number of consecutive responses with a status of 5xx from which an endpoint counts as failing.
const SERVER_ERROR_THRESHOLD: u64 = 10;

/// Failure of the last attempt to reach an endpoint.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackendError {
    /// Address of the endpoint.
    pub backend: SocketAddr,
    /// Message of the error.
    pub message: String,
    /// Seconds since then.
    pub age_seconds: u64,
}

/// Outcome of the last attempt to reach one endpoint. Recording a success takes no lock.
#[derive(Default)]
pub(crate) struct LastError {
    has_failed: AtomicBool,
    consecutive_server_errors: AtomicU64,
    error: Mutex<Option<(Instant, String)>>,
}

impl LastError {
    /// Records a failure.
    pub(crate) fn set(&self, message: &str) {
        // Never wait: if the lock is held, another error is being recorded, or the last one is being read.
        if let Some(mut error) = self.error.try_lock() {
            *error = Some((Instant::now(), message.chars().take(MAX_MESSAGE_CHARS).collect()));
            self.has_failed.store(true, Ordering::Relaxed);
        }
    }

    /// Records a response, which is a success unless the endpoint keeps answering with 5xx.
    pub(crate) fn record_response(&self, status: StatusCode) {
        let errors = &self.consecutive_server_errors;
        if status.is_server_error() {
            let count = errors.fetch_add(1, Ordering::Relaxed) + 1;
            if count >= SERVER_ERROR_THRESHOLD {
                return self.set(&format!(
                    "{count} consecutive server errors, the last with status {}",
                    status.as_u16()
                ));
            }
        } else if errors.load(Ordering::Relaxed) > 0 {
            errors.store(0, Ordering::Relaxed);
        }
        self.clear();
    }

    /// Records a success.
    pub(crate) fn clear(&self) {
        // Writing each time would move the cache line between the workers.
        if self.has_failed.load(Ordering::Relaxed) {
            self.has_failed.store(false, Ordering::Relaxed);
        }
    }

    /// Returns the failure, if it is recent and no success has followed.
    pub(crate) fn get(&self, backend: SocketAddr) -> Option<BackendError> {
        if !self.has_failed.load(Ordering::Relaxed) {
            return None;
        }
        let (at, message) = self.error.lock().clone()?;
        let age_seconds = at.elapsed().as_secs();
        (age_seconds < MAX_AGE_SECONDS).then_some(BackendError { backend, message, age_seconds })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_consecutive_server_errors_are_a_failure() {
        let last = LastError::default();
        let backend = SocketAddr::from(([10, 244, 0, 2], 80));
        let fails_after = |count, status| {
            (0..count).for_each(|_| last.record_response(status));
            last.get(backend).is_some()
        };
        assert!(!fails_after(9, StatusCode::BAD_GATEWAY) && fails_after(1, StatusCode::BAD_GATEWAY));
        assert!(!fails_after(1, StatusCode::NOT_FOUND) && !fails_after(9, StatusCode::BAD_GATEWAY));
    }

    #[test]
    fn failure_is_bounded_and_ends_with_a_success() {
        let last = LastError::default();
        let backend = SocketAddr::from(([10, 244, 0, 2], 80));
        last.set(&"é".repeat(1000));
        assert_eq!(last.get(backend).unwrap().message.chars().count(), MAX_MESSAGE_CHARS);
        last.clear();
        assert_eq!(last.get(backend), None);
    }
}
