//! Batches proposals on the leader. One replication round trip costs the same for one entry as for
//! a hundred. While the maximum number of rounds is in flight, new proposals wait and are sent
//! together in the next round.
//!
//! The leader batches commit notifications to followers in the same way.

use std::collections::VecDeque;

use bytes::Bytes;
use raft::ProgressState;
use raft::eraftpb::{Entry, EntryType, Message, MessageType};

use super::RaftNode;
use super::entry_cache::ENTRY_OVERHEAD;
use crate::command::RaftRequest;

/// Entries that wait for the next round, and the rounds in flight.
#[derive(Debug, Default)]
pub(super) struct ProposalBatcher {
    waiting: Vec<Entry>,
    bytes: usize,
    /// Last log index of each round that is not completely committed.
    rounds: VecDeque<u64>,
    /// Whether followers must learn immediately that the waiting entries are committed, because
    /// another member or the cluster itself waits for one of them.
    notify_now: bool,
    /// Last log index whose commit the followers must learn of immediately.
    pub(super) urgent_index: u64,
    /// Time of the last proposal.
    proposed_at_ms: i64,
    /// Whether proposals follow each other so fast that the next append can carry the commit index.
    pub(super) is_busy: bool,
    /// When to send the commit index to followers, if no append does so earlier.
    commit_notify_at_ms: Option<i64>,
}

// === impl ProposalBatcher ===

impl ProposalBatcher {
    fn push(&mut self, entries: impl IntoIterator<Item = Entry>) {
        for entry in entries {
            self.bytes += entry.data.len() + ENTRY_OVERHEAD;
            self.waiting.push(entry);
        }
    }
}

/// Returns whether a message proposes only commands. Membership changes are not batched.
fn proposes_only_commands(message: &Message) -> bool {
    message.get_msg_type() == MessageType::MsgPropose
        && message
            .entries
            .iter()
            .all(|entry| entry.entry_type == EntryType::EntryNormal)
}

// === impl RaftNode ===

impl RaftNode {
    /// Returns the size of the waiting proposals, for which the log must have space.
    pub(crate) fn batched_bytes(&self) -> usize {
        let local_bytes = if self.is_leader() {
            self.proposals.waiting_bytes()
        } else {
            0
        };
        self.batcher.bytes + local_bytes
    }

    /// Proposes this member's waiting transactions, and flushes the leader's batch if another round
    /// may start.
    pub(super) fn propose_waiting(&mut self) {
        if !self.may_propose() {
            return;
        }

        while self.leader().is_some()
            && let Some((sequence, data)) = self.proposals.next_proposal(self.tick)
        {
            self.propose(sequence, data);
        }
        self.flush_batch();
    }

    pub(super) fn propose(&mut self, sequence: u64, data: Bytes) {
        if !self.propose_data(data) {
            self.proposals.on_dropped(sequence);
        }
    }

    /// Proposes requests once, without a retry if they are lost.
    pub(super) fn propose_once(&mut self, requests: Vec<RaftRequest>) {
        let (_, data) = self.proposals.encode_untracked(requests);
        self.propose_data(data);
        // These requests come from the cluster itself, so their commit is announced at once.
        self.batcher.notify_now |= self.is_leader();
    }

    /// Proposes a command. Returns `false` if it certainly did not reach any log.
    pub(super) fn propose_data(&mut self, data: Bytes) -> bool {
        let entry = Entry {
            data,
            ..Entry::default()
        };
        if self.is_leader() {
            self.batcher.push([entry]);
            return true;
        }

        let mut message = Message {
            from: self.settings.member,
            ..Message::default()
        };
        message.set_msg_type(MessageType::MsgPropose);
        message.set_entries(vec![entry].into());
        self.raft.step(message).is_ok()
    }

    /// Adds proposals forwarded by other members to the leader's batch. Returns all other messages
    /// unchanged.
    pub(super) fn add_forwarded(&mut self, mut message: Message) -> Option<Message> {
        if !self.is_leader() || !proposes_only_commands(&message) {
            return Some(message);
        }

        self.batcher.push(message.take_entries());
        self.batcher.notify_now = true;
        None
    }

    /// Returns whether proposals may be sent now: always as a follower; as the leader, if another
    /// round may start.
    fn may_propose(&mut self) -> bool {
        let raft = &self.raft.raft;
        let committed = raft.raft_log.committed;
        let rounds = &mut self.batcher.rounds;
        while rounds.front().is_some_and(|last| *last <= committed) {
            rounds.pop_front();
        }

        // Raft rejects proposals during a leadership transfer.
        !self.is_leader()
            || (self.batcher.rounds.len() < self.settings.max_inflight_appends
                && raft.lead_transferee.is_none())
    }

    /// Appends the waiting entries to the log.
    fn flush_batch(&mut self) {
        if self.batcher.waiting.is_empty() || !self.is_leader() {
            return;
        }

        let mut message = Message {
            from: self.settings.member,
            ..Message::default()
        };
        message.set_msg_type(MessageType::MsgPropose);
        message.set_entries(std::mem::take(&mut self.batcher.waiting).into());
        self.batcher.bytes = 0;

        // Fails only if this member was removed. Then another member becomes leader.
        if self.raft.step(message).is_ok() {
            let last = self.raft.raft.raft_log.last_index();
            self.batcher.rounds.push_back(last);
            if std::mem::take(&mut self.batcher.notify_now) {
                self.batcher.urgent_index = last;
            }

            let gap_ms = self.now_ms - self.batcher.proposed_at_ms;
            self.batcher.is_busy = (0..=self.settings.commit_notify_delay_ms).contains(&gap_ms);
            self.batcher.proposed_at_ms = self.now_ms;
        }
    }

    /// Returns the lowest commit index that was sent to a replicating follower, if it is outdated.
    /// Returns `None` unless this member is a running leader.
    fn outdated_sent_commit(&self) -> Option<u64> {
        if !self.is_leader() || self.halted {
            return None;
        }

        let raft = &self.raft.raft;
        let sent_commits = &self.leader_state.sent_commits;
        let followers = raft.prs().iter().filter(|(member, progress)| {
            let is_replicating =
                progress.state == ProgressState::Replicate && !progress.is_paused();
            is_replicating && **member != self.settings.member
        });
        followers
            .map(|(member, _)| sent_commits.get(member).copied().unwrap_or(0))
            .filter(|sent| *sent < raft.raft_log.committed)
            .min()
    }

    /// Sends the commit index to followers. Under load this waits a few milliseconds for the next
    /// append, which carries the index anyway, unless a client waits for it.
    pub(super) fn maybe_notify_commit(&mut self) {
        let Some(min_sent) = self.outdated_sent_commit() else {
            self.batcher.commit_notify_at_ms = None;
            return;
        };

        let is_urgent = self.batcher.urgent_index > min_sent;
        let delay_ms = if self.batcher.is_busy {
            self.settings.commit_notify_delay_ms
        } else {
            0
        };
        let latest_ms = self.now_ms + delay_ms;
        let scheduled_ms = *self.batcher.commit_notify_at_ms.get_or_insert(latest_ms);
        // If the clock was set back, wait no longer than one delay.
        let notify_at_ms = scheduled_ms.min(latest_ms);
        if is_urgent || self.now_ms >= notify_at_ms {
            self.batcher.commit_notify_at_ms = None;
            self.raft.raft.bcast_append();
        }
    }

    /// Returns when to send the commit index to followers.
    pub(super) fn commit_notify_at_ms(&self) -> Option<i64> {
        self.batcher.commit_notify_at_ms
    }

    /// Drops the waiting proposals after a leader change: their members propose them again.
    pub(super) fn clear_batch(&mut self) {
        self.batcher = ProposalBatcher::default();
    }
}
