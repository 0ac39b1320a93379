//! Linearizable reads on any member with Raft's ReadIndex. Many reads share one confirmation.
//!
//! A member requests the current commit index (the read index) from the leader. The leader may only
//! answer if no newer leader existed when the request was made. Usually it confirms this with a
//! round of heartbeats. But the request contains the term of the requester: if the two together
//! form a quorum, that is enough.

use std::collections::BTreeMap;

use raft::ReadState;
use raft::eraftpb::{Message, MessageType};

use super::{RaftAction, RaftNode, RequestError};
use crate::crypt::le_u64;

/// Ticks without a response after which another request is sent. A late response still counts.
const RETRY_TICKS: u64 = 3;

/// Read requests by progress.
#[derive(Debug, Default)]
pub(super) struct ReadIndexQueue {
    /// Not sent yet.
    waiting: Vec<PendingRead>,
    /// Sent to the leader, by the number of their first request. The response to that request or to
    /// any later request confirms them.
    inflight: BTreeMap<u64, Vec<PendingRead>>,
    /// Tick of the newest request, while further requests wait for its response.
    sent_at: Option<u64>,
    /// Confirmed, by read index. This index may not be applied yet.
    confirmed: BTreeMap<u64, Vec<PendingRead>>,
    next: u64,
    /// Followers that responded to heartbeats of this leader; the most recent first.
    recent_responders: Vec<u64>,
}

/// Context of a ReadIndex request: number, incarnation, member and term of the requester.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct ReadIndexContext {
    number: u64,
    incarnation: u64,
    member: u64,
    term: u64,
}

#[derive(Clone, Copy, Debug)]
struct PendingRead {
    request_id: u64,
    /// Tick at which the read was requested.
    since: u64,
}

// === impl ReadIndexQueue ===

impl ReadIndexQueue {
    /// Returns whether a request must be sent: reads are unconfirmed, and no response is awaited.
    fn needs_request(&self) -> bool {
        self.sent_at.is_none() && !(self.waiting.is_empty() && self.inflight.is_empty())
    }

    /// Starts a request for all waiting reads. `context` creates its context from the number.
    fn start_request(
        &mut self,
        tick: u64,
        context: impl FnOnce(u64) -> ReadIndexContext,
    ) -> ReadIndexContext {
        self.next += 1;
        self.sent_at = Some(tick);
        if !self.waiting.is_empty() {
            self.inflight
                .insert(self.next, std::mem::take(&mut self.waiting));
        }
        context(self.next)
    }

    /// Allows another request if the newest request was sent before `tick`. It gets another number,
    /// so a late response cannot confirm reads that began after its own request.
    pub(super) fn retry_if_sent_before(&mut self, tick: u64) {
        if self.sent_at.is_some_and(|sent_at| sent_at < tick) {
            self.sent_at = None;
            self.recent_responders.clear();
        }
    }

    /// Records a heartbeat response.
    fn record_responder(&mut self, member: u64) {
        if self.recent_responders.first() != Some(&member) {
            self.recent_responders
                .retain(|responder| *responder != member);
            self.recent_responders.insert(0, member);
        }
    }

    /// Retries the request in flight if it has had no response for [`RETRY_TICKS`].
    pub(super) fn expire_inflight(&mut self, tick: u64) {
        self.retry_if_sent_before(tick.saturating_sub(RETRY_TICKS));
    }

    /// Records the read index of each response for the reads that began before its request.
    pub(super) fn record_confirmations(&mut self, states: Vec<ReadState>, incarnation: u64) {
        for state in states {
            let Some(context) = ReadIndexContext::decode(&state.request_ctx) else {
                continue;
            };
            // An earlier incarnation used the same numbers.
            if context.incarnation != incarnation {
                continue;
            }

            if context.number == self.next {
                self.sent_at = None;
            }
            for (_, reads) in self.inflight.extract_if(..=context.number, |_, _| true) {
                self.confirmed.entry(state.index).or_default().extend(reads);
            }
        }
    }

    /// Removes reads older than `tick` and returns their errors.
    pub(super) fn take_timed_out(&mut self, tick: u64) -> Vec<(u64, RequestError)> {
        let mut rejected = Vec::new();
        reject_older_reads(&mut self.waiting, tick, &mut rejected);
        self.inflight.retain(|_, reads| {
            reject_older_reads(reads, tick, &mut rejected);
            !reads.is_empty()
        });
        for reads in self.confirmed.values_mut() {
            reject_older_reads(reads, tick, &mut rejected);
        }
        rejected
    }

    /// Removes the confirmed reads whose read index is at most `index`, and returns their request
    /// ids.
    fn applied(&mut self, index: u64) -> Vec<u64> {
        let later = self.confirmed.split_off(&(index + 1));
        let readers = std::mem::replace(&mut self.confirmed, later)
            .into_values()
            .flatten();
        readers.map(|reader| reader.request_id).collect()
    }
}

/// Moves the reads that were requested before `tick` to `rejected`.
fn reject_older_reads(
    reads: &mut Vec<PendingRead>,
    tick: u64,
    rejected: &mut Vec<(u64, RequestError)>,
) {
    for read in reads.extract_if(.., |read| read.since < tick) {
        rejected.push((read.request_id, RequestError::Unknown));
    }
}

// === impl ReadIndexContext ===

impl ReadIndexContext {
    fn encode(self) -> Vec<u8> {
        [self.number, self.incarnation, self.member, self.term]
            .map(u64::to_le_bytes)
            .concat()
    }

    /// Returns `None` if the context has another length.
    fn decode(context: &[u8]) -> Option<Self> {
        let words: &[u8; 32] = context.try_into().ok()?;
        let word = |index: usize| le_u64(&words[index * 8..]);
        Some(Self {
            number: word(0),
            incarnation: word(1),
            member: word(2),
            term: word(3),
        })
    }
}

// === impl RaftNode ===

impl RaftNode {
    pub(super) fn read(&mut self, request_id: u64) {
        if self.is_up_to_date() {
            self.actions.push_back(RaftAction::ReadReady {
                request_ids: vec![request_id],
            });
        } else {
            self.read_queue.waiting.push(PendingRead {
                request_id,
                since: self.tick,
            });
        }
    }

    /// Sends a ReadIndex request to the leader, if reads are waiting.
    pub(super) fn send_read_index(&mut self) {
        if !self.read_queue.needs_request() {
            return;
        }

        if self.leader().is_none() {
            return;
        }
        // Raft ignores read requests of a leader that has not committed an entry in its term.
        if self.is_leader() && !self.raft.raft.commit_to_current_term() {
            return;
        }

        let incarnation = self.incarnation;
        let member = self.settings.member;
        let term = self.term();
        let context = self
            .read_queue
            .start_request(self.tick, |number| ReadIndexContext {
                number,
                incarnation,
                member,
                term,
            });

        let other_messages = self.raft.raft.msgs.len();
        self.raft.read_index(context.encode());
        if self.is_leader() {
            self.limit_heartbeats(other_messages);
        }
    }

    /// Sends the heartbeats of a ReadIndex request only to a quorum: the followers that responded
    /// most recently. Removes the others from the message queue, except the first `other_messages`
    /// messages, which do not belong to the request. If a follower does not respond, the heartbeats
    /// of the next tick go to all.
    fn limit_heartbeats(&mut self, other_messages: usize) {
        let voters = &self.conf_state().voters;
        let needed = voters.len() / 2;
        let preferred = self
            .read_queue
            .recent_responders
            .iter()
            .copied()
            .filter(|member| voters.contains(member));
        let quorum: Vec<u64> = preferred.take(needed).collect();

        if quorum.len() == needed && self.conf_state().voters_outgoing.is_empty() {
            let mut index = 0;
            self.raft.raft.msgs.retain(|message| {
                index += 1;
                index <= other_messages || quorum.contains(&message.to)
            });
        }
    }

    /// Records which follower responded, to prefer it next time.
    pub(super) fn record_read_index_response(&mut self, message: &Message) {
        if message.get_msg_type() == MessageType::MsgHeartbeatResponse
            && !message.context.is_empty()
        {
            self.read_queue.record_responder(message.from);
        }
    }

    /// Answers a ReadIndex request immediately if this leader and the requesting voter together
    /// form a quorum. Returns any other message unchanged.
    ///
    /// This is safe: a newer leader can have acknowledged a write only through a quorum that
    /// includes one of the two. But the requester was in this term when it asked, the leader is in
    /// it now, and terms only grow.
    pub(super) fn answer_two_member_quorum(&mut self, message: Message) -> Option<Message> {
        let is_read_index = message.get_msg_type() == MessageType::MsgReadIndex;
        if !is_read_index || !self.is_leader() || !self.raft.raft.commit_to_current_term() {
            return Some(message);
        }

        let context = message
            .entries
            .first()
            .map(|entry| entry.data.clone())
            .unwrap_or_default();
        let is_current = |request: ReadIndexContext| {
            request.term == self.term() && request.member == message.from
        };
        if !ReadIndexContext::decode(&context).is_some_and(is_current)
            || !self.is_quorum_with(message.from)
        {
            return Some(message);
        }

        let mut response = Message {
            to: message.from,
            entries: message.entries,
            ..Message::default()
        };
        response.set_msg_type(MessageType::MsgReadIndexResp);
        response.from = self.settings.member;
        response.term = self.term();
        response.index = self.raft.raft.raft_log.committed;
        self.send_with_deferred(vec![response]);
        None
    }

    /// Returns whether this member and `other` form a quorum.
    fn is_quorum_with(&self, other: u64) -> bool {
        let members = self.conf_state();
        let is_voter = |member: u64| members.voters.contains(&member);
        members.voters_outgoing.is_empty()
            && members.voters.len() <= 3
            && other != self.settings.member
            && is_voter(other)
            && is_voter(self.settings.member)
    }

    pub(super) fn complete_reads(&mut self) {
        let request_ids = self.read_queue.applied(self.state.applied().index);
        if !request_ids.is_empty() {
            self.actions
                .push_back(RaftAction::ReadReady { request_ids });
        }
    }
}

#[cfg(test)]
mod tests;
