//! Clusters of several members: joining, catching up, removal, leadership transfers, reads,
//! restarts and network faults.

mod group;

use std::collections::BTreeMap;

use group::{Group, LOSSY_NETWORK, RELIABLE_NETWORK, RequestResult, member};
use store_core::disk::Disk;
use store_core::raft_node::{ConfChangeError, ConfChangeRequest, RaftEvent, RequestError};
use store_core::recovery::Bootstrap;
use store_core::{Txn, TxnOutcome};

fn value(number: usize) -> String {
    format!("{number}:{}", "x".repeat(200))
}

#[test]
fn member_joins_as_learner_and_is_promoted() {
    let mut group = Group::new(1);
    for number in 0..50 {
        group.put(1, &format!("k{number}"), &value(number));
    }
    let request_id = group.change(1, ConfChangeRequest::Add(member(2)));
    assert_eq!(group.wait_for(request_id), RequestResult::Changed(Ok(2)));
    assert_eq!(group.replica(1).node().conf_state().learners, [2]);
    group.advance_time(2000);
    assert_eq!(
        group.voters(1),
        [1],
        "a member that has not started yet does not vote"
    );
    group.put(1, "meanwhile", "v");
    group.add_machine(2, Bootstrap::Join(member(2)));
    group.wait_until(5000, |group| {
        group.voters(1) == [1, 2] && group.is_converged()
    });
    assert_eq!(group.machines[&2].replaced, 1);
    let members = group.replica(2).node().state().members().clone();
    assert_eq!(members.get(2), Some(&member(2)));
    assert_eq!(members.get(1), Some(&member(1)));
    group.put(2, "from the new one", "v");
    assert!(
        group
            .replica(2)
            .snapshot()
            .get(b"from the new one")
            .is_some(),
        "it reads what it wrote"
    );
}

#[test]
fn all_members_accept_writes_and_reads() {
    let mut group = Group::with_members(3, 2);
    for id in [1, 2, 3] {
        group.put(id, "k", &id.to_string());
        let revision = group.replica(id).snapshot().revision();
        for reader in [1, 2, 3] {
            let request_id = group.read(reader);
            assert_eq!(
                group.wait_for(request_id),
                RequestResult::Confirmed(revision),
                "{id} wrote, {reader} reads"
            );
        }
    }
    let request_id = group.commit(
        2,
        Txn::put("k", "x").with_condition("k", store_core::Condition::Absent),
    );
    assert_eq!(
        group.wait_for(request_id),
        RequestResult::Outcome(TxnOutcome::Conflict { compare: 0 })
    );
}

#[test]
fn lagging_member_gets_snapshot() {
    let mut group = Group::with_members(3, 3);
    let leader = group.wait_for_leader();
    let lagging = group.other_than(leader);
    let replaced = group.machines[&lagging].replaced;
    for (round, power) in [false, true].into_iter().enumerate() {
        group.crash(lagging, power);
        for number in 0..100 {
            group.put(leader, &format!("k{number}"), &value(number + round));
        }
        group.boot(lagging);
        group.wait_until(5000, |group| group.is_converged());
        assert_eq!(group.machines[&lagging].replaced, replaced + 1 + round);
    }
    group.put(lagging, "k", "v");
    group.crash(lagging, true);
    group.boot(lagging);
    assert!(
        group.machines[&lagging].stopped.is_none(),
        "{:?}",
        group.machines[&lagging].stopped
    );
    group.wait_until(5000, |group| group.is_converged());
}

#[test]
fn snapshot_transfer_succeeds_during_writes() {
    let mut group = Group::with_members(3, 4);
    let leader = group.wait_for_leader();
    let lagging = group.other_than(leader);
    group.crash(lagging, false);
    for number in 0..100 {
        group.put(leader, &format!("k{number}"), &value(number));
    }
    group.boot(lagging);
    // During the transfer, write more than the leader keeps for lagging followers.
    for number in 0..100 {
        group.commit(leader, Txn::put(format!("l{number}"), value(number)));
        group.advance_time(1);
    }
    group.wait_until(5000, |group| group.is_converged());
    assert_eq!(
        group.machines[&lagging].replaced, 2,
        "once when it joined, once now"
    );
}

#[test]
fn removed_member_stops_also_after_restart() {
    let mut group = Group::with_members(3, 5);
    let leader = group.wait_for_leader();
    let removed = group.other_than(leader);
    let request_id = group.change(leader, ConfChangeRequest::Remove(removed));
    assert_eq!(
        group.wait_for(request_id),
        RequestResult::Changed(Ok(removed))
    );
    group.wait_until(10_000, |group| group.machines[&removed].replica.is_none());
    let reason = group.machines[&removed].stopped.clone().unwrap();
    assert!(
        reason.contains("removed from the cluster; rename its data directory"),
        "{reason}"
    );
    group.boot(removed);
    group.wait_until(10_000, |group| group.machines[&removed].replica.is_none());
    let rest = group.other_than(removed);
    group.put(rest, "k", "v");

    let request_id = group.change(rest, ConfChangeRequest::Add(member(9)));
    assert_eq!(
        group.wait_for(request_id),
        RequestResult::Changed(Ok(4)),
        "ids are not reused"
    );
    let request_id = group.change(rest, ConfChangeRequest::Promote(removed));
    assert_eq!(
        group.wait_for(request_id),
        RequestResult::Changed(Err(ConfChangeError::Removed))
    );
}

#[test]
fn member_removed_while_offline_learns_of_it() {
    let mut group = Group::with_members(3, 6);
    let leader = group.wait_for_leader();
    let removed = group.other_than(leader);
    group.crash(removed, false);
    let request_id = group.change(leader, ConfChangeRequest::Remove(removed));
    assert_eq!(
        group.wait_for(request_id),
        RequestResult::Changed(Ok(removed))
    );
    group.boot(removed);
    group.wait_until(10_000, |group| group.machines[&removed].replica.is_none());
    assert!(
        group.machines[&removed]
            .stopped
            .as_ref()
            .unwrap()
            .contains("removed from the cluster")
    );
    assert!(
        group.leader() == Some(leader),
        "it did not disturb the others"
    );
}

#[test]
fn learner_removed_while_offline_learns_of_it() {
    let mut group = Group::with_members(2, 7);
    let request_id = group.change(1, ConfChangeRequest::Add(member(3)));
    assert_eq!(group.wait_for(request_id), RequestResult::Changed(Ok(3)));
    group.add_machine(3, Bootstrap::Join(member(3)));
    group.wait_until(10_000, |group| {
        group.replica(3).node().conf_state().learners.contains(&3)
    });
    group.crash(3, false);
    let request_id = group.change(1, ConfChangeRequest::Remove(3));
    assert_eq!(group.wait_for(request_id), RequestResult::Changed(Ok(3)));
    group.advance_time(5_000);
    group.boot(3);
    group.wait_until(10_000, |group| group.machines[&3].replica.is_none());
    assert!(
        group.machines[&3]
            .stopped
            .as_ref()
            .unwrap()
            .contains("removed from the cluster")
    );
}

#[test]
fn joining_member_gives_up_without_contact() {
    let mut group = Group::with_members(1, 8);
    let request_id = group.change(1, ConfChangeRequest::Add(member(2)));
    assert_eq!(group.wait_for(request_id), RequestResult::Changed(Ok(2)));
    let request_id = group.change(1, ConfChangeRequest::Remove(2));
    assert_eq!(group.wait_for(request_id), RequestResult::Changed(Ok(2)));
    // Let the messages that were sent before the removal get lost.
    group.advance_time(1_000);
    group.add_machine(2, Bootstrap::Join(member(2)));
    group.advance_time(115_000);
    assert!(
        group.machines[&2].replica.is_some(),
        "it waits for two minutes"
    );
    group.wait_until(10_000, |group| group.machines[&2].replica.is_none());
    assert!(
        group.machines[&2]
            .stopped
            .as_ref()
            .unwrap()
            .contains("join again")
    );
}

#[test]
fn initialized_learner_waits_without_timeout() {
    let mut group = Group::with_members(1, 8);
    let request_id = group.change(1, ConfChangeRequest::Add(member(2)));
    assert_eq!(group.wait_for(request_id), RequestResult::Changed(Ok(2)));
    group.add_machine(2, Bootstrap::Join(member(2)));
    group.wait_until(10_000, |group| group.replica(2).node().is_initialized());
    group.crash(1, false);
    group.advance_time(300_000);
    assert!(group.machines[&2].replica.is_some());
}

#[test]
fn removed_leader_transfers_leadership_first() {
    for count in [2, 3] {
        let mut group = Group::with_members(count, 7);
        let leader = group.wait_for_leader();
        let request_id = group.change(leader, ConfChangeRequest::Remove(leader));
        group.wait_until(10_000, |group| group.machines[&leader].replica.is_none());
        assert_eq!(
            group.results.get(&request_id),
            Some(&RequestResult::Changed(Ok(leader)))
        );
        let rest = group.ids().into_iter().find(|id| *id != leader).unwrap();
        group.put(rest, "k", "v");
        assert!(!group.voters(rest).contains(&leader));
    }
}

#[test]
fn membership_change_survives_power_failure() {
    let mut group = Group::with_members(3, 20);
    for id in group.ids() {
        group.crash(id, true);
    }
    // Member 1 never returns. With the old configuration, in which member 3 had no vote, there
    // would be no quorum.
    group.boot(2);
    group.boot(3);
    let leader = group.wait_for_leader();
    group.put(leader, "k", "v");
}

#[test]
fn last_member_leads_again_after_restart() {
    for checkpoint_names_both in [false, true] {
        let mut group = Group::with_members(2, 21);
        if checkpoint_names_both {
            group.send_event(1, RaftEvent::TriggerCheckpoint);
        }
        let request_id = group.change(1, ConfChangeRequest::Remove(2));
        assert_eq!(group.wait_for(request_id), RequestResult::Changed(Ok(2)));
        group.wait_until(10_000, |group| group.machines[&2].replica.is_none());
        group.crash(1, false);
        group.boot(1);
        assert!(
            group.replica(1).node().is_up_to_date(),
            "immediately, because no other member can lead"
        );
        // Read without a write before it.
        let read = group.read(1);
        assert!(matches!(group.wait_for(read), RequestResult::Confirmed(_)));
    }
}

#[test]
fn offline_learner_is_not_promoted() {
    let mut group = Group::new(22);
    let request_id = group.change(1, ConfChangeRequest::Add(member(2)));
    assert_eq!(group.wait_for(request_id), RequestResult::Changed(Ok(2)));
    group.add_machine(2, Bootstrap::Join(member(2)));
    group.wait_until(10_000, |group| group.is_converged());
    group.crash(2, false);
    group.send_event(1, RaftEvent::Unreachable { member: 2 });
    group.advance_time(10_000);
    assert_eq!(group.voters(1), [1], "as a voter it would cost the quorum");
    group.boot(2);
    group.wait_until(10_000, |group| group.voters(1) == [1, 2]);
}

#[test]
fn checkpoint_older_than_snapshot_is_deleted() {
    let mut group = Group::with_members(3, 23);
    let leader = group.wait_for_leader();
    let lagging = group.other_than(leader);
    group.crash(lagging, false);
    for number in 0..100 {
        group.put(leader, &format!("k{number}"), &value(number));
    }
    let replaced = group.machines[&lagging].replaced;
    group.boot(lagging);
    group.jobs = Some(Vec::new());
    group.send_event(lagging, RaftEvent::TriggerCheckpoint);
    group.wait_until(5000, |group| group.machines[&lagging].replaced > replaced);
    group.run_jobs();
    group.send_event(lagging, RaftEvent::TriggerCheckpoint);
    let checkpoints = |name: &String| name.starts_with("checkpoint-");
    let files = group.machines[&lagging].disk.list().unwrap();
    assert_eq!(
        files.iter().filter(|name| checkpoints(name)).count(),
        1,
        "{files:?}"
    );
}

#[test]
fn invalid_membership_changes_are_rejected() {
    let mut group = Group::new(8);
    for (change, expected) in [
        (
            ConfChangeRequest::Remove(1),
            Err(ConfChangeError::LastVoter),
        ),
        (
            ConfChangeRequest::Remove(7),
            Err(ConfChangeError::NoSuchMember),
        ),
        (
            ConfChangeRequest::Promote(7),
            Err(ConfChangeError::NoSuchMember),
        ),
        (ConfChangeRequest::Promote(1), Ok(1)),
        (ConfChangeRequest::TransferLeader(1), Ok(1)),
        (ConfChangeRequest::Add(member(2)), Ok(2)),
        (
            ConfChangeRequest::TransferLeader(2),
            Err(ConfChangeError::NotVoter),
        ),
        (ConfChangeRequest::Remove(2), Ok(2)),
        (ConfChangeRequest::Remove(2), Ok(2)),
        (ConfChangeRequest::Add(member(2)), Ok(3)),
    ] {
        let request_id = group.change(1, change.clone());
        assert_eq!(
            group.wait_for(request_id),
            RequestResult::Changed(expected),
            "{change:?}"
        );
    }
}

#[test]
fn concurrent_joins_get_different_ids() {
    let mut group = Group::with_members(3, 9);
    let request_ids: Vec<u64> = (1..=3)
        .map(|id| group.change(id, ConfChangeRequest::Add(member(10 + id))))
        .collect();
    let mut ids: Vec<u64> = request_ids
        .into_iter()
        .map(|request_id| match group.wait_for(request_id) {
            RequestResult::Changed(Ok(id)) => id,
            other => panic!("{other:?}"),
        })
        .collect();
    ids.sort_unstable();
    ids.dedup();
    assert_eq!(ids.len(), 3);
    let members = group.replica(1).node().state().members().clone();
    for id in ids {
        assert!(members.get(id).unwrap().name.starts_with("member-1"));
    }
}

#[test]
fn leadership_transfer_loses_no_write() {
    let mut group = Group::with_members(3, 10);
    for round in 0..6 {
        let leader = group.wait_for_leader();
        let next = leader % 3 + 1;
        let change = group.change(leader % 2 + 1, ConfChangeRequest::TransferLeader(next));
        let write = group.commit(leader, Txn::put(format!("k{round}"), "v"));
        assert_eq!(group.wait_for(change), RequestResult::Changed(Ok(next)));
        assert!(matches!(group.wait_for(write), RequestResult::Outcome(_)));
        group.wait_until(1000, |group| group.leader() == Some(next));
    }
}

#[test]
fn lost_connection_to_leader_starts_election_early() {
    let mut group = Group::with_members(3, 11);
    let leader = group.wait_for_leader();
    group.crash(leader, false);
    let died = group.now_ms;
    // Deliver the messages in flight.
    group.advance_time(10);
    for id in group.ids() {
        group.send_event(id, RaftEvent::Unreachable { member: leader });
    }
    group.wait_until(1000, |group| group.leader().is_some());
    assert!(group.now_ms - died < 300, "{} ms", group.now_ms - died);

    group.boot(leader);
    group.wait_until(5000, |group| group.is_converged());
    let leader = group.wait_for_leader();
    let term = group.replica(leader).node().term();
    for _ in 0..20 {
        let follower = group.other_than(leader);
        group.send_event(follower, RaftEvent::Unreachable { member: leader });
        group.advance_time(37);
    }
    assert_eq!(
        group.leader(),
        Some(leader),
        "followers keep a leader that is alive"
    );
    assert_eq!(group.replica(leader).node().term(), term);
}

#[test]
fn no_confirmation_without_quorum() {
    let mut group = Group::with_members(3, 12);
    let leader = group.wait_for_leader();
    group.isolate(leader);
    let write = group.commit(leader, Txn::put("k", "v"));
    let read = group.read(leader);
    group.advance_time(3000);
    let late = group.commit(leader, Txn::put("k", "v"));
    assert_eq!(
        group.wait_for(write),
        RequestResult::Rejected(RequestError::Unknown)
    );
    assert_eq!(
        group.wait_for(read),
        RequestResult::Rejected(RequestError::Unknown)
    );
    assert_eq!(
        group.wait_for(late),
        RequestResult::Rejected(RequestError::NotLeader { leader: None })
    );
}

#[test]
fn member_continues_after_clock_is_set_back() {
    let mut group = Group::with_members(3, 13);
    group.now_ms += 100_000_000;
    group.advance_time(2000);
    group.now_ms -= 90_000_000;
    group.advance_time(2000);
    // Packets in flight are delayed by the clock change. New ones arrive in time.
    let leader = group.wait_for_leader();
    group.put(leader, "k", "v");
}

#[test]
fn member_can_write_after_run_with_fast_clock() {
    let mut group = Group::with_members(3, 14);
    for id in 1..=3 {
        group.machines.get_mut(&id).unwrap().boots = 1_000_000;
        group.crash(id, false);
        group.boot(id);
        group.put(id, &format!("ahead-{id}"), "v");
        group.crash(id, false);
        group.machines.get_mut(&id).unwrap().boots = 10;
        group.boot(id);
        group.put(id, &format!("back-{id}"), "v");
    }
    assert_eq!(group.replica(1).node().state().snapshot().revision(), 7);
}

/// Simulates a power failure at one disk operation while a follower installs a snapshot. Returns
/// `false` if the installation finished before.
fn power_failure_while_installing(operation: u64) -> bool {
    let mut group = Group::with_members(3, 15);
    let lagging = group.wait_for_leader();
    group.isolate(lagging);
    // Add entries that are never committed, at log indexes that the snapshot covers.
    for number in 0..3 {
        group.commit(lagging, Txn::put(format!("never-{number}"), value(number)));
    }
    group.wait_until(5000, |group| group.leader() != Some(lagging));
    let leader = group.wait_for_leader();
    for number in 0..60 {
        group.put(leader, &format!("k{number}"), &value(number));
    }
    let disk = group.machines[&lagging].disk.clone();
    let cut_at = Some(disk.operations() + operation);
    disk.set_faults(crate::sim_disk::DiskFaults {
        cut_at,
        ..Default::default()
    });
    group.blocked_links.clear();
    let replaced = group.machines[&lagging].replaced;
    group.wait_until(5000, |group| {
        group.machines[&lagging].stopped.is_some() || group.is_converged()
    });
    let has_failed = group
        .machines
        .get_mut(&lagging)
        .unwrap()
        .stopped
        .take()
        .is_some();
    group.crash(lagging, true);
    group.boot(lagging);
    let machine = &group.machines[&lagging];
    assert!(
        machine.replica.is_some(),
        "cut at {operation}: {:?}",
        machine.stopped
    );
    assert!(has_failed || machine.replaced == replaced + 1);
    group.wait_until(5000, |group| group.is_converged());
    group.put(lagging, "afterwards", "v");
    group.crash(lagging, true);
    group.boot(lagging);
    group.wait_until(5000, |group| group.is_converged());
    has_failed
}

#[test]
fn snapshot_installation_is_atomic() {
    let mut operation = 0;
    while power_failure_while_installing(operation) {
        operation += 1;
    }
    assert!(operation > 10, "{operation}");
}

/// Writes on all members with network faults, crashes and power failures. Checks that each
/// acknowledged write exists exactly once.
fn run_with_faults(seed: u64) {
    let mut group = Group::with_members(3, seed);
    let mut written: BTreeMap<u64, (u64, usize)> = BTreeMap::new();
    group.network = LOSSY_NETWORK;
    for number in 0..300usize {
        let id = 1 + (number as u64 * 7 + seed) % 3;
        if group.machines[&id].replica.is_some() {
            let request_id = group.commit(id, Txn::put(format!("{number}"), value(number)));
            written.insert(request_id, (id, number));
        }
        group.advance_time(20);
        let victim = 1 + (number as u64 / 40 + seed) % 3;
        match number % 40 {
            10 => group.crash(victim, number % 3 == 0),
            25 => group.boot(victim),
            30 => group.isolate(victim),
            37 => group.blocked_links.clear(),
            _ => {}
        }
    }
    group.blocked_links.clear();
    group.network = RELIABLE_NETWORK;
    for id in group.ids() {
        if group.machines[&id].replica.is_none() {
            group.boot(id);
        }
        assert_eq!(group.machines[&id].stopped, None, "seed {seed}");
    }
    group.advance_time(15_000);
    group.wait_until(20_000, |group| group.is_converged());
    let snapshot = group.replica(1).snapshot().clone();
    let mut found = 0;
    for (request_id, (_, number)) in &written {
        let entry = snapshot.get(number.to_string().as_bytes());
        if let Some(RequestResult::Outcome(TxnOutcome::Committed { revisions })) =
            group.results.get(request_id)
        {
            assert_eq!(
                entry.map(|entry| entry.mod_revision),
                Some(revisions[0]),
                "seed {seed}: write {number}"
            );
        }
        if let Some(RequestResult::Rejected(RequestError::NotLeader { .. })) =
            group.results.get(request_id)
        {
            assert_eq!(
                entry, None,
                "seed {seed}: write {number} was reported as not executed"
            );
        }
        found += u64::from(entry.is_some());
    }
    assert_eq!(
        snapshot.revision(),
        1 + found,
        "seed {seed}: each write took one revision"
    );
    assert!(found > 100, "seed {seed}: {found}");
}

#[test]
fn acknowledged_writes_survive_faults_and_are_applied_once() {
    for seed in 0..12 {
        run_with_faults(seed);
    }
}
