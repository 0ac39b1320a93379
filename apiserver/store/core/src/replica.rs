//! A [`RaftNode`] with its files: executes the node's disk actions in order. Publishing, sending
//! and background jobs are left to the caller, as [`ReplicaOutput`]s.

use std::collections::BTreeSet;
use std::sync::Arc;

use raft::eraftpb::Message;
use rand::{RngCore, SeedableRng};
use rand_chacha::ChaCha20Rng;

use crate::checkpoint::{self, CheckpointData, CheckpointError, SnapshotReceiver};
use crate::crypt::{self, EncryptionKey, EncryptionKeys};
use crate::disk::{self, Disk, DiskError};
use crate::executor::{Executor, Sequential};
use crate::raft_node::{
    AppliedBatch, ConfChangeError, EXPIRE_BYTES, RaftAction, RaftEvent, RaftNode, RaftSettings,
    RequestError,
};
use crate::recovery::{self, Bootstrap, RecoveryError};
use crate::snapshot::Snapshot;
use crate::txn::Txn;
use crate::wal::{Wal, WalError};
use crate::wal_segment;

/// Number of segments from which a checkpoint is written at startup, even if the log is small.
/// Each start begins a new segment, so restarts would otherwise accumulate files.
const MAX_SEGMENTS: usize = 64;
/// Number of log entries whose overhead is included when space is reserved for a record.
const RESERVED_ENTRIES: usize = 16;

/// Raft member with its log and checkpoints on a disk.
pub struct Replica {
    node: RaftNode,
    wal: Wal,
    disk: Arc<dyn Disk>,
    keys: EncryptionKeys,
    rng: ChaCha20Rng,
    /// Indexes of the checkpoints on disk.
    checkpoints: Vec<u64>,
    /// Number of the newest sync that the node waits for.
    pending_sync: Option<u64>,
    outputs: Vec<ReplicaOutput>,
}

/// Work for the caller, in order.
#[derive(Debug)]
pub enum ReplicaOutput {
    /// Publish a state, then respond to the writers.
    Publish(AppliedBatch),
    /// Confirm read requests: the published state is recent enough for them.
    Confirm(Vec<u64>),
    /// Reject write or read requests.
    Refuse(Vec<(u64, RequestError)>),
    /// Reject write requests because the disk is full. They were not executed.
    DiskFull(Vec<u64>),
    /// Publish a state without the events that lead to it. Watchers must list again.
    ResetState(Snapshot),
    /// Respond to a membership change or leadership transfer.
    ConfChangeDone {
        /// Request id.
        request_id: u64,
        /// Id of the affected member, or the error.
        result: Result<u64, ConfChangeError>,
    },
    /// Send messages to other members. Messages may get lost.
    Send(Vec<Message>),
    /// Send a snapshot to another member. Encode it with [`checkpoint::ChunkEncoder`]; the receiver
    /// stores it with [`checkpoint::SnapshotReceiver`] and passes it with the message to its node
    /// ([`RaftEvent::InstallSnapshot`]). Then report [`RaftEvent::SnapshotSent`].
    SendSnapshot {
        /// The `MsgSnapshot`.
        message: Box<Message>,
        /// Contents of the snapshot.
        checkpoint: Box<CheckpointData>,
    },
    /// Run a job on another thread, then report its event.
    Job(Box<BackgroundJob>),
}

/// Long-running disk work.
pub struct BackgroundJob {
    disk: Arc<dyn Disk>,
    keys: EncryptionKeys,
    rng: ChaCha20Rng,
    work: JobKind,
}

enum JobKind {
    Checkpoint(Box<CheckpointData>),
    Remove(Vec<String>),
}

/// Result of a background job.
#[derive(Debug)]
pub struct JobResult {
    /// Event for the node.
    pub event: Option<RaftEvent>,
    /// Error, if the job failed. It is retried later.
    pub error: Option<CheckpointError>,
}

/// Settings of a [`Replica`].
#[derive(Clone, Debug)]
pub struct ReplicaSettings {
    /// Settings of the Raft node.
    pub node: RaftSettings,
    /// How to initialize an empty disk.
    pub start: Bootstrap,
    /// Size of a log segment in bytes.
    pub segment_bytes: u64,
    /// Start time in milliseconds, the basis of the incarnation number.
    pub incarnation: u64,
    /// Seed of the random number generator.
    pub seed: [u8; 32],
}

/// Errors of [`Replica::open`].
#[derive(Debug, thiserror::Error)]
pub enum ReplicaOpenError {
    /// Recovery failed.
    #[error(transparent)]
    Recovery(#[from] RecoveryError),
    /// The log cannot be written.
    #[error(transparent)]
    Stopped(#[from] ReplicaFailure),
    /// Raft rejected the recovered state.
    #[error("Raft rejected the recovered state: {0}")]
    Raft(String),
}

/// Fatal error: the process must exit.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReplicaFailure {
    /// Writing or syncing the log failed. The content of the disk is unknown.
    #[error("cannot write the log: {0}")]
    Log(#[from] WalError),
    /// The node stopped, for example because the member was removed or its state is corrupt.
    #[error("{reason}")]
    Halted {
        /// Reason.
        reason: String,
    },
}

// === impl Replica ===

impl Replica {
    /// Recovers the state from the disk and starts the node. In a single-member cluster the state
    /// is then complete; otherwise it is complete after the first confirmed read. Also returns the
    /// notes about repairs ([`RecoveredState::notes`](recovery::RecoveredState::notes)).
    ///
    /// # Errors
    /// Returns an error if recovery fails, the log cannot be written, or this member was removed.
    pub fn open(
        disk: Arc<dyn Disk>,
        keys: EncryptionKeys,
        settings: &ReplicaSettings,
        now_ms: i64,
    ) -> Result<(Self, Vec<String>), ReplicaOpenError> {
        Self::open_with(disk, keys, settings, now_ms, &Sequential)
    }

    /// Opens a replica like [`Self::open`], and reads its files on the threads of `executor`.
    ///
    /// # Errors
    /// Returns an error if recovery fails, the log cannot be written, or this member was removed.
    pub fn open_with(
        disk: Arc<dyn Disk>,
        keys: EncryptionKeys,
        settings: &ReplicaSettings,
        now_ms: i64,
        executor: &dyn Executor,
    ) -> Result<(Self, Vec<String>), ReplicaOpenError> {
        let mut rng = ChaCha20Rng::from_seed(settings.seed);
        let member = settings.node.member;
        let mut recovered =
            recovery::recover(&*disk, &keys, member, &settings.start, &mut rng, executor)?;
        let notes = std::mem::take(&mut recovered.notes);

        let mut wal = Wal::new(
            disk.clone(),
            keys.clone(),
            ChaCha20Rng::from_rng(&mut rng),
            settings.segment_bytes,
            std::mem::take(&mut recovered.segments),
            recovered.next_segment,
            recovered.hard_state.clone(),
        );
        wal.retire_segments(&recovered.obsolete_segments)
            .map_err(ReplicaFailure::Log)?;

        let mut checkpoints = recovered.old_checkpoints.clone();
        let index = recovered.checkpoint.applied.index;
        checkpoints.push(index);
        let wants_checkpoint = recovered.uses_retired_key || wal.segments() >= MAX_SEGMENTS;
        let node = RaftNode::new(
            settings.node,
            recovered,
            settings.incarnation,
            rng.next_u64(),
            now_ms,
        )
        .map_err(|error| ReplicaOpenError::Raft(error.to_string()))?;

        let mut replica = Self {
            node,
            wal,
            disk,
            keys,
            rng,
            checkpoints,
            pending_sync: None,
            outputs: Vec::new(),
        };

        replica.run_actions()?;
        replica.sync_all(now_ms)?;
        let (Bootstrap::NewCluster(member_info) | Bootstrap::Join(member_info)) = &settings.start;
        if !member_info.name.is_empty() {
            replica.node.set_member_info(member_info.clone());
            replica.run_actions()?;
            replica.sync_all(now_ms)?;
        }

        // Delete the files that the checkpoint covers, in case the previous process did not.
        replica.purge(index)?;
        if wants_checkpoint {
            replica.handle(RaftEvent::TriggerCheckpoint, now_ms)?;
        }
        Ok((replica, notes))
    }

    /// Proposes transactions. They share one log entry and one sync.
    ///
    /// # Errors
    /// Returns an error if the log cannot be written or the node halts. The error is fatal.
    pub fn commit(&mut self, txns: Vec<(u64, Txn)>, now_ms: i64) -> Result<(), ReplicaFailure> {
        self.process(txns, Vec::new(), now_ms)
    }

    /// Handles an event and executes the resulting actions.
    ///
    /// # Errors
    /// Returns an error if the log cannot be written or the node halts. The error is fatal.
    pub fn handle(&mut self, event: RaftEvent, now_ms: i64) -> Result<(), ReplicaFailure> {
        self.process(Vec::new(), vec![event], now_ms)
    }

    /// Handles transactions and events together, transactions first. They share one sync.
    ///
    /// # Errors
    /// Returns an error if the log cannot be written or the node halts. The error is fatal.
    pub fn process(
        &mut self,
        txns: Vec<(u64, Txn)>,
        events: Vec<RaftEvent>,
        now_ms: i64,
    ) -> Result<(), ReplicaFailure> {
        self.begin(txns, events, now_ms)?;
        self.sync_all(now_ms)
    }

    /// First half of [`Self::process`]: everything up to the sync. Send the messages in the outputs
    /// before calling [`Self::sync`], so that the other members write and sync at the same time.
    ///
    /// # Errors
    /// Returns an error if the log cannot be written or the node halts. The error is fatal.
    pub fn begin(
        &mut self,
        txns: Vec<(u64, Txn)>,
        events: Vec<RaftEvent>,
        now_ms: i64,
    ) -> Result<(), ReplicaFailure> {
        let bytes: usize = txns.iter().map(|(_, txn)| txn.log_bytes()).sum();
        // Transactions that wait in the node also need space.
        let bytes = bytes + self.node.batched_bytes();
        if txns.is_empty() || self.reserve(bytes)? {
            for (request_id, txn) in txns {
                self.node
                    .handle(RaftEvent::Propose { request_id, txn }, now_ms);
            }
        } else {
            self.outputs.push(ReplicaOutput::DiskFull(
                txns.into_iter().map(|(request_id, _)| request_id).collect(),
            ));
            self.node.handle(RaftEvent::DiskFull, now_ms);
        }

        let mut reserved = 0;
        for event in events {
            let needed = self.log_bytes(&event);
            if needed == 0 || self.reserve(bytes + reserved + needed)? {
                reserved += needed;
                self.node.handle(event, now_ms);
            } else if matches!(event, RaftEvent::Tick) {
                // Raft still needs the tick, but it must not propose the deletion of expired keys.
                self.node.handle(RaftEvent::ExpiryRejected, now_ms);
                self.node.handle(event, now_ms);
            } else {
                // Drop proposals of other members if there is no space. They propose them again.
                self.node.handle(RaftEvent::DiskFull, now_ms);
            }
        }
        self.run_actions()
    }

    /// Syncs the log and executes the resulting actions. Returns `false` if there was nothing to
    /// sync.
    ///
    /// # Errors
    /// Returns an error if the log cannot be synced or the node halts. The error is fatal.
    pub fn sync(&mut self, now_ms: i64) -> Result<bool, ReplicaFailure> {
        let Some(number) = self.pending_sync.take() else {
            return Ok(false);
        };
        self.wal.sync()?;
        self.node.handle(RaftEvent::Persisted { number }, now_ms);
        self.run_actions()?;
        Ok(true)
    }

    fn sync_all(&mut self, now_ms: i64) -> Result<(), ReplicaFailure> {
        while self.sync(now_ms)? {}
        Ok(())
    }

    /// Returns how much a leader may add to the log because of an event.
    fn log_bytes(&self, event: &RaftEvent) -> usize {
        if !self.node.is_leader() {
            return 0;
        }
        match event {
            RaftEvent::Tick => EXPIRE_BYTES,
            event => event.log_bytes(),
        }
    }

    /// Reserves space in the log. Returns `false` if the disk is full.
    fn reserve(&mut self, bytes: usize) -> Result<bool, ReplicaFailure> {
        let record_bytes = wal_segment::max_record_size(bytes, RESERVED_ENTRIES);
        match self.wal.reserve(record_bytes) {
            Ok(()) => Ok(true),
            Err(WalError::Disk(DiskError::Full)) => Ok(false),
            Err(error) => Err(error.into()),
        }
    }

    /// Uses this key for new files. The log continues in a new segment, and a checkpoint is
    /// written. After this checkpoint or the next one, no file needs the previous key
    /// ([`key_ids`]). A repeated call with the same key only writes another checkpoint.
    ///
    /// # Errors
    /// Returns an error if the log cannot be written.
    pub fn rotate_key(&mut self, key: EncryptionKey, now_ms: i64) -> Result<(), ReplicaFailure> {
        if key.id() != self.keys.active_id() {
            self.keys = self.keys.with_active(key);
            self.wal.set_keys(self.keys.clone());
        }
        self.handle(RaftEvent::TriggerCheckpoint, now_ms)
    }

    /// Returns the disk.
    pub fn disk(&self) -> &Arc<dyn Disk> {
        &self.disk
    }

    /// Creates a receiver for a snapshot in this format version.
    ///
    /// # Errors
    /// Returns an error if this release does not support the version.
    pub fn receiver(&mut self, version: u32) -> Result<SnapshotReceiver, CheckpointError> {
        let rng = ChaCha20Rng::from_rng(&mut self.rng);
        SnapshotReceiver::new(
            self.disk.clone(),
            self.keys.clone(),
            rng,
            self.snapshot().clone(),
            version,
        )
    }

    /// Takes the outputs that have accumulated.
    pub fn take_outputs(&mut self) -> Vec<ReplicaOutput> {
        std::mem::take(&mut self.outputs)
    }

    /// Returns the Raft node.
    pub fn node(&self) -> &RaftNode {
        &self.node
    }

    /// Returns the applied state.
    pub fn snapshot(&self) -> &Snapshot {
        self.node.state().snapshot()
    }

    /// Packs some values of the applied state: see
    /// [`pack_values`](crate::state::StateMachine::pack_values).
    pub fn pack_values(&mut self) -> Option<std::time::Duration> {
        self.node.pack_values()
    }

    fn run_actions(&mut self) -> Result<(), ReplicaFailure> {
        while let Some(action) = self.node.poll_action() {
            match action {
                RaftAction::Append(record) => self.wal.append(&record)?,
                RaftAction::Sync { number } => self.pending_sync = Some(number),
                RaftAction::Send(messages) => self.outputs.push(ReplicaOutput::Send(messages)),
                RaftAction::SendSnapshot {
                    message,
                    checkpoint,
                } => self.outputs.push(ReplicaOutput::SendSnapshot {
                    message,
                    checkpoint,
                }),
                RaftAction::InstallSnapshot { file, index } => self.install(&file, index)?,
                RaftAction::Discard { file } => self.queue_job(JobKind::Remove(vec![file])),
                RaftAction::ResetState(snapshot) => {
                    self.outputs.push(ReplicaOutput::ResetState(snapshot))
                }
                RaftAction::ConfChangeDone { request_id, result } => self
                    .outputs
                    .push(ReplicaOutput::ConfChangeDone { request_id, result }),
                RaftAction::Publish(published) => {
                    self.outputs.push(ReplicaOutput::Publish(published))
                }
                RaftAction::ReadReady { request_ids } => {
                    self.outputs.push(ReplicaOutput::Confirm(request_ids))
                }
                RaftAction::Reject(rejected) => self.outputs.push(ReplicaOutput::Refuse(rejected)),
                RaftAction::Checkpoint(checkpoint) => self.begin_checkpoint(checkpoint)?,
                RaftAction::PurgeLog { index } => self.purge(index)?,
                RaftAction::Halt { reason } => return Err(ReplicaFailure::Halted { reason }),
            }
        }
        Ok(())
    }

    fn begin_checkpoint(&mut self, checkpoint: Box<CheckpointData>) -> Result<(), ReplicaFailure> {
        let needed = wal_segment::max_record_size(self.node.batched_bytes(), RESERVED_ENTRIES);
        match self.wal.roll(needed) {
            // On a full disk the log continues in the old segment. A later checkpoint covers it.
            Ok(()) | Err(WalError::Disk(DiskError::Full)) => {}
            Err(error) => return Err(error.into()),
        }

        self.checkpoints.push(checkpoint.applied.index);
        self.queue_job(JobKind::Checkpoint(checkpoint));
        Ok(())
    }

    /// Renames a received snapshot to a checkpoint, then deletes the older log. A crash between any
    /// two steps leaves either the old or the new state.
    fn install(&mut self, file: &str, index: u64) -> Result<(), ReplicaFailure> {
        self.disk
            .rename(file, &checkpoint::name(index))
            .map_err(WalError::from)?;
        self.disk.sync_dir().map_err(WalError::from)?;
        self.checkpoints.push(index);
        Ok(self.wal.reset()?)
    }

    /// Queues the deletion of the segments and older checkpoints that the checkpoint at `index`
    /// covers.
    fn purge(&mut self, index: u64) -> Result<(), ReplicaFailure> {
        let mut names = self.wal.purge_to(index)?;

        // If a snapshot was installed while this checkpoint was being written, its index was
        // removed from the list. Add it again, so that the file is tracked and deleted later.
        self.checkpoints.push(index);
        self.checkpoints.sort_unstable();
        self.checkpoints.dedup();

        for obsolete in self.checkpoints.extract_if(.., |listed| *listed < index) {
            names.push(checkpoint::name(obsolete));
        }
        if !names.is_empty() {
            self.queue_job(JobKind::Remove(names));
        }
        Ok(())
    }

    fn queue_job(&mut self, work: JobKind) {
        let job = BackgroundJob {
            disk: self.disk.clone(),
            keys: self.keys.clone(),
            rng: ChaCha20Rng::from_rng(&mut self.rng),
            work,
        };
        self.outputs.push(ReplicaOutput::Job(Box::new(job)));
    }
}

/// Returns the ids of the keys that a member's files are encrypted with.
///
/// # Errors
/// Returns an error if a file cannot be read.
pub fn key_ids(disk: &dyn Disk) -> Result<BTreeSet<u64>, DiskError> {
    let mut ids = BTreeSet::new();
    for name in disk.list()? {
        let mut head = [0; crypt::HEADER_LEN];
        match disk
            .open(&name)
            .and_then(|mut file| disk::read_up_to(&mut *file, &mut head))
        {
            Ok(_) => {
                if let Some(id) = crypt::key_id(&head) {
                    ids.insert(id);
                }
            }
            // The file was deleted in the meantime.
            Err(DiskError::NotFound { .. }) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(ids)
}

// === impl BackgroundJob ===

impl BackgroundJob {
    /// Returns the event to report if the job cannot run or panics.
    pub fn on_abort(&self) -> Option<RaftEvent> {
        match self.work {
            JobKind::Checkpoint(_) => Some(RaftEvent::CheckpointFailed),
            JobKind::Remove(_) => None,
        }
    }

    /// Runs the job.
    pub fn run(mut self) -> JobResult {
        match self.work {
            JobKind::Checkpoint(checkpoint) => {
                match checkpoint::write(&*self.disk, &self.keys, &mut self.rng, *checkpoint) {
                    Ok(applied) => JobResult {
                        event: Some(RaftEvent::CheckpointWritten {
                            index: applied.index,
                        }),
                        error: None,
                    },
                    Err(error) => JobResult {
                        event: Some(RaftEvent::CheckpointFailed),
                        error: Some(error),
                    },
                }
            }
            JobKind::Remove(names) => {
                // Delete the oldest files first, so that a crash leaves no gap.
                let removed = names
                    .iter()
                    .try_for_each(|name| match self.disk.remove(name) {
                        Err(DiskError::NotFound { .. }) => Ok(()),
                        removed => removed,
                    });
                JobResult {
                    event: None,
                    error: removed.err().map(CheckpointError::Disk),
                }
            }
        }
    }
}

impl std::fmt::Debug for BackgroundJob {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let work = match &self.work {
            JobKind::Checkpoint(_) => "checkpoint",
            JobKind::Remove(_) => "remove",
        };
        f.debug_struct("Job")
            .field("work", &work)
            .finish_non_exhaustive()
    }
}
