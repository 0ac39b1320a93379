//! Body of a request on its way to the backends.
//!
//! The client sends the body once, but several consumers may need it:
//!
//! - The beginning is *prefetched* before an endpoint is chosen, so that a slow client does not
//!   occupy the backend. The rest is streamed.
//! - Each *attempt* to send the request gets its own [`BackendBody`]. Only the latest attempt may
//!   read from the client. It first replays what was prefetched, and what earlier attempts
//!   *recorded*. Once too much was streamed to record it, the request cannot be retried.
//! - Each *mirror* receives a copy of the data through a channel.
//!
//! Process-wide budgets limit the memory for prefetching and mirroring. An exhausted budget never
//! fails the original request.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use bytes::Bytes;
use gateway_core::message::Failure;
use hyper::body::{Body, Frame, Incoming};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::time::{Instant, Sleep};

use crate::BoxError;

/// Number of bytes that are read before the request is sent, so that a slow client does not occupy
/// a worker of a backend.
const PREFETCH_BYTES: usize = 1 << 20;
/// Unit in which prefetched data is charged to the [`PrefetchBudget`], in bytes. A smaller body is
/// free.
const PREFETCH_STEP: usize = 64 << 10;
/// All prefetched bodies together may use the memory limit divided by this number.
const PREFETCH_DIVISOR: u64 = 8;
/// Maximum time for prefetching a body of unknown length. Its client may be waiting for the
/// response to its first part.
const STREAM_PREFETCH_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum number of bytes that are recorded after the prefetched data. A request of which more was
/// sent is not retried.
const MAX_RECORDED_BYTES: usize = 64 << 10;
/// Maximum time that a backend waits for the next part of a body.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// Waiting time that a client earns with each byte. It makes 200 bytes per second the minimum rate.
const TIME_PER_BYTE: Duration = Duration::from_millis(5);
/// Maximum time for which a body that is not needed is read.
const DISCARD_TIMEOUT: Duration = Duration::from_secs(5);
/// Memory for all mirrored requests together, in bytes.
const MIRROR_BUDGET: usize = 32 << 20;
/// Minimum that a mirrored request, or a part of its body, takes from the budget: a part keeps its
/// whole buffer alive.
const MIRROR_MIN_COST: usize = 16 << 10;

/// Body as it arrives from the client. `None` if it is empty.
#[derive(Default)]
pub(crate) struct RequestBody(Option<Arc<Mutex<Reader>>>);

/// Reads the body for the current attempt, and copies it to the mirrors.
pub(crate) struct Reader {
    incoming: Incoming,
    has_ended: bool,
    /// Number of the only attempt that may read.
    attempt: u32,
    /// Wakes that attempt, so that it notices when it is replaced.
    waker: Option<Waker>,
    /// Data that was read before the first attempt.
    prefetched: Bytes,
    /// All further data so far. `None` if the body cannot be sent again.
    recorded: Option<Vec<u8>>,
    /// Time for which the gateway still waits for the client, at most [`IDLE_TIMEOUT`].
    wait_allowance: Duration,
    /// Number of bytes that the route still allows.
    remaining_bytes: u64,
    /// Whether the client may pause for any time, as in a streaming call of gRPC.
    may_pause: bool,
    idle_timeout: Option<Pin<Box<Sleep>>>,
    /// Time at which the last part was read. `None` while the gateway waits for the client.
    last_read: Option<Instant>,
    failure: Option<Failure>,
    mirrors: Vec<Mirror>,
}

/// Body of one request to a backend.
pub(crate) enum BackendBody {
    Empty,
    Attempt {
        reader: Arc<Mutex<Reader>>,
        number: u32,
        /// Data that earlier attempts have read.
        replay: Bytes,
    },
    Mirror(mpsc::UnboundedReceiver<MirrorItem>),
}

/// Message to a mirrored request. If the channel closes before `End`, the copy is incomplete.
pub(crate) enum MirrorItem {
    /// Part of the body, with its share of the budget.
    Frame {
        frame: Frame<Bytes>,
        _permit: OwnedSemaphorePermit,
    },
    End,
}

struct Mirror {
    frames: mpsc::UnboundedSender<MirrorItem>,
    budget: MirrorBudget,
}

/// Limits the memory of mirrored requests. A slow mirror loses requests, and never delays the
/// original.
#[derive(Clone)]
pub(crate) struct MirrorBudget(Arc<Semaphore>);

/// Limits the memory of prefetched bodies, in units of [`PREFETCH_STEP`]. When the budget is used
/// up, the rest of a body is streamed.
pub(crate) struct PrefetchBudget(Arc<Semaphore>);

/// Beginning of a body, with its share of the budget.
#[derive(Default)]
struct Prefetched {
    data: Vec<u8>,
    permits: Vec<OwnedSemaphorePermit>,
}

// === impl RequestBody ===

impl RequestBody {
    pub(crate) fn new(incoming: Incoming, limit: Option<u64>, may_pause: bool) -> RequestBody {
        if incoming.is_end_stream() {
            return RequestBody(None);
        }
        RequestBody(Some(Arc::new(Mutex::new(Reader {
            incoming,
            has_ended: false,
            attempt: 0,
            waker: None,
            prefetched: Bytes::new(),
            recorded: Some(Vec::new()),
            wait_allowance: IDLE_TIMEOUT,
            remaining_bytes: limit.unwrap_or(u64::MAX),
            may_pause,
            idle_timeout: None,
            last_read: Some(Instant::now()),
            failure: None,
            mirrors: Vec::new(),
        }))))
    }

    /// Reads a small body, or the beginning of a large body. Does nothing if the client may pause,
    /// or if the body was already read for another route.
    pub(crate) async fn prefetch(&self, budget: &PrefetchBudget) -> Result<(), Failure> {
        let Some(shared) = &self.0 else {
            return Ok(());
        };
        if !shared.lock().may_prefetch() {
            return Ok(());
        }

        let has_length = shared.lock().incoming.size_hint().exact().is_some();
        let mut prefetched = Prefetched::default();
        let read = std::future::poll_fn(|cx| {
            let mut reader = shared.lock();
            while prefetched.charge_budget(budget)
                && let Some(part) = ready!(reader.poll_data(cx))?
            {
                prefetched.data.extend_from_slice(&part);
            }
            Poll::Ready(Ok::<_, Failure>(()))
        });

        let result = if has_length {
            read.await
        } else {
            // Error ignored: after the timeout, the rest of the body is streamed.
            Box::pin(tokio::time::timeout(STREAM_PREFETCH_TIMEOUT, read))
                .await
                .unwrap_or(Ok(()))
        };
        shared.lock().prefetched = Bytes::from_owner(prefetched);
        result
    }

    /// Returns the body for the next attempt, and makes the body of the previous attempt fail.
    /// Returns `None` if the body cannot be sent again.
    pub(crate) fn next_attempt(&self) -> Option<BackendBody> {
        let Some(shared) = &self.0 else {
            return Some(BackendBody::Empty);
        };
        let mut reader = shared.lock();
        let replay = match reader.recorded.as_deref()? {
            [] => reader.prefetched.clone(),
            recorded => [&reader.prefetched[..], recorded].concat().into(),
        };
        reader.end_attempt();
        Some(BackendBody::Attempt {
            reader: shared.clone(),
            number: reader.attempt,
            replay,
        })
    }

    /// Returns a copy of the body. Must be called before the first attempt.
    pub(crate) fn mirror(&self, budget: &MirrorBudget) -> BackendBody {
        let Some(reader) = &self.0 else {
            return BackendBody::Empty;
        };
        let (frames, receiver) = mpsc::unbounded_channel();
        reader.lock().mirrors.push(Mirror {
            frames,
            budget: budget.clone(),
        });
        BackendBody::Mirror(receiver)
    }

    /// Returns when the backend has not taken a part of the body for `timeout`, although the client
    /// does not delay it.
    pub(crate) async fn stalled(&self, timeout: Duration) {
        let mut delay = timeout;
        while !delay.is_zero() {
            tokio::time::sleep(delay).await;
            let Some(reader) = &self.0 else { return };
            delay = match reader.lock().last_read {
                Some(last_read) => timeout.saturating_sub(last_read.elapsed()),
                None => timeout,
            };
        }
    }

    /// Whether the gateway waits for the client to send more, or could not read what it has sent.
    pub(crate) fn is_delayed_by_client(&self) -> bool {
        let Some(reader) = &self.0 else {
            return false;
        };
        let reader = reader.lock();
        reader.last_read.is_none() || reader.failure.is_some()
    }

    /// Returns the mistake of the client, if the body could not be read.
    pub(crate) fn failure(&self) -> Option<Failure> {
        self.0.as_ref()?.lock().failure
    }

    /// Reads the rest of the body in the background. Closing a connection with unread data resets
    /// it, and a client that is still sending would then not get the response.
    pub(crate) fn discard(self) {
        let Some(reader) = self.0 else { return };
        reader.lock().end_attempt();

        let read = std::future::poll_fn(move |cx| {
            let mut reader = reader.lock();
            while !reader.has_ended {
                let frame = ready!(Pin::new(&mut reader.incoming).poll_frame(cx));
                if !matches!(frame, Some(Ok(_))) {
                    break;
                }
            }
            Poll::Ready(())
        });
        tokio::spawn(tokio::time::timeout(DISCARD_TIMEOUT, read));
    }
}

// === impl Reader ===

impl Reader {
    fn may_prefetch(&self) -> bool {
        !self.may_pause && self.attempt == 0 && self.prefetched.is_empty()
    }

    fn end_attempt(&mut self) {
        self.attempt += 1;
        self.idle_timeout = None;
        if let Some(waker) = self.waker.take() {
            waker.wake();
        }
    }

    /// Returns the next part of the body. Trailers are dropped: some backends take them for
    /// headers, which no filter has seen.
    fn poll_data(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<Bytes>, Failure>> {
        if self.has_ended {
            return Poll::Ready(Ok(None));
        }

        let Poll::Ready(frame) = Pin::new(&mut self.incoming).poll_frame(cx) else {
            self.waker = Some(cx.waker().clone());
            self.last_read = None;
            if self.may_pause {
                return Poll::Pending;
            }
            let timeout = self
                .idle_timeout
                .get_or_insert_with(|| Box::pin(tokio::time::sleep(self.wait_allowance)));
            return timeout
                .as_mut()
                .poll(cx)
                .map(|()| Err(Failure::BodyTimeout));
        };

        // Deduct the time that the gateway waited from the client's allowance.
        self.last_read = Some(Instant::now());
        if let Some(timeout) = self.idle_timeout.take() {
            self.wait_allowance = timeout.deadline().saturating_duration_since(Instant::now());
        }

        let frame = frame
            .transpose()
            .map_err(|_| Failure::BadRequest("the body is malformed or incomplete"))?;
        let data = frame.and_then(|frame| frame.into_data().ok());
        if let Some(data) = &data {
            self.remaining_bytes = self
                .remaining_bytes
                .checked_sub(data.len() as u64)
                .ok_or(Failure::BodyTooLarge)?;
            let earned = TIME_PER_BYTE.saturating_mul(data.len().try_into().unwrap_or(u32::MAX));
            self.wait_allowance = self.wait_allowance.saturating_add(earned).min(IDLE_TIMEOUT);
            self.mirrors.retain(|mirror| mirror.send(data));
        }

        self.has_ended = data.is_none() || self.incoming.is_end_stream();
        if self.has_ended {
            for mirror in self.mirrors.drain(..) {
                // Fails if the mirrored request has already ended.
                let _ = mirror.frames.send(MirrorItem::End);
            }
        }
        Poll::Ready(Ok(data))
    }

    /// Keeps streamed data for a retry. If there is too much, frees all data and rules out retries.
    fn record(&mut self, data: &[u8]) {
        match &mut self.recorded {
            Some(recorded) if recorded.len() + data.len() <= MAX_RECORDED_BYTES => {
                recorded.extend_from_slice(data)
            }
            _ => {
                self.prefetched = Bytes::new();
                self.recorded = None;
            }
        }
    }
}

// === impl BackendBody ===

impl Body for BackendBody {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        Poll::Ready(match self.get_mut() {
            BackendBody::Empty => None,
            BackendBody::Attempt { replay, .. } if !replay.is_empty() => {
                Some(Ok(Frame::data(std::mem::take(replay))))
            }
            BackendBody::Attempt { reader, number, .. } => {
                let mut reader = reader.lock();
                if reader.attempt != *number {
                    return Poll::Ready(Some(Err("this attempt was given up".into())));
                }

                match ready!(reader.poll_data(cx)) {
                    Ok(data) => {
                        reader.record(data.as_deref().unwrap_or_default());
                        data.map(|data| Ok(Frame::data(data)))
                    }
                    Err(failure) => {
                        reader.failure = Some(failure);
                        reader.recorded = None;
                        reader.mirrors.clear();
                        Some(Err(failure.into()))
                    }
                }
            }
            BackendBody::Mirror(frames) => match ready!(frames.poll_recv(cx)) {
                Some(MirrorItem::Frame { frame, .. }) => Some(Ok(frame)),
                Some(MirrorItem::End) => None,
                None => Some(Err("the copy of the body is incomplete".into())),
            },
        })
    }

    fn is_end_stream(&self) -> bool {
        match self {
            BackendBody::Empty => true,
            BackendBody::Attempt {
                reader,
                number,
                replay,
            } => {
                let reader = reader.lock();
                replay.is_empty() && reader.has_ended && reader.attempt == *number
            }
            BackendBody::Mirror(_) => false,
        }
    }
}

// === impl Prefetched ===

impl PrefetchBudget {
    /// Creates the budget of a process with this memory limit in bytes.
    pub(crate) fn new(memory_limit: u64) -> PrefetchBudget {
        let steps =
            usize::try_from(memory_limit / PREFETCH_DIVISOR).unwrap_or(usize::MAX) / PREFETCH_STEP;
        PrefetchBudget(Arc::new(Semaphore::new(steps)))
    }
}

impl Prefetched {
    /// Charges the data read so far to the budget, and returns whether more may be read.
    fn charge_budget(&mut self, budget: &PrefetchBudget) -> bool {
        while self.permits.len() < self.data.len() / PREFETCH_STEP {
            let Ok(permit) = budget.0.clone().try_acquire_owned() else {
                return false;
            };
            self.permits.push(permit);
        }
        self.data.len() < PREFETCH_BYTES
    }
}

impl AsRef<[u8]> for Prefetched {
    fn as_ref(&self) -> &[u8] {
        &self.data
    }
}

// === impl Mirror ===

impl Mirror {
    /// Queues a part of the body. Returns `false` if the budget is used up, or the mirrored request
    /// has ended.
    fn send(&self, data: &Bytes) -> bool {
        let Some(permit) = self.budget.take(data.len()) else {
            return false;
        };
        let frame = Frame::data(data.clone());
        let item = MirrorItem::Frame {
            frame,
            _permit: permit,
        };
        self.frames.send(item).is_ok()
    }
}

// === impl MirrorBudget ===

impl Default for MirrorBudget {
    fn default() -> MirrorBudget {
        MirrorBudget(Arc::new(Semaphore::new(MIRROR_BUDGET)))
    }
}

impl MirrorBudget {
    /// Takes at least `bytes` from the budget, until the result is dropped.
    pub(crate) fn take(&self, bytes: usize) -> Option<OwnedSemaphorePermit> {
        let cost = u32::try_from(bytes.max(MIRROR_MIN_COST)).ok()?;
        self.0.clone().try_acquire_many_owned(cost).ok()
    }
}
