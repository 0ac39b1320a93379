//! Waits for a condition by repeating an attempt.

use std::time::Duration;

use anyhow::{Result, anyhow};

const INTERVAL: Duration = Duration::from_millis(50);

/// Calls `attempt` until it succeeds. After `timeout`, returns its last error.
pub async fn within<T>(
    timeout: Duration,
    mut attempt: impl AsyncFnMut() -> Result<T>,
) -> Result<T> {
    let mut last = anyhow!("no response");
    let attempts = async {
        loop {
            match attempt().await {
                Ok(value) => return value,
                Err(error) => last = error,
            }
            tokio::time::sleep(INTERVAL).await;
        }
    };
    let result = tokio::time::timeout(timeout, attempts).await;
    result.map_err(|_| last.context(format!("no success within {} s", timeout.as_secs())))
}
