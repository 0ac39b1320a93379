//! The store thread, which owns the [`Replica`].
//!
//! Each iteration of its loop collects the waiting requests into one batch, passes the batch to the
//! replica, sends the resulting messages, syncs the log, publishes the new state, and responds.
//! Requests that arrive during a sync form the next batch, and share the next sync.
//!
//! The message streams to other members run as tasks on the same thread, so they make progress only
//! while this loop waits or yields.

mod open;

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use arc_swap::ArcSwap;
use raft::eraftpb::Message;
use store_core::checkpoint::CheckpointData;
use store_core::crypt::EncryptionKey;
use store_core::membership::Membership;
use store_core::raft_node::{
    AppliedBatch, ConfChangeError, ConfChangeRequest, RaftEvent, RequestError,
};
use store_core::replica::{Replica, ReplicaFailure, ReplicaOutput, key_ids};
use store_core::{Txn, TxnOutcome};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender};
use tokio::sync::{oneshot, watch};
use tokio::task::yield_now;

use crate::cluster_log::ClusterLog;
use crate::cluster_status::{LeaderStatus, MemberView};
use crate::completions::{Completion, CompletionSender};
use crate::peer_addresses::PeerAddresses;
use crate::peer_client::PeerClients;
use crate::peer_service::PeerService;
use crate::shared_state::SharedState;
use crate::store_request::{StoreRequest, respond};
use crate::wakeup_timer::WakeupTimer;
use crate::{CommitError, ReadError, background_jobs, real_disk};

pub(crate) use open::start;

/// Limits of one batch.
const BATCH_BYTES: usize = 4 << 20;
const BATCH_COUNT: usize = 4096;
/// Maximum wait of the thread in a multi-member cluster, in milliseconds.
const TICK_MS: u64 = 50;
/// A batch that takes this long counts as slow. It is far below the election timeout, so a slow
/// leader can transfer leadership before it is replaced.
const SLOW_DISK_THRESHOLD: Duration = Duration::from_millis(150);
/// Maximum time that a closing store waits for the leadership transfer and for writes in flight.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);

/// Interfaces of a started store.
pub(crate) struct StoreHandles {
    pub(crate) shared_state: Arc<SharedState>,
    pub(crate) requests: UnboundedSender<StoreRequest>,
    pub(crate) leadership: watch::Receiver<LeaderStatus>,
    pub(crate) service: PeerService,
    pub(crate) addresses: Arc<PeerAddresses>,
}

struct StoreThread {
    member: u64,
    dir: PathBuf,
    replica: Replica,
    /// Connections to the other members; `None` if the store was opened without a connector.
    peers: Option<PeerClients>,
    members: Arc<ArcSwap<Membership>>,
    addresses: Arc<PeerAddresses>,
    leadership: watch::Sender<LeaderStatus>,
    cluster_log: ClusterLog,
    conf_changes: HashMap<u64, oneshot::Sender<Result<u64, ConfChangeError>>>,
    closing: Option<Shutdown>,
    shared_state: Arc<SharedState>,
    requests: UnboundedSender<StoreRequest>,
    /// Callers that wait for a write, by request id.
    writers: HashMap<u64, oneshot::Sender<Result<TxnOutcome, CommitError>>>,
    /// Callers that wait for a linearizable read, by request id.
    readers: HashMap<u64, oneshot::Sender<Result<(), ReadError>>>,
    completions: CompletionSender,
    next_request_id: u64,
    jobs: Vec<JoinHandle<()>>,
    /// When to compress the next values in memory ([`Replica::pack_values`]); `None` if there is
    /// nothing to pack until more is written.
    pack_at: Option<Instant>,
}

/// Shutdown in progress: its deadline and the waiting callers.
struct Shutdown {
    deadline: Instant,
    done: Vec<oneshot::Sender<()>>,
}

/// New encryption key, and the channel for the response.
type Rekey = (EncryptionKey, oneshot::Sender<()>);

/// Requests that are handled together.
#[derive(Default)]
struct RequestBatch {
    txns: Vec<(u64, Txn)>,
    bytes: usize,
    events: Vec<RaftEvent>,
    rekey: Vec<Rekey>,
    closing: Vec<oneshot::Sender<()>>,
}

fn now_ms() -> i64 {
    let since = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default();
    i64::try_from(since.as_millis()).unwrap_or(i64::MAX)
}

// === impl StoreThread ===

impl StoreThread {
    /// Runs until the store is closed. Returns the callers that wait for this.
    async fn run(
        &mut self,
        inbox: &mut UnboundedReceiver<StoreRequest>,
    ) -> Result<Vec<oneshot::Sender<()>>, ReplicaFailure> {
        let mut timer = WakeupTimer::new();
        loop {
            let first = self.next_request(inbox, &mut timer).await;
            let mut batch = self.drain_requests(first, inbox);
            let now = now_ms();
            let began = Instant::now();
            let rekey = std::mem::take(&mut batch.rekey);

            // Alternate between executing outputs and syncing, until nothing is left to sync.
            let mut may_need_sync = self.begin_batch(batch, now).map(|()| true);
            loop {
                // Also deliver the outputs of a replica that has failed: they are valid.
                let outputs = self.replica.take_outputs();
                let has_messages = self.run_outputs(outputs, now);
                if has_messages {
                    // Send messages before this thread blocks on the disk, so that the other
                    // members write at the same time.
                    yield_now().await;
                }
                if !may_need_sync? {
                    break;
                }
                may_need_sync = self.replica.sync(now);
            }

            self.finish_batch(began.elapsed(), rekey, now)?;
            self.jobs.retain(|job| !job.is_finished());

            // When closing, wait for the leadership transfer, but not beyond the deadline.
            let should_close = self
                .closing
                .as_ref()
                .is_some_and(|closing| Instant::now() >= closing.deadline || self.may_close());
            if should_close && let Some(closing) = self.closing.take() {
                return Ok(closing.done);
            }
        }
    }

    /// Passes a batch to the replica, up to the sync.
    fn begin_batch(&mut self, mut batch: RequestBatch, now: i64) -> Result<(), ReplicaFailure> {
        match &mut self.closing {
            Some(closing) => closing.done.append(&mut batch.closing),
            None if batch.closing.is_empty() => {}
            None => {
                let done = std::mem::take(&mut batch.closing);
                self.closing = Some(Shutdown {
                    deadline: Instant::now() + SHUTDOWN_TIMEOUT,
                    done,
                });

                let node = self.replica.node();
                if node.is_leader()
                    && let Some(transferee) = node.transferee_candidate()
                {
                    // Request ids start at 1, so no caller receives the response for id 0.
                    // `may_close` checks the leader instead.
                    batch.events.push(RaftEvent::Change {
                        request_id: 0,
                        change: ConfChangeRequest::TransferLeader(transferee),
                    });
                }
            }
        }
        self.replica.begin(batch.txns, batch.events, now)
    }

    /// Reports a slow disk and rotates the key, after the batch was synced.
    fn finish_batch(
        &mut self,
        duration: Duration,
        rekey: Vec<Rekey>,
        now: i64,
    ) -> Result<(), ReplicaFailure> {
        let is_slow = duration >= SLOW_DISK_THRESHOLD && self.peers.is_some();
        if !is_slow && rekey.is_empty() {
            return Ok(());
        }

        if is_slow {
            self.replica.handle(RaftEvent::SlowDisk, now)?;
        }
        for (key, reply) in rekey {
            self.replica.rotate_key(key, now)?;
            respond(reply, ());
        }

        let outputs = self.replica.take_outputs();
        self.run_outputs(outputs, now);
        Ok(())
    }

    /// Returns whether the store can close: another member is leader, if there is one, and no
    /// writes are in flight.
    fn may_close(&self) -> bool {
        let node = self.replica.node();
        let awaits_transfer = node.is_leader() && node.transferee_candidate().is_some();
        !awaits_transfer && self.writers.is_empty()
    }

    /// Waits for the next request. Returns `None` when the node needs a tick.
    async fn next_request(
        &mut self,
        inbox: &mut UnboundedReceiver<StoreRequest>,
        timer: &mut WakeupTimer,
    ) -> Option<StoreRequest> {
        self.pack_values();
        if let Ok(request) = inbox.try_recv() {
            if self.peers.is_some() {
                // This thread did not block, so messages of other members may still be in their
                // sockets. Let the tasks read them first.
                yield_now().await;
            }
            return Some(request);
        }

        // Sleep until a request arrives, a tick is due, or values are to be packed.
        loop {
            let until_packing = self
                .pack_at
                .map(|pack_at| pack_at.saturating_duration_since(Instant::now()));
            let timeout = match (self.time_until_tick(), until_packing) {
                (Some(tick), Some(packing)) => tick.min(packing),
                (Some(timeout), None) | (None, Some(timeout)) => timeout,
                (None, None) => return Some(inbox.recv().await.unwrap_or_else(close_request)),
            };
            timer.set(timeout);
            tokio::select! {
                biased;
                request = inbox.recv() => return Some(request.unwrap_or_else(close_request)),
                () = timer.fired() => if self.is_tick_due() {
                    return None;
                },
            }
            self.pack_values();
        }
    }

    /// Packs the next values if it is time, and publishes them, so that their plain copies are
    /// freed.
    fn pack_values(&mut self) {
        if self.pack_at.is_some_and(|pack_at| Instant::now() < pack_at) {
            return;
        }

        let pause = self.replica.pack_values();
        if pause.is_some() {
            self.shared_state
                .replace_with_packed(self.replica.snapshot());
        }
        self.pack_at = pause.map(|pause| Instant::now() + pause);
    }

    /// Returns the time until the node needs a tick.
    fn time_until_tick(&self) -> Option<Duration> {
        let due_ms = self.replica.node().poll_timeout()?;
        let mut remaining_ms = u64::try_from(due_ms.saturating_sub(now_ms())).unwrap_or(0);
        if self.peers.is_some() {
            // Wait at most one tick, in case the clock is set back.
            remaining_ms = remaining_ms.min(TICK_MS);
        }
        Some(Duration::from_millis(remaining_ms))
    }

    /// Collects `first` and the waiting requests into a batch, up to the limits of a batch.
    fn drain_requests(
        &mut self,
        first: Option<StoreRequest>,
        inbox: &mut UnboundedReceiver<StoreRequest>,
    ) -> RequestBatch {
        let mut batch = RequestBatch::default();
        let timer_fired = first.is_none();
        if let Some(request) = first {
            self.add_request(request, &mut batch);
        }

        if timer_fired || self.is_tick_due() {
            batch.events.push(RaftEvent::Tick);
        }

        while batch.bytes < BATCH_BYTES
            && batch.txns.len() < BATCH_COUNT
            && batch.closing.is_empty()
        {
            let Ok(request) = inbox.try_recv() else {
                break;
            };
            self.add_request(request, &mut batch);
        }
        batch
    }

    /// Returns whether the node needs a tick now. Also true after the clock was set back.
    fn is_tick_due(&self) -> bool {
        let now = now_ms();
        let Some(due_ms) = self.replica.node().poll_timeout() else {
            return false;
        };
        let is_beyond_next_tick = self.peers.is_some() && due_ms > now + TICK_MS.cast_signed();
        due_ms <= now || is_beyond_next_tick
    }

    fn add_request(&mut self, request: StoreRequest, batch: &mut RequestBatch) {
        let request_id = self.next_request_id;
        self.next_request_id += 1;

        match request {
            // The store is closing: reject new requests.
            StoreRequest::Commit { reply, .. } if self.closing.is_some() => {
                respond(reply, Err(CommitError::Closed));
            }
            StoreRequest::Read { reply } if self.closing.is_some() => {
                respond(reply, Err(ReadError::Closed));
            }
            StoreRequest::Commit { txn, reply } => {
                batch.bytes += txn.size();
                batch.txns.push((request_id, txn));
                self.writers.insert(request_id, reply);
            }
            StoreRequest::Read { reply } => {
                batch.events.push(RaftEvent::ReadIndex { request_id });
                self.readers.insert(request_id, reply);
            }
            StoreRequest::Change { change, reply } => {
                batch.events.push(RaftEvent::Change { request_id, change });
                self.conf_changes.insert(request_id, reply);
            }
            StoreRequest::Status { reply } => {
                let available_bytes = real_disk::available_bytes(&self.dir);
                let view = MemberView::new(self.member, self.replica.node(), available_bytes);
                respond(reply, view);
            }
            StoreRequest::CheckpointData { reply } => {
                respond(reply, Box::new(self.replica.node().checkpoint_data()));
            }
            StoreRequest::ReceiveSnapshot { version, reply } => {
                respond(reply, self.replica.receiver(version));
            }
            StoreRequest::Rekey { key, reply } => batch.rekey.push((key, reply)),
            StoreRequest::KeyIds { reply } => {
                respond(reply, key_ids(self.replica.disk().as_ref()));
            }
            StoreRequest::RaftEvent(event) => batch.events.push(event),
            StoreRequest::Close { done } => batch.closing.push(done),
        }
    }

    /// Executes the outputs of the replica. Returns whether there are messages to send.
    fn run_outputs(&mut self, outputs: Vec<ReplicaOutput>, now_ms: i64) -> bool {
        let mut has_messages = false;
        for output in outputs {
            match output {
                ReplicaOutput::Publish(batch) => self.publish(batch, now_ms),
                ReplicaOutput::Confirm(request_ids) => {
                    for request_id in request_ids {
                        self.answer_read(request_id, Ok(()));
                    }
                }
                ReplicaOutput::Refuse(rejected) => {
                    for (request_id, error) in rejected {
                        self.reject(request_id, error);
                    }
                }
                ReplicaOutput::DiskFull(request_ids) => {
                    for request_id in request_ids {
                        self.answer_write(request_id, Err(CommitError::DiskFull));
                    }
                }
                ReplicaOutput::ResetState(snapshot) => self.shared_state.replace(snapshot),
                ReplicaOutput::ConfChangeDone { request_id, result } => {
                    if let Some(reply) = self.conf_changes.remove(&request_id) {
                        respond(reply, result);
                    }
                }
                ReplicaOutput::Send(messages) => {
                    has_messages = true;
                    if let Some(peers) = &mut self.peers {
                        peers.send(messages);
                    }
                }
                ReplicaOutput::SendSnapshot {
                    message,
                    checkpoint,
                } => self.send_snapshot(&message, *checkpoint),
                ReplicaOutput::Job(job) => {
                    if let Some(thread) = background_jobs::start(job, self.requests.clone()) {
                        self.jobs.push(thread);
                    }
                }
            }
        }

        self.completions.deliver();
        self.publish_membership();
        self.shared_state
            .set_up_to_date(self.replica.node().is_up_to_date());
        has_messages
    }

    fn send_snapshot(&self, message: &Message, checkpoint: CheckpointData) {
        match &self.peers {
            Some(peers) => peers.send_snapshot(message, checkpoint),
            None => {
                let failed = RaftEvent::SnapshotSent {
                    member: message.to,
                    ok: false,
                };
                // Cannot fail: this is the store thread, which owns the receiver.
                let _ = self.requests.send(StoreRequest::RaftEvent(failed));
            }
        }
    }

    /// Publishes the leader and the members, if they have changed.
    fn publish_membership(&mut self) {
        let node = self.replica.node();
        let leader = node.leader();
        let term = node.term();
        let leader_transfers = node.leader_transfers();
        let members = node.state().members();
        let status = LeaderStatus {
            member: self.member,
            leader,
            term,
            leader_transfers,
            members: members.iter().count(),
        };
        self.leadership
            .send_if_modified(|current| std::mem::replace(current, status) != status);
        self.cluster_log
            .update(status, members, &node.conf_state().learners);

        if **self.members.load() != *members {
            self.members.store(Arc::new(members.clone()));
            self.addresses.set_from_log(members);
            if let Some(peers) = &mut self.peers {
                peers.retain(members);
            }
        }
    }

    fn publish(&mut self, batch: AppliedBatch, now_ms: i64) {
        if !batch.events.is_empty() {
            self.shared_state
                .publish(batch.snapshot, &batch.events, now_ms);
        }
        for (request_id, outcome) in batch.outcomes {
            self.answer_write(request_id, Ok(outcome));
        }
    }

    /// Rejects a read or a write. The id belongs to only one of them, so the other answer does
    /// nothing.
    fn reject(&mut self, request_id: u64, error: RequestError) {
        self.answer_read(request_id, Err(ReadError::Unconfirmed));
        let error = match error {
            RequestError::NotLeader { leader } => CommitError::NotLeader { leader },
            RequestError::Unknown => CommitError::Unknown,
        };
        self.answer_write(request_id, Err(error));
    }

    fn answer_write(&mut self, request_id: u64, result: Result<TxnOutcome, CommitError>) {
        if let Some(reply) = self.writers.remove(&request_id) {
            self.completions.push(Completion::Write(reply, result));
        }
    }

    fn answer_read(&mut self, request_id: u64, result: Result<(), ReadError>) {
        if let Some(reply) = self.readers.remove(&request_id) {
            self.completions.push(Completion::Read(reply, result));
        }
    }

    /// Waits for the background jobs and rejects the remaining requests.
    fn finish(&mut self, inbox: &mut UnboundedReceiver<StoreRequest>) {
        for job in self.jobs.drain(..) {
            if job.join().is_err() {
                tracing::warn!("store background job panicked; the next start deletes its files");
            }
        }

        while let Ok(request) = inbox.try_recv() {
            match request {
                StoreRequest::Commit { reply, .. } => respond(reply, Err(CommitError::Closed)),
                StoreRequest::Read { reply } => respond(reply, Err(ReadError::Closed)),
                // The callers see the dropped channels as a closed store.
                StoreRequest::RaftEvent(_)
                | StoreRequest::Change { .. }
                | StoreRequest::Status { .. }
                | StoreRequest::CheckpointData { .. }
                | StoreRequest::ReceiveSnapshot { .. }
                | StoreRequest::Rekey { .. }
                | StoreRequest::KeyIds { .. } => {}
                StoreRequest::Close { done } => respond(done, ()),
            }
        }
    }
}

/// Returns the close request for when all handles have been dropped.
fn close_request() -> StoreRequest {
    let (done, _) = oneshot::channel();
    StoreRequest::Close { done }
}
