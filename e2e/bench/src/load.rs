//! Closed-loop load generator: each client sends its next request after the previous response.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use bytes::Bytes;
use http::Method;
use tokio::task::JoinSet;

use crate::target::Target;

/// Time after which a request has failed. Longer than the limit of an API server.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(70);

/// Results of one run.
#[derive(Clone, Debug)]
pub struct LoadStats {
    /// Number of requests. They have the numbers from 0, and all were successful.
    pub requests: u64,
    /// Time from the first request to the last response.
    pub elapsed: Duration,
    /// 99th percentile of latency in milliseconds.
    pub p99_ms: f64,
    /// Mean size of a response body.
    pub response_bytes: f64,
}

/// End of a run: whichever is reached first.
#[derive(Clone, Copy, Debug)]
pub struct Limit {
    /// Number of requests.
    pub count: u64,
    /// Time after which no further request is sent.
    pub time: Duration,
}

/// Creates the request with the given number.
pub type Request = Arc<dyn Fn(u64) -> (Method, String, Bytes) + Send + Sync>;

/// Sends `count` requests over `clients` connections.
pub async fn run(
    target: &Target,
    clients: usize,
    count: u64,
    request: Request,
) -> Result<LoadStats> {
    run_until(
        target,
        clients,
        Limit {
            count,
            time: Duration::MAX,
        },
        request,
    )
    .await
}

/// Sends requests over `clients` connections, and fails if one fails. Opening the connections is not part of the
/// measured time.
pub async fn run_until(
    target: &Target,
    clients: usize,
    limit: Limit,
    request: Request,
) -> Result<LoadStats> {
    let connections = futures::future::try_join_all((0..clients).map(|_| target.connect())).await?;
    let next = Arc::new(AtomicU64::new(0));
    let started = Instant::now();
    let mut tasks = JoinSet::new();
    for mut connection in connections {
        let next = next.clone();
        let request = request.clone();
        tasks.spawn(async move {
            let mut latencies = Vec::new();
            let mut bytes = 0;
            let mut sent = Instant::now();
            while sent - started < limit.time {
                let number = next.fetch_add(1, Ordering::Relaxed);
                if number >= limit.count {
                    break;
                }
                let (method, path, body) = request(number);
                let response =
                    tokio::time::timeout(REQUEST_TIMEOUT, connection.send(&method, &path, body));
                bytes += response
                    .await
                    .with_context(|| format!("{method} {path} has no response"))??;
                let now = Instant::now();
                latencies.push(now - std::mem::replace(&mut sent, now));
            }
            anyhow::Ok((latencies, bytes))
        });
    }
    let mut latencies = Vec::new();
    let mut bytes = 0;
    while let Some(client) = tasks.join_next().await {
        let client = client??;
        latencies.extend(client.0);
        bytes += client.1;
    }
    let elapsed = started.elapsed();
    if latencies.is_empty() {
        bail!("no request was sent");
    }
    latencies.sort_unstable();
    Ok(LoadStats {
        requests: latencies.len() as u64,
        elapsed,
        p99_ms: quantile_ms(&latencies, 0.99),
        response_bytes: bytes as f64 / latencies.len() as f64,
    })
}

/// Quantile of sorted samples in milliseconds: `share` 0.99 is the 99th percentile.
pub fn quantile_ms(sorted: &[Duration], share: f64) -> f64 {
    let last = sorted.len().saturating_sub(1);
    let index = ((last as f64) * share).round() as usize;
    sorted
        .get(index.min(last))
        .map_or(0.0, |sample| sample.as_secs_f64() * 1000.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn computes_quantiles() {
        let samples: Vec<Duration> = (0..=100).map(Duration::from_millis).collect();
        assert_eq!(
            (quantile_ms(&samples, 0.5), quantile_ms(&samples, 0.99)),
            (50.0, 99.0)
        );
        assert_eq!(quantile_ms(&[], 0.5), 0.0);
    }
}
