//! Tests of the [`Store`] API on real files.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use preconditions::timeouts::default_timeout;
use preconditions::wait::until;
use store::{
    CommitError, Condition, EncryptionKey, HistoryLimits, KvChange, KvEvent, Observer, Op,
    OpenError, Options, ReadError, Snapshot, Store, Txn, TxnOutcome, Value,
};

fn options(dir: &tempfile::TempDir) -> Options {
    Options::new(dir.path().join("store"), EncryptionKey::new(1, [1; 32]))
}

fn dir() -> tempfile::TempDir {
    tempfile::tempdir().expect("a directory")
}

fn committed(revision: u64) -> Result<TxnOutcome, CommitError> {
    Ok(TxnOutcome::Committed {
        revisions: vec![revision],
    })
}

#[derive(Clone, Default)]
struct RecordingObserver(Arc<Mutex<Vec<(u64, u64)>>>);

impl Observer for RecordingObserver {
    fn on_apply(&self, events: &[Arc<KvEvent>], snapshot: &Arc<Snapshot>) {
        let mut seen = self.0.lock();
        seen.extend(
            events
                .iter()
                .map(|event| (event.revision, snapshot.revision())),
        );
    }

    fn reset(&self, snapshot: &Arc<Snapshot>) {
        panic!("the state was replaced by revision {}", snapshot.revision());
    }
}

#[tokio::test]
async fn commit_is_visible_everywhere_before_response() {
    let dir = dir();
    let store = Store::open(options(&dir)).unwrap();
    let seen = RecordingObserver::default();
    let begin = store.observe(Box::new(seen.clone()));
    assert_eq!((begin.revision(), begin.len()), (1, 0));
    for number in 2..5 {
        let result = store.commit(Txn::put("k", format!("v{number}"))).await;
        assert_eq!(result, committed(number));
        assert_eq!(store.snapshot().revision(), number);
        assert_eq!(seen.0.lock().last(), Some(&(number, number)));
        assert_eq!(store.events_since(number - 1).unwrap().len(), 1);
    }
    let conflict = store
        .commit(Txn::put("k", "x").with_condition("k", Condition::Revision(2)))
        .await;
    assert_eq!(conflict, Ok(TxnOutcome::Conflict { compare: 0 }));
    assert_eq!(store.linearizable_snapshot().await.unwrap().revision(), 4);
    assert_eq!(
        &store.snapshot_at(3).unwrap().get(b"k").unwrap().value()[..],
        b"v3"
    );
    assert!(store.snapshot_at(1).unwrap().is_empty());
    assert!(store.snapshot_at(0).is_err() && store.events_since(0).is_err());
    store.close().await;
}

#[tokio::test]
async fn restart_restores_objects_history_and_revisions() {
    let dir = dir();
    let store = Store::open(options(&dir)).unwrap();
    let value = Value::with_revision_offset("{\"rv\":\"\"}", 7);
    let op = Op::Put {
        key: "k".into(),
        value,
        expires_at_ms: None,
    };
    store
        .commit(Txn {
            compares: vec![],
            ops: vec![op],
        })
        .await
        .unwrap();
    store.commit(Txn::delete("k")).await.unwrap();
    store.commit(Txn::put("l", "v")).await.unwrap();
    store.close().await;
    assert_eq!(
        store.commit(Txn::put("k", "v")).await,
        Err(CommitError::Closed)
    );
    assert_eq!(
        store.linearizable_snapshot().await.err(),
        Some(ReadError::Closed)
    );
    assert_eq!(store.snapshot().revision(), 4);

    let store = Store::open(options(&dir)).unwrap();
    assert_eq!(store.snapshot().revision(), 4);
    let history = store.events_since(1).unwrap();
    assert_eq!(history.len(), 3);
    let KvChange::Delete {
        final_value,
        previous,
    } = &history[1].change
    else {
        panic!("not a deletion")
    };
    assert_eq!(
        (&final_value[..], &previous[..]),
        (&b"{\"rv\":\"3\"}"[..], &b"{\"rv\":\"2\"}"[..])
    );
    assert_eq!(store.commit(Txn::put("k", "v")).await, committed(5));
}

#[tokio::test]
async fn data_directory_is_locked_until_close() {
    let dir = dir();
    let store = Store::open(options(&dir)).unwrap();
    let error = Store::open(options(&dir)).err().expect("refused");
    assert!(matches!(error, OpenError::Locked { .. }), "{error}");
    assert!(
        error.to_string().contains("locked by another process"),
        "{error}"
    );
    store.close().await;
    Store::open(options(&dir))
        .expect("free again")
        .close()
        .await;
}

#[tokio::test]
async fn rejects_wrong_key_and_large_transaction() {
    let dir = dir();
    let mut small = options(&dir);
    small.max_txn_bytes = 100;
    let store = Store::open(small).unwrap();
    let refused = store.commit(Txn::put("k", vec![0; 100])).await;
    assert!(matches!(
        refused,
        Err(CommitError::TooLarge { limit: 100, .. })
    ));
    store.close().await;
    let mut wrong = options(&dir);
    wrong.key = EncryptionKey::new(1, [2; 32]);
    let error = Store::open(wrong).err().expect("refused").to_string();
    assert!(error.contains("wrong encryption key 1"), "{error}");
}

#[tokio::test]
async fn wait_for_revision_returns_or_times_out() {
    let dir = dir();
    let store = Store::open(options(&dir)).unwrap();
    let late = store.wait_for_revision(2, Duration::ZERO).await;
    assert_eq!(late.err(), Some(ReadError::TimedOut));
    let waiting = tokio::spawn({
        let store = store.clone();
        async move { store.wait_for_revision(2, default_timeout()).await }
    });
    store.commit(Txn::put("k", "v")).await.unwrap();
    assert_eq!(waiting.await.unwrap().unwrap().revision(), 2);
}

#[tokio::test]
async fn concurrent_writers_get_distinct_revisions() {
    let dir = dir();
    let mut small = options(&dir);
    small.checkpoint_log_bytes = 20_000;
    small.segment_bytes = 1 << 17;
    small.history = HistoryLimits {
        bytes: 50_000,
        age_ms: i64::MAX,
    };
    let store = Store::open(small).unwrap();
    let writers = (0..50).map(|writer| {
        let store = store.clone();
        tokio::spawn(async move {
            let mut revisions = Vec::new();
            for number in 0..20 {
                let txn = Txn::put(format!("/{writer}/{number}"), vec![b'x'; 100]);
                match store.commit(txn).await {
                    Ok(TxnOutcome::Committed { revisions: mut own }) => revisions.append(&mut own),
                    other => panic!("{other:?}"),
                }
            }
            revisions
        })
    });
    let mut revisions = Vec::new();
    for writer in writers.collect::<Vec<_>>() {
        revisions.extend(writer.await.unwrap());
    }
    revisions.sort_unstable();
    assert_eq!(revisions, (2..1002).collect::<Vec<u64>>());
    assert!(store.snapshot().compacted_revision() > 1);
    let hash = store.snapshot().hash();
    // A new checkpoint is written and the first one deleted in the background.
    let first = dir.path().join("store/checkpoint-0000000000000001");
    until("the first checkpoint is deleted", async || !first.exists()).await;
    store.close().await;
    assert_eq!(Store::open(options(&dir)).unwrap().snapshot().hash(), hash);
}

#[tokio::test]
async fn keys_expire() {
    let dir = dir();
    let store = Store::open(options(&dir)).unwrap();
    let op = Op::Put {
        key: "k".into(),
        value: Value::plain("v"),
        expires_at_ms: Some(1),
    };
    store
        .commit(Txn {
            compares: vec![],
            ops: vec![op],
        })
        .await
        .unwrap();
    let snapshot = store.wait_for_revision(3, default_timeout()).await.unwrap();
    assert!(snapshot.is_empty());
}

#[tokio::test]
async fn key_rotation_while_store_runs() {
    let dir = dir();
    let store = Store::open(options(&dir)).unwrap();
    store.commit(Txn::put("before", "v")).await.unwrap();
    assert_eq!(store.key_ids().await.unwrap(), [1].into());
    store
        .rotate_key(EncryptionKey::new(2, [2; 32]))
        .await
        .unwrap();
    until("files with the old key are deleted", async || {
        store.key_ids().await.unwrap() == [2].into()
    })
    .await;
    store.commit(Txn::put("after", "v")).await.unwrap();
    store.close().await;
    let Err(OpenError::Recovery { reason, .. }) = Store::open(options(&dir)) else {
        panic!("opened with the old key")
    };
    assert!(reason.contains("encryption key 2 is missing"), "{reason}");
    let new_key = Options::new(dir.path().join("store"), EncryptionKey::new(2, [2; 32]));
    let store = Store::open(new_key).unwrap();
    assert_eq!(store.snapshot().len(), 2);
    store.close().await;
}

#[tokio::test]
async fn events_that_need_much_memory_count_as_compacted() {
    let dir = dir();
    let store = Store::open(options(&dir)).unwrap();
    // Small changes of large values: the history stores them as deltas.
    let value = "x".repeat(60 << 10);
    for number in 0..40 {
        let ops = (0..16)
            .flat_map(|key| Txn::put(format!("large-{key}"), format!("{number}{value}")).ops);
        store
            .commit(Txn {
                compares: vec![],
                ops: ops.collect(),
            })
            .await
            .unwrap();
    }
    let newest = store.snapshot().revision();
    // The last 600 changes take little memory, but with the values that they wrote they would take
    // 35 MiB.
    assert!(store.events_since(newest - 600).is_err());
    assert_eq!(store.events_since(newest - 5).unwrap().len(), 5);
    assert_eq!(
        store
            .matching_events_since(newest - 600, |key| key == b"other")
            .unwrap()
            .newest,
        newest
    );
    store.close().await;
}

#[tokio::test]
async fn store_without_further_writes_publishes_packed_values() {
    let dir = dir();
    let store = Store::open(options(&dir)).unwrap();
    let value = |number: u32| format!("{number}{}", "x".repeat(8192));
    for part in 0..6 {
        let puts = (part * 100..(part + 1) * 100)
            .map(|number| Txn::put(format!("k{number:03}"), value(number)));
        let ops = puts.flat_map(|txn| txn.ops).collect();
        store
            .commit(Txn {
                compares: Vec::new(),
                ops,
            })
            .await
            .unwrap();
    }
    until("the value is packed", async || {
        store.snapshot().get(b"k599").unwrap().stored().is_packed()
    })
    .await;
    assert_eq!(store.snapshot().get(b"k599").unwrap().value(), value(599));
    assert_eq!(store.events_since(1).unwrap().len(), 600);
    store.close().await;
}
