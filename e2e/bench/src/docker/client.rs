//! Requests to the published port of the project, from another host.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpSocket;

use crate::lab::Host;

/// Pause between two requests, and so the precision of the measured times.
const INTERVAL: Duration = Duration::from_millis(20);
/// Time after which a request has failed. TCP would repeat a lost SYN only after a second.
const REQUEST_TIMEOUT: Duration = Duration::from_millis(500);
const DEPLOY_TIMEOUT: Duration = Duration::from_secs(180);

/// HTTP client.
pub struct Client<'a> {
    /// Host that sends the requests.
    pub host: &'a Host,
    /// Published port.
    pub server: SocketAddr,
}

/// What a client saw of a deployment.
pub struct Observed {
    /// Seconds until the first expected response.
    pub seconds: f64,
    /// Number of requests without the status 200.
    pub failures: u32,
}

impl Client<'_> {
    /// Sends requests until `deployment` has ended and a response has had the body `expected`.
    pub async fn observe(
        &self,
        deployment: impl Future<Output = Result<String>>,
        expected: &str,
    ) -> Result<Observed> {
        let started = Instant::now();
        let is_deployed = std::cell::Cell::new(false);
        let deploy = async { deployment.await.map(|_| is_deployed.set(true)) };

        let poll = async {
            let mut answered = None;
            let mut failures = 0;
            loop {
                match tokio::time::timeout(REQUEST_TIMEOUT, self.get()).await {
                    Ok(Ok(response)) if response.ends_with(expected) => {
                        answered.get_or_insert(started.elapsed().as_secs_f64());
                    }
                    Ok(Ok(_)) => {}
                    _ => failures += 1,
                }
                if let Some(seconds) = answered.filter(|_| is_deployed.get()) {
                    return Ok(Observed { seconds, failures });
                }
                ensure!(
                    started.elapsed() < DEPLOY_TIMEOUT,
                    "the deployment of {expected:?} has timed out"
                );
                tokio::time::sleep(INTERVAL).await;
            }
        };
        Ok(tokio::try_join!(deploy, poll)?.1)
    }

    /// Returns the requests per second that nginx answers by itself, over 64 connections.
    pub async fn request_rate(&self) -> Result<f64> {
        rate(
            &self
                .host
                .run(&format!(
                    "wrk -t1 -c64 -d3s http://{}/constant",
                    self.server
                ))
                .await?,
        )
    }

    async fn get(&self) -> Result<String> {
        let socket = hostnet::netns::run_in(Some(&self.host.netns()), TcpSocket::new_v4)??;
        let mut stream = socket.connect(self.server).await?;
        stream.write_all(b"GET / HTTP/1.0\r\n\r\n").await?;

        let mut response = String::new();
        stream.read_to_string(&mut response).await?;
        ensure!(response.starts_with("HTTP/1.1 200"), "{response}");
        Ok(response)
    }
}

/// Returns the requests per second in the output of wrk. Fails if a request has failed.
fn rate(report: &str) -> Result<f64> {
    ensure!(
        !report.contains("Non-2xx") && !report.contains("Socket errors"),
        "requests have failed: {report}"
    );
    let rate = report
        .lines()
        .find_map(|line| line.strip_prefix("Requests/sec:"));
    Ok(rate
        .with_context(|| format!("wrk has printed no rate: {report}"))?
        .trim()
        .parse()?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_requests_give_no_rate() {
        assert_eq!(
            rate("  9 requests in 3.00s\nRequests/sec:      3.00\n").unwrap(),
            3.0
        );
        assert!(rate("  Non-2xx or 3xx responses: 9\nRequests/sec:      3.00\n").is_err());
    }
}
