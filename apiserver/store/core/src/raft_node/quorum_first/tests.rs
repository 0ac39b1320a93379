//! Tests of quorum-first replication.

use super::super::RaftEvent;
use super::super::tests::Group;
use crate::txn::Txn;

/// Writes `count` values without a pause.
fn write(group: &mut Group, leader: u64, count: u64) {
    for _ in 0..count {
        let request_id = group.outcomes.len() as u64;
        group.send_event(
            leader,
            RaftEvent::Propose {
                request_id,
                txn: Txn::put("k", request_id.to_string()),
            },
        );
    }
}

/// Creates a group with an elected leader.
fn group(members: u64) -> (Group, u64) {
    let mut group = Group::new(members);
    group.advance_time(2000);
    let leader = group.leader().unwrap();
    group.appends.clear();
    (group, leader)
}

/// Returns the number of entries of each append to a member.
fn sent_to(group: &Group, member: u64) -> Vec<usize> {
    let to = group.appends.iter().filter(|(_, to, _)| *to == member);
    to.map(|(_, _, entries)| *entries).collect()
}

/// Returns the members that got appends; the one with the most messages first.
fn receivers(group: &Group) -> Vec<u64> {
    let mut receivers: Vec<u64> = group.nodes.keys().copied().collect();
    receivers.retain(|member| !sent_to(group, *member).is_empty());
    receivers.sort_by_key(|member| std::cmp::Reverse(sent_to(group, *member).len()));
    receivers
}

#[test]
fn under_load_only_a_quorum_gets_entries_immediately() {
    for (members, at_once) in [(3, 1), (5, 2)] {
        let (mut group, leader) = group(members);
        write(&mut group, leader, 21);
        assert_eq!(group.outcomes.len(), 21, "a quorum is enough");
        group.advance_time(10);
        let receivers = receivers(&group);
        let (first, others) = receivers.split_at(at_once);
        for member in first {
            assert_eq!(sent_to(&group, *member), [1; 21]);
        }
        assert_eq!(others.len(), members as usize - 1 - at_once);
        for member in others {
            assert_eq!(
                sent_to(&group, *member),
                [1, 20],
                "the first entry is not delayed"
            );
        }
        let applied = |member: &u64| group.nodes[member].state().snapshot().revision();
        assert!(
            receivers
                .iter()
                .all(|member| applied(member) == applied(&leader))
        );
    }
}

#[test]
fn without_load_all_followers_get_entries_immediately() {
    let (mut group, leader) = group(3);
    // Stay between two ticks: at a tick, the leader may propose something itself.
    group.advance_time(20);
    for _ in 0..5 {
        group.advance_time(50);
        group.appends.clear();
        write(&mut group, leader, 1);
        assert_eq!(receivers(&group).len(), 2);
    }
}

#[test]
fn unresponsive_preferred_follower_is_replaced() {
    let (mut group, leader) = group(3);
    write(&mut group, leader, 10);
    let first = receivers(&group)[0];
    group.isolated = Some(first);
    write(&mut group, leader, 1);
    assert_eq!(group.outcomes.len(), 10);
    group.advance_time(10);
    assert_eq!(
        group.outcomes.len(),
        11,
        "the other follower has acknowledged it"
    );
    write(&mut group, leader, 10);
    assert_eq!(group.outcomes.len(), 21, "and is preferred now");
}

#[test]
fn read_index_request_flushes_deferred_appends() {
    let (mut group, leader) = group(3);
    write(&mut group, leader, 10);
    let last = receivers(&group)[1];
    group.send_event(last, RaftEvent::ReadIndex { request_id: 1000 });
    assert_eq!(group.confirmed, [1000]);
}

#[test]
fn forwarded_proposals_are_not_deferred() {
    let (mut group, leader) = group(3);
    write(&mut group, leader, 10);
    let last = receivers(&group)[1];
    group.appends.clear();
    group.send_event(
        last,
        RaftEvent::Propose {
            request_id: 1000,
            txn: Txn::put("other", "v"),
        },
    );
    assert_eq!(sent_to(&group, last), [9, 1]);
    assert_eq!(group.outcomes.len(), 11);
}
