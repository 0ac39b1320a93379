//! Tests with complete, truncated and modified checkpoints, wrong keys, and snapshot transfers.

use rand::SeedableRng;
use rand_chacha::ChaCha20Rng;

use super::*;
use crate::crypt::EncryptionKey;
use crate::membership::Member;
use crate::sim_disk::SimDisk;
use crate::snapshot::KeyValue;
use crate::txn::{Op, Txn, Value};

fn keys(id: u64, byte: u8) -> EncryptionKeys {
    EncryptionKeys::new(EncryptionKey::new(id, [byte; 32]), vec![])
}

fn checkpoint(objects: usize, size: usize) -> CheckpointData {
    let mut state = StateMachine::new();
    for number in 0..objects {
        let value = Value::with_revision_offset(vec![b'x'; size], 1);
        let expires_at_ms = (number % 3 == 0).then_some(number as i64);
        let key = format!("/key/{number}").into();
        state.commit(&Txn {
            compares: vec![],
            ops: vec![Op::Put {
                key,
                value,
                expires_at_ms,
            }],
        });
    }
    let applied = LogPosition { index: 42, term: 3 };
    let sessions = BTreeMap::from([(
        1,
        ClientSession {
            incarnation: 2,
            highest: u64::MAX,
            window: 5,
        },
    )]);
    let conf_state = ConfState {
        voters: vec![1, 2],
        ..ConfState::default()
    };
    let mut members = Membership::from_ids(&[1, 2]);
    members.set(
        2,
        Member {
            name: "two".into(),
            address: "host:2".into(),
        },
    );
    members.remove(3);
    CheckpointData {
        applied,
        conf_state,
        sessions,
        members,
        from_leader: false,
        snapshot: state.snapshot().clone(),
    }
}

fn written(objects: usize, size: usize) -> (SimDisk, CheckpointData) {
    let disk = SimDisk::new();
    let checkpoint = checkpoint(objects, size);
    write(
        &disk,
        &keys(1, 1),
        &mut ChaCha20Rng::seed_from_u64(1),
        checkpoint.clone(),
    )
    .unwrap();
    (disk, checkpoint)
}

fn load(disk: &SimDisk, keys: &EncryptionKeys) -> Result<CheckpointData, CheckpointError> {
    read(&mut *disk.open(&name(42)).unwrap(), keys).map(|(_, checkpoint)| checkpoint)
}

#[test]
fn write_read_round_trip() {
    for (objects, size) in [(0, 0), (1, 10), (1000, 1000), (2, CHUNK_BYTES * 2)] {
        let (disk, checkpoint) = written(objects, size);
        let found = load(&disk, &keys(1, 1)).unwrap();
        assert_eq!(
            (found.applied, &found.conf_state),
            (checkpoint.applied, &checkpoint.conf_state)
        );
        assert_eq!(
            (&found.sessions, &found.members),
            (&checkpoint.sessions, &checkpoint.members)
        );
        assert!(found.snapshot.objects == checkpoint.snapshot.objects);
        assert_eq!(found.snapshot.revision(), checkpoint.snapshot.revision());
        assert_eq!(
            found.snapshot.data_bytes(),
            checkpoint.snapshot.data_bytes()
        );
        assert_eq!(
            found.into_state().next_expiry_ms(),
            (objects > 0).then_some(0)
        );
    }
}

#[test]
fn detects_every_flipped_bit_and_truncation() {
    let (disk, _) = written(3, 10);
    let bits = disk.content(&name(42)).unwrap().len() as u64 * 8;
    for bit in 0..bits {
        disk.flip_bit(&name(42), bit);
        assert!(load(&disk, &keys(1, 1)).is_err(), "bit {bit}");
        disk.flip_bit(&name(42), bit);
    }
    for len in (0..bits / 8).rev() {
        disk.truncate(&name(42), len).unwrap();
        assert!(load(&disk, &keys(1, 1)).is_err(), "cut at {len}");
    }
}

#[test]
fn reports_the_first_damage_of_a_file_with_several_runs() {
    let blocks = reader::RUN_BYTES / CHUNK_BYTES as u64 + 1;
    let (disk, _) = written(blocks as usize, CHUNK_BYTES);
    let file = disk.content(&name(42)).unwrap();
    let check = |content: &[u8], block, reason| {
        let found = read(
            &mut *disk_with(content).open(&name(42)).unwrap(),
            &keys(1, 1),
        )
        .unwrap_err();
        assert_eq!(found, CheckpointError::Damaged { block, reason });
    };
    // The last block has no object: length, checksum, two markers and the tag.
    let mut without_end = file[..file.len() - 8 - 2 - crate::crypt::TAG_LEN].to_vec();
    check(&without_end, blocks + 1, "file is truncated");
    without_end[CHUNK_BYTES / 2] ^= 1;
    check(&without_end, 1, "checksum mismatch");
    check(
        &[&file[..], &[0]].concat(),
        blocks + 1,
        "trailing data after the last block",
    );
}

fn disk_with(content: &[u8]) -> SimDisk {
    let disk = SimDisk::new();
    disk.create(&name(42), 0).unwrap().append(content).unwrap();
    disk
}

#[test]
fn distinguishes_wrong_and_missing_key() {
    let (disk, _) = written(3, 10);
    let wrong = load(&disk, &keys(1, 2)).unwrap_err();
    assert_eq!(
        wrong,
        CheckpointError::Crypt(CryptError::WrongKey { id: 1 })
    );
    let unknown = load(&disk, &keys(2, 1)).unwrap_err();
    assert_eq!(
        unknown,
        CheckpointError::Crypt(CryptError::UnknownKey { id: 1 })
    );
    let rotated = EncryptionKeys::new(
        EncryptionKey::new(2, [2; 32]),
        vec![EncryptionKey::new(1, [1; 32])],
    );
    assert!(load(&disk, &rotated).is_ok());
}

/// Sends a snapshot to a member with another key. `change` can modify or drop each chunk.
fn transfer(
    checkpoint: CheckpointData,
    current: &Snapshot,
    disk: &SimDisk,
    change: impl Fn(usize, Vec<u8>) -> Option<Vec<u8>>,
) -> Result<ReceivedSnapshot, CheckpointError> {
    let rng = ChaCha20Rng::seed_from_u64(2);
    let mut receiver = SnapshotReceiver::new(
        std::sync::Arc::new(disk.clone()),
        keys(2, 2),
        rng,
        current.clone(),
        VERSION,
    )?;
    let mut chunks = ChunkEncoder::new(checkpoint);
    let mut number = 0;
    while let Some(chunk) = chunks.next_chunk(Vec::new()) {
        if let Some(chunk) = change(number, chunk) {
            receiver.push(&chunk.into())?;
        }
        number += 1;
    }
    receiver.finish()
}

#[test]
fn transferred_snapshot_is_equal() {
    for (objects, size) in [(0, 0), (1000, 1000)] {
        let disk = SimDisk::new();
        let checkpoint = checkpoint(objects, size);
        let received = transfer(
            checkpoint.clone(),
            &Snapshot::default(),
            &disk,
            |_, chunk| Some(chunk),
        )
        .unwrap();
        assert!(
            received.checkpoint.snapshot.objects == checkpoint.snapshot.objects
                && received.checkpoint.from_leader
        );
        assert_eq!(
            (&received.checkpoint.members, received.checkpoint.applied),
            (&checkpoint.members, checkpoint.applied)
        );
        disk.rename(&received.file, &name(42)).unwrap();
        assert!(load(&disk, &keys(2, 2)).unwrap().from_leader);
    }
}

#[test]
fn received_snapshot_shares_memory_with_current_state() {
    let checkpoint = checkpoint(1000, 1000);
    let mut current = checkpoint.snapshot.clone();
    let (changed, _) = current
        .objects
        .iter()
        .nth(500)
        .map(|(key, entry)| (key.clone(), entry.clone()))
        .unwrap();
    current.put(
        changed.clone(),
        KeyValue::new("other".into(), 1, 1, None, None),
    );
    let received = transfer(checkpoint.clone(), &current, &SimDisk::new(), |_, chunk| {
        Some(chunk)
    })
    .unwrap();
    for (key, entry) in &received.checkpoint.snapshot.objects {
        let before = current.get(key).unwrap();
        assert_eq!(entry, checkpoint.snapshot.get(key).unwrap());
        assert_eq!(
            entry.stored().address() == before.stored().address(),
            *key != changed
        );
    }
}

#[test]
fn rejects_incomplete_or_modified_snapshot() {
    let checkpoint = checkpoint(1000, 1000);
    for broken in 0..4 {
        let disk = SimDisk::new();
        let without = transfer(
            checkpoint.clone(),
            &Snapshot::default(),
            &disk,
            |number, chunk| (number != broken).then_some(chunk),
        );
        assert!(without.is_err(), "without chunk {broken}");
        let changed = transfer(
            checkpoint.clone(),
            &Snapshot::default(),
            &disk,
            |number, mut chunk| {
                let at = chunk.len() / 2;
                chunk[at] ^= u8::from(number == broken);
                Some(chunk)
            },
        );
        assert!(broken == 0 || changed.is_err(), "chunk {broken} changed");
        assert!(
            disk.list()
                .unwrap()
                .iter()
                .all(|name| broken == 0 || !name.starts_with("received"))
        );
    }
}
