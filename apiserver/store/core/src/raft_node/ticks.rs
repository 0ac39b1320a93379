//! Time-based work of a node: Raft ticks, expired keys, timeouts.

use raft::eraftpb::{Message, MessageType};

use super::{EXPIRE_BYTES, RaftAction, RaftNode};
use crate::command::RaftRequest;

/// Ticks without a leader after which a learner contacts the voters, and interval of repetitions.
const PING_TICKS: usize = 20;

/// Fatal error of a joining member that no other member contacts.
const NO_LEADER_CONTACT_MESSAGE: &str = "no cluster member has contacted this server, and it has \
     no data yet. Either the others cannot reach its address, or it was removed. Restart it to \
     keep waiting, or delete its data directory and join again";

// === impl RaftNode ===

impl RaftNode {
    /// Returns when the node needs the next [`RaftEvent::Tick`](super::RaftEvent::Tick). `None` for
    /// a single-member cluster without expiring keys.
    pub fn poll_timeout(&self) -> Option<i64> {
        let tick = if self.needs_ticks() {
            Some(self.next_tick_ms)
        } else {
            None
        };
        let deadlines = [
            tick,
            self.expiry_deadline_ms(),
            self.commit_notify_at_ms(),
            self.leader_state.deferred.flush_at_ms,
        ];
        deadlines.into_iter().flatten().min()
    }

    /// Returns when the leader next deletes expired keys. `None` on other members, or if no key
    /// expires.
    fn expiry_deadline_ms(&self) -> Option<i64> {
        if !self.is_leader() {
            return None;
        }
        let first_expiry_ms = self.state.next_expiry_ms()?;

        // If the clock was set back, wait no longer than one interval.
        let next_batch_ms = self
            .next_expiry_ms
            .min(self.now_ms + self.settings.expiry_batch_ms);
        Some(first_expiry_ms.max(next_batch_ms))
    }

    /// Returns whether the node needs ticks: there are other members, there is no leader yet, or a
    /// request may need a retry.
    fn needs_ticks(&self) -> bool {
        let is_settled = self.is_only_member()
            && self.is_leader()
            && self.conf_changes.is_empty()
            && self.proposals.is_empty();
        !self.halted && !is_settled
    }

    pub(super) fn advance_clock(&mut self, now_ms: i64) {
        // If the clock was set back, continue ticking.
        let due = now_ms >= self.next_tick_ms || self.next_tick_ms > now_ms + self.settings.tick_ms;
        if due && self.needs_ticks() {
            self.next_tick_ms = now_ms + self.settings.tick_ms;
            self.tick();
        }

        if self.is_leader() && self.is_expiry_due(now_ms) {
            self.next_expiry_ms = now_ms + self.settings.expiry_batch_ms;
            let keys = self.state.expired(now_ms, EXPIRE_BYTES);
            self.propose_once(vec![RaftRequest::ExpireKeys(keys)]);
        }
    }

    fn tick(&mut self) {
        self.tick += 1;
        self.tick_raft();

        if self
            .removed_at_tick
            .is_some_and(|stop_tick| self.tick >= stop_tick)
        {
            self.halt_removed();
            return;
        }
        if !self.is_initialized()
            && self.raft.raft.election_elapsed >= self.settings.join_timeout_ticks
        {
            self.halt(NO_LEADER_CONTACT_MESSAGE.into());
            return;
        }

        // Repeat the requests that may have been lost.
        if self.leader().is_some() {
            for (sequence, data) in self.proposals.take_retries(self.tick, self.is_leader()) {
                self.propose(sequence, data);
            }
        }
        self.ping_voters();
        self.read_queue.expire_inflight(self.tick);

        // Reject the requests that have timed out.
        let oldest_tick = self
            .tick
            .saturating_sub(self.settings.request_timeout_ticks);
        let mut rejected = self.proposals.take_timed_out(oldest_tick, self.leader());
        rejected.extend(self.read_queue.take_timed_out(oldest_tick));
        self.reject(rejected);
        self.conf_changes
            .handle_timeouts(self.tick, oldest_tick, &mut self.actions);

        self.maybe_publish_member_info();
        self.tick_leader();
    }

    /// Contacts the voters if this member is a learner that does not hear from a leader.
    ///
    /// Learners do not campaign, so a learner that was removed while it was offline would never
    /// learn of it. It sends heartbeat responses to the voters, and they report the removal. For a
    /// leader they only mean that the learner is alive.
    fn ping_voters(&mut self) {
        let raft = &self.raft.raft;
        let ticks_without_leader = raft.election_elapsed;
        if raft.promotable()
            || ticks_without_leader == 0
            || !ticks_without_leader.is_multiple_of(PING_TICKS)
        {
            return;
        }

        let mut pings = Vec::new();
        for to in &self.conf_state().voters {
            let mut ping = Message {
                from: raft.id,
                to: *to,
                term: raft.term,
                ..Message::default()
            };
            ping.set_msg_type(MessageType::MsgHeartbeatResponse);
            pings.push(ping);
        }
        self.actions.push_back(RaftAction::Send(pings));
    }

    fn is_expiry_due(&self, now_ms: i64) -> bool {
        // If the clock was set back, do not wait longer.
        let due = now_ms >= self.next_expiry_ms
            || self.next_expiry_ms > now_ms + self.settings.expiry_batch_ms;
        due && self
            .state
            .next_expiry_ms()
            .is_some_and(|expiry_ms| expiry_ms <= now_ms)
    }
}
