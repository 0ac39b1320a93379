//! Turns Raft's `Ready` state into actions, and installs and sends snapshots.

use raft::SnapshotStatus;
use raft::eraftpb::{Entry, EntryType, Message, MessageType};

use super::entry_cache::ENTRY_OVERHEAD;
use super::leader::SnapshotProgress;
use super::quorum_first::entry_bytes;
use super::{RaftAction, RaftEvent, RaftNode, SentAck};
use crate::checkpoint::ReceivedSnapshot;
use crate::state::LogPosition;
use crate::wal_segment::WalRecord;

/// Ticks until the same log entries are acknowledged again.
const ACK_REPEAT_TICKS: u64 = 2;
/// Maximum size of a message with several entries. Raft combines all entries that wait for a
/// member, and receivers reject much larger messages.
const MESSAGE_BYTES: usize = 16 << 20;

// === impl RaftNode ===

impl RaftNode {
    /// Turns everything that Raft has ready into actions.
    pub(super) fn process_ready(&mut self) {
        while !self.halted && self.raft.has_ready() {
            let mut ready = self.raft.ready();
            self.send(ready.take_messages());

            // A snapshot from the leader replaces the state before any entries are appended.
            let snapshot = ready.snapshot().get_metadata();
            let restored = LogPosition {
                index: snapshot.index,
                term: snapshot.term,
            };
            let has_snapshot = restored.index > 0;
            if has_snapshot && !self.restore_snapshot(restored, ready.number()) {
                return;
            }

            let record = WalRecord {
                hard_state: ready.hs().cloned(),
                entries: ready.take_entries(),
            };
            let storage = self.raft.mut_store();
            if let Some(hard_state) = &record.hard_state {
                storage.hard_state = hard_state.clone();
            }
            storage.append(&record.entries);

            // A changed commit index alone is not written to disk; the next record carries it. The
            // exception is a committed ConfChange: a member that restarts without knowing about it
            // would count its quorum with the old configuration. After growing from 2 to 3 members
            // it would still need both old members.
            if ready.must_sync() || ready.committed_entries().iter().any(is_conf_change) {
                for entry in &record.entries {
                    self.log_bytes += entry.data.len() as u64;
                }
                let hard_state = Some(self.raft.store().hard_state.clone());
                self.actions.push_back(RaftAction::Append(WalRecord {
                    hard_state,
                    ..record
                }));
                self.actions.push_back(RaftAction::Sync {
                    number: ready.number(),
                });
                self.pending_sync = Some(ready.number());
            }
            if has_snapshot {
                self.actions
                    .push_back(RaftAction::ResetState(self.state.snapshot().clone()));
                self.actions.push_back(RaftAction::PurgeLog {
                    index: restored.index,
                });
            }

            // Votes and acknowledgements promise durability, so they wait for the pending sync.
            let mut messages = ready.take_persisted_messages();
            messages.retain(|message| self.should_send(message));
            self.report_disk_speed(&mut messages);
            if let Some(number) = self.pending_sync {
                let after_sync: Vec<_> = messages
                    .extract_if(.., |message| requires_sync(message))
                    .collect();
                if !after_sync.is_empty() {
                    self.messages_after_sync.push_back((number, after_sync));
                }
            }
            self.send(messages);

            let committed = ready.take_committed_entries();
            let confirmed = ready.take_read_states();
            self.raft.advance_append_async(ready);
            self.read_queue
                .record_confirmations(confirmed, self.incarnation);
            self.on_leader_change();
            self.apply(committed);
            self.complete_reads();
        }
    }

    /// Handles the end of the sync with this number, and releases the messages that waited for it.
    pub(super) fn on_persisted(&mut self, number: u64) {
        self.raft.on_persist_ready(number);
        // If this sync was slow, `RaftEvent::SlowDisk` follows.
        self.overload.is_disk_slow = false;
        if let Some((_, index)) = self.installed_snapshot.take_if(|(sync, _)| *sync <= number) {
            self.raft.advance_apply_to(index);
        }
        if self.pending_sync.is_some_and(|newest| newest <= number) {
            self.pending_sync = None;
        }

        while let Some((_, messages)) = self
            .messages_after_sync
            .pop_front_if(|(sync, _)| *sync <= number)
        {
            self.actions.push_back(RaftAction::Send(messages));
        }
    }

    /// Passes a received snapshot to Raft. Its file is deleted if Raft does not need it.
    pub(super) fn install(&mut self, message: Message, received: ReceivedSnapshot) {
        let metadata = message.get_snapshot().get_metadata();
        let applied = LogPosition {
            index: metadata.index,
            term: metadata.term,
        };
        let file = received.file.clone();
        let is_valid = message.get_msg_type() == MessageType::MsgSnapshot
            && received.checkpoint.applied == applied;

        if is_valid && !self.state.members().was_removed(message.from) && !self.halted {
            self.process_ready();
            self.received_snapshot = Some(received);
            // Raft returns an error for messages that it ignores.
            let _ = self.raft.step(message);
            self.randomize_election();
            self.process_ready();
            // If Raft accepted the snapshot, `restore_snapshot` has taken it.
            if self.received_snapshot.take().is_none() {
                return;
            }
        }
        self.actions.push_back(RaftAction::Discard { file });
    }

    /// Replaces the state of this member with the received snapshot. `number` identifies the sync
    /// that makes it durable. Halts the member and returns `false` if the snapshot is missing.
    fn restore_snapshot(&mut self, restored: LogPosition, number: u64) -> bool {
        let Some(ReceivedSnapshot { file, checkpoint }) = self
            .received_snapshot
            .take()
            .filter(|received| received.checkpoint.applied == restored)
        else {
            self.halt(format!(
                "snapshot data for log index {} is missing",
                restored.index
            ));
            return false;
        };

        self.raft
            .mut_store()
            .restore(restored, checkpoint.conf_state.clone());
        self.state = checkpoint.into_state();
        self.installed_snapshot = Some((number, restored.index));
        self.log_bytes = 0;
        self.checkpoint.started_at_bytes = 0;
        self.checkpoint.retry_at_bytes = 0;
        self.actions.push_back(RaftAction::InstallSnapshot {
            file,
            index: restored.index,
        });

        // The snapshot may contain commands of this member whose outcomes are now unknown.
        let state = &self.state;
        let rejected = self
            .proposals
            .take_resolved(|origin| state.is_resolved(origin));
        self.reject(rejected);
        self.ensure_newest_incarnation();
        true
    }

    /// Returns `false` for an acknowledgement that repeats the previous acknowledgement, and `true`
    /// for all other messages. Raft acknowledges even an append that carries only a commit index.
    /// After [`ACK_REPEAT_TICKS`] a repetition is sent, in case the original was lost.
    fn should_send(&mut self, message: &Message) -> bool {
        if message.get_msg_type() != MessageType::MsgAppendResponse || message.reject {
            return true;
        }

        let is_repeated =
            self.last_ack.term == message.term && self.last_ack.index == message.index;
        if is_repeated && self.tick < self.last_ack.tick + ACK_REPEAT_TICKS {
            return false;
        }
        self.last_ack = SentAck {
            term: message.term,
            index: message.index,
            tick: self.tick,
        };
        true
    }

    fn send(&mut self, messages: Vec<Message>) {
        if messages.is_empty() {
            return;
        }

        let is_snapshot = |message: &Message| message.get_msg_type() == MessageType::MsgSnapshot;
        let (snapshots, messages): (Vec<_>, Vec<_>) = messages.into_iter().partition(is_snapshot);
        let appends = messages
            .iter()
            .filter(|message| message.get_msg_type() == MessageType::MsgAppend);
        self.leader_state
            .sent_commits
            .extend(appends.map(|message| (message.to, message.commit)));
        let messages = self.defer_appends(messages);
        self.send_with_deferred(messages);

        // Only the current state can be sent. A snapshot for another index counts as failed.
        for message in snapshots {
            let index = message.get_snapshot().get_metadata().index;
            if index == self.state.applied().index {
                self.leader_state
                    .transfers
                    .insert(message.to, SnapshotProgress::new(index));
                let checkpoint = Box::new(self.checkpoint_data());
                self.actions.push_back(RaftAction::SendSnapshot {
                    message: Box::new(message),
                    checkpoint,
                });
            } else {
                self.raft
                    .report_snapshot(message.to, SnapshotStatus::Failure);
            }
        }
    }

    /// Queues messages for sending, in this order.
    pub(super) fn queue_messages(&mut self, mut messages: Vec<Message>) {
        if messages.iter().any(is_too_large) {
            messages = messages.into_iter().flat_map(split_message).collect();
        }
        self.actions.push_back(RaftAction::Send(messages));
    }

    /// Handles leader changes. All proposals in flight are sent to the new leader, because the
    /// previous leader may not have replicated them.
    fn on_leader_change(&mut self) {
        let leader_and_term = (self.leader().unwrap_or(raft::INVALID_ID), self.term());
        if leader_and_term == self.leader_and_term {
            return;
        }

        self.leader_and_term = leader_and_term;
        self.on_transferee_elected();
        self.leader_state = super::LeaderState::default();
        self.clear_batch();
        // Repeat the read request in flight, however recently it was sent.
        self.read_queue.retry_if_sent_before(u64::MAX);
        self.conf_changes.retry_current();

        if self.leader().is_some() {
            for (sequence, data) in self.proposals.retry_all(self.tick) {
                self.propose(sequence, data);
            }
        }
    }
}

/// Returns whether an entry changes the membership.
fn is_conf_change(entry: &Entry) -> bool {
    entry.get_entry_type() != EntryType::EntryNormal
}

fn is_too_large(message: &Message) -> bool {
    message.entries.len() > 1 && entry_bytes(message) > MESSAGE_BYTES
}

/// Splits an append message into consecutive messages, each with one entry or at most
/// [`MESSAGE_BYTES`].
fn split_message(mut message: Message) -> Vec<Message> {
    let entries = message.take_entries();
    let mut parts = Vec::new();
    let mut part = message.clone();
    let mut bytes = 0;
    for entry in entries {
        bytes += entry.data.len();
        if bytes > MESSAGE_BYTES
            && let Some(last) = part.entries.last()
        {
            let mut next = message.clone();
            next.index = last.index;
            next.log_term = last.term;
            parts.push(std::mem::replace(&mut part, next));
            bytes = entry.data.len();
        }
        part.entries.push(entry);
    }
    parts.push(part);
    parts
}

/// Returns whether a message may only be sent after a sync. Requests to the leader may go earlier.
fn requires_sync(message: &Message) -> bool {
    !matches!(
        message.get_msg_type(),
        MessageType::MsgPropose | MessageType::MsgReadIndex
    )
}

// === impl RaftEvent ===

impl RaftEvent {
    /// Returns how many bytes the event may add to the log of a leader.
    pub(crate) fn log_bytes(&self) -> usize {
        match self {
            Self::Message(message) if message.get_msg_type() == MessageType::MsgPropose => message
                .entries
                .iter()
                .map(|entry| entry.data.len() + ENTRY_OVERHEAD)
                .sum(),
            _ => 0,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn split_message_leaves_no_gap() {
        let entry = |index: u64, mib: usize| Entry {
            index,
            term: index / 3,
            data: vec![0; mib << 20].into(),
            ..Entry::default()
        };
        let mut message = Message {
            to: 2,
            index: 4,
            log_term: 1,
            commit: 9,
            ..Message::default()
        };
        let sizes = [(5, 7), (6, 7), (7, 7), (8, 20), (9, 1)];
        message.set_entries(sizes.map(|(index, mib)| entry(index, mib)).to_vec().into());
        assert!(is_too_large(&message));
        let parts = split_message(message);
        let summary = |part: &Message| {
            let entries: Vec<u64> = part.entries.iter().map(|entry| entry.index).collect();
            (part.to, part.index, part.log_term, part.commit, entries)
        };
        let expected = [
            (2, 4, 1, 9, vec![5, 6]),
            (2, 6, 2, 9, vec![7]),
            (2, 7, 2, 9, vec![8]),
            (2, 8, 2, 9, vec![9]),
        ];
        assert_eq!(parts.iter().map(summary).collect::<Vec<_>>(), expected);
        assert!(!parts.iter().any(is_too_large));
    }
}
