//! Writes events in the background, so that callers never wait.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use api_typed::json::ToJson as _;
use api_typed::object::{ObjectKey, TypedObject};
use client_core::event_correlator::{
    CorrelateResult, EventCorrelator, EventInfo, EventRecord, EventType,
};
use client_core::object::{ObjectRef, RestMapping};
use client_core::writes::PatchType;
use http::Method;
use k8s_openapi::api::core::v1::{Event, EventSource};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time};
use serde_json::json;
use tokio::runtime::Handle;
use tokio::sync::{mpsc, oneshot};

use crate::params::{Patch, WriteParams};
use crate::{Client, ClientError};

/// Number of writers. Each object belongs to one of them, which keeps the order of its events.
const SHARDS: usize = 16;

/// Maximum number of events that wait for one writer. Further ones are dropped.
const QUEUE_LIMIT: usize = 2048;

/// Maximum number of attempts per write, if the server is unreachable or overloaded.
const MAX_ATTEMPTS: u32 = 4;

/// Writes events in the background. Clones share the writers, which stop after the last clone is dropped.
#[derive(Clone, derive_more::Debug)]
#[debug("EventRecorder ({} dropped)", self.dropped())]
pub struct EventRecorder {
    /// `None` if events are not written.
    shared: Option<Arc<RecorderInner>>,
    dropped: Arc<AtomicU64>,
}

struct RecorderInner {
    client: Client,
    source: EventSource,
    runtime: Handle,
    /// Channels to the writers. Each writer is started by its first event, because most recorders have few.
    writers: [OnceLock<mpsc::Sender<RecorderMessage>>; SHARDS],
}

enum RecorderMessage {
    Event(Box<EventInfo>),
    Flush(oneshot::Sender<()>),
}

/// Writes the events of some of the objects.
struct EventWriter {
    client: Client,
    source: EventSource,
    correlator: EventCorrelator,
}

// === impl EventRecorder ===

impl EventRecorder {
    /// Returns a recorder for a component (for example `default-scheduler`), optionally on a host. Must be called
    /// within a runtime.
    pub fn new(client: &Client, component: &str, host: Option<&str>) -> Self {
        let shared = RecorderInner {
            client: client.clone(),
            source: EventSource {
                component: Some(component.to_owned()),
                host: host.map(str::to_owned),
            },
            runtime: Handle::current(),
            writers: [const { OnceLock::new() }; SHARDS],
        };
        Self {
            shared: Some(Arc::new(shared)),
            dropped: Arc::default(),
        }
    }

    /// Returns a recorder that writes nothing.
    pub fn disabled() -> Self {
        Self {
            shared: None,
            dropped: Arc::default(),
        }
    }

    /// Records an event. Never waits: the event is dropped if too many are waiting.
    pub fn record(&self, event: EventInfo) {
        let Some(shared) = &self.shared else { return };
        let mut hasher = DefaultHasher::new();
        (
            &event.regarding.namespace,
            &event.regarding.name,
            &event.regarding.kind,
        )
            .hash(&mut hasher);
        let writer = usize::try_from(hasher.finish() % SHARDS as u64).unwrap_or_default();
        let writer = shared
            .writers
            .get(writer)
            .map(|writer| writer.get_or_init(|| shared.start()));
        let sent = writer.map(|writer| writer.try_send(RecorderMessage::Event(Box::new(event))));
        if !matches!(sent, Some(Ok(()))) {
            self.dropped.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Records an event about a typed object.
    pub fn event<K: TypedObject>(
        &self,
        object: &K,
        kind: EventType,
        reason: &str,
        message: impl Into<String>,
    ) {
        self.record(EventInfo::new_for(object, kind, reason, message));
    }

    /// Returns the number of events that were dropped because too many were waiting.
    pub fn dropped(&self) -> u64 {
        self.dropped.load(Ordering::Relaxed)
    }

    /// Waits until all events so far are written or have failed.
    pub async fn flush(&self) {
        let writers = self.shared.iter().flat_map(|shared| &shared.writers);
        for writer in writers.filter_map(OnceLock::get) {
            let (sender, receiver) = oneshot::channel();
            if writer.send(RecorderMessage::Flush(sender)).await.is_ok() {
                // An error means that the writer has stopped, so nothing is left to wait for.
                let _ = receiver.await;
            }
        }
    }
}

// === impl RecorderInner ===

impl RecorderInner {
    fn start(&self) -> mpsc::Sender<RecorderMessage> {
        let (sender, receiver) = mpsc::channel(QUEUE_LIMIT);
        let writer = EventWriter {
            client: self.client.clone(),
            source: self.source.clone(),
            correlator: EventCorrelator::new(4096 / SHARDS),
        };
        self.runtime.spawn(writer.run(receiver));
        sender
    }
}

// === impl EventWriter ===

impl EventWriter {
    async fn run(mut self, mut messages: mpsc::Receiver<RecorderMessage>) {
        while let Some(message) = messages.recv().await {
            match message {
                RecorderMessage::Event(event) => self.write(*event).await,
                RecorderMessage::Flush(done) => {
                    // An error means that the caller of `flush` no longer waits.
                    let _ = done.send(());
                }
            }
        }
    }

    async fn write(&mut self, event: EventInfo) {
        let (record, written) = match self.correlator.correlate(event, crate::clock::now()) {
            CorrelateResult::Dropped => return,
            CorrelateResult::Create(record) => {
                let written = self.create(&record).await;
                (record, written)
            }
            CorrelateResult::Update(record) => {
                let written = match self.update(&record).await {
                    // The Event object has expired in the meantime.
                    Err(error) if error.is_not_found() => self.create(&record).await,
                    other => other,
                };
                (record, written)
            }
        };
        if let Err(error) = written {
            self.correlator.forget(&record);
            let object = record.event.regarding.name.as_deref().unwrap_or_default();
            tracing::debug!(object, reason = record.event.reason, %error, "cannot write the event");
        }
    }

    async fn create(&self, record: &EventRecord) -> Result<(), ClientError> {
        let path = RestMapping::of::<Event>().collection_path(Some(namespace(record)));
        let event = self
            .object(record)
            .to_json()
            .map_err(ClientError::request)?;
        let params = WriteParams::default();
        self.with_retries(|| {
            self.client
                .send_bytes(Method::POST, path.clone(), event.clone(), &params)
        })
        .await
    }

    async fn update(&self, record: &EventRecord) -> Result<(), ClientError> {
        let target =
            ObjectRef::of::<Event>(ObjectKey::new(namespace(record), record.name.as_str()));
        let body = json!({
            "count": record.count,
            "lastTimestamp": Time(record.last),
            "message": record.event.message,
        });
        let patch = Patch::new(PatchType::Merge, body);
        self.with_retries(|| self.client.patch_bytes(&target, &patch))
            .await
    }

    /// Repeats a request after transient errors.
    async fn with_retries<F, T>(&self, request: impl Fn() -> F) -> Result<(), ClientError>
    where
        F: Future<Output = Result<T, ClientError>>,
    {
        let mut delay = Duration::from_millis(250);
        let mut attempts = 1;
        let mut server_returns = self.client.server_returns();
        loop {
            match request().await {
                Ok(_) => return Ok(()),
                // A previous attempt has succeeded.
                Err(error) if attempts > 1 && error.is_already_exists() => return Ok(()),
                Err(error) if attempts < MAX_ATTEMPTS && error.is_transient() => {
                    server_returns.sleep(delay).await;
                    delay *= 4;
                    attempts += 1;
                }
                Err(error) => return Err(error),
            }
        }
    }

    fn object(&self, record: &EventRecord) -> Event {
        let event = &record.event;
        Event {
            metadata: ObjectMeta {
                namespace: Some(namespace(record).to_owned()),
                name: Some(record.name.clone()),
                ..ObjectMeta::default()
            },
            involved_object: event.regarding.clone(),
            reason: Some(event.reason.clone()),
            message: Some(event.message.clone()),
            action: (!event.action.is_empty()).then(|| event.action.clone()),
            type_: Some(event.kind.as_str().to_owned()),
            count: Some(record.count),
            first_timestamp: Some(Time(record.first)),
            last_timestamp: Some(Time(record.last)),
            source: Some(self.source.clone()),
            reporting_component: self.source.component.clone(),
            reporting_instance: self
                .source
                .host
                .as_ref()
                .or(self.source.component.as_ref())
                .cloned(),
            ..Event::default()
        }
    }
}

/// Returns the namespace of an event. Events about cluster-scoped objects belong to `default`.
fn namespace(record: &EventRecord) -> &str {
    record
        .event
        .regarding
        .namespace
        .as_deref()
        .filter(|namespace| !namespace.is_empty())
        .unwrap_or("default")
}

#[cfg(test)]
mod tests;
