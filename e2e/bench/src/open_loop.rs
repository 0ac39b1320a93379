//! Open-loop load generator: requests are sent on a schedule, whether or not earlier ones have a response.
//!
//! Latency counts from the scheduled time. A stall of the server therefore affects all requests that were due in it.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::load::{REQUEST_TIMEOUT, Request};
use crate::target::{Connection, Target};

/// Maximum number of connections. The time that a request waits for one is part of its latency.
const MAX_CONNECTIONS: usize = 64;

/// Results of one run.
#[derive(Debug, Default)]
pub struct Outcome {
    /// Sorted latencies of all requests, including the failed ones.
    pub latencies: Vec<Duration>,
    /// Errors of the failed requests.
    pub failures: Vec<anyhow::Error>,
}

struct Pool {
    target: Target,
    idle: Mutex<Vec<Connection>>,
    permits: Semaphore,
}

impl Pool {
    async fn send(&self, request: &Request, number: u64) -> Result<()> {
        let _permit = self.permits.acquire().await?;
        let idle = self
            .idle
            .lock()
            .pop()
            .filter(|connection| !connection.is_closed());
        let mut connection = match idle {
            Some(connection) => connection,
            None => self.target.connect().await?,
        };
        let (method, path, body) = request(number);
        connection.send(&method, &path, body).await?;
        self.idle.lock().push(connection);
        Ok(())
    }
}

/// Sends `count` requests, evenly spread over `duration`, and waits for all responses.
pub async fn run(target: &Target, count: u64, duration: Duration, request: Request) -> Outcome {
    let permits = Semaphore::new(MAX_CONNECTIONS);
    let pool = Arc::new(Pool {
        target: target.clone(),
        idle: Mutex::default(),
        permits,
    });
    on_schedule(count, duration, move |number| {
        let pool = pool.clone();
        let request = request.clone();
        async move { pool.send(&request, number).await }
    })
    .await
}

async fn on_schedule<F>(count: u64, duration: Duration, send: impl Fn(u64) -> F) -> Outcome
where
    F: Future<Output = Result<()>> + Send + 'static,
{
    let started = Instant::now();
    let mut tasks = JoinSet::new();
    for number in 0..count {
        let due = started + duration.mul_f64((number + 1) as f64 / count as f64);
        tokio::time::sleep_until(due).await;
        let response = tokio::time::timeout(REQUEST_TIMEOUT, send(number));
        tasks.spawn(async move {
            (
                response
                    .await
                    .context("no response")
                    .and_then(|result| result),
                due.elapsed(),
            )
        });
    }
    let mut outcome = Outcome::default();
    for (result, latency) in tasks.join_all().await {
        outcome.latencies.push(latency);
        outcome.failures.extend(result.err());
    }
    outcome.latencies.sort_unstable();
    outcome
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn stall_delays_no_request_and_failures_are_kept() {
        // No request has a response before the last one was sent.
        let stall = Arc::new(tokio::sync::Barrier::new(4));
        let outcome = on_schedule(4, Duration::from_millis(40), |number| {
            let stall = stall.clone();
            async move {
                stall.wait().await;
                anyhow::ensure!(number != 2, "refused");
                Ok(())
            }
        })
        .await;
        assert_eq!((outcome.latencies.len(), outcome.failures.len()), (4, 1));
        assert!(outcome.latencies[3] >= Duration::from_millis(29));
    }
}
