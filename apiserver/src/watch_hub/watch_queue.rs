//! Bounded event queue of one watch. A watch that is too slow is closed, and the client resumes
//! from its last revision.

use std::{collections::VecDeque, sync::Arc, task::Waker};

use parking_lot::{Mutex, MutexGuard};

use super::EventBatch;

/// Maximum number of queued events per watch.
pub(super) const MAX_EVENTS: usize = 16 * 1024;
/// Maximum size of the queued events per watch. The history and other watches share this memory.
const MAX_BYTES: usize = 64 * 1024 * 1024;

/// Event queue of one watch.
#[derive(Default)]
pub(super) struct WatchQueue(Mutex<QueuedEvents>);

#[derive(Default)]
struct QueuedEvents {
    batches: VecDeque<Arc<EventBatch>>,
    /// Total number of events in `batches`.
    events: usize,
    /// Total size of the events in `batches`.
    bytes: usize,
    /// Whether events were dropped, so that the watch must end.
    is_aborted: bool,
    /// Revision at which the queue was closed. `None` while the queue accepts events.
    closed_at: Option<u64>,
    waker: Option<Waker>,
}

/// Result of reading from the queue.
pub(super) enum QueueItem {
    Batch(Arc<EventBatch>),
    /// The queue is empty. The waker is called when that changes.
    Empty,
    /// The queue is empty and closed. It contained all events up to this revision.
    Closed(u64),
    /// The queue was too full, or the state was replaced. All queued events were dropped.
    Aborted,
}

// === impl WatchQueue ===

impl WatchQueue {
    /// Adds a batch and wakes the watch. If the queue is full, aborts the watch instead.
    pub(super) fn put(&self, batch: &Arc<EventBatch>) {
        let mut queue = self.0.lock();
        if queue.is_aborted || queue.closed_at.is_some() {
            return;
        }

        queue.events += batch.events.len();
        queue.bytes += batch.bytes;
        if queue.events > MAX_EVENTS || queue.bytes > MAX_BYTES {
            queue.abort();
        } else {
            queue.batches.push_back(batch.clone());
        }
        wake(queue);
    }

    /// Stops accepting events. The watch ends after it has sent the queued events.
    pub(super) fn close(&self, revision: u64) {
        let mut queue = self.0.lock();
        queue.closed_at.get_or_insert(revision);
        wake(queue);
    }

    /// Drops the queued events and ends the watch.
    pub(super) fn abort(&self) {
        let mut queue = self.0.lock();
        queue.abort();
        wake(queue);
    }

    /// Removes the oldest batch.
    pub(super) fn take(&self, waker: &Waker) -> QueueItem {
        let mut queue = self.0.lock();
        if queue.is_aborted {
            return QueueItem::Aborted;
        }

        if let Some(batch) = queue.batches.pop_front() {
            queue.events -= batch.events.len();
            queue.bytes -= batch.bytes;
            return QueueItem::Batch(batch);
        }
        if let Some(revision) = queue.closed_at {
            return QueueItem::Closed(revision);
        }

        match &mut queue.waker {
            // This skips the clone if the stored waker wakes the same task.
            Some(stored_waker) => stored_waker.clone_from(waker),
            None => queue.waker = Some(waker.clone()),
        }
        QueueItem::Empty
    }
}

/// Releases the lock, then wakes the watch.
fn wake(mut queue: MutexGuard<'_, QueuedEvents>) {
    let waker = queue.waker.take();
    drop(queue);
    if let Some(waker) = waker {
        waker.wake();
    }
}

// === impl QueuedEvents ===

impl QueuedEvents {
    fn abort(&mut self) {
        self.is_aborted = true;
        self.batches = VecDeque::new();
    }
}
