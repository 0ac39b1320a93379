//! Load on all servers: clients that write and read, and watchers. Checks the history of both at the end.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use e2e::history::{History, Kind, Operation, Summary};
use e2e::raw_client::{RawClient, Response};
use e2e::wait::eventually;
use e2e::watcher::{WatchEvents, Watcher};
use preconditions::timeouts::scaled;
use serde_json::json;

use super::three_servers::ThreeServers;

const COLLECTION: &str = "/api/v1/namespaces/default/configmaps";
const KEYS: usize = 4;
const CLIENTS: usize = 4;
/// Request timeout, after which the outcome of a write is unknown.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
const REQUEST_INTERVAL: Duration = Duration::from_millis(5);

/// Running clients and watchers.
pub struct Load {
    history: Arc<History>,
    stop: Arc<AtomicBool>,
    clients: Vec<JoinHandle<()>>,
    watchers: Vec<Watcher>,
    start_revision: u64,
}

impl Load {
    /// Creates the objects, and starts all clients and watchers.
    ///
    /// # Errors
    /// If the objects cannot be created.
    pub fn start(cluster: &ThreeServers) -> Result<Load> {
        let history = Arc::new(History::default());
        let mut start_revision = 0;
        for key in 0..KEYS {
            let started = Instant::now();
            let body = json!({"metadata": {"name": name(key)}, "data": {"value": "first"}});
            let response = cluster.api(1).post(COLLECTION, body.to_string())?;
            ensure!(response.status == 201, "{}", response.text());
            start_revision = revision(&response)?;
            history.add(Operation {
                key: name(key),
                kind: Kind::Write,
                started,
                finished: Some(Instant::now()),
                revision: Some(start_revision),
                value: "first".to_owned(),
            });
        }
        let stop = Arc::new(AtomicBool::new(false));
        let servers: Vec<RawClient> = cluster
            .apis()
            .iter()
            .map(|api| api.with_timeout(scaled(REQUEST_TIMEOUT)))
            .collect();
        let clients = (0..CLIENTS)
            .map(|client| {
                let servers = servers.clone();
                let history = history.clone();
                let stop = stop.clone();
                std::thread::spawn(move || run_client(client, &servers, &history, &stop))
            })
            .collect();
        let watchers = (0..3)
            .map(|first| {
                let mut servers = cluster.apis();
                servers.rotate_left(first);
                Watcher::start(servers, COLLECTION, start_revision)
            })
            .collect();
        Ok(Load {
            history,
            stop,
            clients,
            watchers,
            start_revision,
        })
    }

    /// Operations so far.
    pub fn history(&self) -> &History {
        &self.history
    }

    /// Waits until `count` more writes are acknowledged.
    ///
    /// # Errors
    /// If they are not acknowledged in time.
    pub fn wait_for_writes(&self, count: usize) -> Result<()> {
        let total = || {
            self.history
                .acknowledged()
                .values()
                .map(BTreeMap::len)
                .sum::<usize>()
        };
        let before = total();
        eventually(&format!("{count} more writes are acknowledged"), || {
            let written = total() - before;
            ensure!(written >= count, "only {written} are");
            Ok(())
        })
    }

    /// Writes more data than fits on the disk of [`ThreeServers::move_to_small_disk`].
    ///
    /// # Errors
    /// If the writes do not succeed in time.
    pub fn exceed_small_disk(&self, cluster: &ThreeServers) -> Result<()> {
        let text = "x".repeat(900 << 10);
        for number in 0..60 {
            let body =
                json!({"metadata": {"name": format!("much-{number}")}, "data": {"text": text}});
            let body = body.to_string();
            let name = format!("{COLLECTION}/much-{number}");
            // The server with the small disk may be the leader. It transfers its leadership when the disk is full.
            eventually("the write succeeds", || {
                let leader = cluster.api(cluster.leader_or_follower(true)?);
                let response = leader.post(COLLECTION, body.as_str())?;
                // 409: an earlier attempt succeeded, although its response was an error.
                ensure!(matches!(response.status, 201 | 409), "{}", response.text());
                leader.send("DELETE", &name, "application/json", b"")
            })?;
        }
        Ok(())
    }

    /// Stops all clients and watchers and checks their history.
    ///
    /// # Errors
    /// If it is inconsistent.
    pub fn finish(self, cluster: &ThreeServers) -> Result<Summary> {
        self.stop.store(true, Ordering::Relaxed);
        for client in self.clients {
            client
                .join()
                .map_err(|_| anyhow::anyhow!("a client panicked"))?;
        }
        let summary = self.history.check()?;
        // The watchers stop when they have received this last write.
        let last = eventually("the last write succeeds", || {
            let body = json!({"metadata": {"generateName": "last-"}}).to_string();
            let response = cluster
                .api(cluster.leader_or_follower(true)?)
                .post(COLLECTION, body)?;
            ensure!(response.status == 201, "{}", response.text());
            revision(&response)
        })?;
        let all_events = self
            .watchers
            .into_iter()
            .map(|watcher| watcher.finish(last));
        let all_events = all_events.collect::<Result<Vec<WatchEvents>>>()?;
        check_watchers(&all_events, &self.history, self.start_revision, last)?;
        Ok(summary)
    }
}

/// Checks that all watchers received the same events, and that these contain every acknowledged write.
fn check_watchers(
    all_events: &[WatchEvents],
    history: &History,
    from: u64,
    last: u64,
) -> Result<()> {
    let Some(first) = all_events.first() else {
        bail!("there are no watchers")
    };
    for events in all_events {
        ensure!(
            events
                .last()
                .is_some_and(|(revision, ..)| *revision == last),
            "a watcher did not receive the last write: {:?}",
            events.last()
        );
        let difference = first.iter().zip(events).find(|(left, right)| left != right);
        ensure!(
            difference.is_none() && first.len() == events.len(),
            "watchers received different events: {difference:?}"
        );
    }
    let received: BTreeSet<u64> = first.iter().map(|(revision, ..)| *revision).collect();
    for (key, writes) in history.acknowledged() {
        for (revision, value) in writes.range(from + 1..) {
            ensure!(
                received.contains(revision),
                "no watcher received value {value} of {key} at revision {revision}"
            );
        }
    }
    Ok(())
}

fn name(key: usize) -> String {
    format!("register-{key}")
}

fn revision(response: &Response) -> Result<u64> {
    let object = response.json()?;
    Ok(object["metadata"]["resourceVersion"]
        .as_str()
        .context("no resourceVersion")?
        .parse()?)
}

fn run_client(client: usize, servers: &[RawClient], history: &History, stop: &AtomicBool) {
    for number in 0.. {
        if stop.load(Ordering::Relaxed) {
            return;
        }
        let key = name(number % KEYS);
        match number % 3 {
            0 => read(&key, servers, client + number, history),
            _ => write(
                &key,
                format!("{client}-{number}"),
                servers,
                client + number,
                history,
            ),
        }
        std::thread::sleep(REQUEST_INTERVAL);
    }
}

/// Writes a value. Retries at another server only if the write was certainly not executed.
fn write(key: &str, value: String, servers: &[RawClient], first: usize, history: &History) {
    let path = format!("{COLLECTION}/{key}");
    let body = json!({"data": {"value": value}}).to_string();
    for step in 0..40 {
        let server = &servers[(first + step) % servers.len()];
        let started = Instant::now();
        let sent = server.send(
            "PATCH",
            &path,
            "application/merge-patch+json",
            body.as_bytes(),
        );
        let outcome = match &sent {
            Ok(response) if response.status == 200 => revision(response).ok(),
            // These status codes mean that the write was not executed.
            Ok(response) if matches!(response.status, 409 | 429 | 503) => {
                std::thread::sleep(Duration::from_millis(50));
                continue;
            }
            Err(error) if error.to_string().starts_with("connecting to") => {
                std::thread::sleep(Duration::from_millis(50));
                continue;
            }
            _ => None,
        };
        if outcome.is_none() {
            let reason = sent.map_or_else(|error| format!("{error:#}"), |response| response.text());
            println!("write with unknown outcome: {reason}");
        }
        let finished = outcome.map(|_| Instant::now());
        let operation = Operation {
            key: key.to_owned(),
            kind: Kind::Write,
            started,
            finished,
            revision: outcome,
            value,
        };
        return history.add(operation);
    }
}

fn read(key: &str, servers: &[RawClient], first: usize, history: &History) {
    let started = Instant::now();
    let Ok(response) = servers[first % servers.len()].get(&format!("{COLLECTION}/{key}")) else {
        return;
    };
    let (Ok(object), true) = (response.json(), response.status == 200) else {
        return;
    };
    history.add(Operation {
        key: key.to_owned(),
        kind: Kind::Read,
        started,
        finished: Some(Instant::now()),
        revision: revision(&response).ok(),
        value: object["data"]["value"]
            .as_str()
            .unwrap_or_default()
            .to_owned(),
    });
}
