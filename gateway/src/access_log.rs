//! Access log: one line of JSON for each request or relayed connection, on stdout. A thread of its own writes it, so that a
//! slow disk delays no request.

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

/// Request as the client has sent it. The query is left out, because it often has secrets.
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
    pub(crate) fn start() -> io::Result<AccessLog> {
        let mut file = File::from(io::stdout().as_fd().try_clone_to_owned()?);
        let log = AccessLog {
            pending: Arc::default(),
        };
        let pending = log.pending.clone();
        std::thread::Builder::new()
            .name("access-log".to_owned())
            .spawn(move || {
                let mut is_failing = false;
                loop {
                    std::thread::sleep(WRITE_INTERVAL);
                    let lines = std::mem::take(&mut *pending.lock());
                    if lines.is_empty() {
                        continue;
                    }
                    let result = file.write_all(&lines);
                    if let Err(error) = &result
                        && !is_failing
                    {
                        warn!(%error, "cannot write the access log of the gateway");
                    }
                    is_failing = result.is_err();
                }
            })?;
        Ok(log)
    }

    /// Appends a line, or counts it in `dropped`.
    pub(crate) fn write(&self, entry: &Entry<'_>, dropped: &Counter) {
        let line = serde_json::to_vec(entry);
        let mut pending = self.pending.lock();
        match line {
            Ok(line) if pending.len() < MAX_PENDING_BYTES => {
                pending.extend_from_slice(&line);
                pending.push(b'\n');
            }
            _ => dropped.add(1),
        }
    }
}

// === impl RequestLine ===

impl RequestLine {
    pub(crate) fn new(request: &http::request::Parts) -> RequestLine {
        let header = |name| {
            let value = request.headers.get(name).map(http::HeaderValue::as_bytes);
            String::from_utf8_lossy(value.unwrap_or_default()).into_owned()
        };
        RequestLine {
            method: request.method.to_string(),
            host: request
                .uri
                .authority()
                .map_or_else(|| header(http::header::HOST), ToString::to_string),
            path: request.uri.path().to_owned(),
            protocol: format!("{:?}", request.version),
            user_agent: header(http::header::USER_AGENT),
        }
    }
}
