//! Applies committed entries and returns the results to the waiting clients.

use std::sync::Arc;

use raft::eraftpb::{Entry, EntryType};

use super::{AppliedBatch, RaftAction, RaftNode};
use crate::codec::DecodeError;
use crate::command::{self, Command, RaftRequest};
use crate::corruption_check::HashCheckResult;
use crate::event::KvEvent;
use crate::state::LogPosition;
use crate::txn::TxnOutcome;

/// Results of applying a batch of entries.
#[derive(Default)]
struct ApplyResult {
    events: Vec<Arc<KvEvent>>,
    outcomes: Vec<(u64, TxnOutcome)>,
    /// State hashes for the corruption check, to be proposed.
    reports: Vec<RaftRequest>,
}

/// Why a committed entry cannot be applied. The member stops.
#[derive(Debug, thiserror::Error)]
pub(super) enum ApplyError {
    #[error(transparent)]
    Decode(#[from] DecodeError),
    #[error(transparent)]
    ConfChangeEncoding(#[from] protobuf::ProtobufError),
    #[error(transparent)]
    ConfChange(#[from] raft::Error),
    #[error("joint consensus (ConfChangeV2) is not supported")]
    JointConsensus,
    #[error(
        "data corruption: this member's state at log index {index} differs from the majority. \
         Remove it from the cluster, rename its data directory, which may have local volumes, and \
         join again"
    )]
    Corrupt { index: u64 },
    #[error(
        "data corruption: members have different states at log index {index}, without a majority; \
         restore a backup"
    )]
    NoMajority { index: u64 },
}

// === impl RaftNode ===

impl RaftNode {
    /// Applies committed entries in order and publishes the result as one batch.
    pub(super) fn apply(&mut self, committed: Vec<Entry>) {
        let Some(last_index) = committed.last().map(|entry| entry.index) else {
            return;
        };

        let mut batch = ApplyResult::default();
        self.raft.mut_store().begin_apply();
        for entry in committed {
            let applied = LogPosition {
                index: entry.index,
                term: entry.term,
            };
            let result = match entry.entry_type {
                // A new leader appends an empty entry.
                EntryType::EntryNormal if entry.data.is_empty() => Ok(()),
                EntryType::EntryNormal => self.apply_command(&entry, &mut batch),
                EntryType::EntryConfChange => self.apply_change(&entry),
                EntryType::EntryConfChangeV2 => Err(ApplyError::JointConsensus),
            };
            if let Err(reason) = result {
                self.halt(format!("cannot apply log entry {}: {reason}", entry.index));
                return;
            }

            self.state.advance(applied);
            // After a restart, only the end of the log publishes its events, to bound the memory.
            if entry.index <= self.last_unpublished_index {
                batch.events.clear();
            }
        }

        // Published events keep their values anyway, so packing them now would only delay the
        // start.
        if last_index <= self.last_unpublished_index {
            self.state.pack_replayed_values();
        }

        let applied = self.state.applied();
        self.raft.mut_store().end_apply(applied);
        self.raft.advance_apply_to(last_index);
        self.trim(last_index);
        self.ensure_newest_incarnation();

        let ApplyResult {
            events,
            outcomes,
            reports,
        } = batch;
        if !events.is_empty() || !outcomes.is_empty() {
            let snapshot = self.state.snapshot().clone();
            self.actions.push_back(RaftAction::Publish(AppliedBatch {
                snapshot,
                events,
                outcomes,
            }));
        }

        // While there is no leader, these entries are being replayed after a restart. Their hashes
        // were reported before the restart.
        if !reports.is_empty() && self.leader().is_some() {
            self.propose_once(reports);
        }
    }

    fn apply_command(&mut self, entry: &Entry, batch: &mut ApplyResult) -> Result<(), ApplyError> {
        let command = command::decode(&entry.data)?;
        // No outcomes: this command is a duplicate. Its clients got their response when it was
        // applied first, or never will.
        let Some(outcomes) = self.state.apply(&command, entry.index, &mut batch.events) else {
            return Ok(());
        };

        let request_ids = self.proposals.on_applied(command.origin);
        batch.outcomes.extend(request_ids.into_iter().zip(outcomes));
        self.handle_hash_requests(&command, entry.index, batch)
    }

    /// Handles hash requests and hash reports of the corruption check.
    fn handle_hash_requests(
        &mut self,
        command: &Command,
        index: u64,
        batch: &mut ApplyResult,
    ) -> Result<(), ApplyError> {
        let checker = self.state.corruption_checker();
        for request in &command.requests {
            match request {
                RaftRequest::ComputeHash => {
                    let hash = checker.local_hash(index).unwrap_or_default();
                    batch.reports.push(RaftRequest::ReportHash {
                        check_index: index,
                        hash,
                    });
                }
                RaftRequest::ReportHash { check_index, .. } => {
                    let index = *check_index;
                    match checker.result(index, &self.conf_state().voters) {
                        HashCheckResult::Pending | HashCheckResult::Consistent => {}
                        HashCheckResult::Corrupt => return Err(ApplyError::Corrupt { index }),
                        HashCheckResult::NoMajority => {
                            return Err(ApplyError::NoMajority { index });
                        }
                    }
                }
                RaftRequest::Txn(_)
                | RaftRequest::ExpireKeys(_)
                | RaftRequest::SetMemberInfo(_) => {}
            }
        }
        Ok(())
    }
}
