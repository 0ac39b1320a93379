//! Creates the initial state of a new cluster from an existing state: from a backup, or from the
//! last member of a cluster that has lost its quorum (as `etcd --force-new-cluster`).

use protobuf::Message as _;
use raft::eraftpb::{ConfChange, ConfChangeType, ConfState, EntryType};

use crate::checkpoint::CheckpointData;
use crate::command;
use crate::membership::{ConfChangeContext, Member, Membership};
use crate::recovery::{INITIAL_POSITION, RecoveredState};
use crate::state::LogPosition;

/// The new cluster continues at a revision this much higher than the last revision of the old
/// cluster. Earlier watches then receive an error that their revision was compacted, instead of
/// different events with the same revisions.
pub const REVISION_BUMP: u64 = 1_000_000_000;

/// A log entry cannot be applied.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("cannot apply log entry {index}: {reason}")]
pub struct ReplayError {
    /// Log index.
    pub index: u64,
    /// Reason.
    pub reason: String,
}

/// Applies a member's complete log and returns the resulting state. Its last entries may never have
/// been committed; without the other members this cannot be known.
///
/// # Errors
/// Returns an error if a log entry cannot be decoded.
pub fn replay(recovered: RecoveredState) -> Result<CheckpointData, ReplayError> {
    let RecoveredState {
        checkpoint,
        entries,
        ..
    } = recovered;
    let conf_state = checkpoint.conf_state.clone();
    let mut state = checkpoint.into_state();

    let checkpoint_index = state.applied().index;
    for entry in entries {
        if entry.index <= checkpoint_index {
            continue;
        }
        if entry.entry_type == EntryType::EntryConfChange {
            change_members(&mut state.members, &entry.data).map_err(|error| ReplayError {
                index: entry.index,
                reason: error.to_string(),
            })?;
        } else if entry.entry_type == EntryType::EntryNormal && !entry.data.is_empty() {
            let command = command::decode(&entry.data).map_err(|error| ReplayError {
                index: entry.index,
                reason: error.to_string(),
            })?;
            // No client waits for the outcome.
            let _ = state.apply(&command, entry.index, &mut Vec::new());
        }
        state.advance(LogPosition {
            index: entry.index,
            term: entry.term,
        });
    }

    Ok(CheckpointData {
        applied: state.applied(),
        conf_state,
        sessions: state.sessions.clone(),
        members: state.members().clone(),
        from_leader: false,
        snapshot: state.snapshot().clone(),
    })
}

/// Applies a membership change. The new cluster must know all former members, to refuse them and
/// not to reuse their ids.
fn change_members(members: &mut Membership, data: &[u8]) -> Result<(), Box<dyn std::error::Error>> {
    let change = ConfChange::parse_from_bytes(data)?;
    let id = change.node_id;

    match change.get_change_type() {
        ConfChangeType::AddLearnerNode if members.get(id).is_none() && !members.was_removed(id) => {
            members.set(id, ConfChangeContext::decode(&change.context)?.member);
        }
        ConfChangeType::RemoveNode => members.remove(id),
        _ => {}
    }
    Ok(())
}

/// Returns the initial state of a new cluster with the same objects, whose only member is `id`. All
/// other members count as removed.
pub fn force_new_cluster(checkpoint: CheckpointData, id: u64, member: Member) -> CheckpointData {
    let Membership { known, mut removed } = checkpoint.members;
    removed.extend(known.into_keys());
    removed.remove(&id);

    let mut snapshot = checkpoint.snapshot;
    snapshot.revision += REVISION_BUMP;
    snapshot.compacted_revision = snapshot.revision;

    CheckpointData {
        applied: INITIAL_POSITION,
        conf_state: ConfState {
            voters: vec![id],
            ..ConfState::default()
        },
        sessions: checkpoint.sessions,
        members: Membership {
            known: [(id, member)].into(),
            removed,
        },
        from_leader: false,
        snapshot,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Snapshot;

    #[test]
    fn changes_of_the_members_since_the_checkpoint_count() {
        let mut members = Membership::from_ids(&[1, 2]);
        let member = Member {
            name: "s3".to_owned(),
            address: "10.0.0.3:6443".to_owned(),
        };
        let context = ConfChangeContext {
            member: member.clone(),
            ..ConfChangeContext::default()
        };

        for (kind, id) in [
            (ConfChangeType::AddLearnerNode, 3),
            (ConfChangeType::RemoveNode, 2),
        ] {
            let mut change = ConfChange {
                node_id: id,
                context: context.encode().into(),
                ..ConfChange::default()
            };
            change.set_change_type(kind);
            change_members(&mut members, &change.write_to_bytes().unwrap()).unwrap();
        }

        assert_eq!(members.get(3), Some(&member));
        assert!(members.was_removed(2));
    }

    #[test]
    fn new_cluster_has_all_objects_and_one_member() {
        let snapshot = Snapshot::for_tests([("a", "1"), ("b", "2")]);
        let hash = snapshot.hash();
        let revision = snapshot.revision();
        let members = Membership::from_ids(&[1, 2, 3]);
        let before = CheckpointData {
            applied: LogPosition { index: 77, term: 5 },
            members,
            snapshot,
            ..CheckpointData::default()
        };
        let member = Member {
            name: "s2".to_owned(),
            address: "10.0.0.2:6443".to_owned(),
        };
        let after = force_new_cluster(before, 2, member.clone());
        assert_eq!(after.applied, INITIAL_POSITION);
        assert_eq!(after.conf_state.voters, [2]);
        assert_eq!(after.members.get(2), Some(&member));
        assert!(
            after.members.was_removed(1)
                && after.members.was_removed(3)
                && !after.members.was_removed(2)
        );
        assert_eq!(after.members.next_member_id(), 4);
        assert_eq!(after.snapshot.hash(), hash);
        assert_eq!(after.snapshot.revision(), revision + REVISION_BUMP);
        assert_eq!(
            after.snapshot.compacted_revision(),
            after.snapshot.revision()
        );
    }
}
