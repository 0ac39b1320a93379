//! Members and leader of the cluster for users of the store. Quorum check and errors of membership
//! changes.

use store_core::membership::Member;
pub use store_core::membership::Role;
use store_core::raft_node::{ConfChangeError, ConfChangeRequest, RaftNode};

/// Status of a cluster member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberStatus {
    /// Member id. Ids are never reused.
    pub id: u64,
    /// Name for display.
    pub name: String,
    /// Address for connections from other members.
    pub address: String,
    /// Voter or learner.
    pub role: Role,
    /// Whether it is the leader.
    pub is_leader: bool,
    /// Index of its last applied log entry; `None` if it is unreachable.
    pub applied: Option<u64>,
    /// Raft match index of the member; `None` if the leader is unreachable.
    pub match_index: Option<u64>,
    /// Available space on the disk of its store, in bytes; `None` if it is unreachable or does not
    /// report it.
    pub available_bytes: Option<u64>,
}

/// Current leader, as this member knows it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LeaderStatus {
    /// Id of this member.
    pub member: u64,
    /// Id of the leader; `None` if there is none or this member does not know it.
    pub leader: Option<u64>,
    /// Raft term. Grows with each election.
    pub term: u64,
    /// Number of leadership transfers by this member because its disk was slow or full, since the
    /// store was opened.
    pub leader_transfers: u64,
    /// Number of members, including learners.
    pub members: usize,
}

/// Errors of membership changes and leadership transfers.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MembershipError {
    /// The member does not exist.
    #[error("the cluster has no member {id}")]
    NoSuchMember {
        /// Member id.
        id: u64,
    },
    /// The member was removed earlier. Its id is not reused.
    #[error("member {id} was removed from the cluster")]
    Removed {
        /// Member id.
        id: u64,
    },
    /// The last voter cannot be removed: all data would be lost.
    #[error("cannot remove member {id}: it is the last voter")]
    LastVoter {
        /// Member id.
        id: u64,
    },
    /// Without this member, the reachable voters would have no quorum.
    #[error(
        "cannot remove member {id}: only {reachable} of the other {others} voters are reachable, \
         so the cluster would lose its quorum. Start them again, or remove them first"
    )]
    QuorumLoss {
        /// Member id.
        id: u64,
        /// Number of other voters.
        others: usize,
        /// Number of reachable other voters.
        reachable: usize,
    },
    /// Only a voter can become leader.
    #[error("member {id} is a learner and cannot become leader")]
    NotVoter {
        /// Member id.
        id: u64,
    },
    /// An unreachable learner cannot become a voter.
    #[error("cannot promote member {id}: it is unreachable")]
    LearnerUnreachable {
        /// Member id.
        id: u64,
    },
    /// The learner has not caught up.
    #[error(
        "cannot promote member {id} yet: its log is at index {has}, {needs} is required. It is \
         promoted automatically when it has caught up"
    )]
    LearnerNotReady {
        /// Member id.
        id: u64,
        /// Match index of the learner.
        has: u64,
        /// Required index.
        needs: u64,
    },
    /// Timed out, because there is no leader or no quorum. The change may still be made.
    #[error("membership change timed out; check that a majority of the members is reachable")]
    TimedOut,
    /// The store is closed.
    #[error("the store is closed")]
    Closed,
}

/// Member id of a caller of the peer service. The server that serves
/// [`Store::peer_service`](crate::Store::peer_service) takes it from the verified client
/// certificate and adds it to the request extensions. Requests without it are rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CallerId(pub u64);

/// Returns the log index that a learner needs before its promotion: the applied index of the
/// leader. `None` if the member is not a learner, or the leader is unreachable.
pub(crate) fn promotion_index(members: &[MemberStatus], id: u64) -> Option<u64> {
    let is_learner = members
        .iter()
        .any(|member| member.id == id && member.role == Role::Learner);
    if !is_learner {
        return None;
    }
    members.iter().find(|member| member.is_leader)?.applied
}

/// Returns an error if a learner is unreachable or has not reached the required index.
pub(crate) fn check_learner_ready(
    members: &[MemberStatus],
    id: u64,
    needs: u64,
) -> Result<(), MembershipError> {
    let Some(learner) = members
        .iter()
        .find(|member| member.id == id && member.role == Role::Learner)
    else {
        return Ok(());
    };

    if learner.applied.is_none() {
        return Err(MembershipError::LearnerUnreachable { id });
    }
    match learner.match_index.unwrap_or(0) {
        has if has >= needs => Ok(()),
        has => Err(MembershipError::LearnerNotReady { id, has, needs }),
    }
}

/// Returns an error if the cluster would lose its quorum without this voter. An unreachable voter
/// can always be removed.
pub(crate) fn check_quorum_without(
    members: &[MemberStatus],
    id: u64,
) -> Result<(), MembershipError> {
    let (removed, others): (Vec<&MemberStatus>, Vec<&MemberStatus>) = members
        .iter()
        .filter(|member| member.role == Role::Voter)
        .partition(|member| member.id == id);
    let reachable = others
        .iter()
        .filter(|member| member.applied.is_some())
        .count();

    let is_reachable = removed.iter().any(|member| member.applied.is_some());
    if is_reachable && !others.is_empty() && reachable * 2 <= others.len() {
        return Err(MembershipError::QuorumLoss {
            id,
            others: others.len(),
            reachable,
        });
    }
    Ok(())
}

/// Cluster status as known to the store thread.
#[derive(Clone, Debug, Default)]
pub(crate) struct MemberView {
    pub(crate) member: u64,
    pub(crate) leader: Option<u64>,
    pub(crate) applied: u64,
    pub(crate) revision: u64,
    pub(crate) available_bytes: Option<u64>,
    pub(crate) members: Vec<KnownMember>,
}

/// Member of the cluster as known to the store thread.
#[derive(Clone, Debug)]
pub(crate) struct KnownMember {
    pub(crate) id: u64,
    pub(crate) info: Member,
    pub(crate) role: Role,
    /// Raft match index, which only the leader knows.
    pub(crate) match_index: Option<u64>,
}

// === impl MemberView ===

impl MemberView {
    pub(crate) fn new(member: u64, node: &RaftNode, available_bytes: Option<u64>) -> Self {
        let matched = node.match_indexes();
        let learners = &node.conf_state().learners;
        let members = node.state().members().iter().map(|(id, member)| {
            let role = if learners.contains(&id) {
                Role::Learner
            } else {
                Role::Voter
            };
            KnownMember {
                id,
                info: member.clone(),
                role,
                match_index: matched.get(&id).copied(),
            }
        });
        Self {
            member,
            leader: node.leader(),
            applied: node.state().applied().index,
            revision: node.state().snapshot().revision(),
            available_bytes,
            members: members.collect(),
        }
    }

    /// Returns the ids of all members except this member.
    pub(crate) fn peer_ids(&self) -> Vec<u64> {
        let ids = self.members.iter().map(|member| member.id);
        ids.filter(|id| *id != self.member).collect()
    }
}

// === impl MembershipError ===

impl MembershipError {
    pub(crate) fn for_change(error: ConfChangeError, change: &ConfChangeRequest) -> Self {
        let id = match change {
            ConfChangeRequest::Promote(id)
            | ConfChangeRequest::Remove(id)
            | ConfChangeRequest::TransferLeader(id) => *id,
            // A new member has no id yet. Adding can only time out, and that error names no id.
            ConfChangeRequest::Add(_) => 0,
        };
        match error {
            ConfChangeError::NoSuchMember => Self::NoSuchMember { id },
            ConfChangeError::Removed => Self::Removed { id },
            ConfChangeError::LastVoter => Self::LastVoter { id },
            ConfChangeError::NotVoter => Self::NotVoter { id },
            ConfChangeError::TimedOut => Self::TimedOut,
        }
    }
}

// === impl LeaderStatus ===

impl LeaderStatus {
    /// Returns whether this member is the leader.
    pub fn leads(&self) -> bool {
        self.leader == Some(self.member)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(
        id: u64,
        role: Role,
        is_leader: bool,
        applied: Option<u64>,
        match_index: Option<u64>,
    ) -> MemberStatus {
        MemberStatus {
            id,
            name: String::new(),
            address: String::new(),
            role,
            is_leader,
            applied,
            match_index,
            available_bytes: None,
        }
    }

    #[test]
    fn learner_is_promoted_only_if_reachable_and_caught_up() {
        let check =
            |applied: Option<u64>, matched: Option<u64>, expected: Result<(), MembershipError>| {
                let members = [
                    member(1, Role::Voter, true, Some(100), Some(100)),
                    member(2, Role::Learner, false, applied, matched),
                ];
                assert_eq!(promotion_index(&members, 2), Some(100));
                assert_eq!(
                    check_learner_ready(&members, 2, 100),
                    expected,
                    "{applied:?} {matched:?}"
                );
            };
        check(Some(100), Some(100), Ok(()));
        check(Some(90), Some(101), Ok(()));
        check(
            Some(7),
            Some(8),
            Err(MembershipError::LearnerNotReady {
                id: 2,
                has: 8,
                needs: 100,
            }),
        );
        check(
            None,
            Some(100),
            Err(MembershipError::LearnerUnreachable { id: 2 }),
        );
        let voter = [member(1, Role::Voter, true, Some(100), Some(100))];
        assert_eq!(promotion_index(&voter, 1), None);
        assert_eq!(check_learner_ready(&voter, 1, 1000), Ok(()));
    }

    #[test]
    fn voter_needed_for_quorum_is_not_removed() {
        let check = |applied: &[Option<u64>], expected: Result<(), MembershipError>| {
            let voter = |(id, applied): (u64, &Option<u64>)| {
                member(id, Role::Voter, id == 1, *applied, None)
            };
            let mut members: Vec<MemberStatus> = (1..).zip(applied).map(voter).collect();
            members.push(member(9, Role::Learner, false, None, None));
            assert_eq!(check_quorum_without(&members, 2), expected, "{applied:?}");
        };
        let up = Some(7);
        let down = None;
        check(&[up, up, up], Ok(()));
        check(&[up, up], Ok(()));
        check(&[up, down, up], Ok(()));
        check(&[up, down, down], Ok(()));
        check(
            &[up, up, down],
            Err(MembershipError::QuorumLoss {
                id: 2,
                others: 2,
                reachable: 1,
            }),
        );
        check(
            &[up, up, up, down, down],
            Err(MembershipError::QuorumLoss {
                id: 2,
                others: 4,
                reachable: 2,
            }),
        );
        assert_eq!(
            check_quorum_without(&[member(1, Role::Voter, true, up, None)], 1),
            Ok(())
        );
    }
}
