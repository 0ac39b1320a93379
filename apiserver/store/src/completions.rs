//! Delivers results from the store thread to waiting callers.
//!
//! Waking a task of a multi-threaded runtime from outside wakes two worker threads: the first one
//! notifies another to keep searching for work. So the store thread only signals an eventfd, which
//! the runtime polls like a socket. One task there completes all finished requests.

use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;

use parking_lot::Mutex;
use rustix::event::{EventfdFlags, eventfd};
use store_core::TxnOutcome;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::runtime::Handle;
use tokio::sync::oneshot;

use crate::store_request::respond;
use crate::{CommitError, ReadError};

/// Finished request: the channel of its caller, and the result.
pub(crate) enum Completion {
    Write(
        oneshot::Sender<Result<TxnOutcome, CommitError>>,
        Result<TxnOutcome, CommitError>,
    ),
    Read(
        oneshot::Sender<Result<(), ReadError>>,
        Result<(), ReadError>,
    ),
}

/// Sender side, used by the store thread.
pub(crate) struct CompletionSender {
    /// Results since the last delivery.
    pending: Vec<Completion>,
    /// `None` without a runtime: results are delivered directly.
    queue: Option<Arc<CompletionQueue>>,
}

/// Results on their way to the runtime.
struct CompletionQueue {
    state: Mutex<QueuedCompletions>,
    eventfd: OwnedFd,
}

#[derive(Default)]
struct QueuedCompletions {
    completions: Vec<Completion>,
    /// The store thread has finished.
    closed: bool,
    /// The runtime has shut down: deliver results directly.
    runtime_stopped: bool,
}

// === impl Completion ===

impl Completion {
    fn complete(self) {
        match self {
            Self::Write(reply, result) => respond(reply, result),
            Self::Read(reply, result) => respond(reply, result),
        }
    }
}

// === impl CompletionSender ===

impl CompletionSender {
    /// Creates a sender that delivers results on this runtime, if there is one.
    pub(crate) fn new(runtime: Option<&Handle>) -> Self {
        let mut queue = None;
        if let Some(runtime) = runtime {
            match CompletionQueue::open(runtime) {
                Ok(opened) => queue = Some(opened),
                Err(error) => {
                    tracing::warn!(%error, "cannot set up an eventfd; waking callers directly");
                }
            }
        }
        Self {
            pending: Vec::new(),
            queue,
        }
    }

    pub(crate) fn push(&mut self, completion: Completion) {
        self.pending.push(completion);
    }

    /// Delivers all results since the last call.
    pub(crate) fn deliver(&mut self) {
        if self.pending.is_empty() {
            return;
        }
        match &self.queue {
            Some(queue) => queue.enqueue(&mut self.pending),
            None => self.pending.drain(..).for_each(Completion::complete),
        }
    }
}

impl Drop for CompletionSender {
    fn drop(&mut self) {
        self.deliver();
        if let Some(queue) = &self.queue {
            queue.state.lock().closed = true;
            queue.signal();
        }
    }
}

// === impl CompletionQueue ===

impl CompletionQueue {
    fn open(runtime: &Handle) -> io::Result<Arc<Self>> {
        let eventfd = eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?;
        let _entered = runtime.enter();
        // SAFETY: an `OwnedFd` keeps its descriptor open, and always names the same one.
        let readiness =
            unsafe { AsyncFd::register_with_interest(eventfd.try_clone()?, Interest::READABLE)? };

        let queue = Arc::new(Self {
            state: Mutex::default(),
            eventfd,
        });
        runtime.spawn(run_completions(CompletionTask(queue.clone()), readiness));
        Ok(queue)
    }

    fn enqueue(&self, pending: &mut Vec<Completion>) {
        let mut state = self.state.lock();
        if state.runtime_stopped {
            drop(state);
            pending.drain(..).for_each(Completion::complete);
            return;
        }

        let was_signalled = !state.completions.is_empty();
        state.completions.append(pending);
        drop(state);
        if !was_signalled {
            self.signal();
        }
    }

    fn signal(&self) {
        // The write fails only if the 64-bit counter overflows.
        let _ = rustix::io::write(&self.eventfd, &1_u64.to_ne_bytes());
    }
}

/// Owner of the delivery task. When the runtime shuts down, it delivers the remaining results.
struct CompletionTask(Arc<CompletionQueue>);

impl Drop for CompletionTask {
    fn drop(&mut self) {
        let completions = {
            let mut state = self.0.state.lock();
            state.runtime_stopped = true;
            std::mem::take(&mut state.completions)
        };
        completions.into_iter().for_each(Completion::complete);
    }
}

/// Delivers results whenever the eventfd is signalled.
async fn run_completions(task: CompletionTask, readiness: AsyncFd<OwnedFd>) {
    let CompletionTask(queue) = &task;
    let mut completions = Vec::new();
    // An error means that the runtime is shutting down. Dropping `task` then delivers the remaining
    // results.
    while let Ok(mut ready) = readiness.readable().await {
        // The counter need not be read: every write triggers a new event.
        ready.clear_ready();
        let closed = {
            let mut state = queue.state.lock();
            std::mem::swap(&mut state.completions, &mut completions);
            state.closed
        };
        completions.drain(..).for_each(Completion::complete);
        if closed {
            return;
        }
    }
}
