//! Keeps an observation current for `status --watch` and the web page. A list whose watch is broken is unknown.

use std::sync::Arc;
use std::time::Duration;

use api_typed::heartbeat::MAX_AGE_MILLIS;
use client::ClientError;
use client::params::ListParams;
use client::watch::{LineStream, OwnedRawWatchEvent};
use serde_json::Value;
use tokio::sync::{Notify, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::fetch::{Reader, entry};
use super::fields::text_at;
use super::observation::{
    Cause, Objects, Observation, ReadFailure, Reading, SOURCES, ServerReadings, Source,
};

/// Interval at which the paths that cannot be watched are read.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Interval at which the server is asked for the problems while no object changes.
const PROBLEMS_INTERVAL: Duration = Duration::from_secs(10);
/// Time for which changes are collected before they are reported.
const BATCH_TIME: Duration = Duration::from_millis(150);
/// Time after which the server ends a watch. One that stays open much longer has a dead connection. A watch is
/// only authorized at its start, so this also limits how long it outlasts a permission.
const WATCH_TIME: Duration = Duration::from_secs(5);
/// Delay before a broken watch is started again.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Delay before a request is repeated that the server has refused.
const REFUSED_DELAY: Duration = Duration::from_secs(30);

/// State of all tasks of a [`Watcher`].
#[derive(Clone)]
struct Shared {
    /// Current observation; `None` until the server was read.
    observation: watch::Sender<Option<Observation>>,
    /// Signals a change that can cause or end a problem.
    changed: Arc<Notify>,
}

/// Watches of all sources. They stop when this is dropped.
pub struct Watcher {
    observation: watch::Receiver<Option<Observation>>,
    source_count: usize,
    /// Zero until the first observation, for which a user is waiting.
    batch_time: Duration,
    _task: JoinSet<()>,
}

// === impl Watcher ===

impl Watcher {
    /// Starts the watches of [`SOURCES`] and of `additional` ones.
    pub fn start(reader: Reader, additional: &[Source]) -> Self {
        let (sender, observation) = watch::channel(None);
        let shared = Shared {
            observation: sender,
            changed: Arc::default(),
        };
        let sources = [SOURCES, additional].concat();
        let source_count = sources.len();
        let mut task = JoinSet::new();
        task.spawn(poll_server(reader, sources, shared));
        Self {
            observation,
            source_count,
            batch_time: Duration::ZERO,
            _task: task,
        }
    }

    /// Waits for a change, and calls `evaluate` with the observation. The first call waits for all sources.
    pub async fn next<T>(&mut self, evaluate: impl Fn(&Observation) -> T) -> Option<T> {
        loop {
            self.observation.changed().await.ok()?;
            sleep(self.batch_time).await;
            let current = self.observation.borrow_and_update();
            if let Some(observation) = current
                .as_ref()
                .filter(|observation| observation.lists.len() == self.source_count)
            {
                self.batch_time = BATCH_TIME;
                return Some(evaluate(observation));
            }
        }
    }
}

fn update(shared: &Shared, change: impl FnOnce(&mut Observation)) {
    shared.observation.send_modify(|current| {
        if let Some(observation) = current {
            change(observation);
        }
    });
}

/// Reads the server again and again, and runs the watches while it is ready. Watches on a server
/// that hangs or has no quorum would stay open, and show the past.
async fn poll_server(reader: Reader, sources: Vec<Source>, shared: Shared) {
    let first = reader.observe_server().await;
    let mut server = first.server.clone();
    shared.observation.send_replace(Some(first));
    let mut watches = JoinSet::new();
    loop {
        if let Some(failure) = outage(&server) {
            watches.shutdown().await;
            update(&shared, |observation| {
                observation.lists = sources
                    .iter()
                    .map(|source| (*source, Err(failure.clone())))
                    .collect();
                observation.problems = Err(failure);
            });
        } else if watches.is_empty() {
            watches.spawn(poll_problems(reader.clone(), shared.clone()));
            for source in &sources {
                watches.spawn(follow(reader.clone(), *source, shared.clone()));
            }
        }
        let before = silent_hosts(&server);
        update(&shared, |observation| observation.server = server);

        sleep(POLL_INTERVAL).await;
        server = reader.read_server().await;
        if silent_hosts(&server) != before {
            shared.changed.notify_one();
        }
    }
}

/// Returns the servers and nodes that do not answer. No object changes when one of them stops.
fn silent_hosts(server: &ServerReadings) -> Vec<String> {
    let members = server.members.iter().flat_map(|members| &members.list);
    let servers = members
        .filter(|member| member.applied_index.is_none())
        .map(|member| &member.name);
    let heartbeats = server.heartbeats.iter().flatten();
    let nodes = heartbeats
        .filter(|(_, heartbeat)| heartbeat.age_millis > MAX_AGE_MILLIS)
        .map(|(name, _)| name);
    servers.chain(nodes).cloned().collect()
}

async fn poll_problems(reader: Reader, shared: Shared) {
    loop {
        let started = Instant::now();
        let problems = reader.problems().await;
        update(&shared, |observation| observation.problems = problems);
        // The server looks at all objects, and must not spend more than a third of its time on that.
        sleep((2 * started.elapsed()).clamp(2 * BATCH_TIME, PROBLEMS_INTERVAL)).await;
        // Problems also come with time and with observations of nodes.
        let _ = tokio::time::timeout(PROBLEMS_INTERVAL, shared.changed.notified()).await;
    }
}

/// Returns why the watches of a server cannot be trusted.
fn outage(server: &ServerReadings) -> Option<ReadFailure> {
    match &server.failed_checks {
        Ok(failed) if failed.is_empty() => None,
        Ok(_) => Some(ReadFailure::new(
            Cause::ReadFailed,
            "the API server is not ready",
        )),
        Err(failure) if failure.cause == Cause::Forbidden => server.version.clone().err(),
        Err(failure) => Some(failure.clone()),
    }
}

/// Keeps the objects of one source current.
async fn follow(reader: Reader, source: Source, shared: Shared) {
    loop {
        let Err(failure) = list_and_watch(&reader, source, &shared).await;
        let is_refused = matches!(failure.cause, Cause::Forbidden | Cause::NotFound);
        update(&shared, |observation| {
            drop(observation.lists.insert(source, Err(failure)))
        });
        shared.changed.notify_one();
        sleep(if is_refused {
            REFUSED_DELAY
        } else {
            RETRY_DELAY
        })
        .await;
    }
}

async fn list_and_watch(
    reader: &Reader,
    source: Source,
    shared: &Shared,
) -> Reading<std::convert::Infallible> {
    let (objects, mut version) = reader.list(source).await?;
    update(shared, |observation| {
        drop(observation.lists.insert(source, Ok(objects)))
    });
    let (resource, namespace, params) = reader.request_for(source);
    loop {
        let params = ListParams {
            resource_version: Some(version.clone()),
            ..params.clone()
        };
        let started = Instant::now();
        let lines = reader.read(
            source.name,
            reader
                .client
                .watch(&resource, namespace, &params, Some(WATCH_TIME)),
        );
        let events = receive(lines.await?, source, shared, &mut version);
        let why =
            match tokio::time::timeout(WATCH_TIME.saturating_add(reader.timeout), events).await {
                Ok(Ok(())) if started.elapsed() >= WATCH_TIME / 2 => continue,
                Ok(Ok(())) => "the server has closed it".to_owned(),
                Ok(Err(error)) => error.to_string(),
                Err(_) => "the server has stopped responding".to_owned(),
            };
        let reason = format!("the watch of {} is broken: {why}", source.name);
        return Err(ReadFailure::new(Cause::ReadFailed, reason));
    }
}

/// Applies the events of a watch until it ends, and advances `version`.
async fn receive(
    mut lines: LineStream,
    source: Source,
    shared: &Shared,
    version: &mut String,
) -> Result<(), ClientError> {
    while let Some(batch) = lines.next_batch().await? {
        for line in batch {
            let OwnedRawWatchEvent { kind, object } = OwnedRawWatchEvent::parse(&line)?;
            let object: Value = serde_json::from_str(object.get()).map_err(ClientError::Decode)?;
            if kind == "ERROR" {
                return Err(ClientError::transport(
                    text_at(&object, "/message").to_owned(),
                ));
            }
            *version = text_at(&object, "/metadata/resourceVersion").to_owned();
            if kind == "BOOKMARK" {
                continue;
            }
            update(shared, |observation| {
                if let Some(Ok(objects)) = observation.lists.get_mut(&source) {
                    apply(objects, &kind, entry(source, object));
                }
            });
            shared.changed.notify_one();
        }
    }
    Ok(())
}

fn apply(objects: &mut Objects, event: &str, (key, object): ((String, String), Value)) {
    match event {
        "ADDED" | "MODIFIED" => drop(objects.insert(key, object)),
        "DELETED" => drop(objects.remove(&key)),
        _ => {}
    }
}
