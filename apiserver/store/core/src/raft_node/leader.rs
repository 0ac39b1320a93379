//! Periodic tasks of the leader: promotes learners, starts corruption checks, keeps log entries for
//! lagging followers, and transfers leadership if its disk is slow or full.

use std::collections::{BTreeMap, BTreeSet};

use raft::eraftpb::{ConfChangeType, Message, MessageType};

use super::RaftNode;
use super::quorum_first::DeferredAppends;
use crate::command::RaftRequest;
use crate::membership::ConfChangeContext;

/// Number of writes since the last corruption check below which the cluster counts as idle.
const IDLE_REVISIONS: u64 = 16;
/// Ticks between two checks of a learner. It is promoted if it has all entries that were committed
/// at the previous check.
const PROMOTION_CHECK_TICKS: u64 = 10;
/// Ticks until this member publishes its name and address again, if they have not been applied.
const PUBLISH_RETRY_TICKS: u64 = 40;

/// A member that has received a snapshot, but no further entries for this many ticks, counts as
/// unreachable.
const STUCK_TICKS: u64 = 200;

/// The leader transfers leadership if its disk is slow twice within this many ticks. If the disk is
/// full, it does so immediately.
const SLOW_DISK_WINDOW_TICKS: u64 = 200;
/// Minimum number of ticks between two such transfers: if all disks are slow or full, another
/// leader is no better.
const MIN_TRANSFER_INTERVAL_TICKS: u64 = 600;
/// Value of `priority` in the acknowledgements of a follower whose disk is slow. Raft itself reads
/// that field only in requests for votes.
const SLOW_DISK_PRIORITY: i64 = -1;

/// State of leadership transfers because of a slow or full disk.
#[derive(Debug, Default)]
pub(super) struct OverloadTransfer {
    /// Whether the last sync was slow.
    pub(super) is_disk_slow: bool,
    /// Tick at which the disk was slow.
    slow_at: Option<u64>,
    /// Tick of the last transfer.
    transferred_at: Option<u64>,
    /// Member that is to become leader.
    pub(super) transferee: Option<u64>,
    /// Member that campaigns because of the transfer, and its term.
    transferee_vote: Option<(u64, u64)>,
    /// Number of successful transfers.
    pub(super) leader_transfers: u64,
}

/// State of a leader. Reset with every leader change.
#[derive(Debug, Default)]
pub(super) struct LeaderState {
    /// Snapshot transfers by member.
    pub(super) transfers: BTreeMap<u64, SnapshotProgress>,
    /// Last promotion check of each learner.
    pub(super) learner_checks: BTreeMap<u64, PromotionCheck>,
    /// Tick and revision of the last corruption check.
    last_hash_check: Option<(u64, u64)>,
    /// Tick at which this member last published its name and address.
    published_at: Option<u64>,
    /// Commit index that was last sent to each member.
    pub(super) sent_commits: BTreeMap<u64, u64>,
    pub(super) deferred: DeferredAppends,
    /// Followers that have reported a slow disk.
    slow_followers: BTreeSet<u64>,
    /// Last log index when the leader's disk was slow for the second time in a row.
    slow_since_index: Option<u64>,
}

/// State of the leader when it checked whether a learner can be promoted.
#[derive(Clone, Copy, Debug)]
pub(super) struct PromotionCheck {
    commit_index: u64,
    tick: u64,
}

/// Snapshot sent to a member. To use it, the member also needs the log entries after it.
#[derive(Debug, PartialEq)]
pub(super) struct SnapshotProgress {
    /// The member needs the log entries after this index.
    needs_after: u64,
    /// Tick of the last progress; `None` while the snapshot has not arrived.
    advanced_at: Option<u64>,
}

/// Returns whether a message acknowledges log entries.
fn is_acknowledgement(message: &Message) -> bool {
    message.get_msg_type() == MessageType::MsgAppendResponse && !message.reject && message.index > 0
}

// === impl SnapshotProgress ===

impl SnapshotProgress {
    /// Starts with a snapshot at this log index.
    pub(super) fn new(index: u64) -> Self {
        Self {
            needs_after: index,
            advanced_at: None,
        }
    }

    /// Records the member's match index, and returns whether extra log entries must be kept for it.
    /// That ends when the member is stuck, or when `is_near` returns that the entries after its
    /// index fit within the normal limit.
    fn needs_log(&mut self, matched: u64, tick: u64, is_near: impl Fn(u64) -> bool) -> bool {
        let has_just_arrived = matched == self.needs_after && self.advanced_at.is_none();
        if matched > self.needs_after || has_just_arrived {
            *self = Self {
                needs_after: matched,
                advanced_at: Some(tick),
            };
        }
        self.advanced_at.is_none_or(|advanced_at| {
            tick < advanced_at + STUCK_TICKS && !is_near(self.needs_after)
        })
    }
}

// === impl RaftNode ===

impl RaftNode {
    pub(super) fn tick_leader(&mut self) {
        if self.is_leader() && !self.is_only_member() {
            self.maybe_promote_learners();
            self.maybe_check_hashes();
        }
    }

    fn maybe_promote_learners(&mut self) {
        let learners = self.conf_state().learners.clone();
        self.leader_state
            .learner_checks
            .retain(|learner, _| learners.contains(learner));

        // A learner has caught up if it now has what was committed at its previous check.
        let raft = &self.raft.raft;
        let current_check = PromotionCheck {
            commit_index: raft.raft_log.committed,
            tick: self.tick,
        };
        let mut promotable = None;
        for learner in learners {
            let Some(progress) = raft.prs().get(learner) else {
                continue;
            };
            let check = self
                .leader_state
                .learner_checks
                .entry(learner)
                .or_insert(current_check);
            // An unreachable learner must not become a voter: the quorum would grow without it.
            if self.tick < check.tick + PROMOTION_CHECK_TICKS || !progress.recent_active {
                continue;
            }
            if progress.matched >= check.commit_index {
                promotable = Some(learner);
            }
            *check = current_check;
        }

        if let Some(learner) = promotable {
            self.propose_change(
                ConfChangeType::AddNode,
                learner,
                &ConfChangeContext::default(),
            );
        }
    }

    /// Handles a slow disk. On the leader it delays all writes.
    pub(super) fn on_slow_disk(&mut self) {
        self.overload.is_disk_slow = true;
        if !self.is_leader() || self.is_only_member() {
            return;
        }

        let is_repeated = self
            .overload
            .slow_at
            .is_some_and(|slow_at| self.tick <= slow_at + SLOW_DISK_WINDOW_TICKS);
        self.overload.slow_at = Some(self.tick);
        if !is_repeated {
            self.leader_state.slow_since_index = None;
            return;
        }

        // A transfer pauses writes for several syncs, so it needs evidence of a faster disk: the
        // follower has written the same entries, and has not been slow.
        let last_index = self.raft.raft.raft_log.last_index();
        let slow_since_index = *self.leader_state.slow_since_index.get_or_insert(last_index);
        let mut faster_voters = self.match_indexes();
        faster_voters.retain(|member, matched| {
            *member != self.settings.member
                && *matched >= slow_since_index
                && self.conf_state().voters.contains(member)
                && !self.leader_state.slow_followers.contains(member)
        });
        let fastest = faster_voters
            .into_iter()
            .max_by_key(|(_, matched)| *matched);
        if let Some((transferee, _)) = fastest {
            self.maybe_transfer_leader(transferee);
        }
    }

    /// Marks the acknowledgements among the messages if the disk of this member is slow.
    pub(super) fn report_disk_speed(&self, messages: &mut [Message]) {
        for message in messages {
            if self.overload.is_disk_slow && is_acknowledgement(message) {
                message.priority = SLOW_DISK_PRIORITY;
            }
        }
    }

    /// Records what an acknowledgement says about the disk of a follower.
    pub(super) fn record_disk_speed(&mut self, message: &Message) {
        if !is_acknowledgement(message) {
            return;
        }

        if message.priority == SLOW_DISK_PRIORITY {
            self.leader_state.slow_followers.insert(message.from);
        } else {
            self.leader_state.slow_followers.remove(&message.from);
        }
    }

    /// Handles a full disk. A full follower must still write what the leader sends, and has to exit
    /// if it cannot. So the leader transfers leadership only if the other active voters form a
    /// majority without it. Otherwise it stays leader: reads keep working, and writes resume as
    /// soon as space is free.
    pub(super) fn on_disk_full(&mut self) {
        let prs = self.raft.raft.prs();
        let voters = &self.conf_state().voters;
        let other_voters = voters
            .iter()
            .filter(|voter| **voter != self.settings.member);
        let active = other_voters.filter(|voter| {
            prs.get(**voter)
                .is_some_and(|progress| progress.recent_active)
        });
        if active.count() > voters.len() / 2
            && let Some(transferee) = self.transferee_candidate()
        {
            self.maybe_transfer_leader(transferee);
        }
    }

    /// Transfers leadership to a voter if it is up to date, unless the last transfer was recent.
    fn maybe_transfer_leader(&mut self, transferee: u64) {
        if !self.is_leader() || self.is_only_member() {
            return;
        }

        let is_too_early = self
            .overload
            .transferred_at
            .is_some_and(|transferred_at| self.tick < transferred_at + MIN_TRANSFER_INTERVAL_TICKS);
        let raft = &self.raft.raft;
        let is_up_to_date = raft.prs().get(transferee).is_some_and(|progress| {
            progress.recent_active && progress.matched >= raft.raft_log.committed
        });

        if !is_too_early && is_up_to_date {
            self.overload.slow_at = None;
            self.overload.transferred_at = Some(self.tick);
            self.overload.transferee = Some(transferee);
            self.raft.transfer_leader(transferee);
        }
    }

    /// Records that the transferee campaigns because of the transfer. Its vote request says so; a
    /// follower that campaigns after a timeout does not count.
    pub(super) fn on_transferee_vote(&mut self, message: &Message) {
        let is_vote_request = message.get_msg_type() == MessageType::MsgRequestVote;
        if is_vote_request
            && message.context == raft::CAMPAIGN_TRANSFER
            && self.overload.transferee == Some(message.from)
        {
            self.overload.transferee = None;
            self.overload.transferee_vote = Some((message.from, message.term));
        }
    }

    /// Counts the transfer as successful if the transferee was elected.
    pub(super) fn on_transferee_elected(&mut self) {
        let Some((transferee, term)) = self.overload.transferee_vote else {
            return;
        };
        let is_election_over =
            self.term() > term || (self.term() == term && self.leader().is_some());
        if is_election_over {
            self.overload.transferee_vote = None;
            let is_elected = self.leader() == Some(transferee) && self.term() == term;
            if is_elected {
                self.overload.leader_transfers += 1;
            }
        }
    }

    /// Starts a corruption check if it is due, and the state has changed since the last check.
    fn maybe_check_hashes(&mut self) {
        let revision = self.state.snapshot().revision();
        let (checked_at, checked_revision) = *self
            .leader_state
            .last_hash_check
            .get_or_insert((self.tick, 0));
        let is_idle = revision.abs_diff(checked_revision) < IDLE_REVISIONS;
        let interval = if is_idle {
            self.settings.idle_hash_check_ticks
        } else {
            self.settings.hash_check_ticks
        };

        if self.tick >= checked_at + interval && revision != checked_revision {
            self.leader_state.last_hash_check = Some((self.tick, revision));
            self.propose_once(vec![RaftRequest::ComputeHash]);
        }
    }

    /// Publishes the name and address of this member if they differ from what the cluster has
    /// recorded.
    pub(super) fn maybe_publish_member_info(&mut self) {
        let Some(member_info) = &self.member_info else {
            return;
        };
        let known = self.state.members().get(self.settings.member);
        let is_pending = self
            .leader_state
            .published_at
            .is_some_and(|published_at| self.tick < published_at + PUBLISH_RETRY_TICKS);
        if is_pending || self.leader().is_none() || known.is_none_or(|known| known == member_info) {
            return;
        }

        self.leader_state.published_at = Some(self.tick);
        self.propose_once(vec![RaftRequest::SetMemberInfo(member_info.clone())]);
    }

    /// Drops applied log entries from memory. Keeps up to `catch_up_bytes` for lagging followers,
    /// and up to `snapshot_log_bytes` for members that are receiving a snapshot.
    pub(super) fn trim(&mut self, applied_index: u64) {
        let keep_bytes = if self.is_only_member() {
            0
        } else {
            self.settings.catch_up_bytes
        };

        // Forget the snapshot transfers that no longer need the log. The others limit how much is
        // dropped.
        let prs = self.raft.raft.prs();
        let log = self.raft.store();
        let tick = self.tick;
        let is_near = |index| log.bytes_after(index) <= keep_bytes / 2;
        self.leader_state.transfers.retain(|member, transfer| {
            prs.get(*member)
                .is_some_and(|progress| transfer.needs_log(progress.matched, tick, is_near))
        });
        let needed_after = self
            .leader_state
            .transfers
            .values()
            .map(|transfer| transfer.needs_after);
        let last_unneeded_index = needed_after.min().unwrap_or(u64::MAX);

        let snapshot_keep = self.settings.snapshot_log_bytes;
        let log = self.raft.mut_store();
        log.trim(applied_index.min(last_unneeded_index), keep_bytes);
        // Beyond the larger limit, also drop entries that a transfer still needs.
        log.trim(applied_index, snapshot_keep.max(keep_bytes));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keeps_log_for_snapshot_receiver() {
        let mut transfer = SnapshotProgress::new(100);
        let is_near = |index| index >= 1000;
        assert!(
            transfer.needs_log(0, 5000, is_near),
            "the snapshot may take long"
        );
        assert!(
            transfer.needs_log(100, 5000, is_near),
            "it has the snapshot, but no later entries"
        );
        assert!(transfer.needs_log(600, 5100, is_near));
        assert_eq!(
            transfer,
            SnapshotProgress {
                needs_after: 600,
                advanced_at: Some(5100)
            }
        );
        assert!(transfer.needs_log(600, 5100 + STUCK_TICKS - 1, is_near));
        assert!(
            !transfer.needs_log(600, 5100 + STUCK_TICKS, is_near),
            "it makes no progress"
        );
        assert!(!transfer.needs_log(1000, 5100, is_near), "it has caught up");
    }
}
