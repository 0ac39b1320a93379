//! Last failure to reach an endpoint, for `orlop why`.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use gateway_core::error_counts::failures::GatewayError;
use parking_lot::Mutex;

/// Seconds after which a failure is no longer reported.
const MAX_AGE_SECONDS: u64 = 600;
/// Maximum length of a message, in characters.
const MAX_MESSAGE_CHARS: usize = 200;

/// Outcome of the last attempt to reach one endpoint. Recording a success takes no lock.
#[derive(Default)]
pub(crate) struct LastError {
    has_failed: AtomicBool,
    error: Mutex<Option<(Instant, String)>>,
}

impl LastError {
    /// Records a failure.
    pub(crate) fn set(&self, message: &str) {
        // Never wait: if the lock is held, another error is being recorded, or the last error is
        // being read.
        if let Some(mut error) = self.error.try_lock() {
            *error = Some((
                Instant::now(),
                message.chars().take(MAX_MESSAGE_CHARS).collect(),
            ));
            self.has_failed.store(true, Ordering::Relaxed);
        }
    }

    /// Records a success.
    pub(crate) fn clear(&self) {
        // Writing each time would move the cache line between the workers.
        if self.has_failed.load(Ordering::Relaxed) {
            self.has_failed.store(false, Ordering::Relaxed);
        }
    }

    /// Returns the failure, if it is recent and no success has followed.
    pub(crate) fn get(&self, service: &str, backend: SocketAddr) -> Option<GatewayError> {
        if !self.has_failed.load(Ordering::Relaxed) {
            return None;
        }

        let (failed_at, message) = self.error.lock().clone()?;
        let age_seconds = failed_at.elapsed().as_secs();
        if age_seconds >= MAX_AGE_SECONDS {
            return None;
        }

        Some(GatewayError {
            service: service.to_owned(),
            // The server that collects the errors fills in the node.
            node: String::new(),
            backend: backend.to_string(),
            message,
            age_seconds,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failure_is_bounded_and_ends_with_a_success() {
        let last = LastError::default();
        let backend = SocketAddr::from(([10, 244, 0, 2], 80));
        last.set(&"é".repeat(1000));
        assert_eq!(
            last.get("web", backend).unwrap().message.chars().count(),
            MAX_MESSAGE_CHARS
        );
        last.clear();
        assert_eq!(last.get("web", backend), None);
    }
}
