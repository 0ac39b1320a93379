//! Tests of elections with slow disks, narrow links and crashes.

use super::super::RaftEvent;
use super::super::tests::Group;
use super::*;

/// Returns a group of three members, its leader and its followers.
fn elected() -> (Group, u64, Vec<u64>) {
    let mut group = Group::new(3);
    group.advance_time(10_000);
    let leader = group.leader().unwrap();
    let followers = (1..=3).filter(|member| *member != leader).collect();
    (group, leader, followers)
}

#[test]
fn backoff_grows_with_short_terms_and_shrinks_under_a_leader() {
    let mut backoff = ElectionBackoff::new(1);
    for (term, has_leader, ticks, expected) in [
        (1, false, 10_000, 1),
        (2, false, 500, 1),
        (3, true, 30, 2),
        (4, false, 30, 4),
        (5, false, 30, 8),
        (6, true, RECOVERY_TICKS - 1, 8),
        (6, true, 1, 4),
        (7, true, 1, 4),
        (7, true, 5 * RECOVERY_TICKS, 1),
    ] {
        for _ in 0..ticks {
            backoff.tick(term, has_leader);
        }
        assert_eq!(backoff.factor, expected, "term {term}, {ticks} ticks");
    }
}

#[test]
fn leader_is_elected_although_votes_take_longer_than_the_timeout() {
    let (mut group, leader, _) = elected();
    group.isolated = Some(leader);
    group.delay = |message| match message.get_msg_type() {
        MessageType::MsgRequestVoteResponse => 3000,
        _ => 0,
    };

    group.advance_time(20_000);

    assert!(group.leader().is_some());
}

#[test]
fn crashed_leader_is_replaced_at_once_despite_the_backoff() {
    let (mut group, leader, followers) = elected();
    group.isolated = Some(leader);
    for follower in followers {
        group.nodes.get_mut(&follower).unwrap().backoff.factor = MAX_BACKOFF;
        group.send_event(follower, RaftEvent::Unreachable { member: leader });
    }

    group.advance_time(50);

    assert!(group.leader().is_some());
}

#[test]
fn leader_stays_only_while_its_large_message_makes_progress() {
    let (mut group, leader, followers) = elected();
    let term = group.nodes[&leader].term();
    group.delay = |message| match message.get_msg_type() {
        MessageType::MsgHeartbeat | MessageType::MsgAppend => 60_000,
        _ => 0,
    };

    for _ in 0..50 {
        for follower in &followers {
            group.send_event(*follower, RaftEvent::Receiving { member: leader });
        }
        group.advance_time(200);
    }
    assert_eq!(group.leader(), Some(leader));
    assert_eq!(group.nodes[&leader].term(), term);

    group.advance_time(2500);
    assert!(group.nodes[&followers[0]].term() > term);
}
