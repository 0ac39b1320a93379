//! Tests with members in memory, without disks: elections, replication, reads and corruption
//! checks. The same seeds give the same run.

use std::collections::BTreeMap;

use raft::eraftpb::HardState;
use raft::{GetEntriesContext, Storage as _};

use super::*;
use crate::command::{self, Command, ProposalId, RaftRequest};
use crate::membership::Membership;
use crate::recovery::INITIAL_POSITION;
use crate::txn::{Op, Txn, TxnOutcome};

pub(super) struct Group {
    pub(super) nodes: BTreeMap<u64, RaftNode>,
    pub(super) now_ms: i64,
    pub(super) isolated: Option<u64>,
    /// Returns how many milliseconds a message takes.
    pub(super) delay: fn(&Message) -> i64,
    /// Messages on their way, each with the time of its arrival.
    in_transit: Vec<(i64, Message)>,
    /// Appends with entries: time, receiver, and number of entries.
    pub(super) appends: Vec<(i64, u64, usize)>,
    pub(super) outcomes: Vec<(u64, TxnOutcome)>,
    rejected: Vec<(u64, RequestError)>,
    pub(super) confirmed: Vec<u64>,
    halted: BTreeMap<u64, String>,
    trace: Vec<String>,
}

/// Creates a new member of a group of `members` voters.
fn node(members: u64, member: u64, seed: u64) -> RaftNode {
    let conf_state = ConfState {
        voters: (1..=members).collect(),
        ..ConfState::default()
    };
    let members = Membership::from_ids(&conf_state.voters);
    let checkpoint = CheckpointData {
        applied: INITIAL_POSITION,
        conf_state,
        members,
        ..CheckpointData::default()
    };
    let hard_state = HardState {
        term: INITIAL_POSITION.term,
        commit: INITIAL_POSITION.index,
        ..HardState::default()
    };
    let recovered = RecoveredState {
        checkpoint,
        hard_state,
        entries: Vec::new(),
        segments: Vec::new(),
        obsolete_segments: Vec::new(),
        next_segment: 1,
        old_checkpoints: Vec::new(),
        uses_retired_key: false,
        notes: Vec::new(),
    };
    let settings = RaftSettings {
        request_timeout_ticks: 100,
        hash_check_ticks: 10,
        idle_hash_check_ticks: 10,
        ..RaftSettings::new(member)
    };
    RaftNode::new(settings, recovered, 1, seed, 0).unwrap()
}

impl Group {
    pub(super) fn new(members: u64) -> Self {
        let mut group = Self {
            nodes: (1..=members)
                .map(|member| (member, node(members, member, member)))
                .collect(),
            now_ms: 0,
            isolated: None,
            delay: |_| 0,
            in_transit: Vec::new(),
            appends: Vec::new(),
            outcomes: Vec::new(),
            rejected: Vec::new(),
            confirmed: Vec::new(),
            halted: BTreeMap::new(),
            trace: Vec::new(),
        };
        group.settle();
        group
    }

    /// Executes actions and delivers messages until there are none.
    fn settle(&mut self) {
        let mut busy = true;
        while busy {
            busy = false;
            let mut messages = Vec::new();
            for (member, node) in &mut self.nodes {
                while let Some(action) = node.poll_action() {
                    busy = true;
                    match action {
                        RaftAction::Sync { number } => {
                            node.handle(RaftEvent::Persisted { number }, self.now_ms)
                        }
                        RaftAction::Send(sent) => messages.extend(sent),
                        RaftAction::Publish(published) => {
                            self.trace
                                .push(format!("{member} at {}", published.snapshot.revision()));
                            self.outcomes.extend(published.outcomes);
                        }
                        RaftAction::ReadReady { request_ids } => self.confirmed.extend(request_ids),
                        RaftAction::Reject(rejected) => self.rejected.extend(rejected),
                        RaftAction::Halt { reason } => drop(self.halted.insert(*member, reason)),
                        RaftAction::Append(_)
                        | RaftAction::Checkpoint(_)
                        | RaftAction::PurgeLog { .. } => {}
                        other => panic!("{other:?}"),
                    }
                }
            }
            for message in messages {
                if !message.entries.is_empty() && message.get_msg_type() == MessageType::MsgAppend {
                    self.appends
                        .push((self.now_ms, message.to, message.entries.len()));
                }
                if self.isolated == Some(message.from) || self.isolated == Some(message.to) {
                    continue;
                }
                let arrival_ms = self.now_ms + (self.delay)(&message);
                self.in_transit.push((arrival_ms, message));
            }

            let now_ms = self.now_ms;
            for (_, message) in self
                .in_transit
                .extract_if(.., |(arrival_ms, _)| *arrival_ms <= now_ms)
            {
                busy = true;
                if let Some(node) = self.nodes.get_mut(&message.to) {
                    node.handle(RaftEvent::Message(Box::new(message)), self.now_ms);
                }
            }
        }
    }

    pub(super) fn advance_time(&mut self, ms: i64) {
        for _ in 0..ms / 10 {
            self.now_ms += 10;
            for node in self.nodes.values_mut() {
                if node.poll_timeout().is_some_and(|at| at <= self.now_ms) {
                    node.handle(RaftEvent::Tick, self.now_ms);
                }
            }
            self.settle();
        }
    }

    pub(super) fn leader(&self) -> Option<u64> {
        let mut leaders = self
            .nodes
            .iter()
            .filter(|(member, node)| node.is_leader() && self.isolated != Some(**member));
        leaders.next().map(|(member, _)| *member)
    }

    pub(super) fn send_event(&mut self, member: u64, event: RaftEvent) {
        let now_ms = self.now_ms;
        self.nodes.get_mut(&member).unwrap().handle(event, now_ms);
        self.settle();
    }

    fn hashes(&self) -> Vec<(u64, u64)> {
        let state = |node: &RaftNode| {
            (
                node.state().snapshot().revision(),
                node.state().snapshot().hash(),
            )
        };
        self.nodes.values().map(state).collect()
    }
}

#[test]
fn single_member_leads_immediately_and_needs_no_ticks() {
    let mut group = Group::new(1);
    assert!(group.nodes[&1].is_up_to_date() && group.nodes[&1].poll_timeout().is_none());
    for request_id in 0..3 {
        group.nodes.get_mut(&1).unwrap().handle(
            RaftEvent::Propose {
                request_id,
                txn: Txn::put("k", "v"),
            },
            0,
        );
    }
    group.settle();
    let revisions = |revision| TxnOutcome::Committed {
        revisions: vec![revision],
    };
    assert_eq!(
        group.outcomes,
        [(0, revisions(2)), (1, revisions(3)), (2, revisions(4))]
    );
    assert_eq!(group.trace, ["1 at 4"]);
    group.send_event(1, RaftEvent::ReadIndex { request_id: 9 });
    assert_eq!(group.confirmed, [9]);
}

#[test]
fn expired_keys_are_deleted_by_the_leader() {
    let mut group = Group::new(1);
    let op = Op::Put {
        key: "k".into(),
        value: crate::Value::plain("v"),
        expires_at_ms: Some(5000),
    };
    group.send_event(
        1,
        RaftEvent::Propose {
            request_id: 1,
            txn: Txn {
                compares: vec![],
                ops: vec![op],
            },
        },
    );
    assert_eq!(group.nodes[&1].poll_timeout(), Some(5000));
    group.advance_time(4990);
    assert_eq!(group.nodes[&1].state().snapshot().len(), 1);
    group.advance_time(10);
    assert!(
        group.nodes[&1].state().snapshot().is_empty() && group.nodes[&1].poll_timeout().is_none()
    );
}

#[test]
fn expiry_works_after_clock_is_set_back() {
    let mut group = Group::new(1);
    let expiring = |at_ms| {
        let op = Op::Put {
            key: "k".into(),
            value: crate::Value::plain("v"),
            expires_at_ms: Some(at_ms),
        };
        RaftEvent::Propose {
            request_id: 1,
            txn: Txn {
                compares: vec![],
                ops: vec![op],
            },
        }
    };
    group.send_event(1, expiring(50_000));
    group.advance_time(50_000);
    assert!(group.nodes[&1].state().snapshot().is_empty());
    group.now_ms = 10_000;
    group.send_event(1, expiring(15_000));
    group.advance_time(8_000);
    assert!(group.nodes[&1].state().snapshot().is_empty());
}

#[test]
fn three_members_replicate_and_survive_lost_leader() {
    let run = || {
        let mut group = Group::new(3);
        group.advance_time(2000);
        let first = group.leader().expect("a leader");
        for request_id in 0..20 {
            group.send_event(
                first,
                RaftEvent::Propose {
                    request_id,
                    txn: Txn::put(format!("k{request_id}"), "v"),
                },
            );
        }
        assert_eq!(group.outcomes.len(), 20);
        group.send_event(first, RaftEvent::ReadIndex { request_id: 100 });
        assert_eq!(group.confirmed, [100]);
        let follower = (1..=3).find(|member| *member != first).unwrap();
        group.send_event(
            follower,
            RaftEvent::Propose {
                request_id: 200,
                txn: Txn::put("x", "v"),
            },
        );
        group.send_event(follower, RaftEvent::ReadIndex { request_id: 201 });
        assert_eq!(
            group.outcomes.last().map(|(request_id, _)| *request_id),
            Some(200)
        );
        assert_eq!(group.confirmed, [100, 201]);

        group.isolated = Some(first);
        group.send_event(
            first,
            RaftEvent::Propose {
                request_id: 300,
                txn: Txn::put("late", "v"),
            },
        );
        group.send_event(first, RaftEvent::ReadIndex { request_id: 301 });
        group.advance_time(4000);
        let second = group.leader().expect("another leader");
        group.send_event(
            second,
            RaftEvent::Propose {
                request_id: 400,
                txn: Txn::put("kept", "v"),
            },
        );
        assert_eq!(
            group.outcomes.last().map(|(request_id, _)| *request_id),
            Some(400)
        );
        group.advance_time(1500);
        group
            .rejected
            .sort_unstable_by_key(|(request_id, _)| *request_id);
        assert_eq!(
            group.rejected,
            [(300, RequestError::Unknown), (301, RequestError::Unknown)]
        );
        group.send_event(
            first,
            RaftEvent::Propose {
                request_id: 302,
                txn: Txn::put("never", "v"),
            },
        );
        group.advance_time(6000);
        assert_eq!(
            group.rejected.last(),
            Some(&(302, RequestError::NotLeader { leader: None }))
        );

        group.isolated = None;
        group.advance_time(3000);
        let hashes = group.hashes();
        assert!(hashes.iter().all(|hash| *hash == hashes[0]), "{hashes:?}");
        assert!(
            group.nodes[&first]
                .state()
                .snapshot()
                .get(b"never")
                .is_none()
        );
        assert!(group.halted.is_empty(), "{:?}", group.halted);
        (group.trace, first, second)
    };
    assert_eq!(run(), run());
}

#[test]
fn proposals_during_inflight_rounds_share_next_round() {
    let mut group = Group::new(3);
    group.advance_time(2000);
    let leader = group.leader().expect("a leader");
    let node = group.nodes.get_mut(&leader).unwrap();
    let now_ms = group.now_ms;
    let mut appended = Vec::new();
    for request_id in 0..6 {
        node.handle(
            RaftEvent::Propose {
                request_id,
                txn: Txn::put(format!("k{request_id}"), "v"),
            },
            now_ms,
        );
        while let Some(action) = node.poll_action() {
            match action {
                RaftAction::Append(record) => appended.push(record.entries.len()),
                RaftAction::Sync { number } => node.handle(RaftEvent::Persisted { number }, now_ms),
                // Drop messages, so that no round completes.
                _ => {}
            }
        }
    }
    assert_eq!(appended, vec![1; node.settings.max_inflight_appends]);
    let before = node.raft.raft.raft_log.last_index();
    group.advance_time(500);
    assert_eq!(group.outcomes.len(), 6);
    let log = group.nodes[&leader].raft.store();
    let entries = log
        .entries(
            before + 1,
            before + 2,
            None,
            GetEntriesContext::empty(false),
        )
        .unwrap();
    let command = command::decode(&entries[0].data).unwrap();
    assert_eq!(
        command.requests.len(),
        6 - appended.len(),
        "waiting transactions become one command"
    );
}

#[test]
fn waiting_member_gets_commit_index_immediately() {
    let mut group = Group::new(3);
    group.advance_time(2000);
    let leader = group.leader().expect("a leader");
    let mut others = (1..=3).filter(|member| *member != leader);
    let waiting = others.next().unwrap();
    let other = others.next().unwrap();
    let revisions = |group: &Group| {
        [leader, waiting, other].map(|member| group.nodes[&member].state().snapshot().revision())
    };
    let put = |request_id| RaftEvent::Propose {
        request_id,
        txn: Txn::put("k", "v"),
    };
    group.send_event(waiting, put(1));
    assert_eq!(group.outcomes.len(), 1);
    group.advance_time(100);
    group.send_event(leader, put(2));
    assert_eq!(
        revisions(&group),
        [3, 3, 3],
        "without load there is no delay"
    );
    group.send_event(leader, put(3));
    assert_eq!(
        revisions(&group),
        [4, 3, 3],
        "under load the next append carries the commit index"
    );
    group.send_event(waiting, put(4));
    assert_eq!((revisions(&group), group.outcomes.len()), ([5, 5, 5], 4));
    group.send_event(leader, put(5));
    assert_eq!(revisions(&group), [6, 5, 5]);
    group.advance_time(10);
    assert_eq!(revisions(&group), [6, 6, 6]);
}

#[test]
fn inflight_write_is_applied_once_after_leader_change() {
    let mut group = Group::new(3);
    group.advance_time(2000);
    let first = group.leader().expect("a leader");
    group.isolated = Some(first);
    group.send_event(
        first,
        RaftEvent::Propose {
            request_id: 1,
            txn: Txn::put("a", "v"),
        },
    );
    group.advance_time(4000);
    let second = group.leader().expect("another leader");
    group.send_event(
        second,
        RaftEvent::Propose {
            request_id: 2,
            txn: Txn::put("b", "v"),
        },
    );
    group.isolated = None;
    group.advance_time(1000);
    let answered: Vec<u64> = group
        .outcomes
        .iter()
        .map(|(request_id, _)| *request_id)
        .collect();
    assert_eq!((answered, group.rejected.len()), (vec![2, 1], 0));
    assert_eq!(group.nodes[&second].state().snapshot().revision(), 3);
}

/// Creates a group, corrupts the state of the members in `is_corrupt`, and waits for the corruption
/// check.
fn corrupted(members: u64, is_corrupt: impl Fn(u64) -> bool) -> Group {
    let mut group = Group::new(members);
    group.advance_time(2000);
    let leader = group.leader().expect("a leader");
    group.send_event(
        leader,
        RaftEvent::Propose {
            request_id: 1,
            txn: Txn::put("a", "v"),
        },
    );
    group.advance_time(2000);
    assert!(group.halted.is_empty(), "{:?}", group.halted);
    for (member, node) in &mut group.nodes {
        if is_corrupt(*member) {
            node.state.live.hash ^= *member;
        }
    }
    let leader = group.leader().expect("a leader");
    group.send_event(
        leader,
        RaftEvent::Propose {
            request_id: 2,
            txn: Txn::put("b", "v"),
        },
    );
    group.advance_time(4000);
    group
}

#[test]
fn member_that_differs_from_majority_stops() {
    for corrupt in 1..=3 {
        let group = corrupted(3, |member| member == corrupt);
        let halted: Vec<_> = group.halted.iter().collect();
        let [(member, reason)] = halted[..] else {
            panic!("{halted:?}")
        };
        assert_eq!(*member, corrupt);
        assert!(reason.contains("differs from the majority"), "{reason}");
    }
}

#[test]
fn all_members_stop_without_majority() {
    for members in [2, 3] {
        let group = corrupted(members, |member| member > 1);
        assert_eq!(group.halted.len() as u64, members, "{:?}", group.halted);
        assert!(
            group
                .halted
                .values()
                .all(|reason| reason.contains("without a majority"))
        );
    }
}

#[test]
fn member_that_lost_acknowledged_entries_stops() {
    let mut group = Group::new(3);
    group.advance_time(2000);
    let leader = group.leader().expect("a leader");
    group.send_event(
        leader,
        RaftEvent::Propose {
            request_id: 1,
            txn: Txn::put("a", "v"),
        },
    );
    let lost = (1..=3).find(|member| *member != leader).unwrap();
    let fresh = Group::new(3).nodes.remove(&lost).unwrap();
    group.nodes.insert(lost, fresh);
    group.advance_time(1000);
    assert!(
        group.halted[&lost].contains("lost acknowledged log entries"),
        "{:?}",
        group.halted
    );
}

#[test]
fn outdated_incarnation_is_replaced() {
    let mut group = Group::new(1);
    let node = group.nodes.get_mut(&1).unwrap();
    let ahead = node.incarnation + 9;
    let origin = ProposalId {
        member: 1,
        incarnation: ahead,
        sequence: 3,
    };
    let earlier = Command {
        origin,
        requests: vec![RaftRequest::Txn(Txn::put("a", "1"))],
    };
    assert!(node.propose_data(command::encode(&earlier).into()));
    group.settle();
    group.send_event(
        1,
        RaftEvent::Propose {
            request_id: 1,
            txn: Txn::put("b", "2"),
        },
    );
    assert_eq!(
        group.outcomes,
        [(1, TxnOutcome::Committed { revisions: vec![3] })]
    );
    assert!(group.nodes[&1].incarnation > ahead);
}

#[test]
fn proposals_of_earlier_incarnation_are_distinct() {
    let mut group = Group::new(1);
    let own = group.nodes.get_mut(&1).unwrap();
    // The earlier incarnation started at the same clock value, and none of its proposals had been
    // applied.
    let earlier_incarnation = (2..)
        .map(|seed| node(1, 1, seed).incarnation)
        .find(|incarnation| *incarnation < own.incarnation)
        .unwrap();
    let origin = ProposalId {
        member: 1,
        incarnation: earlier_incarnation,
        sequence: own.proposals.encode_untracked(Vec::new()).0.sequence + 1,
    };
    let earlier = Command {
        origin,
        requests: vec![RaftRequest::Txn(Txn::put("a", "1"))],
    };
    assert!(own.propose_data(command::encode(&earlier).into()));
    group.send_event(
        1,
        RaftEvent::Propose {
            request_id: 1,
            txn: Txn::put("b", "2"),
        },
    );
    assert_eq!(
        group.outcomes,
        [(1, TxnOutcome::Committed { revisions: vec![3] })]
    );
}

#[test]
fn member_keeps_ticking_after_clock_is_set_back() {
    let mut group = Group::new(3);
    group.advance_time(2000);
    group.now_ms -= 3_600_000;
    let leader = group.leader().expect("a leader");
    group.isolated = Some(leader);
    let now = group.now_ms;
    for node in group.nodes.values_mut() {
        node.handle(RaftEvent::Tick, now);
        assert_eq!(node.poll_timeout(), Some(now + 50));
    }
    group.advance_time(3000);
    assert!(group.leader().is_some_and(|second| second != leader));
}

#[test]
fn leader_with_slow_disk_transfers_leadership() {
    let mut group = Group::new(3);
    group.advance_time(2000);
    let first = group.leader().expect("a leader");
    group.send_event(
        first,
        RaftEvent::Propose {
            request_id: 1,
            txn: Txn::put("a", "v"),
        },
    );
    group.send_event(first, RaftEvent::SlowDisk);
    group.advance_time(500);
    assert_eq!(group.leader(), Some(first), "one slow write is not enough");
    group.send_event(first, RaftEvent::SlowDisk);
    let second = group
        .leader()
        .expect("another leader, without an election timeout");
    assert_ne!(second, first);
    assert_eq!(
        (
            group.nodes[&first].leader_transfers(),
            group.nodes[&second].leader_transfers()
        ),
        (1, 0)
    );
    group.send_event(
        second,
        RaftEvent::Propose {
            request_id: 2,
            txn: Txn::put("b", "v"),
        },
    );
    assert_eq!(
        group.outcomes.last().map(|(request_id, _)| *request_id),
        Some(2)
    );

    // If all disks are slow, leadership does not move in circles.
    group
        .nodes
        .get_mut(&second)
        .unwrap()
        .raft
        .transfer_leader(first);
    group.settle();
    assert_eq!(group.leader(), Some(first));
    for _ in 0..5 {
        group.send_event(first, RaftEvent::SlowDisk);
        group.advance_time(500);
    }
    assert_eq!(group.leader(), Some(first));
    assert_eq!(
        group.nodes[&second].leader_transfers(),
        0,
        "it was not slow: the test requested the transfer"
    );
}

#[test]
fn slow_leader_transfers_leadership_only_to_a_faster_disk() {
    let mut group = Group::new(3);
    group.advance_time(2000);
    let leader = group.leader().expect("a leader");
    let recovering = leader % 3 + 1;
    let slow = recovering % 3 + 1;

    for (slow_members, expected) in [
        (vec![leader, slow, recovering], leader),
        (vec![leader, slow], recovering),
    ] {
        for request_id in 0..4 {
            let txn = Txn::put("k", "v");
            group.send_event(leader, RaftEvent::Propose { request_id, txn });
            for member in &slow_members {
                group.send_event(*member, RaftEvent::SlowDisk);
            }
            group.now_ms += 700;
        }
        assert_eq!(group.leader(), Some(expected));
    }
}

#[test]
fn leader_with_full_disk_transfers_leadership() {
    let mut group = Group::new(3);
    group.advance_time(2000);
    let first = group.leader().expect("a leader");
    group.send_event(first, RaftEvent::DiskFull);
    assert_ne!(
        group
            .leader()
            .expect("another leader, without an election timeout"),
        first
    );
    for _ in 0..10 {
        group.send_event(group.leader().expect("a leader"), RaftEvent::DiskFull);
        group.advance_time(500);
    }
    let leader_transfers: u64 = group.nodes.values().map(RaftNode::leader_transfers).sum();
    assert!(
        leader_transfers <= 3,
        "if all disks are full, leadership does not move in circles"
    );

    let mut two = Group::new(2);
    two.advance_time(2000);
    let leader = two.leader().expect("a leader");
    two.send_event(leader, RaftEvent::DiskFull);
    assert_eq!(
        two.leader(),
        Some(leader),
        "the other member has no quorum without it"
    );
}

#[test]
fn election_during_transfer_does_not_count_as_transfer() {
    let mut group = Group::new(3);
    group.advance_time(2000);
    let first = group.leader().expect("a leader");
    group.send_event(first, RaftEvent::SlowDisk);
    group.isolated = Some(first);
    group.send_event(first, RaftEvent::SlowDisk);
    group.advance_time(3000);
    let second = group
        .nodes
        .iter()
        .find(|(id, node)| **id != first && node.is_leader())
        .map(|(id, _)| *id);
    assert!(second.is_some(), "the others have elected a leader");
    group.isolated = None;
    group.advance_time(2000);
    assert_eq!(group.nodes[&first].leader_transfers(), 0);
}

#[test]
fn no_leadership_transfer_to_lagging_member() {
    let mut group = Group::new(2);
    group.advance_time(2000);
    let leader = group.leader().expect("a leader");
    group.isolated = Some(3 - leader);
    group.send_event(
        leader,
        RaftEvent::Propose {
            request_id: 1,
            txn: Txn::put("a", "v"),
        },
    );
    let progress = group
        .nodes
        .get_mut(&leader)
        .unwrap()
        .raft
        .raft
        .mut_prs()
        .get_mut(3 - leader)
        .unwrap();
    progress.recent_active = false;
    group.send_event(leader, RaftEvent::SlowDisk);
    group.send_event(leader, RaftEvent::SlowDisk);
    assert!(
        group.nodes[&leader].is_leader()
            && group.nodes[&leader].raft.raft.lead_transferee.is_none()
    );
}

/// raft-rs sets `next` to `match` or less after a delayed rejection, and later asserts that it is
/// larger.
#[test]
fn delayed_rejection_keeps_next_index_after_match_index() {
    let mut group = Group::new(3);
    group.advance_time(2000);
    let leader = group.leader().expect("a leader");
    for request_id in 0..5 {
        group.send_event(
            leader,
            RaftEvent::Propose {
                request_id,
                txn: Txn::put(format!("k{request_id}"), "v"),
            },
        );
    }
    let follower = (1..=3).find(|member| *member != leader).unwrap();
    let now_ms = group.now_ms;
    let node = group.nodes.get_mut(&leader).unwrap();
    let term = node.term();
    let progress = node.raft.raft.mut_prs().get_mut(follower).unwrap();
    progress.become_probe();
    let matched = progress.matched;
    let mut old = Message {
        from: follower,
        to: leader,
        term,
        index: matched,
        reject: true,
        ..Message::default()
    };
    old.set_msg_type(MessageType::MsgAppendResponse);
    node.handle(RaftEvent::Message(Box::new(old)), now_ms);
    let progress = node.raft.raft.prs().get(follower).unwrap();
    assert!(progress.next_idx > progress.matched && progress.matched == matched);
}

#[test]
fn resent_entries_are_not_merged_into_later_message() {
    let mut group = Group::new(3);
    group.advance_time(2000);
    let leader = group.leader().unwrap();
    let follower = (1..=3).find(|member| *member != leader).unwrap();
    for request_id in 0..5 {
        group.send_event(
            leader,
            RaftEvent::Propose {
                request_id,
                txn: Txn::put("k", "v"),
            },
        );
    }
    group.advance_time(100);
    let now_ms = group.now_ms;
    let node = group.nodes.get_mut(&leader).unwrap();
    let last = node.raft.raft.raft_log.last_index();
    let term = node.term();
    // The state after the leader was paused and finds old responses of the follower.
    node.raft.raft.mut_prs().get_mut(follower).unwrap().matched = last - 3;
    node.raft.raft.bcast_append();
    let mut rejection = Message {
        from: follower,
        to: leader,
        term,
        index: last,
        ..Message::default()
    };
    rejection.set_msg_type(MessageType::MsgAppendResponse);
    (rejection.reject, rejection.reject_hint) = (true, last - 3);
    node.handle(RaftEvent::Message(Box::new(rejection)), now_ms);
    let mut appends = Vec::new();
    while let Some(action) = node.poll_action() {
        if let RaftAction::Send(messages) = action {
            appends.extend(
                messages
                    .into_iter()
                    .filter(|message| !message.entries.is_empty()),
            );
        }
    }
    assert!(!appends.is_empty());
    for append in appends {
        assert_eq!(append.entries[0].index, append.index + 1, "{append:?}");
    }
}
