//! Decides when a silent member counts as lost.
//!
//! Raft's *election clock* counts the ticks since a follower heard from its leader, since a
//! candidate asked for votes, or since a leader checked its quorum. It is adjusted in three ways:
//!
//! - A broken connection to the leader advances the clock, so a crash is noticed at once.
//! - A part of a large message counts like a heartbeat, because heartbeats wait behind the message.
//! - The *backoff* slows the clock after elections that produced no lasting leader.
//!
//! Safety depends on none of these times: reads and writes are confirmed by a quorum.

use raft::StateRole;
use raft::eraftpb::{Message, MessageType};
use rand::Rng;

use super::{RaftAction, RaftNode};

/// A term that had a leader for fewer ticks doubles the backoff.
const LASTING_TERM_TICKS: u64 = 100;
/// Ticks with the same leader after which the backoff is halved.
const RECOVERY_TICKS: u64 = 400;
/// Maximum factor by which the minimum election timeout grows.
const MAX_BACKOFF: u64 = 8;
/// Ticks between the campaigns of two followers that have lost the connection to their leader.
const CAMPAIGN_SPACING_TICKS: usize = 2;

/// Random election timeout for one term and role.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct ElectionTimeout {
    /// Term and role for which the timeout was chosen.
    epoch: Option<(u64, StateRole)>,
    ticks: usize,
}

/// Factor by which the election clock is slowed.
///
/// Only a new term raises the factor. A member without a quorum fails in the pre-vote, which starts
/// no term, so a partition does not delay the election that follows it.
#[derive(Clone, Copy, Debug)]
pub(super) struct ElectionBackoff {
    factor: u64,
    term: u64,
    /// Ticks for which this member has known a leader in `term`.
    leader_ticks: u64,
}

// === impl ElectionBackoff ===

impl ElectionBackoff {
    /// Starts without a backoff. The recovered term counts as lasting.
    pub(super) fn new(term: u64) -> Self {
        Self {
            factor: 1,
            term,
            leader_ticks: LASTING_TERM_TICKS,
        }
    }

    fn tick(&mut self, term: u64, has_leader: bool) {
        if term != self.term {
            if self.leader_ticks < LASTING_TERM_TICKS {
                self.factor = (self.factor * 2).min(MAX_BACKOFF);
            }
            self.term = term;
            self.leader_ticks = 0;
        }

        if has_leader {
            self.leader_ticks += 1;
            if self.leader_ticks.is_multiple_of(RECOVERY_TICKS) {
                self.factor = self.factor.div_ceil(2);
            }
        }
    }
}

// === impl RaftNode ===

impl RaftNode {
    /// Shortens the first election timeout of a voter, because all members may just have started.
    /// If there is a leader, the pre-vote does not disturb it.
    pub(super) fn start_election_clock(&mut self) {
        self.randomize_election();
        if self.raft.raft.promotable() {
            self.raft.raft.election_elapsed = self.settings.election_ticks * 3 / 4;
        }
    }

    /// Passes a tick to Raft. The backoff slows the election clock, but not the heartbeats.
    pub(super) fn tick_raft(&mut self) {
        let term = self.term();
        let has_leader = self.leader().is_some();
        self.backoff.tick(term, has_leader);

        // A pre-vote needs no sync, and repeating it does no harm. Beyond the minimum timeout, the
        // clock only decides which follower campaigns first.
        let raft = &mut self.raft.raft;
        let is_slowed = raft.promotable()
            && raft.state != StateRole::PreCandidate
            && raft.election_elapsed < self.settings.election_ticks;
        if is_slowed && !self.tick.is_multiple_of(self.backoff.factor) {
            // The timeouts of raft-rs are fixed, so take back the step that it is about to make.
            raft.election_elapsed = raft.election_elapsed.saturating_sub(1);
        }

        self.raft.tick();
        self.randomize_election();
    }

    /// Starts an election soon, because the leader has probably crashed. If it has not, its next
    /// heartbeat resets the clock, or the other followers ignore the pre-vote.
    pub(super) fn on_leader_unreachable(&mut self, leader: u64) {
        // All followers notice a crash at the same time. They campaign in the order of their ids,
        // because a split vote would cost a whole timeout.
        let voters = self.conf_state().voters.iter();
        let earlier_voters = voters
            .filter(|voter| **voter != leader && **voter < self.settings.member)
            .count();
        let min_ticks = self.settings.election_ticks;
        let delay = (1 + earlier_voters * CAMPAIGN_SPACING_TICKS).min(min_ticks - 1);

        self.raft.raft.election_elapsed = self.raft.raft.election_elapsed.max(min_ticks);
        self.election.ticks = min_ticks + delay;
        self.randomize_election();
    }

    /// Counts a part of a message as a sign of life of its sender.
    pub(super) fn on_receiving(&mut self, member: u64) {
        if self.is_leader() {
            if let Some(progress) = self.raft.raft.mut_prs().get_mut(member) {
                progress.recent_active = true;
            }
        } else if self.leader() == Some(member) {
            self.raft.raft.election_elapsed = 0;

            // The leader steps down unless a quorum responds. This response acknowledges no entry.
            // A heartbeat response could make the leader send the large message again.
            let mut response = Message {
                from: self.settings.member,
                to: member,
                term: self.term(),
                ..Message::default()
            };
            response.set_msg_type(MessageType::MsgAppendResponse);
            self.actions.push_back(RaftAction::Send(vec![response]));
        }
    }

    /// Sets the election timeout from this node's random number generator. Raft's own choice uses a
    /// thread-local generator and would make runs irreproducible.
    pub(super) fn randomize_election(&mut self) {
        let raft = &self.raft.raft;
        let epoch = (raft.term, raft.state);
        if self.election.epoch != Some(epoch) {
            let min_ticks = self.settings.election_ticks;
            self.election = ElectionTimeout {
                epoch: Some(epoch),
                ticks: self.rng.random_range(min_ticks..min_ticks * 2),
            };
        }
        self.raft
            .raft
            .set_randomized_election_timeout(self.election.ticks);
    }
}

#[cfg(test)]
mod tests;
