//! Interface of [`RaftNode`](super::RaftNode): settings, events in, actions out.

use std::sync::Arc;

use raft::eraftpb::Message;

use crate::checkpoint::{CheckpointData, ReceivedSnapshot};
use crate::event;
use crate::membership::Member;
use crate::snapshot::Snapshot;
use crate::txn::{Txn, TxnOutcome};
use crate::wal_segment::WalRecord;

/// Event that a [`RaftNode`](super::RaftNode) handles.
#[derive(Debug)]
pub enum RaftEvent {
    /// Propose a transaction. All transactions passed before the next action is taken share one log
    /// entry.
    Propose {
        /// Id for the response.
        request_id: u64,
        /// Transaction to apply.
        txn: Txn,
    },
    /// Confirm that this member has all writes acknowledged before this request (ReadIndex).
    ReadIndex {
        /// Id for the response.
        request_id: u64,
    },
    /// Change the membership or the leader.
    Change {
        /// Id for the response.
        request_id: u64,
        /// Requested change.
        change: ConfChangeRequest,
    },
    /// A [`RaftAction::Sync`] has finished.
    Persisted {
        /// Number of the sync.
        number: u64,
    },
    /// Raft message from another member.
    Message(Box<Message>),
    /// Snapshot from the leader, completely written to disk.
    InstallSnapshot {
        /// The `MsgSnapshot` that it belongs to.
        message: Box<Message>,
        /// Contents of the snapshot.
        received: ReceivedSnapshot,
    },
    /// A [`RaftAction::SendSnapshot`] has finished or failed.
    SnapshotSent {
        /// Receiver.
        member: u64,
        /// Whether the receiver has stored it.
        ok: bool,
    },
    /// A connection to or from a member failed, or messages to it were lost.
    Unreachable {
        /// Member id.
        member: u64,
    },
    /// A part of a message from a member has arrived, and the rest is still on its way.
    Receiving {
        /// Member id.
        member: u64,
    },
    /// Another member reports that this member was removed from the cluster.
    Removed,
    /// The disk of this member was slow in the last batch.
    SlowDisk,
    /// The disk has no space for new proposals.
    DiskFull,
    /// Time has passed. May cause a proposal of up to [`EXPIRE_BYTES`](super::EXPIRE_BYTES).
    Tick,
    /// The disk has no space to delete expired keys. The node retries later.
    ExpiryRejected,
    /// Write a checkpoint, regardless of the size of the log.
    TriggerCheckpoint,
    /// A checkpoint was written and verified.
    CheckpointWritten {
        /// Applied index.
        index: u64,
    },
    /// Writing a checkpoint failed. The node retries when the log has grown further.
    CheckpointFailed,
}

/// Membership change or leadership transfer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ConfChangeRequest {
    /// Add a member as a learner.
    Add(Member),
    /// Make a learner a voter.
    Promote(u64),
    /// Remove a member permanently.
    Remove(u64),
    /// Transfer leadership to a voter.
    TransferLeader(u64),
}

/// Action that the caller executes for the node, in order.
#[derive(Debug)]
pub enum RaftAction {
    /// Append a record to the log. It only needs to be durable after the next `Sync`.
    Append(WalRecord),
    /// Make all appended records durable, then report [`RaftEvent::Persisted`]. Later actions need
    /// not wait for it: the node itself delays whatever depends on durability. If the sync fails,
    /// the process must exit.
    Sync {
        /// Number of the sync.
        number: u64,
    },
    /// Send messages to other members, without waiting for syncs. Messages may get lost.
    Send(Vec<Message>),
    /// Send a snapshot to a member that lags too far behind, together with its message. Then report
    /// [`RaftEvent::SnapshotSent`].
    SendSnapshot {
        /// The `MsgSnapshot`.
        message: Box<Message>,
        /// Contents of the snapshot.
        checkpoint: Box<CheckpointData>,
    },
    /// Install a received snapshot: make its file the newest checkpoint and delete the older log.
    /// Must be durable before the next action.
    InstallSnapshot {
        /// File name.
        file: String,
        /// Applied index.
        index: u64,
    },
    /// Delete a received snapshot that is not needed, at any later time.
    Discard {
        /// File name.
        file: String,
    },
    /// Publish the new state: first the snapshot and its events, then the responses to clients.
    Publish(AppliedBatch),
    /// Publish a state without the events that lead to it. Watchers must list again.
    ResetState(Snapshot),
    /// Confirm read requests: the last published state is recent enough for them.
    ReadReady {
        /// Request ids.
        request_ids: Vec<u64>,
    },
    /// Reject write and read requests.
    Reject(Vec<(u64, RequestError)>),
    /// Respond to a membership change or leadership transfer.
    ConfChangeDone {
        /// Request id.
        request_id: u64,
        /// Id of the affected member, or the error.
        result: Result<u64, ConfChangeError>,
    },
    /// Write a checkpoint in the background, then report the result. Only one is written at a time.
    /// Continue the log in a new segment, so that the checkpoint covers complete segments.
    Checkpoint(Box<CheckpointData>),
    /// Delete the log segments that the checkpoint at this index covers, and other checkpoints, at
    /// any later time.
    PurgeLog {
        /// Applied index of the checkpoint.
        index: u64,
    },
    /// Fatal error: stop this member and report the reason.
    Halt {
        /// Reason, and what to do.
        reason: String,
    },
}

/// State after a batch of entries, and the responses to its clients.
#[derive(Debug)]
pub struct AppliedBatch {
    /// State after the batch.
    pub snapshot: Snapshot,
    /// Events of the batch, in order.
    pub events: Vec<Arc<event::KvEvent>>,
    /// Transaction outcomes by request id.
    pub outcomes: Vec<(u64, TxnOutcome)>,
}

/// Error of a write or read request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RequestError {
    /// There was no leader in time. The request was not executed.
    NotLeader {
        /// Current leader, if known.
        leader: Option<u64>,
    },
    /// Timed out in flight: the request may or may not be executed.
    Unknown,
}

/// Error of a membership change or leadership transfer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ConfChangeError {
    /// The member does not exist.
    NoSuchMember,
    /// The member was removed earlier.
    Removed,
    /// The member is the last voter.
    LastVoter,
    /// The member is not a voter, so it cannot become leader.
    NotVoter,
    /// Timed out. The change may still be made.
    TimedOut,
}

/// Settings of a [`RaftNode`](super::RaftNode).
#[derive(Clone, Copy, Debug)]
pub struct RaftSettings {
    /// Id of this member, at least 1.
    pub member: u64,
    /// Length of a Raft tick in milliseconds. Leaders send a heartbeat with every tick.
    pub tick_ms: i64,
    /// Minimum election timeout in ticks. The default is one second, as in etcd.
    ///
    /// Only a time can reveal a leader that has lost its power or whose disk hangs. A wrong guess
    /// costs an election but no write, and repeated elections lengthen the timeout.
    pub election_ticks: usize,
    /// Minimum log size for a checkpoint, in bytes.
    pub checkpoint_log_bytes: u64,
    /// Size of the end of the log whose events are published again after a restart, so that watches
    /// can continue. Earlier events would keep every replaced value in memory.
    pub replay_event_bytes: usize,
    /// Minimum interval between two deletions of expired keys, in milliseconds.
    pub expiry_batch_ms: i64,
    /// Applied log entries to keep in memory for lagging followers, in bytes.
    pub catch_up_bytes: usize,
    /// Replaces `catch_up_bytes` while a snapshot is being sent, because the follower needs the
    /// entries after the snapshot.
    pub snapshot_log_bytes: usize,
    /// Maximum number of this member's proposals in flight; at most half of
    /// [`ClientSession::WINDOW`](crate::state::ClientSession::WINDOW).
    pub max_inflight_proposals: usize,
    /// Maximum number of append rounds in flight on the leader. Later proposals wait for the next
    /// round.
    pub max_inflight_appends: usize,
    /// Maximum delay of commit notifications under load, in milliseconds. The next append usually
    /// carries the commit index before. Without load there is no delay.
    pub commit_notify_delay_ms: i64,
    /// Timeout of write, read and change requests, in ticks.
    pub request_timeout_ticks: u64,
    /// Ticks after which a joining member without an initial state gives up, if it does not hear
    /// from the cluster.
    pub join_timeout_ticks: usize,
    /// Interval of the corruption check in ticks.
    pub hash_check_ticks: u64,
    /// Interval of the corruption check while there are only a few writes. A check takes a log
    /// entry for each member and one more, so it would multiply the writes of an idle cluster.
    pub idle_hash_check_ticks: u64,
}

// === impl RaftSettings ===

impl RaftSettings {
    /// Returns the default settings.
    pub fn new(member: u64) -> Self {
        Self {
            member,
            tick_ms: 50,
            election_ticks: 20,
            checkpoint_log_bytes: 8 << 20,
            replay_event_bytes: 128 << 20,
            expiry_batch_ms: 2000,
            catch_up_bytes: 16 << 20,
            snapshot_log_bytes: 256 << 20,
            max_inflight_proposals: 4,
            max_inflight_appends: 2,
            commit_notify_delay_ms: 5,
            request_timeout_ticks: 200,
            join_timeout_ticks: 2400,
            hash_check_ticks: 100,
            idle_hash_check_ticks: 2400,
        }
    }
}
