//! Membership changes and leadership transfers. Any member accepts them; they go through the log,
//! and all members decide in the same way when they apply them. `Store::remove_member` first checks
//! that the quorum is not lost.

use std::collections::VecDeque;

use protobuf::Message as _;
use raft::eraftpb::{ConfChange, ConfChangeType, Entry};

use super::apply::ApplyError;
use super::{ConfChangeError, ConfChangeRequest, RaftAction, RaftNode};
use crate::membership::{ConfChangeContext, Member};

/// Ticks until a change is proposed again.
const RETRY_TICKS: u64 = 20;
/// Ticks that a removed member keeps running, so that the others can commit its removal.
const LEAVE_TICKS: u64 = 40;

/// Changes requested from this member. Only the first change is in progress.
#[derive(Debug, Default)]
pub(super) struct ConfChangeQueue {
    queue: VecDeque<PendingConfChange>,
    last_number: u64,
}

#[derive(Clone, Debug)]
struct PendingConfChange {
    request_id: u64,
    number: u64,
    change: ConfChangeRequest,
    /// Tick of the request.
    requested_at: u64,
    /// Tick of the last proposal.
    proposed: Option<u64>,
    /// Proposed id of a new member.
    id: Option<u64>,
    /// Whether the new member was added.
    added: bool,
}

/// Next step of a change.
enum ConfChangeStep {
    Done(Result<u64, ConfChangeError>),
    Propose(ConfChangeType, u64),
    /// Transfer leadership to this member first.
    Transfer(u64),
    Wait,
}

// === impl ConfChangeQueue ===

impl ConfChangeQueue {
    pub(super) fn enqueue(&mut self, request_id: u64, change: ConfChangeRequest, tick: u64) {
        self.last_number += 1;
        let number = self.last_number;
        let pending = PendingConfChange {
            request_id,
            number,
            change,
            requested_at: tick,
            proposed: None,
            id: None,
            added: false,
        };
        self.queue.push_back(pending);
    }

    pub(super) fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }

    /// Proposes the current change again.
    pub(super) fn retry_current(&mut self) {
        for pending in &mut self.queue {
            pending.proposed = None;
        }
    }

    /// Retries changes whose proposal may be lost, and rejects the changes requested before
    /// `oldest_tick`.
    pub(super) fn handle_timeouts(
        &mut self,
        tick: u64,
        oldest_tick: u64,
        actions: &mut VecDeque<RaftAction>,
    ) {
        while let Some(pending) = self
            .queue
            .pop_front_if(|pending| pending.requested_at < oldest_tick)
        {
            let result = Err(ConfChangeError::TimedOut);
            actions.push_back(RaftAction::ConfChangeDone {
                request_id: pending.request_id,
                result,
            });
        }

        for pending in &mut self.queue {
            if let Some(proposed_at) = pending.proposed
                && tick >= proposed_at + RETRY_TICKS
            {
                pending.proposed = None;
            }
        }
    }

    /// Completes requests to remove this member. Called when it was removed.
    pub(super) fn on_removed(&mut self, member: u64, actions: &mut VecDeque<RaftAction>) {
        for pending in &self.queue {
            if pending.change != ConfChangeRequest::Remove(member) {
                continue;
            }
            actions.push_back(RaftAction::ConfChangeDone {
                request_id: pending.request_id,
                result: Ok(member),
            });
        }
        self.queue.clear();
    }

    /// Records that a change proposed by this process was applied, or was invalid.
    fn applied(&mut self, number: u64, id: u64, is_valid: bool) {
        let Some(pending) = self
            .queue
            .iter_mut()
            .find(|pending| pending.number == number)
        else {
            return;
        };
        if pending.id == Some(id) {
            pending.added |= is_valid;
            // Another new member took this id. Propose again with the next free id.
            if !pending.added {
                pending.id = None;
                pending.proposed = None;
            }
        }
    }
}

// === impl RaftNode ===

impl RaftNode {
    /// Completes the finished changes at the front of the queue, and takes the next step of the
    /// first unfinished change.
    pub(super) fn drive_conf_changes(&mut self) {
        while let Some(pending) = self.conf_changes.queue.front().cloned() {
            match self.next_step(&pending) {
                ConfChangeStep::Done(result) => {
                    self.conf_changes.queue.pop_front();
                    self.actions.push_back(RaftAction::ConfChangeDone {
                        request_id: pending.request_id,
                        result,
                    });
                }
                // Any other step waits for a leader, and for the result of the previous attempt.
                _ if pending.proposed.is_some() || self.leader().is_none() => return,
                ConfChangeStep::Wait => return,
                ConfChangeStep::Transfer(to) => {
                    self.mark_proposed(None);
                    self.overload.transferee = None;
                    self.raft.transfer_leader(to);
                    return;
                }
                ConfChangeStep::Propose(kind, id) => {
                    self.mark_proposed(Some(id));
                    let member = match pending.change {
                        ConfChangeRequest::Add(member) => member,
                        _ => Member::default(),
                    };
                    let context = ConfChangeContext {
                        proposer: (self.settings.member, self.incarnation),
                        number: pending.number,
                        member,
                    };
                    self.propose_change(kind, id, &context);
                    return;
                }
            }
        }
    }

    fn mark_proposed(&mut self, id: Option<u64>) {
        if let Some(front) = self.conf_changes.queue.front_mut() {
            front.proposed = Some(self.tick);
            front.id = id;
        }
    }

    fn next_step(&self, pending: &PendingConfChange) -> ConfChangeStep {
        let members = self.state.members();
        let voters = &self.conf_state().voters;
        let require_member = |id: u64| match members.get(id) {
            _ if members.was_removed(id) => Err(ConfChangeError::Removed),
            None => Err(ConfChangeError::NoSuchMember),
            Some(_) => Ok(id),
        };

        match pending.change {
            ConfChangeRequest::Add(_) => match pending.id {
                Some(id) if pending.added => ConfChangeStep::Done(Ok(id)),
                id => ConfChangeStep::Propose(
                    ConfChangeType::AddLearnerNode,
                    id.unwrap_or_else(|| members.next_member_id()),
                ),
            },
            ConfChangeRequest::Promote(id) => match require_member(id) {
                Ok(id) if voters.contains(&id) => ConfChangeStep::Done(Ok(id)),
                Ok(id) => ConfChangeStep::Propose(ConfChangeType::AddNode, id),
                Err(error) => ConfChangeStep::Done(Err(error)),
            },
            ConfChangeRequest::Remove(id) => match require_member(id) {
                Err(ConfChangeError::Removed) => ConfChangeStep::Done(Ok(id)),
                Err(error) => ConfChangeStep::Done(Err(error)),
                Ok(id) if voters[..] == [id] => {
                    ConfChangeStep::Done(Err(ConfChangeError::LastVoter))
                }
                // Transfer leadership first: a leader that removes itself could stop before another
                // member knows.
                Ok(id) if self.leader() == Some(id) => match self.transferee_for(id) {
                    Some(transferee) => ConfChangeStep::Transfer(transferee),
                    None => ConfChangeStep::Wait,
                },
                Ok(id) => ConfChangeStep::Propose(ConfChangeType::RemoveNode, id),
            },
            ConfChangeRequest::TransferLeader(id) => match require_member(id) {
                Ok(id) if self.leader() == Some(id) => ConfChangeStep::Done(Ok(id)),
                Ok(id) if !voters.contains(&id) => {
                    ConfChangeStep::Done(Err(ConfChangeError::NotVoter))
                }
                Ok(id) => ConfChangeStep::Transfer(id),
                Err(error) => ConfChangeStep::Done(Err(error)),
            },
        }
    }

    /// Returns the voter that becomes leader instead of `id`.
    fn transferee_for(&self, id: u64) -> Option<u64> {
        if self.is_leader() {
            self.transferee_candidate()
        } else {
            self.conf_state()
                .voters
                .iter()
                .copied()
                .find(|voter| *voter != id)
        }
    }

    pub(super) fn propose_change(
        &mut self,
        kind: ConfChangeType,
        id: u64,
        context: &ConfChangeContext,
    ) {
        let mut change = ConfChange {
            node_id: id,
            context: context.encode().into(),
            ..ConfChange::default()
        };
        change.set_change_type(kind);
        // If this fails, the change is proposed again later.
        let _ = self.raft.propose_conf_change(Vec::new(), change);
    }

    /// Applies a membership change. All members ignore it if it is not valid any more.
    pub(super) fn apply_change(&mut self, entry: &Entry) -> Result<(), ApplyError> {
        let mut change = ConfChange::default();
        change.merge_from_bytes(&entry.data)?;
        let context = if change.context.is_empty() {
            ConfChangeContext::default()
        } else {
            ConfChangeContext::decode(&change.context)?
        };

        let id = change.node_id;
        let kind = change.get_change_type();
        let is_valid = self.is_valid_change(kind, id, &context.member);
        if is_valid {
            let conf_state = self.raft.apply_conf_change(&change)?;
            self.raft.mut_store().conf_state = conf_state;
            match kind {
                ConfChangeType::AddLearnerNode => self.state.members.set(id, context.member),
                // `AddNode` promotes a learner, which is already a member.
                ConfChangeType::AddNode => {}
                ConfChangeType::RemoveNode => self.state.members.remove(id),
            }
        }

        if context.proposer == (self.settings.member, self.incarnation) {
            self.conf_changes.applied(context.number, id, is_valid);
        }
        if is_valid && kind == ConfChangeType::RemoveNode && id == self.settings.member {
            self.begin_removal_shutdown();
        }
        Ok(())
    }

    fn is_valid_change(&self, kind: ConfChangeType, id: u64, member: &Member) -> bool {
        let members = &self.state.members;
        let voters = &self.conf_state().voters;
        match kind {
            ConfChangeType::AddLearnerNode => {
                let is_same_member = members.get(id).is_none_or(|known| known == member);
                is_same_member && !members.was_removed(id) && !voters.contains(&id)
            }
            ConfChangeType::AddNode => members.get(id).is_some(),
            ConfChangeType::RemoveNode => members.get(id).is_some() && voters[..] != [id],
        }
    }

    /// Starts the shutdown of this member after its removal. It keeps running for [`LEAVE_TICKS`],
    /// so that the others can commit the removal.
    fn begin_removal_shutdown(&mut self) {
        if self.is_leader() {
            self.raft.raft.bcast_append();
            let term = self.term();
            self.raft.raft.become_follower(term, raft::INVALID_ID);
        }
        self.removed_at_tick = Some(self.tick + LEAVE_TICKS);
    }
}
