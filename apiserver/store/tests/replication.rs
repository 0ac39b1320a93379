//! Tests with three stores in real directories, connected with mutual TLS on loopback: joining,
//! followers, restarts, catching up.

mod network;
mod slow_disk;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use network::{Authority, Member, TestCluster};
use parking_lot::Mutex;
use preconditions::timeouts::default_timeout;
use preconditions::wait::until;
use store::{InitialCluster, KvEvent, MembershipError, Observer, Role, Snapshot, Txn, TxnOutcome};

async fn put(store: &store::Store, key: &str, value: &str) -> u64 {
    match store
        .commit(Txn::put(key.to_owned(), value.to_owned()))
        .await
    {
        Ok(TxnOutcome::Committed { revisions }) => revisions[0],
        other => panic!("{key}: {other:?}"),
    }
}

#[derive(Clone, Default)]
struct RecordingObserver(Arc<Mutex<Vec<String>>>);

impl Observer for RecordingObserver {
    fn on_apply(&self, events: &[Arc<KvEvent>], _: &Arc<Snapshot>) {
        self.0
            .lock()
            .extend(events.iter().map(|event| event.revision.to_string()));
    }

    fn reset(&self, snapshot: &Arc<Snapshot>) {
        self.0
            .lock()
            .push(format!("replaced {}", snapshot.revision()));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn all_members_accept_writes_and_reads() {
    let cluster = TestCluster::start().await;
    for writer in 1..=3 {
        let revision = put(cluster.store(writer), "k", &writer.to_string()).await;
        assert_eq!(
            cluster.store(writer).snapshot().revision(),
            revision,
            "a member reads its own writes"
        );
        for reader in 1..=3 {
            let snapshot = cluster.store(reader).linearizable_snapshot().await.unwrap();
            assert_eq!(
                &snapshot.get(b"k").unwrap().value()[..],
                writer.to_string().as_bytes()
            );
        }
    }
    until("the members report the same cluster state", async || {
        have_consistent_status(&cluster).await
    })
    .await;
}

/// Returns whether all members report the same leader and the progress of all members. On a busy
/// machine a response can be late, or an election can happen between the requests.
async fn have_consistent_status(cluster: &TestCluster) -> bool {
    let mut leaders = BTreeSet::new();
    for member in cluster.members.values() {
        let members = member.store.members().await;
        assert_eq!(
            members.iter().map(|member| member.id).collect::<Vec<_>>(),
            [1, 2, 3]
        );
        for status in &members {
            assert_eq!(status.address, cluster.addresses[status.id as usize - 1]);
            if status.applied.is_none() || status.match_index.is_none() {
                return false;
            }
        }
        leaders.insert(
            members
                .iter()
                .find(|member| member.is_leader)
                .map(|leader| leader.id),
        );
    }
    leaders.len() == 1 && !leaders.contains(&None)
}

#[tokio::test(flavor = "multi_thread")]
async fn closing_leader_transfers_leadership() {
    let mut cluster = TestCluster::start().await;
    for round in 0..3 {
        let leader = cluster.leader().await;
        let other = leader % 3 + 1;
        let mut leadership = cluster.store(other).leadership();
        cluster.members.remove(&leader).unwrap().stop().await;
        let next = leadership
            .wait_for(|now| now.leader.is_some_and(|id| id != leader))
            .await
            .unwrap()
            .leader;
        assert!(next.is_some());
        put(cluster.store(other), "k", &round.to_string()).await;
        cluster.open(leader, cluster.join_options(leader)).await;
        let snapshot = cluster.store(leader).linearizable_snapshot().await.unwrap();
        assert_eq!(
            &snapshot.get(b"k").unwrap().value()[..],
            round.to_string().as_bytes()
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn lagging_member_gets_snapshot_and_resets_observers() {
    let mut cluster = TestCluster::start().await;
    let leader = cluster.leader().await;
    let lagging = leader % 3 + 1;
    cluster.members.remove(&lagging).unwrap().stop().await;
    let value = "x".repeat(1 << 20);
    let mut last = 0;
    for number in 0..24 {
        last = put(cluster.store(leader), &format!("k{number}"), &value).await;
    }
    cluster.open(lagging, cluster.join_options(lagging)).await;
    let seen = RecordingObserver::default();
    let begin = cluster
        .store(lagging)
        .observe(Box::new(seen.clone()))
        .revision();
    cluster
        .store(lagging)
        .wait_for_revision(last, default_timeout())
        .await
        .unwrap();
    let seen = seen.0.lock().clone();
    if begin < last {
        assert!(seen[0].starts_with("replaced "), "{seen:?}");
    }
    assert!(
        cluster.store(lagging).events_since(2).is_err(),
        "older events are compacted"
    );
    put(cluster.store(lagging), "k", "v").await;
    let hash = cluster
        .store(leader)
        .linearizable_snapshot()
        .await
        .unwrap()
        .hash();
    assert_eq!(
        cluster
            .store(lagging)
            .linearizable_snapshot()
            .await
            .unwrap()
            .hash(),
        hash
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn removed_member_is_rejected_and_can_be_replaced() {
    let mut cluster = TestCluster::start().await;
    let removed_id = cluster.leader().await;
    assert_eq!(
        cluster
            .store(removed_id % 3 + 1)
            .remove_member(removed_id)
            .await,
        Ok(())
    );
    let removed = cluster.members.remove(&removed_id).unwrap();
    let mut closed = removed.store.leadership();
    while closed.changed().await.is_ok() {}
    removed.stop().await;
    let rest = removed_id % 3 + 1;
    assert_eq!(
        cluster.store(rest).promote_member(removed_id).await,
        Err(MembershipError::Removed { id: removed_id })
    );
    assert_eq!(
        cluster.store(rest).remove_member(77).await,
        Err(MembershipError::NoSuchMember { id: 77 })
    );

    // Restart it with its old data. It learns that it was removed, and stops.
    cluster
        .open(removed_id, cluster.join_options(removed_id))
        .await;
    let mut closed = cluster.store(removed_id).leadership();
    while closed.changed().await.is_ok() {}
    cluster.members.remove(&removed_id).unwrap().stop().await;

    cluster.join(4).await;
    put(cluster.store(4), "k", "v").await;
    let members = cluster.store(rest).members().await;
    assert!(
        members
            .iter()
            .all(|member| member.id != removed_id && member.role == Role::Voter),
        "{members:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn member_with_certificate_of_other_ca_cannot_join() {
    let mut cluster = TestCluster::start().await;
    let added = cluster
        .store(1)
        .add_member("other-ca", cluster.addresses[3].clone())
        .await;
    assert_eq!(added, Ok(4));
    let other_ca = Authority::new();
    let start = cluster.join_options(4);
    let member = Member::start(
        &other_ca,
        4,
        cluster.dir(4),
        cluster.addresses[3].clone(),
        start,
        None,
    )
    .await;
    assert!(
        member.store.linearizable_snapshot().await.is_err(),
        "it cannot join"
    );
    let members = cluster.store(1).members().await;
    assert!(
        members
            .iter()
            .any(|member| member.id == 4 && member.role == Role::Learner),
        "{members:?}"
    );
    member.stop().await;
    put(cluster.store(2), "k", "v").await;
    drop(cluster.members.remove(&1));
}

#[tokio::test(flavor = "multi_thread")]
async fn changed_member_name_is_published() {
    let mut cluster = TestCluster::start().await;
    cluster.members.remove(&2).unwrap().stop().await;
    let address = cluster.addresses[1].clone();
    cluster
        .open(
            2,
            InitialCluster::Join {
                name: "renamed".into(),
                address,
            },
        )
        .await;
    let is_renamed = async || {
        cluster
            .store(1)
            .members()
            .await
            .iter()
            .any(|member| member.name == "renamed")
    };
    until("the member has its new name", is_renamed).await;
}

/// Slows down the disk of the leader until it transfers leadership, and returns its id. On a busy
/// machine, the followers may elect a new leader first; then this is tried with the new one.
async fn force_leader_transfer(cluster: &TestCluster) -> u64 {
    for _ in 0..5 {
        let leader = cluster.leader().await;
        let other = leader % 3 + 1;
        put(cluster.store(other), "quick", "v").await;
        let before = cluster.store(leader).leadership().borrow().leader_transfers;
        cluster.delays[&leader].store(190, Ordering::Relaxed);
        let began = Instant::now();
        // Keep the slow disk busy until there is another leader.
        while cluster
            .store(other)
            .leadership()
            .borrow()
            .leader
            .is_none_or(|now| now == leader)
        {
            put(cluster.store(other), "slow", "v").await;
            assert!(
                began.elapsed() < default_timeout(),
                "writes wait for the slow disk"
            );
        }
        let mut leadership = cluster.store(leader).leadership();
        let status = leadership
            .wait_for(|now| now.leader.is_some_and(|now| now != leader))
            .await;
        if status.unwrap().leader_transfers > before {
            return leader;
        }
        cluster.delays[&leader].store(0, Ordering::Relaxed);
    }
    panic!("no leader transferred leadership: each was replaced by an election");
}

#[tokio::test(flavor = "multi_thread")]
async fn leader_with_slow_disk_transfers_leadership() {
    let cluster = TestCluster::start().await;
    let mut leader = force_leader_transfer(&cluster).await;
    for round in 1.. {
        let other = leader % 3 + 1;
        for number in 0..20 {
            put(cluster.store(other), &format!("after-{number}"), "v").await;
        }
        if cluster.store(other).leadership().borrow().leader != Some(leader) {
            break;
        }
        // On a busy machine an election can make it leader again, but not every time.
        assert!(
            round < 5,
            "the member with the slow disk becomes leader again"
        );
        cluster.delays[&leader].store(0, Ordering::Relaxed);
        leader = force_leader_transfer(&cluster).await;
    }
    let other = leader % 3 + 1;
    cluster.delays[&leader].store(0, Ordering::Relaxed);
    let hash = cluster
        .store(other)
        .linearizable_snapshot()
        .await
        .unwrap()
        .hash();
    assert_eq!(
        cluster
            .store(leader)
            .linearizable_snapshot()
            .await
            .unwrap()
            .hash(),
        hash,
        "it still catches up"
    );
}
