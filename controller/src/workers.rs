//! Workers: take keys from the controllers' work queues, and send the requests of each reconcile.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use client::core::clock::StepDetector;
use client::event_recorder::EventRecorder;
use client::{Client, ClientError, clock};
use controller_core::framework::attempt::{ApiCall, ApiRequest, Attempt};
use controller_core::framework::cache::Key;
use controller_core::framework::manager::{CacheUpdate, ControllerIndex, ControllerManager};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use http::header::{ACCEPT, HeaderValue};
use jiff::Timestamp;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tracing::Instrument as _;

use crate::queue_metrics::QueueMetrics;

/// Maximum number of keys that one controller reconciles concurrently.
const CONCURRENT_RECONCILES: usize = 8;

/// Workers of all controllers.
pub(crate) struct Workers {
    pub(crate) manager: ControllerManager,
    /// What each controller needs to send requests, by [`ControllerIndex`].
    contexts: Vec<ControllerContext>,
}

/// Client and event recorder of one controller.
struct ControllerContext {
    name: &'static str,
    /// Notified when the controller has new keys.
    added: Notify,
    client: Client,
    recorder: EventRecorder,
    metrics: QueueMetrics,
}

// === impl Workers ===

impl Workers {
    pub(crate) fn new(manager: ControllerManager, clients: impl Fn(&str) -> Client) -> Self {
        let controllers = manager.controllers().iter();
        let contexts = controllers.map(|controller| {
            let client = clients(controller.name);
            let recorder = EventRecorder::new(&client, controller.event_source, None);
            let metrics = QueueMetrics::new(controller.name);
            ControllerContext {
                name: controller.name,
                added: Notify::new(),
                client,
                recorder,
                metrics,
            }
        });
        Workers {
            contexts: contexts.collect(),
            manager,
        }
    }

    /// Changes the cache, and wakes the affected controllers.
    pub(crate) fn update_cache(&self, change: impl FnOnce(&mut CacheUpdate)) {
        self.wake(&self.manager.update(Timestamp::now(), change));
    }

    fn wake(&self, controllers: &[ControllerIndex]) {
        for &controller in controllers {
            let Some(context) = self.contexts.get(controller) else {
                continue;
            };
            context
                .metrics
                .update(|| self.manager.queue_stats(controller), Instant::now());
            context.added.notify_one();
        }
    }

    /// Wakes all controllers after each step of the wall clock, until `stop`.
    pub(crate) async fn follow_clock(self: Arc<Self>, stop: CancellationToken) {
        let controllers: Vec<ControllerIndex> = (0..self.contexts.len()).collect();
        let mut detector = StepDetector::default();
        while let Some(step) = stop
            .run_until_cancelled(clock::next_step(&mut detector))
            .await
        {
            tracing::warn!(
                seconds = step.size.as_secs(),
                "the clock of this host was set"
            );
            self.manager.observe_clock(clock::now());
            self.wake(&controllers);
        }
    }

    /// Runs a controller until `stop`.
    pub(crate) async fn run(self: Arc<Self>, controller: ControllerIndex, stop: CancellationToken) {
        let Some(context) = self.contexts.get(controller) else {
            return;
        };

        let permits = Arc::new(Semaphore::new(CONCURRENT_RECONCILES));
        let mut tasks = JoinSet::new();
        loop {
            // Finished tasks keep their memory until they are joined.
            while let Some(result) = tasks.try_join_next() {
                if let Err(error) = result {
                    let panicked = error.is_panic();
                    tracing::warn!(
                        controller = context.name,
                        panicked,
                        "reconcile did not finish"
                    );
                }
            }

            let permit = tokio::select! {
                () = stop.cancelled() => break,
                permit = Arc::clone(&permits).acquire_owned() => permit,
            };
            // The semaphore is never closed.
            let Ok(permit) = permit else { break };

            let (key, wake_at) = self.manager.next_key(controller, clock::monotonic_now());
            if let Some(key) = key {
                context
                    .metrics
                    .update(|| self.manager.queue_stats(controller), Instant::now());
                let span = tracing::error_span!("reconcile", controller = %context.name, %key);
                let workers = Arc::clone(&self);
                tasks.spawn(async move {
                    workers
                        .reconcile(controller, key, permit)
                        .instrument(span)
                        .await
                });
                continue;
            }

            // Wait for a new key, or until a delayed key is due.
            drop(permit);
            tokio::select! {
                () = stop.cancelled() => break,
                () = context.added.notified() => {}
                () = clock::sleep_until(wake_at) => {}
            }
        }
        tasks.shutdown().await;
    }

    /// Reconciles one key and returns it to the queue after its cooldown. During that, `permit` is
    /// free for other keys.
    async fn reconcile(&self, controller: ControllerIndex, key: Key, permit: OwnedSemaphorePermit) {
        let Some(context) = self.contexts.get(controller) else {
            return;
        };

        let start = Instant::now();
        let mut attempt = Attempt::new(&self.manager, controller, key);
        let mut responses = FuturesUnordered::new();
        loop {
            // One object must not stop the controller: a panic is retried like a failure.
            let next = catch_unwind(AssertUnwindSafe(|| {
                let mut rng = rand::rng();
                std::iter::from_fn(|| attempt.next_request(clock::now(), &mut rng))
                    .collect::<Vec<_>>()
            }));
            let Ok(requests) = next else {
                tracing::error!("controller panicked, will retry");
                break;
            };

            responses.extend(requests.into_iter().map(|request| context.send(request)));
            for event in attempt.take_events() {
                context.recorder.record(event.into());
            }

            let Some((id, response)) = responses.next().await else {
                break;
            };
            self.wake(&attempt.handle_response(id, response, Timestamp::now()));
        }

        context.metrics.record_work(start.elapsed());
        drop(permit);
        if !attempt.cooldown().is_zero() {
            tokio::time::sleep(attempt.cooldown()).await;
        }
        attempt.finish(clock::now());
        self.wake(&[controller]);
    }
}

// === impl ControllerContext ===

impl ControllerContext {
    /// Sends a request. Returns its ID and the response.
    async fn send(&self, request: ApiRequest) -> (u64, Result<Bytes, ClientError>) {
        if !request.delay.is_zero() {
            tokio::time::sleep(request.delay).await;
        }
        let response = match request.call {
            ApiCall::Get { path, accept } => {
                let response = self.get(&path, accept).await;
                // Many live reads only confirm that an object is gone.
                if let Err(error) = &response
                    && !error.is_not_found()
                {
                    tracing::debug!(path, %error, "live read failed");
                }
                response
            }
            ApiCall::Write(write) => {
                let target = write.key();
                let response = self.client.write(write, &self.recorder).await;
                if let Err(error) = &response {
                    tracing::debug!(object = %target, %error, "write failed");
                }
                response
            }
        };
        (request.id, response)
    }

    async fn get(&self, path: &str, accept: &'static str) -> Result<Bytes, ClientError> {
        let mut request = Client::new_request(http::Method::GET, path)?;
        request
            .headers_mut()
            .insert(ACCEPT, HeaderValue::from_static(accept));
        self.client.request_bytes(request).await
    }
}
