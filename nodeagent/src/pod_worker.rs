//! Pod worker: a task per pod that passes events to the pod's state machine, starts its actions,
//! and runs its timer.

use std::sync::Arc;
use std::time::Duration;

use api_typed::object::Object as _;
use client::core::clock::ClockReading;
use k8s_openapi::api::core::v1::Pod;
use nodeagent_core::PodStateMachine;
use nodeagent_core::lifecycle::{PodAction, PodEvent, PodWorkerState};
use nodeagent_core::pod_worker::PodWorker;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;
use tracing::Instrument as _;

/// Executes the actions that a pod state machine requests. The results are sent to the pod's event
/// queue.
pub(crate) trait ActionExecutor: Send + Sync + 'static {
    /// Starts an action. Must not block.
    fn perform(&self, pod: &Arc<Pod>, action: PodAction, events: &EventQueue);
}

/// Queue of events for one pod state machine. Clones share the queue. An empty queue uses no heap
/// memory for events.
#[derive(Clone, Debug, Default)]
pub(crate) struct EventQueue(Arc<EventQueueInner>);

#[derive(Debug, Default)]
struct EventQueueInner {
    events: Mutex<Vec<PodEvent>>,
    notify: Notify,
}

/// Handle of a pod worker.
#[derive(Clone, Debug)]
pub(crate) struct PodHandle {
    state_machine: Arc<Mutex<PodStateMachine>>,
    events: EventQueue,
}

/// Pod worker that runs as a tokio task.
struct TokioPodWorker<'a> {
    handle: &'a PodHandle,
    executor: &'a dyn ActionExecutor,
}

// === impl EventQueue ===

impl EventQueue {
    /// Adds an event. Has no effect if the pod worker has exited.
    pub(crate) fn send(&self, event: PodEvent) {
        self.0.events.lock().push(event);
        self.0.notify.notify_one();
    }

    /// Takes all queued events, in order.
    pub(crate) fn take(&self) -> Vec<PodEvent> {
        std::mem::take(&mut *self.0.events.lock())
    }

    /// Waits for events and takes them.
    async fn next(&self) -> Vec<PodEvent> {
        loop {
            let events = self.take();
            if !events.is_empty() {
                return events;
            }
            self.0.notify.notified().await;
        }
    }
}

// === impl PodHandle ===

impl PodHandle {
    /// Starts a pod worker. `on_removed` is called when the pod is removed.
    pub(crate) fn start(
        state_machine: PodStateMachine,
        executor: Arc<dyn ActionExecutor>,
        on_removed: impl FnOnce() + Send + 'static,
    ) -> Self {
        let pod = state_machine.pod();
        let span = tracing::error_span!(
            "pod",
            namespace = %pod.namespace(),
            pod = %pod.name(),
            uid = %pod.uid()
        );
        let handle = Self {
            state_machine: Arc::new(Mutex::new(state_machine)),
            events: EventQueue::default(),
        };

        let worker = handle.clone();
        let run = async move {
            worker.run(&*executor).await;
            on_removed();
        };
        tokio::spawn(run.instrument(span));
        handle
    }

    /// Sends an event to the pod's state machine.
    pub(crate) fn send(&self, event: PodEvent) {
        self.events.send(event);
    }

    /// Locks the pod's state machine.
    pub(crate) fn state_machine(&self) -> MutexGuard<'_, PodStateMachine> {
        self.state_machine.lock()
    }

    /// Returns the pod as last received from the API.
    pub(crate) fn pod(&self) -> Arc<Pod> {
        self.state_machine().pod().clone()
    }

    async fn run(&self, executor: &dyn ActionExecutor) {
        let mut next_tick: Option<Duration> = None;
        loop {
            let events = match next_tick {
                None => self.events.next().await,
                Some(delay) => match tokio::time::timeout(delay, self.events.next()).await {
                    Ok(events) => events,
                    Err(_elapsed) => vec![PodEvent::Tick],
                },
            };

            let worker = TokioPodWorker {
                handle: self,
                executor,
            };
            let (state, delay) = worker.sync_pod(events);
            if state == PodWorkerState::Removed {
                return;
            }
            next_tick = delay;
        }
    }
}

// === impl TokioPodWorker ===

impl PodWorker for TokioPodWorker<'_> {
    fn with_machine<T>(&self, access: impl FnOnce(&mut PodStateMachine) -> T) -> T {
        access(&mut self.handle.state_machine())
    }

    fn take_events(&self) -> Vec<PodEvent> {
        self.handle.events.take()
    }

    fn now(&self) -> ClockReading {
        client::clock::now()
    }

    fn start_action(&self, pod: &Arc<Pod>, action: PodAction) {
        self.executor.perform(pod, action, &self.handle.events);
    }
}
