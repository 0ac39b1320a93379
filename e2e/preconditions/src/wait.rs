//! Waits of asynchronous tests. Each fails the test after the [`default_timeout`].

use std::time::Duration;

use crate::timeouts::default_timeout;

const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Returns the output of a future. `what` names it in the message.
///
/// # Panics
/// After the timeout.
#[allow(clippy::panic, reason = "fails the test that calls it")]
pub async fn in_time<T>(what: &str, future: impl Future<Output = T>) -> T {
    let timeout = default_timeout();
    match tokio::time::timeout(timeout, future).await {
        Ok(output) => output,
        Err(_) => panic!("{what}: timed out after {} s", timeout.as_secs()),
    }
}

/// Polls a condition until it holds. `what` names it in the message.
///
/// # Panics
/// After the timeout.
pub async fn until(what: &str, mut condition: impl AsyncFnMut() -> bool) {
    let polling = async {
        while !condition().await {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    in_time(what, polling).await;
}
