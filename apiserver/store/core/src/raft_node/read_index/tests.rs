//! Tests of linearizable reads.

use raft::eraftpb::Entry;

use super::super::RaftEvent;
use super::super::tests::Group;
use super::*;

/// Runs all actions of a node. Returns the messages that it sends and the reads that it confirms.
fn run_actions(node: &mut RaftNode, now_ms: i64) -> (Vec<Message>, Vec<u64>) {
    let mut sent = Vec::new();
    let mut confirmed = Vec::new();
    while let Some(action) = node.poll_action() {
        match action {
            RaftAction::Send(messages) => sent.extend(messages),
            RaftAction::Sync { number } => node.handle(RaftEvent::Persisted { number }, now_ms),
            RaftAction::ReadReady { request_ids } => confirmed.extend(request_ids),
            _ => {}
        }
    }
    (sent, confirmed)
}

fn handle_event(group: &mut Group, member: u64, event: RaftEvent) -> (Vec<Message>, Vec<u64>) {
    let now_ms = group.now_ms;
    let node = group.nodes.get_mut(&member).unwrap();
    node.handle(event, now_ms);
    run_actions(node, now_ms)
}

/// Creates a group. Returns it with its leader and followers.
fn group(members: u64) -> (Group, u64, Vec<u64>) {
    let mut group = Group::new(members);
    group.advance_time(2000);
    let leader = group.leader().unwrap();
    (
        group,
        leader,
        (1..=members).filter(|member| *member != leader).collect(),
    )
}

fn kinds(messages: &[Message]) -> Vec<(MessageType, u64)> {
    let mut kinds: Vec<_> = messages
        .iter()
        .map(|message| (message.get_msg_type(), message.to))
        .collect();
    kinds.sort_unstable_by_key(|(_, to)| *to);
    kinds
}

fn message_event(message: &Message) -> RaftEvent {
    RaftEvent::Message(Box::new(message.clone()))
}

#[test]
fn leader_of_three_answers_voter_immediately() {
    let (mut group, leader, others) = group(3);
    group.send_event(
        leader,
        RaftEvent::Propose {
            request_id: 1,
            txn: crate::Txn::put("k", "v"),
        },
    );
    let (requests, confirmed) = handle_event(
        &mut group,
        others[0],
        RaftEvent::ReadIndex { request_id: 7 },
    );
    assert_eq!(
        (kinds(&requests), confirmed),
        (vec![(MessageType::MsgReadIndex, leader)], vec![])
    );
    let (responses, _) = handle_event(&mut group, leader, message_event(&requests[0]));
    assert_eq!(
        kinds(&responses),
        [(MessageType::MsgReadIndexResp, others[0])]
    );
    assert_eq!(
        handle_event(&mut group, others[0], message_event(&responses[0])),
        (vec![], vec![7])
    );
}

#[test]
fn heartbeats_confirm_read_if_two_members_are_not_enough() {
    for (members, term, is_answered_directly) in
        [(3, 0, true), (3, -1, false), (3, 1, false), (5, 0, false)]
    {
        let (mut group, leader, others) = group(members);
        let term = group.nodes[&leader].term().saturating_add_signed(term);
        let context = ReadIndexContext {
            number: 1,
            incarnation: 1,
            member: others[0],
            term,
        };
        let entry = Entry {
            data: context.encode().into(),
            ..Entry::default()
        };
        let mut message = Message {
            from: others[0],
            to: leader,
            ..Message::default()
        };
        message.set_msg_type(MessageType::MsgReadIndex);
        message.set_entries(vec![entry].into());
        let (sent, _) = handle_event(&mut group, leader, message_event(&message));
        let expected: Vec<_> = if is_answered_directly {
            vec![(MessageType::MsgReadIndexResp, others[0])]
        } else {
            others
                .iter()
                .map(|other| (MessageType::MsgHeartbeat, *other))
                .collect()
        };
        assert_eq!(kinds(&sent), expected, "{members} members, term {term}");
    }
}

#[test]
fn ignores_response_to_earlier_incarnation() {
    let (mut group, leader, others) = group(3);
    let (requests, _) = handle_event(
        &mut group,
        others[0],
        RaftEvent::ReadIndex { request_id: 7 },
    );
    let (responses, _) = handle_event(&mut group, leader, message_event(&requests[0]));
    let mut earlier = responses[0].clone();
    let mut context = ReadIndexContext::decode(&earlier.entries[0].data).unwrap();
    context.incarnation -= 1;
    earlier.mut_entries()[0].data = context.encode().into();
    assert_eq!(
        handle_event(&mut group, others[0], message_event(&earlier)),
        (vec![], vec![])
    );
    assert_eq!(
        handle_event(&mut group, others[0], message_event(&responses[0])),
        (vec![], vec![7])
    );
}

#[test]
fn leader_sends_heartbeats_to_last_responder_then_to_all() {
    let (mut group, leader, others) = group(3);
    let (requests, _) = handle_event(&mut group, leader, RaftEvent::ReadIndex { request_id: 1 });
    let all_heartbeats = others
        .iter()
        .map(|other| (MessageType::MsgHeartbeat, *other));
    assert_eq!(
        kinds(&requests),
        all_heartbeats.clone().collect::<Vec<_>>(),
        "no follower has responded yet"
    );
    let to = |requests: &[Message], member| {
        message_event(
            requests
                .iter()
                .find(|message| message.to == member)
                .unwrap(),
        )
    };
    let (response, _) = handle_event(&mut group, others[1], to(&requests, others[1]));
    assert_eq!(
        handle_event(&mut group, leader, message_event(&response[0])),
        (vec![], vec![1])
    );

    let (requests, _) = handle_event(&mut group, leader, RaftEvent::ReadIndex { request_id: 2 });
    assert_eq!(kinds(&requests), [(MessageType::MsgHeartbeat, others[1])]);
    group.now_ms += 50;
    let (requests, _) = handle_event(&mut group, leader, RaftEvent::Tick);
    assert_eq!(
        kinds(&requests),
        all_heartbeats.collect::<Vec<_>>(),
        "the last responder does not respond"
    );
    let (response, _) = handle_event(&mut group, others[0], to(&requests, others[0]));
    assert_eq!(
        handle_event(&mut group, leader, message_event(&response[0])),
        (vec![], vec![2])
    );
    let (requests, _) = handle_event(&mut group, leader, RaftEvent::ReadIndex { request_id: 3 });
    assert_eq!(kinds(&requests), [(MessageType::MsgHeartbeat, others[0])]);
}

#[test]
fn late_response_confirms_only_reads_that_began_before_its_request() {
    let (mut group, _, others) = group(3);
    group.delay = |message| match message.get_msg_type() {
        MessageType::MsgReadIndexResp => 700,
        _ => 0,
    };

    group.send_event(others[0], RaftEvent::ReadIndex { request_id: 1 });
    group.advance_time(100);
    group.send_event(others[0], RaftEvent::ReadIndex { request_id: 2 });
    group.advance_time(600);
    assert_eq!(group.confirmed, [1]);

    group.advance_time(300);
    assert_eq!(group.confirmed, [1, 2]);
}
