//! A watch as a response body.
//!
//! The body sends the *initial* objects if the client asked for them, then the *backlog* of events
//! from the store's history, and then new events from the hub. Events are encoded only when the
//! client is ready to read them. A *bookmark* tells the client a revision from which it can resume.

use std::{
    collections::VecDeque,
    ops::Range,
    pin::Pin,
    sync::{Arc, atomic::Ordering},
    task::{Context, Poll, ready},
    time::Duration,
};

use apiserver_core::plan_types::initial_events::InitialEvents;
use apiserver_core::response::encoder::SharedEncoding;
use apiserver_core::served_resource::ConvertedObjects;
use apiserver_core::{Response, WatchPlan};
use bytes::{Bytes, BytesMut};
use futures::future::BoxFuture;
use hyper::body::{Body as HttpBody, Frame};
use jiff::Timestamp;
use store_core::KvEvent;
use store_core::history::EventsSince;
use tokio::time::{Instant, Sleep};
use tokio_util::sync::WaitForCancellationFutureOwned;

use super::{EncodedEvent, EventBatch, Subscription, watch_queue::QueueItem};
use crate::inflight_limit::{InflightPermit, UserLimit};
use crate::response_body::BodyError;
use crate::worker_pool::{Aborted, WorkerPool};

/// Range of the timeout of a watch whose client sets none, in seconds.
const DEFAULT_TIMEOUT_SECONDS: Range<u64> = 1800..3600;
/// Interval between bookmarks, for watches that request them.
const BOOKMARK_INTERVAL: Duration = Duration::from_secs(60);
/// Maximum number of events from the history that are converted together.
const CONVERSION_BATCH: usize = 500;
/// Events with more bytes are processed on the threads for expensive requests.
const MAX_INLINE_BYTES: usize = 64 * 1024;
/// Existing objects and events from the history are processed together up to about this size.
const BACKLOG_BATCH_BYTES: usize = 1024 * 1024;
/// Lines are combined into chunks of up to about this size.
const CHUNK_BYTES: usize = 64 * 1024;

/// A running watch. Dropping it ends the watch.
pub(crate) struct WatchStream {
    subscription: Subscription,
    plan: Arc<WatchPlan>,
    /// Whether the watch ends after the lines in `lines`.
    is_ending: bool,
    /// Lines that are ready to be sent.
    lines: VecDeque<Bytes>,
    /// Existing objects that have not been encoded yet.
    initial: InitialEvents,
    /// Events from the history that have not been processed yet.
    backlog: std::vec::IntoIter<Arc<KvEvent>>,
    /// Events up to this revision come from `backlog`. The same events from the hub are skipped.
    history_revision: u64,
    /// Time of the next bookmark. Unused if the watch requests no bookmarks.
    bookmark: Pin<Box<Sleep>>,
    /// Timeout of the watch.
    timeout: Pin<Box<Sleep>>,
    /// Completes when the server stops.
    stop: Option<Pin<Box<WaitForCancellationFutureOwned>>>,
    /// Converter for objects, if conversion needs a webhook.
    converter: Option<Box<dyn Convert>>,
    pending_conversion: Option<PendingConversion>,
    /// Threads for expensive requests, and the user of the watch.
    workers: Option<(Arc<WorkerPool>, UserLimit)>,
    /// Lines that these threads are encoding.
    pending_encoding: Option<BoxFuture<'static, Result<Vec<Bytes>, Aborted>>>,
    /// Permit of an expensive request, released when the initial objects and the backlog are sent.
    start_permit: Option<Arc<InflightPermit>>,
}

/// Converts stored objects to the version of the resource at a path (group, version, plural).
pub(crate) trait Convert: Send + Sync {
    /// Returns the converted objects.
    fn convert(
        &self,
        path: (&str, &str, &str),
        stored: Vec<Bytes>,
    ) -> BoxFuture<'static, Result<ConvertedObjects, Response>>;
}

/// Events that wait for the conversion of their objects.
struct PendingConversion {
    events: Vec<Arc<KvEvent>>,
    converted: BoxFuture<'static, Result<ConvertedObjects, Response>>,
}

// === impl WatchStream ===

impl WatchStream {
    pub(super) fn new(
        subscription: Subscription,
        mut plan: WatchPlan,
        history: EventsSince,
    ) -> WatchStream {
        let history_revision = history.newest.max(plan.after);
        let now = Instant::now();
        let initial = std::mem::take(&mut plan.initial);
        let deadline = now + plan.timeout.unwrap_or_else(default_timeout);
        WatchStream {
            subscription,
            plan: Arc::new(plan),
            is_ending: false,
            lines: VecDeque::new(),
            initial,
            backlog: history.events.into_iter(),
            history_revision,
            bookmark: Box::pin(tokio::time::sleep_until(now + BOOKMARK_INTERVAL)),
            timeout: Box::pin(tokio::time::sleep_until(deadline)),
            stop: None,
            converter: None,
            pending_conversion: None,
            workers: None,
            pending_encoding: None,
            start_permit: None,
        }
    }

    /// Returns about how much memory the initial objects and the backlog can hold, if the client
    /// does not read them.
    pub(crate) fn start_bytes(&self) -> usize {
        let backlog = self.backlog.as_slice();
        let backlog_bytes: usize = backlog.iter().map(|event| event.size()).sum();
        self.initial.bytes() + backlog_bytes
    }

    /// Holds the permit of an expensive request until the initial objects and the backlog are sent.
    pub(crate) fn with_start_permit(mut self, permit: Option<Arc<InflightPermit>>) -> WatchStream {
        self.start_permit = permit;
        self
    }

    /// Processes large events on the threads for expensive requests.
    pub(crate) fn with_workers(mut self, workers: Arc<WorkerPool>, user: UserLimit) -> WatchStream {
        self.workers = Some((workers, user));
        self
    }

    /// Ends the watch when the server stops.
    pub(crate) fn with_stop(mut self, stop: WaitForCancellationFutureOwned) -> WatchStream {
        self.stop = Some(Box::pin(stop));
        self
    }

    /// Sets the converter for objects whose conversion needs a webhook.
    pub(crate) fn with_converter(mut self, converter: impl Convert + 'static) -> WatchStream {
        self.converter = Some(Box::new(converter));
        self
    }

    /// Returns the content type of the lines.
    pub(crate) fn content_type(&self) -> &'static str {
        self.plan.content_type
    }

    /// Whether the queue is empty.
    #[cfg(test)]
    pub(super) fn is_idle(&self) -> bool {
        matches!(
            self.subscription.queue.take(std::task::Waker::noop()),
            QueueItem::Empty
        )
    }

    /// Returns the next chunk of the response, or `None` when the watch has ended.
    fn poll_chunk(&mut self, context: &mut Context<'_>) -> Poll<Option<Bytes>> {
        loop {
            if let Some(chunk) = next_chunk(&mut self.lines) {
                return Poll::Ready(Some(chunk));
            }
            if self.is_ending {
                return Poll::Ready(None);
            }

            // Finish the work in progress first, so that the events stay in order.
            if self.pending_conversion.is_some() {
                ready!(self.poll_conversion(context));
                continue;
            }
            if let Some(encoding) = &mut self.pending_encoding {
                match ready!(encoding.as_mut().poll(context)) {
                    Ok(lines) => self.lines.extend(lines),
                    // The server is stopping.
                    Err(Aborted) => self.is_ending = true,
                }
                self.pending_encoding = None;
                continue;
            }

            if !self.initial.is_empty() {
                let events = self.initial.split_first(BACKLOG_BATCH_BYTES);
                let plan = self.plan.clone();
                self.queue_lines(events.bytes(), move || events.encode(&plan.output));
                continue;
            }
            if self.process_backlog() {
                continue;
            }

            // The watch has caught up. Free its buffer, because a server can have a hundred
            // thousand watches, and most of them are idle.
            self.start_permit = None;
            self.lines.shrink_to(0);

            // Read the revision before the queue: if the queue is then empty, all events up to this
            // revision have been sent.
            let revision = self.subscription.hub.delivered.load(Ordering::Acquire);
            match self.subscription.queue.take(context.waker()) {
                QueueItem::Batch(batch) => match self.shared_encoding(&batch) {
                    Some(encoding) => return Poll::Ready(Some(batch.unfiltered_lines(encoding))),
                    None => self.push_batch(&batch),
                },
                // The backlog may have reached a later revision than the hub, and the last
                // bookmark must not go backwards.
                QueueItem::Closed(revision) => self.finish(revision.max(self.history_revision)),
                QueueItem::Aborted => {
                    let (group, _, resource) = self.plan.path();
                    tracing::debug!(group, resource, "watch has missed events; ending it");
                    self.is_ending = true;
                }
                QueueItem::Empty => ready!(self.poll_timers(revision, context)),
            }
        }
    }

    /// Processes the next events from the history. Returns `false` if there are none left.
    fn process_backlog(&mut self) -> bool {
        if self.backlog.len() == 0 {
            return false;
        }
        if self.converter.is_some() {
            let events = self.backlog.by_ref().take(CONVERSION_BATCH).collect();
            self.push_events(events);
            return true;
        }

        // The history can contain the change of the CRD that ends this watch.
        if let Some(event) = self.backlog.as_slice().first()
            && self.plan.ends_by(event)
        {
            let revision = event.revision;
            self.backlog = Vec::new().into_iter();
            self.finish(revision);
            return true;
        }

        // Encode one batch, up to such a change.
        let mut bytes = 0;
        let mut count = 0;
        for event in self.backlog.as_slice() {
            let is_full = bytes >= BACKLOG_BATCH_BYTES;
            bytes += event.size();
            if is_full || self.plan.ends_by(event) {
                break;
            }
            count += 1;
        }
        let events = self.backlog.by_ref().take(count).collect();
        self.encode(events, bytes);

        if self.backlog.len() == 0 {
            // Free the memory: a watch can run for long, and its backlog may have been large.
            self.backlog = Vec::new().into_iter();
        }
        true
    }

    /// Returns the encoding if this watch can send the batch's shared buffer as it is. Returns
    /// `None` if the watch must filter or encode the events itself.
    fn shared_encoding(&self, batch: &EventBatch) -> Option<SharedEncoding> {
        let overlaps_backlog = batch.first_revision() <= self.history_revision;
        if overlaps_backlog || !self.plan.selector.is_everything() {
            return None;
        }
        self.plan.common()
    }

    /// Queues the lines for a batch from the hub, except for events that were in the backlog.
    fn push_batch(&mut self, batch: &EventBatch) {
        let history_revision = self.history_revision;
        let new_events = batch
            .events
            .iter()
            .filter(|shared| shared.event.revision > history_revision);
        let encoding = self.plan.common();

        if self.converter.is_some() {
            let events = new_events.map(|shared| shared.event.clone()).collect();
            self.push_events(events);
        } else if encoding.is_none() && batch.bytes > MAX_INLINE_BYTES {
            let events = new_events.map(|shared| shared.event.clone()).collect();
            self.encode(events, batch.bytes);
        } else {
            for event in new_events {
                if let Some(line) = line(&self.plan, event, encoding) {
                    self.lines.push_back(line);
                }
            }
        }
    }

    /// Queues the lines of events with this total size.
    fn encode(&mut self, events: Vec<Arc<KvEvent>>, bytes: usize) {
        let plan = self.plan.clone();
        self.queue_lines(bytes, move || {
            events
                .iter()
                .filter_map(|event| plan.line(event, Timestamp::now()))
                .collect()
        });
    }

    /// Queues the lines that `encode` returns. `bytes` is the size of its input; large inputs are
    /// encoded in the worker pool.
    fn queue_lines(&mut self, bytes: usize, encode: impl FnOnce() -> Vec<Bytes> + Send + 'static) {
        match &self.workers {
            Some((workers, user)) if bytes > MAX_INLINE_BYTES => {
                let workers = workers.clone();
                let user = user.clone();
                self.pending_encoding = Some(Box::pin(async move {
                    workers.run(user.worker_queue(), encode).await
                }));
            }
            _ => self.lines.extend(encode()),
        }
    }

    /// Ends the watch. All events up to `revision` have been sent.
    fn finish(&mut self, revision: u64) {
        self.is_ending = true;
        if self.plan.bookmarks {
            self.lines.push_back(self.plan.bookmark(revision));
        }
    }

    /// Queues the lines of events, after converting the objects if necessary.
    fn push_events(&mut self, events: Vec<Arc<KvEvent>>) {
        let stored: Vec<Bytes> = events
            .iter()
            .flat_map(|event| self.plan.unconverted(event))
            .collect();
        match &self.converter {
            Some(converter) if !stored.is_empty() => {
                let converted = converter.convert(self.plan.path(), stored);
                self.pending_conversion = Some(PendingConversion { events, converted });
            }
            _ => self.lines.extend(
                events
                    .iter()
                    .filter_map(|event| self.plan.line(event, Timestamp::now())),
            ),
        }
    }

    /// Returns whether the server is stopping. If it is not, the task is woken when it stops.
    fn poll_stopping(&mut self, context: &mut Context<'_>) -> bool {
        match &mut self.stop {
            Some(stop) => stop.as_mut().poll(context).is_ready(),
            None => false,
        }
    }

    /// Waits for the conversion. The watch ends if it fails, because later events would hide the
    /// missing ones.
    fn poll_conversion(&mut self, context: &mut Context<'_>) -> Poll<()> {
        if self.poll_stopping(context) {
            self.is_ending = true;
            self.pending_conversion = None;
            return Poll::Ready(());
        }

        let Some(conversion) = &mut self.pending_conversion else {
            return Poll::Ready(());
        };
        let result = ready!(conversion.converted.as_mut().poll(context));
        let events = std::mem::take(&mut conversion.events);
        self.pending_conversion = None;

        match result {
            Ok(objects) => {
                for event in &events {
                    if let Some(line) = self.plan.line_with(event, &objects, Timestamp::now()) {
                        self.lines.push_back(line);
                    }
                }
            }
            Err(error) => {
                self.lines.push_back(self.plan.failed(&error));
                self.is_ending = true;
            }
        }
        Poll::Ready(())
    }

    /// Sends a bookmark or ends the watch, if it is time for that.
    fn poll_timers(&mut self, revision: u64, context: &mut Context<'_>) -> Poll<()> {
        let revision = revision.max(self.history_revision);
        if self.poll_stopping(context) || self.timeout.as_mut().poll(context).is_ready() {
            self.finish(revision);
            return Poll::Ready(());
        }
        if !self.plan.bookmarks {
            return Poll::Pending;
        }

        ready!(self.bookmark.as_mut().poll(context));
        self.bookmark
            .as_mut()
            .reset(Instant::now() + BOOKMARK_INTERVAL);
        self.lines.push_back(self.plan.bookmark(revision));
        Poll::Ready(())
    }
}

/// Returns the line of an event, or `None` if the watch does not select the event. Lines in a
/// shared encoding are encoded only once.
fn line(
    plan: &WatchPlan,
    shared: &EncodedEvent,
    encoding: Option<SharedEncoding>,
) -> Option<Bytes> {
    match encoding {
        Some(encoding) => Some(shared.line(plan.event_type(&shared.event)?, encoding)),
        None => plan.line(&shared.event, Timestamp::now()),
    }
}

/// Combines the next lines into one buffer.
fn next_chunk(lines: &mut VecDeque<Bytes>) -> Option<Bytes> {
    let first = lines.pop_front()?;
    if lines.is_empty() || first.len() >= CHUNK_BYTES {
        return Some(first);
    }

    let mut count = 0;
    let mut length = first.len();
    while let Some(line) = lines.get(count)
        && length + line.len() <= CHUNK_BYTES
    {
        count += 1;
        length += line.len();
    }

    let mut chunk = BytesMut::with_capacity(length);
    chunk.extend_from_slice(&first);
    for line in lines.drain(..count) {
        chunk.extend_from_slice(&line);
    }
    Some(chunk.freeze())
}

/// Returns a random timeout of 30 to 60 minutes, so that clients do not reconnect at the same time.
fn default_timeout() -> Duration {
    let seconds = rand::Rng::random_range(&mut rand::rng(), DEFAULT_TIMEOUT_SECONDS);
    Duration::from_secs(seconds)
}

impl HttpBody for WatchStream {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        self.poll_chunk(context)
            .map(|chunk| chunk.map(|bytes| Ok(Frame::data(bytes))))
    }
}
