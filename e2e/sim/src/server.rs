//! Simulated server: a store replica on a simulated disk. This code takes the role of the store thread.

mod environment;
mod freshness;
mod heartbeats;
mod lifecycle;
mod peers;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::{Rc, Weak};
use std::sync::Arc;

use apiserver_core::StateIndexes;
use apiserver_core::freshness::Freshness;
use apiserver_core::heartbeats::HeartbeatTable;
use futures::channel::oneshot;
use raft::eraftpb::MessageType;
use store_core::history::{EventHistory, HistoryLimits};
use store_core::raft_node::{
    AppliedBatch, ConfChangeError, ConfChangeRequest, RaftEvent, RequestError,
};
use store_core::recovery::Bootstrap;
use store_core::replica::{BackgroundJob, Replica, ReplicaFailure, ReplicaOutput};
use store_core::{Snapshot, Txn, TxnOutcome};

pub use self::environment::Environment;
use crate::checkers::stale_watches::StaleWatches;
use crate::clock::Clock;
use crate::event_loop::{MS, ProcessId, SECOND, Sim, Time};
use crate::network::HostId;
use crate::sim_disk::SimDisk;
use crate::watch_hub::Watchers;

/// Limits of the event history.
const HISTORY: HistoryLimits = HistoryLimits {
    bytes: 1 << 20,
    age_ms: 120_000,
};

/// Maximum time between two ticks of the store.
const TICK_MS: u64 = 50;

/// Server with its host. Its process may be running or not.
pub struct SimServer {
    /// Member ID.
    pub member: u64,
    /// Disk.
    pub disk: SimDisk,
    /// Clocks.
    pub clock: Clock,
    sim: Sim,
    cluster: Weak<dyn Environment>,
    start: Bootstrap,
    running: RefCell<Option<ServerProcess>>,
    /// Events that arrived while the process is paused; `None` if it is not paused.
    backlog: RefCell<Option<Vec<RaftEvent>>>,
    /// File and position of a flipped bit, to restore it later.
    flipped: RefCell<Option<(String, u64)>>,
    /// Fault that happens after the server has sent a message of this type.
    crash_trigger: Cell<Option<(MessageType, CrashTrigger)>>,
    /// Whether the server was stopped permanently.
    retired: Cell<bool>,
    starts: Cell<u64>,
    next_request_id: Cell<u64>,
    /// Process that is ready to serve the API.
    ready: Cell<Option<ProcessId>>,
    freshness: Cell<Freshness>,
    ignores_freshness: Cell<bool>,
}

/// State of a running server process.
struct ServerProcess {
    process_id: ProcessId,
    replica: Replica,
    published: View,
    history: EventHistory,
    writers: BTreeMap<u64, oneshot::Sender<Result<TxnOutcome, CommitError>>>,
    readers: BTreeMap<u64, oneshot::Sender<bool>>,
    changes: BTreeMap<u64, oneshot::Sender<Result<u64, ConfChangeError>>>,
    waiters: Vec<(u64, oneshot::Sender<()>)>,
    queued_txns: Vec<(u64, Txn)>,
    watchers: Watchers,
    heartbeats: HeartbeatTable,
    /// Time of the next tick.
    next_tick: Option<u64>,
}

/// State of the store for planning requests.
#[derive(Clone)]
pub struct View {
    /// Newest published snapshot.
    pub snapshot: Snapshot,
    /// Indexes of the snapshot.
    pub derived: StateIndexes,
}

/// Fault right after sending a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CrashTrigger {
    /// The server loses power.
    PowerCut,
    /// The server is isolated from all other servers.
    CutOff,
}

/// Why a transaction has no outcome.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CommitError {
    /// Not applied: another member is leader.
    NotLeader,
    /// May have been applied or not.
    Unknown,
    /// Not applied: the disk is full.
    DiskFull,
}

// === impl SimServer ===

impl SimServer {
    /// Creates a server with an empty disk. Its process is not started.
    pub fn new(
        sim: &Sim,
        cluster: Weak<dyn Environment>,
        member: u64,
        start: Bootstrap,
    ) -> Rc<Self> {
        Rc::new(Self {
            member,
            disk: SimDisk::new(),
            clock: Clock::new(sim),
            sim: sim.clone(),
            cluster,
            start,
            running: RefCell::default(),
            backlog: RefCell::default(),
            flipped: RefCell::default(),
            crash_trigger: Cell::new(None),
            retired: Cell::new(false),
            starts: Cell::new(0),
            next_request_id: Cell::new(1),
            ready: Cell::new(None),
            freshness: Cell::default(),
            ignores_freshness: Cell::new(false),
        })
    }

    /// Returns the server's host.
    pub fn host_id(&self) -> HostId {
        HostId::Server(self.member)
    }

    /// Returns the ID of the process if it is running.
    pub fn process_id(&self) -> Option<ProcessId> {
        self.running
            .borrow()
            .as_ref()
            .map(|running| running.process_id)
    }

    /// Whether the process serves the API. It does so when the bootstrap objects exist.
    pub fn is_ready(&self) -> bool {
        self.ready.get().is_some() && self.ready.get() == self.process_id()
    }

    /// Marks the process as ready to serve the API.
    pub fn set_ready(&self, process_id: ProcessId) {
        self.ready.set(Some(process_id));
    }

    /// Returns a future that completes after `delay`.
    pub fn sleep(&self, delay: Time) -> crate::event_loop::Sleep {
        self.sim.sleep(delay)
    }

    /// Whether the server considers itself the leader.
    pub fn is_leader(&self) -> bool {
        self.running
            .borrow()
            .as_ref()
            .is_some_and(|running| running.replica.node().is_leader())
    }

    /// Returns the applied log index, or 0 if the process is not running.
    pub fn applied(&self) -> u64 {
        self.running
            .borrow()
            .as_ref()
            .map_or(0, |running| running.replica.node().state().applied().index)
    }

    /// Returns the published state, or `None` if the process is not running.
    pub fn view(&self) -> Option<View> {
        self.running
            .borrow()
            .as_ref()
            .map(|running| running.published.clone())
    }

    /// Returns the events after a revision, or `None` if they were compacted.
    pub fn past(&self, after: u64) -> Option<Vec<Arc<store_core::KvEvent>>> {
        let running = self.running.borrow();
        let running = running.as_ref()?;
        Some(
            running
                .history
                .since(after)
                .ok()?
                .events(&running.published.snapshot),
        )
    }

    /// Returns the snapshot at a revision, or `None` if it was compacted.
    pub fn view_at(&self, revision: u64) -> Option<Snapshot> {
        let running = self.running.borrow();
        let running = running.as_ref()?;
        let current = &running.published.snapshot;
        if revision >= current.revision() {
            return Some(current.clone());
        }
        let past = running.history.between(revision, current.revision()).ok()?;
        Some(past.rewind(current))
    }

    /// Calls `with` with the watchers of this server.
    pub fn watchers<T>(&self, with: impl FnOnce(&mut Watchers) -> T) -> Option<T> {
        self.running
            .borrow_mut()
            .as_mut()
            .map(|running| with(&mut running.watchers))
    }

    // --- requests to the store ---

    /// Writes a checkpoint, regardless of the size of the log.
    pub fn checkpoint(self: &Rc<Self>) {
        self.handle_event(RaftEvent::TriggerCheckpoint);
    }

    /// Commits a transaction. Transactions within half a millisecond share one WAL record and one sync.
    pub fn commit(self: &Rc<Self>, txn: Txn) -> oneshot::Receiver<Result<TxnOutcome, CommitError>> {
        let (sender, receiver) = oneshot::channel();
        let request_id = self.request_id();
        let mut first = false;
        if let Some(running) = self.running.borrow_mut().as_mut() {
            first = running.queued_txns.is_empty();
            running.queued_txns.push((request_id, txn));
            running.writers.insert(request_id, sender);
        }
        if first {
            let server = self.clone();
            self.sim
                .after(self.sim.between(0, MS / 2), move || server.flush());
        }
        receiver
    }

    /// Waits until the published state contains every write that was acknowledged before. Returns false if this cannot
    /// be confirmed.
    pub fn confirm(self: &Rc<Self>) -> oneshot::Receiver<bool> {
        let (sender, receiver) = oneshot::channel();
        let request_id = self.request_id();
        if let Some(running) = self.running.borrow_mut().as_mut() {
            running.readers.insert(request_id, sender);
        }
        self.handle_event(RaftEvent::ReadIndex { request_id });
        receiver
    }

    /// Requests a membership change or a leadership transfer.
    pub fn change(
        self: &Rc<Self>,
        change: ConfChangeRequest,
    ) -> oneshot::Receiver<Result<u64, ConfChangeError>> {
        let (sender, receiver) = oneshot::channel();
        let request_id = self.request_id();
        if let Some(running) = self.running.borrow_mut().as_mut() {
            running.changes.insert(request_id, sender);
        }
        self.handle_event(RaftEvent::Change { request_id, change });
        receiver
    }

    /// Waits until this server has published a revision.
    pub fn wait_for_revision(&self, revision: u64) -> oneshot::Receiver<()> {
        let (sender, receiver) = oneshot::channel();
        if let Some(running) = self.running.borrow_mut().as_mut() {
            if running.published.snapshot.revision() >= revision {
                // Cannot fail, because the receiver exists.
                let _ = sender.send(());
            } else {
                running.waiters.push((revision, sender));
            }
        }
        receiver
    }

    fn request_id(&self) -> u64 {
        self.next_request_id.replace(self.next_request_id.get() + 1)
    }

    fn flush(self: &Rc<Self>) {
        if self.is_paused() {
            return;
        }
        let txns = match self.running.borrow_mut().as_mut() {
            Some(running) => std::mem::take(&mut running.queued_txns),
            None => return,
        };
        if !txns.is_empty() {
            self.drive(|replica, now_ms| replica.commit(txns, now_ms));
        }
    }

    /// Passes an event to the replica, or stores it while the process is paused.
    pub fn handle_event(self: &Rc<Self>, event: RaftEvent) {
        if let Some(backlog) = self.backlog.borrow_mut().as_mut() {
            backlog.push(event);
            return;
        }
        self.drive(|replica, now_ms| replica.handle(event, now_ms));
    }

    fn drive(self: &Rc<Self>, step: impl FnOnce(&mut Replica, i64) -> Result<(), ReplicaFailure>) {
        let outcome = {
            let mut running = self.running.borrow_mut();
            let Some(running) = running.as_mut() else {
                return;
            };
            let result = step(&mut running.replica, self.clock.wall_ms());
            // Even a failed replica may have outputs, such as responses to earlier requests.
            (result, running.replica.take_outputs())
        };
        let (result, outputs) = outcome;
        self.perform(outputs);
        match result {
            Ok(()) => {
                self.remember_configuration();
                self.schedule_tick();
            }
            Err(failure) => self.handle_failure(&failure),
        }
    }

    fn handle_failure(self: &Rc<Self>, failure: &ReplicaFailure) {
        self.sim
            .trace(format_args!("server {} fails: {failure}", self.member));
        let cluster = self.cluster.upgrade();
        if let ReplicaFailure::Halted { reason } = failure {
            if cluster
                .as_ref()
                .is_some_and(|cluster| cluster.retire_if_leaving(self))
            {
                return;
            }
            // A joining member that was never contacted by the group may give up, and is restarted.
            let is_joining = self
                .running
                .borrow()
                .as_ref()
                .is_some_and(|it| !it.replica.node().is_initialized());
            if !is_joining {
                self.sim.report_violation(
                    "member-recovers",
                    format!("member {} stops: {reason}", self.member),
                );
            }
        }
        self.kill();
        if let Some(cluster) = cluster {
            cluster.restart_after_failure(self);
        }
    }

    /// Schedules the next tick of the replica, based on this host's wall clock.
    fn schedule_tick(self: &Rc<Self>) {
        let (process_id, at) = {
            let mut running = self.running.borrow_mut();
            let Some(running) = running.as_mut() else {
                return;
            };
            let Some(at) = running.replica.node().poll_timeout() else {
                return;
            };
            let wait = u64::try_from(at.saturating_sub(self.clock.wall_ms())).unwrap_or(0);
            // Limit the wait, in case the clock was set back.
            let wait = wait.min(TICK_MS);
            let at = self.sim.now() + wait * MS;
            if running.next_tick.is_some_and(|next| next <= at) {
                return;
            }
            running.next_tick = Some(at);
            (running.process_id, at)
        };
        let server = self.clone();
        self.sim.at(at, move || {
            if let Some(running) = server.running.borrow_mut().as_mut() {
                // Ignore timers of a previous process, and timers that an earlier one has replaced.
                if running.process_id != process_id || running.next_tick != Some(at) {
                    return;
                }
                running.next_tick = None;
            }
            if !server.is_paused() {
                server.drive(|replica, now_ms| replica.handle(RaftEvent::Tick, now_ms));
            }
        });
    }

    fn perform(self: &Rc<Self>, outputs: Vec<ReplicaOutput>) {
        for output in outputs {
            match output {
                ReplicaOutput::Publish(batch) => self.publish(batch),
                ReplicaOutput::Confirm(request_ids) => request_ids
                    .iter()
                    .for_each(|request_id| self.respond_read(*request_id, true)),
                ReplicaOutput::Refuse(refused) => {
                    for (request_id, reason) in refused {
                        self.respond_read(request_id, false);
                        let error = match reason {
                            RequestError::NotLeader { .. } => CommitError::NotLeader,
                            RequestError::Unknown => CommitError::Unknown,
                        };
                        self.sender(request_id, Err(error));
                    }
                }
                ReplicaOutput::DiskFull(request_ids) => {
                    request_ids.iter().for_each(|request_id| {
                        self.sender(*request_id, Err(CommitError::DiskFull))
                    });
                }
                ReplicaOutput::ResetState(snapshot) => self.replace(snapshot),
                ReplicaOutput::ConfChangeDone { request_id, result } => {
                    let waiters = self
                        .running
                        .borrow_mut()
                        .as_mut()
                        .and_then(|it| it.changes.remove(&request_id));
                    if let Some(waiters) = waiters {
                        // Fails if the caller has timed out.
                        let _ = waiters.send(result);
                    }
                }
                ReplicaOutput::Send(messages) => self.send(messages),
                ReplicaOutput::SendSnapshot {
                    message,
                    checkpoint,
                } => self.send_snapshot(message, *checkpoint),
                ReplicaOutput::Job(job) => self.start_job(job),
            }
        }
        self.report_configuration();
    }

    /// Reports the applied Raft configuration to the cluster's checkers.
    fn report_configuration(&self) {
        let running = self.running.borrow();
        let cluster = self.cluster.upgrade();
        if let (Some(running), Some(cluster)) = (running.as_ref(), cluster) {
            let node = running.replica.node();
            cluster.config_applied(self.member, node.state().applied().index, node.conf_state());
        }
    }

    /// Reports the Raft configuration that is now synced to disk.
    fn remember_configuration(&self) {
        let running = self.running.borrow();
        let cluster = self.cluster.upgrade();
        if let (Some(running), Some(cluster)) = (running.as_ref(), cluster) {
            cluster.config_synced(self.member, running.replica.node().conf_state());
        }
    }

    /// Replaces the state with a snapshot of the leader. Its events are unknown, so all watches end.
    fn replace(&self, snapshot: Snapshot) {
        let Some(cluster) = self.cluster.upgrade() else {
            return;
        };
        let mut running = self.running.borrow_mut();
        let Some(running) = running.as_mut() else {
            return;
        };
        let revision = snapshot.revision();
        self.sim.trace(format_args!(
            "server {} installs a snapshot at revision {revision}",
            self.member
        ));
        let snapshot = snapshot.with_compacted_revision(revision);
        cluster.checkers().replicas.state(self.member, &snapshot);
        running.history = EventHistory::new(revision, HISTORY);
        running.watchers = Watchers::default();
        running.published = View {
            derived: StateIndexes::build(&snapshot),
            snapshot,
        };
        running.wake_waiting(revision);
    }

    fn publish(self: &Rc<Self>, batch: AppliedBatch) {
        let Some(cluster) = self.cluster.upgrade() else {
            return;
        };
        if !batch.events.is_empty() {
            let mut running = self.running.borrow_mut();
            let Some(running) = running.as_mut() else {
                return;
            };
            running.history.push(&batch.events, self.clock.wall_ms());
            let floor = running.history.compacted_revision();
            let snapshot = batch.snapshot.with_compacted_revision(floor);
            if snapshot.revision() >= running.published.snapshot.revision() {
                let known = running.published.derived.revision();
                let new = batch.events.iter().filter(|event| event.revision > known);
                running.published.derived.apply(new.map(|event| &**event));
                running.published.snapshot = snapshot.clone();
            }
            cluster
                .checkers()
                .published(self.member, &batch.events, &snapshot);
            running
                .watchers
                .deliver(cluster.network(), self.host_id(), &batch.events);
            let revision = snapshot.revision();
            running.wake_waiting(revision);
        }
        for (request_id, outcome) in batch.outcomes {
            self.sender(request_id, Ok(outcome));
        }
    }

    fn sender(&self, request_id: u64, result: Result<TxnOutcome, CommitError>) {
        let writer = self
            .running
            .borrow_mut()
            .as_mut()
            .and_then(|running| running.writers.remove(&request_id));
        if let Some(writer) = writer {
            // Fails if the caller has timed out.
            let _ = writer.send(result);
        }
    }

    fn respond_read(&self, request_id: u64, confirmed: bool) {
        let reader = self
            .running
            .borrow_mut()
            .as_mut()
            .and_then(|running| running.readers.remove(&request_id));
        if let Some(reader) = reader {
            // Fails if the caller has timed out.
            let _ = reader.send(confirmed);
        }
    }

    fn start_job(self: &Rc<Self>, job: Box<BackgroundJob>) {
        let server = self.clone();
        let process_id = self.process_id();
        self.sim.after(self.sim.between(MS, SECOND / 4), move || {
            if server.process_id() != process_id {
                return;
            }
            let done = job.run();
            if let Some(error) = done.error {
                server.sim.trace(format_args!(
                    "server {}: background job failed: {error}",
                    server.member
                ));
            }
            if let Some(event) = done.event {
                server.handle_event(event);
            }
        });
    }

    /// Sends bookmarks, ends expired watches and looks for stale watches, once per second.
    fn run_watchers(self: &Rc<Self>, process_id: ProcessId) {
        let server = self.clone();
        let sim = self.sim.clone();
        self.sim.spawn(process_id, async move {
            let mut checker = StaleWatches::default();
            loop {
                sim.sleep(SECOND).await;
                let Some(cluster) = server.cluster.upgrade() else {
                    return;
                };
                server.watchers(|watchers| watchers.tick(cluster.network(), server.host_id()));

                let served = match server.running.borrow().as_ref() {
                    Some(running) if !running.watchers.is_empty() => {
                        Some(running.published.snapshot.revision())
                    }
                    _ => None,
                };
                let newest = cluster.checkers().replicas.event_log().revision();
                checker.check(&sim, server.member, served, newest);
            }
        });
    }
}

// === impl ServerProcess ===

impl ServerProcess {
    fn wake_waiting(&mut self, revision: u64) {
        for (_, waiter) in self
            .waiters
            .extract_if(.., |(wanted, _)| *wanted <= revision)
        {
            // Fails if the caller has timed out.
            let _ = waiter.send(());
        }
    }
}
