//! Access log: one line of JSON on stdout for each request or relayed connection.
//!
//! Workers append lines to a buffer, which a dedicated thread writes out. If the disk is too slow,
//! lines are dropped and no request is delayed.

use std::fs::File;
use std::io::{self, Write};
use std::net::{IpAddr, SocketAddr};
use std::os::fd::AsFd;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use serde::Serialize;
use tracing::warn;

use crate::metrics::Counter;

/// Maximum number of bytes that wait to be written. Further lines are dropped.
const MAX_PENDING_BYTES: usize = 8 << 20;
/// Time between two writes.
const WRITE_INTERVAL: Duration = Duration::from_millis(100);

/// Buffer of the lines that the writer thread has not taken yet.
pub(crate) struct AccessLog {
    pending: Arc<Mutex<Vec<u8>>>,
}

/// One line. docs/guides/gateway-operation.md explains the fields.
#[derive(Serialize)]
pub(crate) struct Entry<'a> {
    pub(crate) time: jiff::Timestamp,
    pub(crate) client: IpAddr,
    pub(crate) listener: SocketAddr,
    #[serde(flatten)]
    pub(crate) request: Option<&'a RequestLine>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) status: Option<u16>,
    pub(crate) bytes: u64,
    pub(crate) seconds: f64,
    pub(crate) route: &'a str,
    pub(crate) endpoint: Option<SocketAddr>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) error: Option<&'a str>,
}

/// Request as the client sent it. The query is left out, because it often contains secrets.
#[derive(Serialize)]
pub(crate) struct RequestLine {
    method: String,
    host: String,
    path: String,
    protocol: String,
    user_agent: String,
}

// === impl AccessLog ===

impl AccessLog {
    /// Starts the writer thread.
    pub(crate) fn start() -> io::Result<AccessLog> {
        let file = File::from(io::stdout().as_fd().try_clone_to_owned()?);
        let log = AccessLog {
            pending: Arc::default(),
        };

        let pending = log.pending.clone();
        std::thread::Builder::new()
            .name("access-log".to_owned())
            .spawn(move || write_periodically(file, &pending))?;
        Ok(log)
    }

    /// Queues a line. If that is not possible, increments `dropped` instead.
    pub(crate) fn write(&self, entry: &Entry<'_>, dropped: &Counter) {
        let line = match serde_json::to_vec(entry) {
            Ok(line) => line,
            Err(error) => {
                warn!(%error, route = entry.route, "cannot encode an access log line; dropping it");
                dropped.add(1);
                return;
            }
        };

        let mut pending = self.pending.lock();
        if pending.len() >= MAX_PENDING_BYTES {
            drop(pending);
            warn!(
                route = entry.route,
                "the access log is written too slowly; dropping a line"
            );
            dropped.add(1);
            return;
        }
        pending.extend_from_slice(&line);
        pending.push(b'\n');
    }
}

/// Moves the pending lines to `file` until the process exits.
fn write_periodically(mut file: File, pending: &Mutex<Vec<u8>>) {
    let mut is_failing = false;
    loop {
        std::thread::sleep(WRITE_INTERVAL);
        let lines = std::mem::take(&mut *pending.lock());
        if lines.is_empty() {
            continue;
        }

        // Warn once per outage, not once per write.
        let result = file.write_all(&lines);
        if let Err(error) = &result
            && !is_failing
        {
            warn!(%error, "cannot write the access log of the gateway");
        }
        is_failing = result.is_err();
    }
}

// === impl RequestLine ===

impl RequestLine {
    pub(crate) fn new(request: &http::request::Parts) -> RequestLine {
        let header = |name| {
            let value = request.headers.get(name).map(http::HeaderValue::as_bytes);
            String::from_utf8_lossy(value.unwrap_or_default()).into_owned()
        };
        let host = match request.uri.authority() {
            Some(authority) => authority.to_string(),
            None => header(http::header::HOST),
        };

        RequestLine {
            method: request.method.to_string(),
            host,
            path: request.uri.path().to_owned(),
            protocol: format!("{:?}", request.version),
            user_agent: header(http::header::USER_AGENT),
        }
    }
}
