//! A Raft member without I/O: handles events and returns actions. Contains the consensus (raft-rs)
//! and the state machine.
//!
//! The caller ([`Replica`](crate::replica::Replica)) passes events with the current time, then
//! takes actions until there are none, and executes them in order. [`RaftAction`] documents what
//! each action requires.
//!
//! # The path of a write
//!
//! 1. `proposals` combines waiting transactions into a command, and proposes it until it is
//!    applied.
//! 2. On the leader, `batching` appends the commands of all members to the log in rounds.
//! 3. `ready` turns the output of Raft into actions that write, sync and send the entries.
//! 4. `apply` applies committed entries, and publishes the new state with the responses.

mod apply;
mod batching;
mod conf_changes;
mod election;
mod entry_cache;
mod interface;
mod leader;
mod proposals;
mod quorum_first;
mod read_index;
mod ready;
mod replay;
mod ticks;

use std::collections::{BTreeMap, VecDeque};

use raft::eraftpb::{ConfState, Message, MessageType};
use raft::{Config, RawNode, SnapshotStatus, StateRole};
use rand::{Rng, SeedableRng};
use rand_chacha::ChaCha20Rng;

use crate::checkpoint::{CheckpointData, ReceivedSnapshot};
use crate::membership::Member;
use crate::recovery::RecoveredState;
use crate::state::StateMachine;

pub use interface::{
    AppliedBatch, ConfChangeError, ConfChangeRequest, RaftAction, RaftEvent, RaftSettings,
    RequestError,
};

use batching::ProposalBatcher;
use conf_changes::ConfChangeQueue;
use election::{ElectionBackoff, ElectionTimeout};
use entry_cache::EntryCache;
use leader::{LeaderState, OverloadTransfer};
use proposals::ProposalTracker;
use read_index::ReadIndexQueue;

/// Maximum size of the expiries that the node writes in one tick, in bytes.
pub const EXPIRE_BYTES: usize = 256 << 10;

/// Number of possible incarnations for each value of the start time.
const INCARNATIONS_PER_START_TIME: u64 = 1 << 20;

/// Fatal error of a member that was removed.
const REMOVED_MESSAGE: &str = "this member was removed from the cluster; rename its data \
     directory, which may have local volumes, and join again";

/// Raft member. See the module documentation.
pub struct RaftNode {
    raft: RawNode<EntryCache>,
    state: StateMachine,
    settings: RaftSettings,
    incarnation: u64,
    proposals: ProposalTracker,
    batcher: ProposalBatcher,
    read_queue: ReadIndexQueue,
    conf_changes: ConfChangeQueue,
    leader_state: LeaderState,
    actions: VecDeque<RaftAction>,
    /// Messages that must not be sent before a sync, with the number of that sync.
    messages_after_sync: VecDeque<(u64, Vec<Message>)>,
    /// Number of the newest sync that is not finished.
    pending_sync: Option<u64>,
    /// Received snapshot, while Raft decides whether to install it.
    received_snapshot: Option<ReceivedSnapshot>,
    /// Installed snapshot: the sync that makes it durable, and its index.
    installed_snapshot: Option<(u64, u64)>,
    /// Leader and term for which the last change of leader was handled.
    leader_and_term: (u64, u64),
    last_ack: SentAck,
    election: ElectionTimeout,
    backoff: ElectionBackoff,
    rng: ChaCha20Rng,
    tick: u64,
    now_ms: i64,
    next_tick_ms: i64,
    next_expiry_ms: i64,
    /// Size of the log entries that no checkpoint covers yet.
    log_bytes: u64,
    /// Index up to which the log is replayed without events: see
    /// [`RaftSettings::replay_event_bytes`].
    last_unpublished_index: u64,
    checkpoint: CheckpointSchedule,
    overload: OverloadTransfer,
    member_info: Option<Member>,
    /// Tick at which this member stops, after its removal.
    removed_at_tick: Option<u64>,
    halted: bool,
}

/// Acknowledgement of log entries that this member sent to the leader.
#[derive(Clone, Copy, Debug, Default)]
struct SentAck {
    term: u64,
    index: u64,
    tick: u64,
}

#[derive(Clone, Copy, Debug, Default)]
struct CheckpointSchedule {
    running: bool,
    /// Whether a checkpoint was requested, regardless of the size of the log.
    wanted: bool,
    /// Size of the log when the last checkpoint was started.
    started_at_bytes: u64,
    /// After a failure: size of the log at which to retry.
    retry_at_bytes: u64,
}

// === impl RaftNode ===

impl RaftNode {
    /// Creates a node from the recovered state. A single-member cluster elects itself immediately.
    ///
    /// `start_time` is the basis of the incarnation number. It should grow with every start, like
    /// the current time.
    ///
    /// # Errors
    /// Returns an error if raft-rs rejects the settings or the recovered state.
    pub fn new(
        settings: RaftSettings,
        recovered: RecoveredState,
        start_time: u64,
        seed: u64,
        now_ms: i64,
    ) -> raft::Result<Self> {
        let RecoveredState {
            checkpoint,
            hard_state,
            entries,
            ..
        } = recovered;
        let log_bytes = entries.iter().map(|entry| entry.data.len() as u64).sum();
        let last_unpublished_index = replay::last_unpublished_index(
            &entries,
            hard_state.commit,
            settings.replay_event_bytes,
        );

        let applied = checkpoint.applied;
        let conf_state = checkpoint.conf_state.clone();
        let storage = EntryCache::new(applied, hard_state, conf_state, entries);
        let logger = slog::Logger::root(slog::Discard, slog::o!());
        let raft = RawNode::new(&config(&settings, applied.index), storage, &logger)?;
        let backoff = ElectionBackoff::new(raft.raft.term);
        let state = checkpoint.into_state();

        // The incarnation must exceed the incarnations of all earlier processes of this member.
        let mut rng = ChaCha20Rng::seed_from_u64(seed);
        let min = start_time
            .saturating_mul(INCARNATIONS_PER_START_TIME)
            .max(state.next_incarnation(settings.member));
        let incarnation = new_incarnation(min, &mut rng);

        let mut node = Self {
            raft,
            state,
            settings,
            incarnation,
            proposals: ProposalTracker::new(
                settings.member,
                incarnation,
                settings.max_inflight_proposals,
            ),
            batcher: ProposalBatcher::default(),
            read_queue: ReadIndexQueue::default(),
            conf_changes: ConfChangeQueue::default(),
            leader_state: LeaderState::default(),
            actions: VecDeque::new(),
            messages_after_sync: VecDeque::new(),
            pending_sync: None,
            received_snapshot: None,
            installed_snapshot: None,
            leader_and_term: (0, 0),
            last_ack: SentAck::default(),
            election: ElectionTimeout::default(),
            backoff,
            rng,
            tick: 0,
            now_ms,
            next_tick_ms: now_ms + settings.tick_ms,
            next_expiry_ms: now_ms,
            log_bytes,
            last_unpublished_index,
            checkpoint: CheckpointSchedule::default(),
            overload: OverloadTransfer::default(),
            member_info: None,
            removed_at_tick: None,
            halted: false,
        };

        if node.state.members().was_removed(settings.member) {
            node.halt(REMOVED_MESSAGE.into());
            return Ok(node);
        }

        node.start_election_clock();
        // Apply committed entries first: they may remove the other members, and only then can this
        // member elect itself.
        node.process_ready();
        if node.is_only_member() && !node.halted {
            node.raft.campaign()?;
            node.randomize_election();
            node.process_ready();
        }
        Ok(node)
    }

    /// Sets the name and address of this member. They are published to the cluster when there is a
    /// leader.
    pub fn set_member_info(&mut self, member: Member) {
        self.member_info = Some(member);
        self.maybe_publish_member_info();
    }

    /// Handles one event. `now_ms` is the current time in milliseconds since the Unix epoch.
    pub fn handle(&mut self, event: RaftEvent, now_ms: i64) {
        self.now_ms = now_ms;
        match event {
            RaftEvent::Propose { request_id, txn } => {
                self.proposals.enqueue(request_id, txn, self.tick)
            }
            RaftEvent::ReadIndex { request_id } => self.read(request_id),
            RaftEvent::Change { request_id, change } => {
                self.conf_changes.enqueue(request_id, change, self.tick)
            }
            RaftEvent::Persisted { number } => self.on_persisted(number),
            RaftEvent::Message(message) => self.step(*message),
            RaftEvent::InstallSnapshot { message, received } => self.install(*message, received),
            RaftEvent::SnapshotSent { member, ok } => self.on_snapshot_sent(member, ok),
            RaftEvent::Unreachable { member } => self.on_unreachable(member),
            RaftEvent::Removed => self.halt_removed(),
            RaftEvent::Receiving { member } => self.on_receiving(member),
            RaftEvent::SlowDisk => self.on_slow_disk(),
            RaftEvent::DiskFull => self.on_disk_full(),
            RaftEvent::Tick => self.advance_clock(now_ms),
            RaftEvent::ExpiryRejected => {
                self.next_expiry_ms = now_ms + self.settings.expiry_batch_ms
            }
            RaftEvent::TriggerCheckpoint => self.checkpoint.wanted = true,
            RaftEvent::CheckpointWritten { index } => {
                self.checkpoint.running = false;
                self.log_bytes = self
                    .log_bytes
                    .saturating_sub(self.checkpoint.started_at_bytes);
                self.checkpoint.retry_at_bytes = 0;
                self.actions.push_back(RaftAction::PurgeLog { index });
            }
            RaftEvent::CheckpointFailed => {
                self.checkpoint.running = false;
                self.checkpoint.retry_at_bytes =
                    self.log_bytes + self.settings.checkpoint_log_bytes / 4;
            }
        }
    }

    /// Returns the next action to execute.
    pub fn poll_action(&mut self) -> Option<RaftAction> {
        if self.halted {
            return self.actions.pop_front();
        }

        self.advance();
        if self.actions.is_empty() {
            // Handle follow-up work immediately, too.
            self.advance();
        }
        self.maybe_checkpoint();
        self.actions.pop_front()
    }

    /// Passes waiting work to Raft, and turns the results into actions.
    fn advance(&mut self) {
        if self.is_leader() && self.leader_and_term == (self.settings.member, self.term()) {
            // Append new proposals and send the commit index before applying committed entries.
            // Applying can stop this member (if it was removed); the other members must already
            // have been told by then.
            self.propose_waiting();
            self.maybe_notify_commit();
        }

        // Each step below can give Raft new output, which is collected before the next step.
        self.process_ready();
        self.propose_waiting();
        self.send_read_index();
        self.drive_conf_changes();
        self.process_ready();
        self.maybe_notify_commit();
        self.process_ready();
        self.flush_deferred();
    }

    /// Returns whether this member is the leader.
    pub fn is_leader(&self) -> bool {
        self.raft.raft.state == StateRole::Leader
    }

    /// Returns the leader, if this member knows one.
    pub fn leader(&self) -> Option<u64> {
        match self.raft.raft.leader_id {
            raft::INVALID_ID => None,
            leader => Some(leader),
        }
    }

    /// Returns the current Raft term.
    pub fn term(&self) -> u64 {
        self.raft.raft.term
    }

    /// Returns whether the applied state is certainly the newest, without asking other members:
    /// there are none, and all committed entries are applied.
    pub fn is_up_to_date(&self) -> bool {
        let raft = &self.raft.raft;
        self.is_only_member()
            && self.is_leader()
            && raft.commit_to_current_term()
            && raft.raft_log.committed == self.state.applied().index
    }

    /// Returns how often this member has transferred leadership because its disk was slow or full.
    /// Counts only successful transfers since the process start.
    pub fn leader_transfers(&self) -> u64 {
        self.overload.leader_transfers
    }

    /// Calls [`StateMachine::pack_values`].
    pub(crate) fn pack_values(&mut self) -> Option<std::time::Duration> {
        self.state.pack_values()
    }

    /// Returns the applied state.
    pub fn state(&self) -> &StateMachine {
        &self.state
    }

    /// Returns the voters and learners.
    pub fn conf_state(&self) -> &ConfState {
        &self.raft.store().conf_state
    }

    /// Returns the Raft match index of each member. Empty if this member is not the leader.
    pub fn match_indexes(&self) -> BTreeMap<u64, u64> {
        if !self.is_leader() {
            return BTreeMap::new();
        }
        let progress = self.raft.raft.prs().iter();
        progress
            .map(|(member, progress)| (*member, progress.matched))
            .collect()
    }

    /// Returns the best candidate for a leadership transfer: the other voter with the highest match
    /// index.
    pub fn transferee_candidate(&self) -> Option<u64> {
        let matched = self.match_indexes();
        let other_voters = self
            .conf_state()
            .voters
            .iter()
            .filter(|voter| **voter != self.settings.member);
        other_voters
            .copied()
            .max_by_key(|voter| matched.get(voter).copied().unwrap_or(0))
    }

    /// Returns whether this member has received an initial state. A joining member without one does
    /// not know the other members, so it cannot ask them whether it was removed.
    pub fn is_initialized(&self) -> bool {
        self.state.applied().index > 0
    }

    fn is_only_member(&self) -> bool {
        let members = self.conf_state();
        members.voters == [self.settings.member]
            && members.voters_outgoing.is_empty()
            && members.learners.is_empty()
            && members.learners_next.is_empty()
    }

    fn halt(&mut self, reason: String) {
        self.actions.push_back(RaftAction::Halt { reason });
        self.halted = true;
    }

    fn halt_removed(&mut self) {
        self.conf_changes
            .on_removed(self.settings.member, &mut self.actions);
        self.halt(REMOVED_MESSAGE.into());
    }

    /// Handles a message from another member.
    fn step(&mut self, message: Message) {
        if self.state.members().was_removed(message.from) {
            return;
        }
        match message.get_msg_type() {
            // Snapshots arrive as [`RaftEvent::InstallSnapshot`].
            MessageType::MsgSnapshot => return,
            // The commit index in a heartbeat never exceeds what this member has acknowledged. So
            // this member has lost entries, unless the heartbeat is from an outdated leader.
            MessageType::MsgHeartbeat if message.commit > self.raft.raft.raft_log.last_index() => {
                if message.term >= self.term() {
                    let last = self.raft.raft.raft_log.last_index();
                    let commit = message.commit;
                    self.halt(format!(
                        "this member lost acknowledged log entries: the log ends at {last}, but \
                         {commit} is committed. Remove it from the cluster, rename its data \
                         directory, which may have local volumes, and join again"
                    ));
                }
                return;
            }
            _ => {}
        }

        self.on_transferee_vote(&message);
        self.record_disk_speed(&message);
        let from = message.from;
        let is_append_response = message.get_msg_type() == MessageType::MsgAppendResponse;

        // The leader handles forwarded proposals and some read requests without Raft.
        let Some(message) = self.add_forwarded(message) else {
            return;
        };
        let Some(message) = self.answer_two_member_quorum(message) else {
            return;
        };
        if is_append_response && message.reject {
            self.flush_before_resend();
        }
        self.record_read_index_response(&message);

        // Raft returns an error for messages that it ignores.
        let _ = self.raft.step(message);
        if is_append_response && let Some(progress) = self.raft.raft.mut_prs().get_mut(from) {
            // A delayed rejection must not move `next_idx` behind what the follower has
            // acknowledged.
            progress.next_idx = progress.next_idx.max(progress.matched + 1);
        }
        self.randomize_election();
    }

    /// Flushes queued messages before the leader resends older log entries to a follower. With
    /// `batch_append`, Raft would otherwise add those older entries to any queued message without
    /// entries, even if that message refers to a later index.
    fn flush_before_resend(&mut self) {
        if self.is_leader() {
            self.process_ready();
        }
    }

    fn on_snapshot_sent(&mut self, member: u64, ok: bool) {
        self.flush_before_resend();
        let status = if ok {
            SnapshotStatus::Finish
        } else {
            SnapshotStatus::Failure
        };
        self.raft.report_snapshot(member, status);
        if !ok {
            self.leader_state.transfers.remove(&member);
        }
    }

    /// Handles a lost connection.
    fn on_unreachable(&mut self, member: u64) {
        self.flush_before_resend();
        self.raft.report_unreachable(member);
        self.leader_state.learner_checks.remove(&member);

        if self.leader() == Some(member) && !self.is_leader() {
            self.proposals.on_connection_lost();
            self.on_leader_unreachable(member);
        }
    }

    /// Ensures that this process has the highest incarnation of this member. An earlier process can
    /// have had a higher incarnation if its clock was ahead. The state machine would then ignore
    /// the commands of this process as outdated.
    fn ensure_newest_incarnation(&mut self) {
        let next = self.state.next_incarnation(self.settings.member);
        if next > self.incarnation + 1 {
            self.incarnation = new_incarnation(next, &mut self.rng);
            let rejected = self.proposals.restart(self.incarnation);
            self.reject(rejected);
        }
    }

    fn reject(&mut self, rejected: Vec<(u64, RequestError)>) {
        if !rejected.is_empty() {
            self.actions.push_back(RaftAction::Reject(rejected));
        }
    }

    fn maybe_checkpoint(&mut self) {
        let data_bytes = self.state.snapshot().data_bytes();
        let min_log_bytes = self
            .settings
            .checkpoint_log_bytes
            .max(replay::max_log_bytes(data_bytes));
        let is_due = self.log_bytes >= min_log_bytes.max(self.checkpoint.retry_at_bytes);
        let is_empty = self.state.applied().index == 0;
        let is_needed = is_due || self.checkpoint.wanted;
        if self.halted || is_empty || self.checkpoint.running || !is_needed {
            return;
        }

        self.checkpoint = CheckpointSchedule {
            running: true,
            wanted: false,
            started_at_bytes: self.log_bytes,
            ..self.checkpoint
        };
        self.actions
            .push_back(RaftAction::Checkpoint(Box::new(self.checkpoint_data())));
    }

    /// Returns the contents of a checkpoint of the current state. Cheap.
    pub fn checkpoint_data(&self) -> CheckpointData {
        CheckpointData {
            applied: self.state.applied(),
            conf_state: self.conf_state().clone(),
            sessions: self.state.sessions.clone(),
            members: self.state.members().clone(),
            from_leader: false,
            snapshot: self.state.snapshot().clone(),
        }
    }
}

/// Returns a new incarnation number, at least `min`. The random part separates two starts that saw
/// the same clock value before anything was applied; otherwise proposals of the earlier start would
/// be taken for proposals of this start.
fn new_incarnation(min: u64, rng: &mut ChaCha20Rng) -> u64 {
    min.saturating_add(rng.random_range(0..INCARNATIONS_PER_START_TIME))
}

fn config(settings: &RaftSettings, applied: u64) -> Config {
    Config {
        id: settings.member,
        applied,
        election_tick: settings.election_ticks,
        heartbeat_tick: 1,
        min_election_tick: settings.election_ticks,
        max_election_tick: settings.election_ticks * 2,
        check_quorum: true,
        pre_vote: true,
        max_size_per_msg: 1 << 20,
        max_inflight_msgs: 64,
        // Send entries that are proposed together in one message. See `flush_before_resend`.
        batch_append: true,
        // `maybe_notify_commit` sends the commit index to the followers.
        skip_bcast_commit: true,
        max_committed_size_per_ready: 8 << 20,
        ..Config::default()
    }
}

#[cfg(test)]
mod tests;
