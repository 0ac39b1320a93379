//! Quorum-first replication. The leader sends new entries immediately to just enough followers for
//! a quorum. The other followers get them slightly later, merged into larger messages, which saves
//! them wake-ups and syncs that nobody waits for.
//!
//! The delay ends after
//! [`RaftSettings::commit_notify_delay_ms`](super::RaftSettings::commit_notify_delay_ms), or with
//! the next urgent message. If the preferred followers are slow, the others overtake them and
//! become the preferred followers. (Known from Paxos as "thrifty": Moraru, Andersen, Kaminsky:
//! There Is More Consensus in Egalitarian Parliaments, 2013.)

use std::cmp::Reverse;

use raft::ProgressState;
use raft::eraftpb::{Message, MessageType};

use super::RaftNode;

/// Limits for merging messages.
const MAX_MERGED_ENTRIES: usize = 64;
const MAX_MERGED_BYTES: usize = 256 << 10;

/// Append messages that the leader sends later.
#[derive(Debug, Default)]
pub(super) struct DeferredAppends {
    held: Vec<Message>,
    /// When to send them.
    pub(super) flush_at_ms: Option<i64>,
    /// Followers that receive new entries immediately.
    preferred: Vec<u64>,
}

/// Defers a message, and merges it with the previous message to the same member if possible.
fn merge_or_push(held: &mut Vec<Message>, message: Message) {
    let previous = held.iter_mut().rfind(|previous| previous.to == message.to);
    match previous {
        Some(previous) if can_merge(previous, &message) => {
            previous.entries.extend(message.entries);
            previous.commit = previous.commit.max(message.commit);
        }
        _ => held.push(message),
    }
}

/// Returns the size of the data of all entries in a message.
pub(super) fn entry_bytes(message: &Message) -> usize {
    message.entries.iter().map(|entry| entry.data.len()).sum()
}

/// Returns whether `message` starts where `previous` ends, and both together are within the limits.
fn can_merge(previous: &Message, message: &Message) -> bool {
    let previous_end = previous.entries.last().map(|last| (last.index, last.term));
    previous.term == message.term
        && previous_end == Some((message.index, message.log_term))
        && previous.entries.len() < MAX_MERGED_ENTRIES
        && entry_bytes(previous) + entry_bytes(message) <= MAX_MERGED_BYTES
}

// === impl RaftNode ===

impl RaftNode {
    /// Defers appends that are not urgent and not for preferred followers. Returns the other
    /// messages.
    pub(super) fn defer_appends(&mut self, mut messages: Vec<Message>) -> Vec<Message> {
        let urgent_index = self.batcher.urgent_index;
        let may_wait = |message: &Message| {
            message.get_msg_type() == MessageType::MsgAppend
                && message
                    .entries
                    .first()
                    .is_some_and(|first| first.index > urgent_index)
        };
        if !self.is_leader()
            || !self.batcher.is_busy
            || !messages.iter().any(may_wait)
            || !self.choose_quorum()
        {
            return messages;
        }

        let DeferredAppends {
            held,
            flush_at_ms,
            preferred,
        } = &mut self.leader_state.deferred;
        for message in messages.extract_if(.., |message| {
            may_wait(message) && !preferred.contains(&message.to)
        }) {
            merge_or_push(held, message);
        }

        if !held.is_empty() {
            flush_at_ms.get_or_insert(self.now_ms + self.settings.commit_notify_delay_ms);
        }
        messages
    }

    /// Sends messages, each after the deferred messages for the same receiver.
    pub(super) fn send_with_deferred(&mut self, messages: Vec<Message>) {
        if messages.is_empty() {
            return;
        }

        let has_receiver =
            |held: &mut Message| messages.iter().any(|message| message.to == held.to);
        let mut outgoing: Vec<_> = self
            .leader_state
            .deferred
            .held
            .extract_if(.., has_receiver)
            .collect();
        outgoing.extend(messages);
        self.queue_messages(outgoing);
    }

    /// Sends the deferred messages when their delay has ended.
    pub(super) fn flush_deferred(&mut self) {
        let deferred = &mut self.leader_state.deferred;
        let Some(flush_at_ms) = deferred.flush_at_ms else {
            return;
        };
        let clock_was_set_back = flush_at_ms > self.now_ms + self.settings.commit_notify_delay_ms;
        if self.now_ms < flush_at_ms && !clock_was_set_back {
            return;
        }

        deferred.flush_at_ms = None;
        if !deferred.held.is_empty() {
            let held = std::mem::take(&mut deferred.held);
            self.queue_messages(held);
        }
    }

    /// Chooses the most up-to-date voters as the preferred followers. In a tie, a follower that is
    /// already preferred wins. Returns `false` if too few voters are active for a quorum.
    fn choose_quorum(&mut self) -> bool {
        let members = self.conf_state();
        let needed = members.voters.len() / 2;
        let has_simple_quorum =
            members.voters_outgoing.is_empty() && members.voters.contains(&self.settings.member);

        let mut candidates: Vec<(u64, u64)> = Vec::new();
        for (id, progress) in self.raft.raft.prs().iter() {
            let is_replicating =
                progress.state == ProgressState::Replicate && progress.recent_active;
            if *id != self.settings.member && is_replicating && members.voters.contains(id) {
                candidates.push((*id, progress.matched));
            }
        }

        let preferred = &self.leader_state.deferred.preferred;
        candidates.sort_unstable_by_key(|(id, matched)| {
            (Reverse(*matched), !preferred.contains(id), *id)
        });
        candidates.truncate(needed);

        let is_quorum = has_simple_quorum && candidates.len() == needed;
        self.leader_state.deferred.preferred = candidates.into_iter().map(|(id, _)| id).collect();
        is_quorum
    }
}

#[cfg(test)]
mod tests;
