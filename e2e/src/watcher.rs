//! Watch client that reconnects to other servers and checks that no event is missing, duplicated or out of order.

use std::io::{BufRead, BufReader, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use preconditions::timeouts::scaled;
use serde_json::Value;

use crate::raw_client::RawClient;
use crate::wait::eventually;

/// Read timeout, after which the watcher reconnects to the next server.
const READ_TIMEOUT: Duration = Duration::from_millis(500);

/// Events in order: revision, event type and object name.
pub type WatchEvents = Vec<(u64, String, String)>;

/// Watch client on its own thread.
pub struct Watcher {
    stop: Arc<AtomicBool>,
    /// Last revision that was received.
    last: Arc<AtomicU64>,
    thread: JoinHandle<Result<WatchEvents>>,
}

// === impl Watcher ===

impl Watcher {
    /// Watches a collection from a revision on. After a disconnect it continues on the next server.
    pub fn start(servers: Vec<RawClient>, path: &str, from: u64) -> Watcher {
        let stop = Arc::new(AtomicBool::new(false));
        let last = Arc::new(AtomicU64::new(from));
        let stop_flag = stop.clone();
        let received = last.clone();
        let path = path.to_owned();
        let thread = std::thread::spawn(move || watch_all(&servers, &path, &received, &stop_flag));
        Watcher { stop, last, thread }
    }

    /// Stops the watch after it has received this revision, and returns all events.
    ///
    /// # Errors
    /// If the events were inconsistent, or the revision does not arrive in time.
    pub fn finish(self, revision: u64) -> Result<WatchEvents> {
        let reached = eventually("the watcher has received the last write", || {
            let last = self.last.load(Ordering::Relaxed);
            // If the thread has finished early, its error follows from `join`.
            ensure!(
                last >= revision || self.thread.is_finished(),
                "it is at revision {last}, not {revision}"
            );
            Ok(())
        });
        self.stop.store(true, Ordering::Relaxed);
        let events = self
            .thread
            .join()
            .map_err(|_| anyhow::anyhow!("the watcher panicked"))??;
        reached.map(|()| events)
    }
}

fn watch_all(
    servers: &[RawClient],
    path: &str,
    last: &AtomicU64,
    stop: &AtomicBool,
) -> Result<WatchEvents> {
    let mut events = Vec::new();
    for server in servers.iter().cycle() {
        if stop.load(Ordering::Relaxed) {
            break;
        }
        // If the server cannot be reached, try the next one.
        if let Err(error) = watch_server(server, path, last, &mut events, stop)
            && error.is::<Contradiction>()
        {
            return Err(error);
        }
        std::thread::sleep(Duration::from_millis(20));
    }
    Ok(events)
}

/// Event that violates the guarantees of a watch.
#[derive(Debug)]
struct Contradiction(String);

impl std::fmt::Display for Contradiction {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for Contradiction {}

fn watch_server(
    server: &RawClient,
    path: &str,
    last: &AtomicU64,
    events: &mut WatchEvents,
    stop: &AtomicBool,
) -> Result<()> {
    let mut stream = server.open(scaled(READ_TIMEOUT))?;
    let from = last.load(Ordering::Relaxed);
    let request = format!("{path}?watch=true&allowWatchBookmarks=true&resourceVersion={from}");
    stream.write_all(
        server
            .head("GET", &request, "application/json", 0)
            .as_bytes(),
    )?;
    let mut reader = BufReader::new(stream);
    let mut line = String::new();
    reader.read_line(&mut line)?;
    ensure!(line.contains(" 200"), "{line}");
    let mut partial = Vec::new();
    while !stop.load(Ordering::Relaxed) {
        let mut chunk = Vec::new();
        if reader.read_until(b'\n', &mut chunk)? == 0 {
            bail!("the watch ended");
        }
        partial.extend_from_slice(&chunk);
        // Only events are JSON objects; HTTP headers and chunk sizes are lines too.
        let text = std::mem::take(&mut partial);
        let Ok(event) = serde_json::from_slice::<Value>(text.trim_ascii()) else {
            continue;
        };
        if event.is_object() {
            record_event(&event, last, events)?;
        }
    }
    Ok(())
}

fn record_event(event: &Value, last: &AtomicU64, events: &mut WatchEvents) -> Result<()> {
    let previous = last.load(Ordering::Relaxed);
    let kind = event["type"].as_str().unwrap_or_default();
    let metadata = &event["object"]["metadata"];
    if kind == "ERROR" {
        return Err(Contradiction(format!("the watch failed: {event}")).into());
    }
    let revision: u64 = metadata["resourceVersion"]
        .as_str()
        .context("no resourceVersion")?
        .parse()?;
    if kind == "BOOKMARK" {
        if revision < previous {
            return Err(Contradiction(format!(
                "bookmark with revision {revision} after {previous}"
            ))
            .into());
        }
    } else {
        if revision <= previous {
            return Err(Contradiction(format!(
                "event with revision {revision} after {previous}: {event}"
            ))
            .into());
        }
        events.push((
            revision,
            kind.to_owned(),
            metadata["name"].as_str().unwrap_or_default().to_owned(),
        ));
    }
    last.store(revision, Ordering::Relaxed);
    Ok(())
}
