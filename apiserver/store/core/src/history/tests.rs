//! Tests of the event history.

use proptest::prelude::*;

use super::*;
use crate::state::StateMachine;
use crate::txn::Txn;

fn revision_and_count(history: &EventHistory) -> (u64, usize) {
    (history.compacted_revision(), history.events.len())
}

#[test]
fn limits_bytes_and_age() {
    let mut state = StateMachine::new();
    let mut history = EventHistory::new(
        1,
        HistoryLimits {
            bytes: 1000,
            age_ms: 50,
        },
    );
    for now in 0..10 {
        let (_, events) = state.commit(&Txn::put("k", "v"));
        history.push(&events, now * 10);
    }
    let (floor, stored) = revision_and_count(&history);
    assert!(history.bytes <= 1000 && stored > 1);
    assert_eq!(floor + stored as u64, state.snapshot().revision());
    assert_eq!(
        history.since(floor).unwrap().events(state.snapshot()).len(),
        stored
    );
    let compacted = CompactedError {
        requested: floor - 1,
        oldest: floor,
    };
    assert_eq!(history.since(floor - 1).unwrap_err(), compacted);
    history.trim(1000);
    assert_eq!(
        revision_and_count(&history),
        (state.snapshot().revision(), 0)
    );
    assert_eq!(history.bytes, 0);
}

#[test]
fn large_store_has_a_longer_history() {
    let mut state = StateMachine::new();
    let mut history = EventHistory::new(
        1,
        HistoryLimits {
            bytes: 1000,
            age_ms: 50,
        },
    );
    history.set_data_bytes(20_000);
    for _ in 0..100 {
        history.push(&state.commit(&Txn::put("k", "v")).1, 0);
    }
    assert!((4000..=5000).contains(&history.bytes), "{}", history.bytes);
}

#[test]
fn slots_of_a_burst_are_freed() {
    let mut state = StateMachine::new();
    let mut history = EventHistory::new(1, HistoryLimits::default());
    for now_ms in [0; 1000].into_iter().chain([3_600_000]) {
        history.push(&state.commit(&Txn::put("k", "v")).1, now_ms);
    }
    assert!(
        history.events.capacity() <= MIN_CAPACITY,
        "{}",
        history.events.capacity()
    );
}

#[test]
fn rewound_snapshot_equals_original() {
    let mut state = StateMachine::new();
    let mut history = EventHistory::new(1, HistoryLimits::default());
    let mut snapshots = vec![state.snapshot().clone()];
    for txn in [
        Txn::put("a", "1"),
        Txn::put("b", "2"),
        Txn::put("a", "3"),
        Txn::delete("b"),
        Txn::put("b", "4"),
        Txn::delete("a"),
    ] {
        let (_, events) = state.commit(&txn);
        history.push(&events, 0);
        snapshots.push(state.snapshot().clone());
    }
    for expected in snapshots {
        let events = history
            .between(expected.revision(), state.snapshot().revision())
            .unwrap();
        let back = events.rewind(state.snapshot());
        assert!(back.objects == expected.objects && back.hash() == expected.hash());
        assert_eq!(
            (back.revision(), back.data_bytes()),
            (expected.revision(), expected.data_bytes())
        );
    }
}

#[test]
fn rewind_of_a_large_store_packs_restored_values() {
    let mut state = StateMachine::new();
    let data = "x".repeat(8192);
    let put =
        |key: u32, version: u32| Txn::put(format!("k{key:03}"), format!("{key} {version} {data}"));
    for key in 0..600 {
        state.commit(&put(key, 0));
    }
    let expected = state.snapshot().clone();
    let mut history = EventHistory::new(expected.revision(), HistoryLimits::default());
    for version in 1..3 {
        for key in 550..610 {
            history.push(&state.commit(&put(key, version)).1, 0);
        }
    }
    history.push(&state.commit(&Txn::delete("k560")).1, 0);
    while state.pack_values().is_some() {}
    let back = history
        .since(expected.revision())
        .unwrap()
        .rewind(state.snapshot());
    assert!(back.objects == expected.objects && back.hash() == expected.hash());
    let plain = back
        .range(b"k550", b"k600")
        .filter(|(_, entry)| !entry.stored().is_packed())
        .count();
    assert!(plain < 10, "{plain} of 50 restored values are plain");
}

/// Returns a document of typical size. Versions differ only a little.
fn document(key: u8, version: u32) -> String {
    let lines = (0..30).map(|line| format!("\"field-{line}\":\"of {key}\","));
    format!("{{{}\"version\":{version}}}", lines.collect::<String>())
}

#[test]
fn repeated_updates_store_one_full_value() {
    let mut state = StateMachine::new();
    let mut history = EventHistory::new(1, HistoryLimits::default());
    for version in 0..1000 {
        let (_, events) = state.commit(&Txn::put("k", document(1, version)));
        history.push(&events, 0);
    }
    let each = history.bytes / 1000;
    assert!(
        each < KvEvent::OVERHEAD + 40 && document(1, 0).len() > 500,
        "{each} bytes"
    );
}

#[test]
fn since_matching_rebuilds_only_matching_keys() {
    let mut state = StateMachine::new();
    let mut history = EventHistory::new(1, HistoryLimits::default());
    for version in 0..10 {
        for key in 0..2 {
            let (_, events) = state.commit(&Txn::put(format!("k{key}"), document(key, version)));
            history.push(&events, 0);
        }
    }
    let slice = history.since_matching(11, |key| key == b"k0").unwrap();
    assert!(
        slice
            .stored
            .iter()
            .all(|(_, stored)| &stored.key()[..] == b"k0")
    );
    let recent = slice.recent(state.snapshot());
    let revisions: Vec<u64> = recent.events.iter().map(|event| event.revision).collect();
    assert_eq!(
        (&revisions[..], recent.newest),
        (&[12, 14, 16, 18, 20][..], 21)
    );
    let nothing = history
        .since_matching(11, |_| false)
        .unwrap()
        .recent(state.snapshot());
    assert_eq!(
        (nothing.events.len(), nothing.newest),
        (0, 21),
        "the newest revision is returned without events"
    );
}

proptest! {
    #[test]
    fn events_are_rebuilt_exactly(
        steps in proptest::collection::vec((0..3_u8, 0..6_u8), 1..60),
        trims in proptest::collection::vec(any::<bool>(), 60),
    ) {
        let mut state = StateMachine::new();
        let mut history = EventHistory::new(1, HistoryLimits { bytes: 12_000, age_ms: 50 });
        let mut all_events: Vec<Arc<KvEvent>> = Vec::new();
        let mut snapshots = BTreeMap::from([(1, state.snapshot().clone())]);
        let mut now = 0;
        for (at, (key, change)) in (0_u32..).zip(steps) {
            let name = format!("k{key}");
            let txn = match change {
                0 => Txn::delete(name),
                1 => Txn::put(name, "short"),
                _ => Txn::put(name, document(key, at)),
            };
            let (_, events) = state.commit(&txn);
            now += if trims[at as usize] { 2 } else { 0 };
            history.push(&events, now);
            all_events.extend(events);
            snapshots.insert(state.snapshot().revision(), state.snapshot().clone());
        }
        let floor = history.compacted_revision();
        let stored: Vec<_> = all_events.iter().filter(|event| event.revision > floor).cloned().collect();
        for from in floor..=state.snapshot().revision() {
            let later: Vec<_> = stored.iter().filter(|event| event.revision > from).cloned().collect();
            for name in ["k0", "k1", "k2"] {
                let is_wanted = |key: &[u8]| key == name.as_bytes();
                let matches: Vec<_> = later.iter().filter(|event| is_wanted(&event.key)).cloned().collect();
                let slice = history.since_matching(from, is_wanted).unwrap();
                prop_assert_eq!(slice.events(state.snapshot()), matches);
            }
            prop_assert_eq!(history.since(from).unwrap().events(state.snapshot()), later);
            for to in floor..=from {
                let between = |event: &&Arc<KvEvent>| event.revision > to && event.revision <= from;
                let between: Vec<_> = stored.iter().filter(between).cloned().collect();
                prop_assert_eq!(history.between(to, from).unwrap().events(state.snapshot()), between);
                let back = history.between(to, from).unwrap().rewind(&snapshots[&from]);
                prop_assert_eq!((back.revision(), back.hash()), (to, snapshots[&to].hash()));
            }
        }
        history.trim(i64::MAX);
        prop_assert_eq!(history.bytes, 0);
    }
}
