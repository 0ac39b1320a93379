//! Power failures, torn writes, flipped bits, full disks and failed syncs, at every point of a
//! scripted workload.

use std::collections::BTreeMap;
use std::sync::Arc;

use rand::{Rng, SeedableRng};
use rand_chacha::ChaCha20Rng;
use store_core::crypt::{EncryptionKey, EncryptionKeys};
use store_core::disk::Disk;
use store_core::executor::Sequential;
use store_core::membership::Member;
use store_core::raft_node::{RaftEvent, RaftSettings};
use store_core::recovery::{self, Bootstrap};
use store_core::replica::{
    Replica, ReplicaFailure, ReplicaOpenError, ReplicaOutput, ReplicaSettings,
};
use store_core::{Op, Txn, TxnOutcome, Value, force_new_cluster, manifest};

use crate::sim_disk::{DiskFaults, SimDisk};

const WRITES: u64 = 60;

fn keys(byte: u8) -> EncryptionKeys {
    EncryptionKeys::new(EncryptionKey::new(u64::from(byte), [byte; 32]), vec![])
}

fn settings(incarnation: u64) -> ReplicaSettings {
    let mut node = RaftSettings::new(1);
    node.checkpoint_log_bytes = 2000;
    let start = Bootstrap::NewCluster(Member::default());
    ReplicaSettings {
        node,
        start,
        segment_bytes: 1 << 17,
        incarnation,
        seed: [incarnation as u8; 32],
    }
}

fn open(disk: &SimDisk, boot: u64) -> Result<Replica, ReplicaOpenError> {
    Replica::open(Arc::new(disk.clone()), keys(1), &settings(boot), 0).map(|(replica, _)| replica)
}

fn value(write: u64) -> String {
    format!("{write}:{}", "x".repeat((write % 7) as usize * 40))
}

/// Writes values in batches of three and runs background jobs immediately. Adds the acknowledged
/// writes to `acknowledged`.
fn write_values(
    replica: &mut Replica,
    acknowledged: &mut BTreeMap<String, u64>,
    from: u64,
) -> Result<(), ReplicaFailure> {
    for batch in (from..from + WRITES).step_by(3) {
        let txns = (batch..batch + 3)
            .map(|write| (write, Txn::put(format!("k{}", write % 10), value(write))));
        replica.commit(txns.collect(), 0)?;
        run_outputs(replica, acknowledged)?;
    }
    Ok(())
}

fn run_outputs(
    replica: &mut Replica,
    acknowledged: &mut BTreeMap<String, u64>,
) -> Result<(), ReplicaFailure> {
    loop {
        let outputs = replica.take_outputs();
        if outputs.is_empty() {
            return Ok(());
        }
        for output in outputs {
            match output {
                ReplicaOutput::Publish(batch) => {
                    for (write, outcome) in batch.outcomes {
                        assert!(matches!(outcome, TxnOutcome::Committed { .. }));
                        acknowledged.insert(format!("k{}", write % 10), write);
                    }
                }
                ReplicaOutput::Job(job) => {
                    if let Some(event) = job.run().event {
                        replica.handle(event, 0)?;
                    }
                }
                other => panic!("{other:?}"),
            }
        }
    }
}

/// Checks that each key has the acknowledged value or a later one, and that batches are complete.
fn check(replica: &Replica, acknowledged: &BTreeMap<String, u64>, context: &str) {
    let snapshot = replica.snapshot();
    for (key, write) in acknowledged {
        let found = snapshot
            .get(key.as_bytes())
            .unwrap_or_else(|| panic!("{context}: {key} is lost"));
        let text = String::from_utf8(found.value().to_vec()).unwrap();
        let number: u64 = text.split(':').next().unwrap().parse().unwrap();
        assert_eq!(text, value(number), "{context}: {key}");
        assert!(
            number >= *write,
            "{context}: {key} has write {number}, but {write} was acknowledged"
        );
    }
    assert_eq!((snapshot.revision() - 1) % 3, 0, "{context}: half a batch");
    let sum = snapshot
        .prefix(b"")
        .map(|(key, entry)| store_core::hash::entry(key, entry.mod_revision, &entry.value()));
    assert_eq!(
        sum.fold(0, u64::wrapping_add),
        snapshot.hash(),
        "{context}: state hash"
    );
}

#[test]
fn power_failure_loses_no_acknowledged_write() {
    let disk = SimDisk::new();
    let mut acknowledged = BTreeMap::new();
    write_values(&mut open(&disk, 1).unwrap(), &mut acknowledged, 0).unwrap();
    let operations = disk.operations();
    let names = disk.list().unwrap();
    assert!(
        names
            .iter()
            .any(|name| name > &"checkpoint-0000000000000001".to_owned()),
        "{names:?}"
    );
    for cut_at in 0..=operations {
        for seed in 0..4 {
            power_cut(cut_at, seed);
        }
    }
}

/// Simulates a power failure at one operation and another one during recovery, then continues
/// writing.
fn power_cut(cut_at: u64, seed: u64) {
    let context = format!("cut at {cut_at}, seed {seed}");
    let mut rng = ChaCha20Rng::seed_from_u64(seed);
    let disk = SimDisk::new();
    let mut acknowledged = BTreeMap::new();
    disk.set_faults(DiskFaults {
        cut_at: Some(cut_at),
        ..DiskFaults::default()
    });
    if let Ok(mut replica) = open(&disk, 1) {
        // The power failure can end it at any point.
        let _ = write_values(&mut replica, &mut acknowledged, 0);
    }
    disk.power_cut(&mut rng);
    let second_cut = disk.operations() + rng.random_range(0..20);
    disk.set_faults(DiskFaults {
        cut_at: Some(second_cut),
        ..DiskFaults::default()
    });
    if let Ok(mut replica) = open(&disk, 2) {
        check(&replica, &acknowledged, &context);
        let _ = write_values(&mut replica, &mut acknowledged, 1000);
    }
    disk.power_cut(&mut rng);
    let mut replica = open(&disk, 3).unwrap_or_else(|error| panic!("{context}: {error}"));
    check(&replica, &acknowledged, &context);
    write_values(&mut replica, &mut acknowledged, 2000).unwrap();
    check(&replica, &acknowledged, &context);
    let hash = replica.snapshot().hash();
    drop(replica);
    assert_eq!(
        open(&disk, 4).unwrap().snapshot().hash(),
        hash,
        "{context}: replay equals live"
    );
}

#[test]
fn failed_sync_stops_replica_without_acknowledgement() {
    let mut acknowledged = BTreeMap::new();
    for fail_sync_from in 10..60 {
        let disk = SimDisk::new();
        disk.set_faults(DiskFaults {
            fail_sync_from: Some(fail_sync_from),
            ..DiskFaults::default()
        });
        let mut replica = match open(&disk, 1) {
            Ok(replica) => replica,
            Err(_) => continue,
        };
        acknowledged.clear();
        let stopped = write_values(&mut replica, &mut acknowledged, 0);
        assert!(
            matches!(stopped, Err(ReplicaFailure::Log(_))),
            "{stopped:?}"
        );
        disk.power_cut(&mut ChaCha20Rng::seed_from_u64(fail_sync_from));
        check(
            &open(&disk, 2).unwrap(),
            &acknowledged,
            &format!("sync fails from {fail_sync_from}"),
        );
    }
}

#[test]
fn full_disk_rejects_writes_but_allows_reads() {
    let disk = SimDisk::new();
    let mut replica = open(&disk, 1).unwrap();
    let due = Op::Put {
        key: "due".into(),
        value: Value::plain("x"),
        expires_at_ms: Some(1000),
    };
    replica
        .commit(
            vec![
                (1, Txn::put("a", "1")),
                (
                    1,
                    Txn {
                        compares: vec![],
                        ops: vec![due],
                    },
                ),
            ],
            0,
        )
        .unwrap();
    replica.take_outputs();
    disk.set_faults(DiskFaults {
        capacity: Some(300 << 10),
        ..DiskFaults::default()
    });
    let mut rejected = 0;
    for request_id in 2..40 {
        replica
            .commit(
                vec![(
                    request_id,
                    Txn::put(format!("k{request_id}"), vec![0; 20 << 10]),
                )],
                0,
            )
            .unwrap();
        for output in replica.take_outputs() {
            match output {
                ReplicaOutput::DiskFull(request_ids) => rejected += request_ids.len(),
                ReplicaOutput::Job(job) => {
                    drop(job.run().event.map(|event| replica.handle(event, 0)))
                }
                _ => {}
            }
        }
    }
    assert!(rejected > 0);
    replica.handle(RaftEvent::Tick, 1_000_000).unwrap();
    assert!(
        replica.snapshot().get(b"due").is_some(),
        "expired keys cannot be deleted on a full disk"
    );
    assert_eq!(&replica.snapshot().get(b"a").unwrap().value()[..], b"1");
    disk.set_faults(DiskFaults::default());
    replica.commit(vec![(99, Txn::put("b", "2"))], 0).unwrap();
    replica.handle(RaftEvent::Tick, 2_000_000).unwrap();
    assert!(replica.snapshot().get(b"due").is_none());
    assert!(replica.snapshot().get(b"b").is_some());
    let hash = replica.snapshot().hash();
    assert_eq!(open(&disk, 2).unwrap().snapshot().hash(), hash);
}

#[test]
fn flipped_bit_in_log_is_detected() {
    let build = || {
        let disk = SimDisk::new();
        let mut replica = open(&disk, 1).unwrap();
        let mut states = vec![(replica.snapshot().revision(), replica.snapshot().hash())];
        for request_id in 0..4 {
            replica
                .commit(
                    vec![(request_id, Txn::put(format!("k{request_id}"), "value"))],
                    0,
                )
                .unwrap();
            states.push((replica.snapshot().revision(), replica.snapshot().hash()));
        }
        (disk, states)
    };
    let (disk, states) = build();
    let log = disk
        .list()
        .unwrap()
        .into_iter()
        .find(|name| name.starts_with("log-"))
        .unwrap();
    let mut rejected = 0;
    let mut truncated = 0;
    let used = disk
        .content(&log)
        .unwrap()
        .iter()
        .rposition(|byte| *byte != 0)
        .unwrap()
        + 1;
    for bit in (0..used as u64 * 8).step_by(5) {
        let (disk, _) = build();
        assert!(disk.flip_bit(&log, bit));
        match open(&disk, 2) {
            Err(error) => {
                rejected += 1;
                assert!(error.to_string().contains(&log), "{error}");
            }
            Ok(replica) => {
                let found = (replica.snapshot().revision(), replica.snapshot().hash());
                assert!(states.contains(&found), "bit {bit}");
                truncated += usize::from(found != states[4]);
            }
        }
    }
    assert!(
        rejected > truncated && truncated > 0,
        "{rejected} rejected, {truncated} truncated"
    );
}

#[test]
fn damaged_checkpoint_falls_back_to_previous_one() {
    let disk = SimDisk::new();
    let mut replica = open(&disk, 1).unwrap();
    let mut acknowledged = BTreeMap::new();
    write_values(&mut replica, &mut acknowledged, 0).unwrap();
    let hash = replica.snapshot().hash();
    // Write a checkpoint, but do not delete the previous one yet.
    replica.handle(RaftEvent::TriggerCheckpoint, 0).unwrap();
    for output in replica.take_outputs() {
        if let ReplicaOutput::Job(job) = output {
            job.run();
        }
    }
    drop(replica);
    let checkpoints: Vec<_> = disk
        .list()
        .unwrap()
        .into_iter()
        .filter(|name| name.starts_with("checkpoint"))
        .collect();
    assert_eq!(checkpoints.len(), 2);
    disk.flip_bit(&checkpoints[1], 1000);
    let mut replica = open(&disk, 2).unwrap();
    assert_eq!(replica.snapshot().hash(), hash);
    run_outputs(&mut replica, &mut acknowledged).unwrap();
    drop(replica);
    assert_eq!(open(&disk, 3).unwrap().snapshot().hash(), hash);
    let left: Vec<_> = disk
        .list()
        .unwrap()
        .into_iter()
        .filter(|name| name.starts_with("checkpoint"))
        .collect();
    assert_eq!(left.len(), 1, "{left:?}");
    disk.flip_bit(&left[0], 1000);
    let error = open(&disk, 4)
        .err()
        .expect("no valid checkpoint is left")
        .to_string();
    assert!(
        error.contains(&left[0]) && error.contains("backup"),
        "{error}"
    );
}

#[test]
fn keys_are_verified_and_rotated() {
    let disk = SimDisk::new();
    let mut acknowledged = BTreeMap::new();
    write_values(&mut open(&disk, 1).unwrap(), &mut acknowledged, 0).unwrap();
    let open_with = |keys: EncryptionKeys, boot| {
        Replica::open(Arc::new(disk.clone()), keys, &settings(boot), 0)
    };
    let wrong = EncryptionKeys::new(EncryptionKey::new(1, [9; 32]), vec![]);
    let error = open_with(wrong, 2).err().unwrap().to_string();
    assert!(error.contains("wrong encryption key 1"), "{error}");
    let error = open_with(keys(2), 2).err().unwrap().to_string();
    assert!(error.contains("encryption key 1 is missing"), "{error}");
    let rotating = EncryptionKeys::new(
        EncryptionKey::new(2, [2; 32]),
        vec![EncryptionKey::new(1, [1; 32])],
    );
    let (mut replica, _) = open_with(rotating, 2).unwrap();
    run_outputs(&mut replica, &mut acknowledged).unwrap();
    let hash = replica.snapshot().hash();
    drop(replica);
    let (replica, _) = open_with(keys(2), 3).expect("the retired key is no longer needed");
    assert_eq!(replica.snapshot().hash(), hash);
}

#[test]
fn files_contain_no_plaintext() {
    let disk = SimDisk::new();
    let mut replica = open(&disk, 1).unwrap();
    replica
        .commit(vec![(1, Txn::put("the-secret-key", "the-secret-value"))], 0)
        .unwrap();
    replica.handle(RaftEvent::TriggerCheckpoint, 0).unwrap();
    run_outputs(&mut replica, &mut BTreeMap::new()).unwrap();
    for name in disk.list().unwrap() {
        let content = disk.content(&name).unwrap();
        assert!(
            !content.windows(6).any(|window| window == b"secret"),
            "{name}"
        );
    }
}

#[test]
fn missing_file_is_an_error() {
    let build = || {
        let disk = SimDisk::new();
        for boot in 1..4 {
            let mut replica = open(&disk, boot).unwrap();
            replica.commit(vec![(1, Txn::put("a", "1"))], 0).unwrap();
        }
        disk
    };
    let files = build().list().unwrap();
    assert_eq!(files.len(), 5, "{files:?}");
    for (missing, message) in [
        (0, "no checkpoint"),
        (1, "is missing"),
        (2, "is missing"),
        (3, "is missing"),
    ] {
        let disk = build();
        disk.remove(&files[missing]).unwrap();
        let error = open(&disk, 9).err().expect("refused").to_string();
        assert!(error.contains(message), "{}: {error}", files[missing]);
    }
}

/// Disk whose log has two segments with acknowledged writes after the checkpoint.
fn disk_with_two_segments() -> SimDisk {
    let disk = SimDisk::new();
    let mut replica = open(&disk, 1).unwrap();
    for request_id in 0..3 {
        replica
            .commit(
                vec![(
                    request_id,
                    Txn::put(format!("k{request_id}"), vec![1; 50_000]),
                )],
                0,
            )
            .unwrap();
    }
    disk
}

fn newest_segment(disk: &SimDisk) -> String {
    disk.list()
        .unwrap()
        .into_iter()
        .rfind(|name| name.starts_with("log-"))
        .unwrap()
}

fn replace_file(disk: &SimDisk, name: &str, content: &[u8]) {
    disk.remove(name).unwrap();
    let mut file = disk.create(name, 0).unwrap();
    file.append(content).unwrap();
    file.sync().unwrap();
}

#[test]
fn lost_end_of_log_is_detected_and_can_be_accepted() {
    let full = disk_with_two_segments();
    let newest = newest_segment(&full);
    let len = full.content(&newest).unwrap().len() as u64;
    // Also after a restart that closed the segment.
    for restarts in 0..2 {
        for left in [
            None,
            Some(0),
            Some(64),
            Some(4096),
            Some(60_000),
            Some(len - 1),
        ] {
            let disk = disk_with_two_segments();
            if restarts > 0 {
                recovery::recover(
                    &disk,
                    &keys(1),
                    1,
                    &settings(2).start,
                    &mut rand::rng(),
                    &Sequential,
                )
                .unwrap();
                open(&disk, 2).unwrap();
            }
            let used = disk.content(&newest).unwrap().len() as u64;
            match left {
                None => disk.remove(&newest).unwrap(),
                Some(left) if left >= used => continue,
                Some(left) => disk.truncate(&newest, left).unwrap(),
            }
            let before = disk.operations();
            for _ in 0..2 {
                let error = open(&disk, 3)
                    .err()
                    .unwrap_or_else(|| panic!("{left:?} bytes left"))
                    .to_string();
                assert!(
                    error.contains(&newest) && error.contains("restore a backup"),
                    "{error}"
                );
            }
            if restarts == 0 {
                let salvaged = recovery::salvage(&disk, &keys(1)).unwrap();
                let state = force_new_cluster::replay(salvaged).unwrap();
                assert!(state.snapshot.get(b"k0").is_some(), "{left:?} bytes left");
            }
            assert_eq!(disk.operations(), before, "a refused start changes nothing");
        }
    }
}

#[test]
fn data_with_missing_or_outdated_manifest_can_be_opened() {
    let disk = disk_with_two_segments();
    let outdated = disk.content(manifest::NAME).unwrap();
    disk.remove(manifest::NAME).unwrap();
    let hash = open(&disk, 2).unwrap().snapshot().hash();
    let mut acknowledged = BTreeMap::new();
    write_values(&mut open(&disk, 3).unwrap(), &mut acknowledged, 0).unwrap();
    // The manifest does not list the newest segments.
    replace_file(&disk, manifest::NAME, &outdated);
    let replica = open(&disk, 4).unwrap();
    assert_ne!(replica.snapshot().hash(), hash);
    for (key, write) in acknowledged {
        assert_eq!(
            replica.snapshot().get(key.as_bytes()).unwrap().value(),
            value(write)
        );
    }
}

#[test]
fn empty_store_with_manifest_is_not_a_new_cluster() {
    let disk = disk_with_two_segments();
    for name in disk
        .list()
        .unwrap()
        .iter()
        .filter(|name| *name != manifest::NAME)
    {
        disk.remove(name).unwrap();
    }
    let error = open(&disk, 2).err().expect("refused").to_string();
    assert!(error.contains("no checkpoint"), "{error}");
}

#[test]
fn restart_publishes_only_the_events_at_the_end_of_the_log() {
    let disk = SimDisk::new();
    let mut settings = settings(1);
    (
        settings.node.checkpoint_log_bytes,
        settings.node.replay_event_bytes,
    ) = (u64::MAX, 2000);
    let open = || {
        Replica::open(Arc::new(disk.clone()), keys(1), &settings, 0)
            .unwrap()
            .0
    };
    let mut acknowledged = BTreeMap::new();
    write_values(&mut open(), &mut acknowledged, 0).unwrap();
    let mut replica = open();
    check(&replica, &acknowledged, "after the restart");
    let mut revisions = Vec::new();
    for output in replica.take_outputs() {
        if let ReplicaOutput::Publish(batch) = output {
            revisions.extend(batch.events.iter().map(|event| event.revision));
        }
    }
    assert!(
        (9..WRITES as usize / 3).contains(&revisions.len()),
        "{revisions:?}"
    );
    assert!(
        revisions.iter().copied().eq(revisions[0]..=WRITES + 1),
        "{revisions:?}"
    );
}
