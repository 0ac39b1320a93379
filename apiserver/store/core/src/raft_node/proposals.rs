//! Tracks this member's transactions on their way through the log, from any member to the leader,
//! also across leader changes.
//!
//! Waiting transactions become one command with a unique id. The member proposes it again until it
//! has applied it itself. The state machine applies it at most once, as long as [`ClientSession`]
//! can remember all commands in flight; this limits their number.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;

use super::RequestError;
use crate::command::{self, Command, ProposalId, RaftRequest};
use crate::state::ClientSession;
use crate::txn::Txn;

/// No more transactions are added to a command once it has this size.
const BATCH_BYTES: usize = 4 << 20;
/// Ticks until a command is proposed again to the same leader. Doubles with each retry.
///
/// A leader drops proposals without a response, for example while its disk is full, so only a time
/// can start the retry. A needless retry costs bandwidth, but is not applied twice.
const RETRY_TICKS: u64 = 20;
/// While the connection is intact, a retry also waits until the commands in flight can have crossed
/// a link of this speed (0.5 Mbit/s). Copies would only delay the originals.
const SLOW_LINK_BYTES_PER_TICK: usize = 3125;
/// Number of attempts after which the retry delay stops growing.
const MAX_BACKOFF_ATTEMPTS: u32 = 6;

/// Waiting transactions and commands in flight of this member.
#[derive(Debug)]
pub(super) struct ProposalTracker {
    member: u64,
    incarnation: u64,
    /// Sequence number of the next command.
    next: u64,
    /// Maximum number of commands in flight.
    limit: usize,
    waiting: VecDeque<QueuedTxn>,
    /// Maximum log size of the waiting transactions.
    waiting_bytes: usize,
    inflight: BTreeMap<u64, InflightProposal>,
}

#[derive(Debug)]
struct QueuedTxn {
    request_id: u64,
    txn: Txn,
    /// Tick at which the transaction was requested.
    since: u64,
}

#[derive(Debug)]
struct InflightProposal {
    data: Bytes,
    request_ids: Vec<u64>,
    /// Tick at which the oldest transaction of the command was requested.
    since: u64,
    /// Attempts to propose the command; `None` if no other member can have received it.
    proposed: Option<Attempts>,
}

#[derive(Clone, Copy, Debug)]
struct Attempts {
    count: u32,
    last_tick: u64,
    /// Whether the connection to the leader has failed since the last attempt.
    is_connection_lost: bool,
}

// === impl ProposalTracker ===

impl ProposalTracker {
    pub(super) fn new(member: u64, incarnation: u64, limit: usize) -> Self {
        let limit = limit.clamp(1, ClientSession::WINDOW as usize / 2);
        let waiting = VecDeque::new();
        let inflight = BTreeMap::new();
        Self {
            member,
            incarnation,
            next: 1,
            limit,
            waiting,
            waiting_bytes: 0,
            inflight,
        }
    }

    pub(super) fn enqueue(&mut self, request_id: u64, txn: Txn, tick: u64) {
        self.waiting_bytes += txn.log_bytes();
        self.waiting.push_back(QueuedTxn {
            request_id,
            txn,
            since: tick,
        });
    }

    pub(super) fn waiting_bytes(&self) -> usize {
        self.waiting_bytes
    }

    /// Combines waiting transactions into a command, and returns its sequence number and data.
    /// Returns `None` if nothing waits or too many commands are in flight.
    pub(super) fn next_proposal(&mut self, tick: u64) -> Option<(u64, Bytes)> {
        let oldest = self.inflight.keys().next().copied().unwrap_or(self.next);
        if self.inflight.len() >= self.limit || self.next - oldest >= ClientSession::WINDOW {
            return None;
        }

        let since = self.waiting.front()?.since;
        let mut requests = Vec::new();
        let mut request_ids = Vec::new();
        let mut bytes = 0;
        while bytes < BATCH_BYTES
            && let Some(waiting) = self.waiting.pop_front()
        {
            bytes += waiting.txn.size();
            self.waiting_bytes -= waiting.txn.log_bytes();
            request_ids.push(waiting.request_id);
            requests.push(RaftRequest::Txn(waiting.txn));
        }

        let (origin, data) = self.encode_untracked(requests);
        self.inflight.insert(
            origin.sequence,
            InflightProposal {
                data: data.clone(),
                request_ids,
                since,
                proposed: Some(Attempts {
                    count: 1,
                    is_connection_lost: false,
                    last_tick: tick,
                }),
            },
        );
        Some((origin.sequence, data))
    }

    /// Encodes a command without a waiting client. It is not proposed again if it is lost.
    pub(super) fn encode_untracked(&mut self, requests: Vec<RaftRequest>) -> (ProposalId, Bytes) {
        let origin = ProposalId {
            member: self.member,
            incarnation: self.incarnation,
            sequence: self.next,
        };
        self.next += 1;
        let data = command::encode(&Command { origin, requests });
        (origin, data.into())
    }

    /// Records that Raft rejected a proposal immediately. If it was the first attempt, no other
    /// member has received the command.
    pub(super) fn on_dropped(&mut self, sequence: u64) {
        if let Some(proposal) = self.inflight.get_mut(&sequence)
            && proposal
                .proposed
                .is_some_and(|attempts| attempts.count <= 1)
        {
            proposal.proposed = None;
        }
    }

    /// Records that the commands in flight may have been lost with the connection to the leader.
    pub(super) fn on_connection_lost(&mut self) {
        for proposal in self.inflight.values_mut() {
            if let Some(attempts) = &mut proposal.proposed {
                attempts.is_connection_lost = true;
            }
        }
    }

    /// Returns all commands in flight, to propose them to a new leader.
    pub(super) fn retry_all(&mut self, tick: u64) -> Vec<(u64, Bytes)> {
        self.inflight
            .iter_mut()
            .map(|(sequence, proposal)| (*sequence, proposal.propose(tick)))
            .collect()
    }

    /// Returns the commands that should have been applied by now, because their proposals may be
    /// lost.
    pub(super) fn take_retries(&mut self, tick: u64, is_leader: bool) -> Vec<(u64, Bytes)> {
        let sizes = self.inflight.values().map(|proposal| proposal.data.len());
        let transfer_ticks = (sizes.sum::<usize>() / SLOW_LINK_BYTES_PER_TICK) as u64;

        let mut retries = Vec::new();
        for (sequence, proposal) in &mut self.inflight {
            if proposal.needs_retry(tick, is_leader, transfer_ticks) {
                retries.push((*sequence, proposal.propose(tick)));
            }
        }
        retries
    }

    /// Removes an applied command. Returns the requests that waited for it.
    pub(super) fn on_applied(&mut self, origin: ProposalId) -> Vec<u64> {
        if origin.member != self.member || origin.incarnation != self.incarnation {
            return Vec::new();
        }
        match self.inflight.remove(&origin.sequence) {
            Some(proposal) => proposal.request_ids,
            None => Vec::new(),
        }
    }

    /// Removes commands that were already applied, or never will be, and returns an error for each
    /// of their requests. This member skipped their results because it installed a snapshot.
    pub(super) fn take_resolved(
        &mut self,
        is_resolved: impl Fn(ProposalId) -> bool,
    ) -> Vec<(u64, RequestError)> {
        let member = self.member;
        let incarnation = self.incarnation;
        let removed = self.inflight.extract_if(.., |sequence, _| {
            is_resolved(ProposalId {
                member,
                incarnation,
                sequence: *sequence,
            })
        });
        removed
            .flat_map(|(_, proposal)| proposal.request_ids)
            .map(|request_id| (request_id, RequestError::Unknown))
            .collect()
    }

    /// Continues with a new incarnation number. Commands in flight may have been applied, or never
    /// will be.
    pub(super) fn restart(&mut self, incarnation: u64) -> Vec<(u64, RequestError)> {
        self.incarnation = incarnation;
        self.next = 1;
        let removed = std::mem::take(&mut self.inflight).into_values();
        removed
            .flat_map(|proposal| proposal.request_ids)
            .map(|request_id| (request_id, RequestError::Unknown))
            .collect()
    }

    /// Removes requests older than `tick` and returns their errors.
    pub(super) fn take_timed_out(
        &mut self,
        tick: u64,
        leader: Option<u64>,
    ) -> Vec<(u64, RequestError)> {
        let mut rejected = Vec::new();
        while let Some(waiting) = self.waiting.pop_front_if(|waiting| waiting.since < tick) {
            self.waiting_bytes -= waiting.txn.log_bytes();
            rejected.push((waiting.request_id, RequestError::NotLeader { leader }));
        }

        for (_, proposal) in self
            .inflight
            .extract_if(.., |_, proposal| proposal.since < tick)
        {
            let error = match proposal.proposed {
                Some(_) => RequestError::Unknown,
                None => RequestError::NotLeader { leader },
            };
            for request_id in proposal.request_ids {
                rejected.push((request_id, error));
            }
        }
        rejected
    }

    pub(super) fn is_empty(&self) -> bool {
        self.waiting.is_empty() && self.inflight.is_empty()
    }
}

// === impl InflightProposal ===

impl InflightProposal {
    fn needs_retry(&self, tick: u64, is_leader: bool, transfer_ticks: u64) -> bool {
        let Some(attempts) = self.proposed else {
            return true;
        };
        // The proposals of the leader do not cross the network, so they cannot get lost there.
        if is_leader {
            return false;
        }

        let mut delay = (RETRY_TICKS << attempts.count.min(MAX_BACKOFF_ATTEMPTS)) / 2;
        if !attempts.is_connection_lost {
            delay += transfer_ticks;
        }
        tick >= attempts.last_tick + delay
    }

    /// Records another attempt, and returns the data to propose.
    fn propose(&mut self, tick: u64) -> Bytes {
        let earlier_count = self.proposed.map_or(0, |attempts| attempts.count);
        self.proposed = Some(Attempts {
            count: earlier_count + 1,
            is_connection_lost: false,
            last_tick: tick,
        });
        self.data.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn proposals(limit: usize) -> ProposalTracker {
        let mut proposals = ProposalTracker::new(1, 1, limit);
        for request_id in 0..3 {
            proposals.enqueue(request_id, Txn::put("k", vec![0; BATCH_BYTES]), request_id);
        }
        proposals
    }

    fn origin(sequence: u64) -> ProposalId {
        ProposalId {
            member: 1,
            incarnation: 1,
            sequence,
        }
    }

    #[test]
    fn limits_inflight_commands_to_session_window() {
        let mut proposals = proposals(2);
        let mut next_sequence = || proposals.next_proposal(5).map(|(sequence, _)| sequence);
        assert_eq!(
            (next_sequence(), next_sequence(), next_sequence()),
            (Some(1), Some(2), None)
        );
        assert_eq!(proposals.on_applied(origin(2)), [1]);
        for _ in 0..ClientSession::WINDOW - 2 {
            proposals.encode_untracked(vec![RaftRequest::ComputeHash]);
        }
        assert_eq!(
            proposals.next_proposal(5),
            None,
            "1 would fall out of the window"
        );
        assert_eq!(proposals.on_applied(origin(1)), [0]);
        assert!(proposals.next_proposal(5).is_some());
    }

    #[test]
    fn timeout_error_tells_if_command_may_be_applied() {
        let mut proposals = proposals(2);
        proposals.next_proposal(5);
        proposals.next_proposal(5);
        proposals.on_dropped(2);
        let not_leader = RequestError::NotLeader { leader: None };
        assert!(proposals.waiting_bytes() > BATCH_BYTES);
        assert_eq!(
            proposals.take_timed_out(9, None),
            [(2, not_leader), (0, RequestError::Unknown), (1, not_leader)]
        );
        assert!(proposals.is_empty() && proposals.waiting_bytes() == 0);
    }

    #[test]
    fn rejected_retry_keeps_result_unknown() {
        let mut proposals = proposals(1);
        proposals.next_proposal(5);
        assert_eq!(proposals.retry_all(6).len(), 1);
        proposals.on_dropped(1);
        assert_eq!(
            proposals.take_timed_out(1, None),
            [(0, RequestError::Unknown)]
        );
    }

    #[test]
    fn large_command_is_repeated_only_after_a_lost_connection() {
        let mut proposals = proposals(1);
        proposals.next_proposal(0);
        assert!(proposals.take_retries(100, false).is_empty());

        proposals.on_connection_lost();
        assert_eq!(proposals.take_retries(101, false).len(), 1);
        assert!(proposals.take_retries(200, false).is_empty());
    }

    #[test]
    fn retries_with_exponential_backoff() {
        let mut proposals = ProposalTracker::new(1, 1, 1);
        proposals.enqueue(0, Txn::put("k", "v"), 0);
        proposals.next_proposal(0);
        let retried_at: Vec<u64> = (0..200)
            .filter(|tick| !proposals.take_retries(*tick, false).is_empty())
            .collect();
        assert_eq!(retried_at, [20, 60, 140]);
        assert!(
            proposals.take_retries(10_000, true).is_empty(),
            "the leader already has it in its log"
        );
    }
}
