//! Tests of packing: it saves memory, does little work, and changes nothing else.

use std::collections::BTreeMap;

use proptest::prelude::*;
use rand::{Rng, RngCore, SeedableRng};
use rand_chacha::ChaCha20Rng;

use super::*;
use crate::checkpoint::{self, CheckpointData};
use crate::crypt::{EncryptionKey, EncryptionKeys};
use crate::disk::Disk;
use crate::history::{EventHistory, HistoryLimits};
use crate::sim_disk::SimDisk;
use crate::state::StateMachine;
use crate::txn::{Op, Txn, Value};

/// Returns a document of about 5 KB, like a pod: 100 fields of its template, and 10 random ones of
/// its own.
fn replica(template: u64, number: u64) -> String {
    let mut shared = ChaCha20Rng::seed_from_u64(template);
    let mut own = ChaCha20Rng::seed_from_u64(!number);
    let field = |at: u32| {
        let rng = if at.is_multiple_of(11) {
            &mut own
        } else {
            &mut shared
        };
        format!(
            "\"spec-field-{at}\":{{\"value\":\"{:016x}\"}},",
            rng.next_u64()
        )
    };
    (0..110).map(field).collect()
}

/// Returns a state that is just large enough to be packed.
fn large_state() -> StateMachine {
    let mut state = StateMachine::new();
    state.live.data_bytes = MIN_STORE_BYTES;
    state
}

fn put_replicas(state: &mut StateMachine, template: u64, count: u64) {
    for number in 0..count {
        state.commit(&Txn::put(
            format!("/{template:03}/{number:04}"),
            replica(template, number),
        ));
    }
}

fn pack_all(state: &mut StateMachine) {
    while state.pack_values().is_some() {}
}

fn packed_count(snapshot: &Snapshot) -> usize {
    snapshot
        .objects
        .values()
        .filter(|entry| entry.stored().is_packed())
        .count()
}

/// Returns the memory of all values and their bases, with 64 bytes for the header of each.
fn memory(snapshot: &Snapshot) -> usize {
    let values = snapshot
        .objects
        .values()
        .flat_map(|entry| [entry.stored(), entry.stored().base()]);
    let sizes: BTreeMap<_, _> = values
        .map(|value| (value.address(), value.own_bytes() + 64))
        .collect();
    sizes.values().sum()
}

#[test]
fn replicas_need_a_sixth_of_their_size() {
    let mut state = large_state();
    (0..6).for_each(|template| put_replicas(&mut state, template, 100));
    let plain = state.snapshot().clone();
    pack_all(&mut state);
    let before = memory(&plain);
    let after = memory(state.snapshot());
    assert!(after * 6 < before, "{after} of {before} bytes");
    assert!(state.snapshot().objects == plain.objects);
    assert_eq!(
        (state.snapshot().hash(), state.snapshot().data_bytes()),
        (plain.hash(), plain.data_bytes())
    );
}

#[test]
fn small_or_idle_store_does_nothing() {
    let mut small = StateMachine::new();
    put_replicas(&mut small, 0, MIN_SWEEP_WRITES);
    assert_eq!(small.pack_values(), None);
    let mut idle = large_state();
    put_replicas(&mut idle, 0, MIN_SWEEP_WRITES / 2);
    assert_eq!(idle.pack_values(), None);
}

#[test]
fn steps_are_bounded_and_leave_recent_values() {
    let mut state = large_state();
    put_replicas(&mut state, 0, MIN_SWEEP_WRITES);
    assert_eq!(
        (state.pack_values(), packed_count(state.snapshot())),
        (Some(MIN_AGE), 0)
    );
    state.commit(&Txn::put("/000/0001", replica(0, 1000)));
    assert_eq!(state.pack_values(), Some(STEP_PAUSE));
    assert!((1..STEP_WORK / VALUE_WORK).contains(&packed_count(state.snapshot())));
    pack_all(&mut state);
    assert!(packed_count(state.snapshot()) > 480);
    assert!(
        !state
            .snapshot()
            .get(b"/000/0001")
            .unwrap()
            .stored()
            .is_packed()
    );
}

#[test]
fn random_values_get_one_attempt() {
    let mut state = large_state();
    let mut rng = ChaCha20Rng::seed_from_u64(1);
    let mut steps_after_writing = |prefix: &str| {
        for number in 0..MIN_SWEEP_WRITES {
            let mut value = vec![0; 300];
            rng.fill_bytes(&mut value);
            state.commit(&Txn::put(format!("/{prefix}/{number}"), value));
        }
        std::iter::from_fn(|| state.pack_values()).count()
    };
    assert_eq!(steps_after_writing("a"), steps_after_writing("b"));
    assert_eq!(packed_count(state.snapshot()), 0);
}

#[test]
fn memory_levels_off_under_churn() {
    let mut state = large_state();
    let mut rng = ChaCha20Rng::seed_from_u64(1);
    let templates: Vec<String> = (0..64).map(|number| replica(0, number)).collect();
    for round in 0..8 {
        for _ in 0..MIN_SWEEP_WRITES {
            let value = templates[rng.random_range(0..64)].clone();
            state.commit(&Txn::put(
                format!("/{:03}", rng.random_range(0..600)),
                value,
            ));
        }
        pack_all(&mut state);
        let plain: usize = state
            .snapshot()
            .objects
            .values()
            .map(KeyValue::value_len)
            .sum();
        assert!(
            memory(state.snapshot()) * 5 < plain,
            "round {round}: {} of {plain}",
            memory(state.snapshot())
        );
        assert!(
            state
                .snapshot()
                .objects
                .values()
                .all(|entry| !entry.stored().base().is_packed())
        );
    }
}

#[test]
fn history_does_not_keep_plain_copies() {
    let mut state = large_state();
    let mut history = EventHistory::new(1, HistoryLimits::default());
    for number in 0..MIN_SWEEP_WRITES {
        history.push(
            &state
                .commit(&Txn::put(format!("/{:03}", number / 2), replica(0, number)))
                .1,
            0,
        );
    }
    let plain: Vec<Bytes> = state
        .snapshot()
        .objects
        .values()
        .map(KeyValue::value)
        .collect();
    pack_all(&mut state);
    let freed = plain.iter().filter(|value| value.is_unique()).count();
    assert!(
        freed > 240 && freed == packed_count(state.snapshot()),
        "{freed}"
    );
}

#[test]
fn large_checkpoint_is_packed_while_it_is_read() {
    let mut state = StateMachine::new();
    let disk = SimDisk::new();
    let value = Bytes::from(replica(0, 0));
    for number in 0..2000 {
        state.commit(&Txn::put(format!("/{number:04}"), value.clone()));
    }
    let keys = EncryptionKeys::new(EncryptionKey::new(1, [1; 32]), vec![]);
    let data = CheckpointData {
        snapshot: state.snapshot().clone(),
        ..CheckpointData::default()
    };
    checkpoint::write(&disk, &keys, &mut ChaCha20Rng::seed_from_u64(1), data).unwrap();
    let (_, read) =
        checkpoint::read(&mut *disk.open(&checkpoint::name(0)).unwrap(), &keys).unwrap();
    assert!(
        packed_count(&read.snapshot) > 900,
        "{}",
        packed_count(&read.snapshot)
    );
    assert!(read.snapshot.objects == state.snapshot().objects);
    assert_eq!(read.snapshot.data_bytes(), state.snapshot().data_bytes());
    // Writing verifies the hash of what was unpacked.
    checkpoint::write(
        &SimDisk::new(),
        &keys,
        &mut ChaCha20Rng::seed_from_u64(1),
        read,
    )
    .unwrap();
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn packed_state_equals_plain_state(steps in prop::collection::vec((0..8_u8, 0..6_u8, 0..2_u64), 1..60)) {
        let mut packed = StateMachine::new();
        let mut plain = StateMachine::new();
        let mut history = EventHistory::new(1, HistoryLimits::default());
        let mut all_events = Vec::new();
        let mut snapshots = Vec::new();
        for (number, (action, key, template)) in (0..).zip(steps) {
            let key = Bytes::from(vec![key]);
            let op = match action {
                0 | 1 => {
                    Sweep { revision: u64::MAX, ..Sweep::default() }.advance(&mut packed.live, 0);
                    continue;
                }
                2 => Op::Delete { key },
                _ => {
                    let value = Value::with_revision_offset(replica(template, number)[..1000].to_owned(), 7);
                    Op::Put { key, value, expires_at_ms: None }
                }
            };
            let txn = Txn { compares: Vec::new(), ops: vec![op] };
            let (outcome, events) = plain.commit(&txn);
            let result = packed.commit(&txn);
            history.push(&result.1, 0);
            prop_assert_eq!(result, (outcome, events.clone()));
            all_events.extend(events);
            snapshots.push(plain.snapshot().clone());
        }
        let live = packed.snapshot();
        prop_assert_eq!(history.since(1).unwrap().events(live), all_events);
        for expected in snapshots {
            let found = history.since(expected.revision()).unwrap().rewind(live);
            prop_assert!(found.objects == expected.objects);
            prop_assert_eq!((found.hash(), found.data_bytes()), (expected.hash(), expected.data_bytes()));
        }
    }
}
