//! Load generator: sends requests to a service from one of the nodes, each on a new connection, and counts responses
//! and failures.

use std::collections::BTreeMap;
use std::fs::File;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};
use nix::sched::{CloneFlags, setns};
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::timeouts;

/// Number of concurrent clients.
const CLIENTS: usize = 4;
/// Delay between two requests of one client.
const REQUEST_INTERVAL: Duration = Duration::from_millis(5);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// Time for the node's proxy to program the endpoints after the pods became ready.
const FIRST_REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

/// Counts of responses and failures.
#[derive(Clone, Debug, Default)]
pub struct LoadStats {
    /// Number of successful responses, by body.
    pub responses: BTreeMap<String, u64>,
    /// Number of failures, by error message.
    pub failures: BTreeMap<String, u64>,
}

impl LoadStats {
    /// Returns the number of successful requests.
    pub fn succeeded(&self) -> u64 {
        self.responses.values().sum()
    }

    /// Returns the number of failed requests, including timeouts.
    pub fn failed(&self) -> u64 {
        self.failures.values().sum()
    }

    /// Returns a summary such as `120 requests, 0 failed`.
    pub fn summary(&self) -> String {
        let failures: Vec<String> = self
            .failures
            .iter()
            .map(|(error, count)| format!("{count} × {error}"))
            .collect();
        let details = if failures.is_empty() {
            String::new()
        } else {
            format!(" ({})", failures.join(", "))
        };
        format!(
            "{} requests, {} failed{details}",
            self.succeeded() + self.failed(),
            self.failed()
        )
    }
}

/// Running load generator.
pub struct LoadGenerator {
    stop: Arc<AtomicBool>,
    stats: Arc<Mutex<LoadStats>>,
    thread: JoinHandle<Result<()>>,
}

impl LoadGenerator {
    /// Starts clients of `target` in the network namespace `netns`. Failures before the first response are not counted.
    pub fn start(netns: PathBuf, target: SocketAddr) -> LoadGenerator {
        let stop = Arc::new(AtomicBool::new(false));
        let stats = Arc::new(Mutex::new(LoadStats::default()));
        let thread = std::thread::spawn({
            let stop = stop.clone();
            let stats = stats.clone();
            move || {
                let namespace =
                    File::open(&netns).with_context(|| format!("opening {}", netns.display()))?;
                setns(&namespace, CloneFlags::CLONE_NEWNET)
                    .context("entering the node's network namespace")?;
                let runtime = tokio::runtime::Builder::new_current_thread()
                    .enable_all()
                    .build()?;
                runtime.block_on(wait_for_first_response(target, &stop));
                let clients = (0..CLIENTS).map(|_| client(target, stop.clone(), stats.clone()));
                runtime.block_on(futures::future::join_all(clients));
                Ok(())
            }
        });
        LoadGenerator {
            stop,
            stats,
            thread,
        }
    }

    /// Returns the counts so far.
    pub fn stats(&self) -> LoadStats {
        self.stats.lock().clone()
    }

    /// Stops the clients and returns the final counts.
    pub async fn finish(self) -> Result<LoadStats> {
        self.stop.store(true, Ordering::Relaxed);
        let thread = self.thread;
        let joined = tokio::task::spawn_blocking(move || thread.join()).await?;
        joined.map_err(|_| anyhow!("the load generator panicked"))??;
        Ok(self.stats.lock().clone())
    }
}

/// Waits for the first successful response. After a timeout the clients start anyway, and count the failures.
async fn wait_for_first_response(target: SocketAddr, stop: &AtomicBool) {
    let deadline = Instant::now() + timeouts::scaled(FIRST_REQUEST_TIMEOUT);
    while !stop.load(Ordering::Relaxed) && Instant::now() < deadline {
        if request_with_timeout(target).await.is_ok() {
            return;
        }
        tokio::time::sleep(REQUEST_INTERVAL).await;
    }
}

async fn client(target: SocketAddr, stop: Arc<AtomicBool>, stats: Arc<Mutex<LoadStats>>) {
    while !stop.load(Ordering::Relaxed) {
        match request_with_timeout(target).await {
            Ok(body) => *stats.lock().responses.entry(body).or_default() += 1,
            Err(error) => *stats.lock().failures.entry(error.to_string()).or_default() += 1,
        }
        tokio::time::sleep(REQUEST_INTERVAL).await;
    }
}

async fn request_with_timeout(target: SocketAddr) -> Result<String> {
    let timeout = timeouts::scaled(REQUEST_TIMEOUT);
    let response = tokio::time::timeout(timeout, send_request(target)).await;
    response.map_err(|_| anyhow!("no response within {} s", timeout.as_secs()))?
}

/// Sends one request on a new connection. Returns the body if the status is 200.
async fn send_request(target: SocketAddr) -> Result<String> {
    let mut stream = TcpStream::connect(target).await?;
    stream
        .write_all(b"GET / HTTP/1.1\r\nhost: web\r\nconnection: close\r\n\r\n")
        .await?;
    let mut response = Vec::new();
    // The response ends after content-length bytes; do not wait until the server closes the connection.
    loop {
        let length = stream.read_buf(&mut response).await?;
        ensure!(
            length > 0,
            "connection closed before the end of the response"
        );

        let text = String::from_utf8_lossy(&response);
        let Some((head, body)) = text.split_once("\r\n\r\n") else {
            continue;
        };
        let length = head
            .lines()
            .find_map(|line| line.strip_prefix("content-length: ")?.parse::<usize>().ok());
        if length.is_some_and(|length| body.len() >= length) {
            ensure!(
                head.starts_with("HTTP/1.1 200"),
                "{}",
                head.lines().next().unwrap_or_default()
            );
            return Ok(body.trim().to_owned());
        }
    }
}
