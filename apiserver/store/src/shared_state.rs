//! State that the store thread publishes for all readers: the newest snapshot, the event history,
//! and observers.
//!
//! New revisions are published under the lock of the history, so a reader that holds this lock sees
//! a snapshot and a history that match. The lock of the observers is taken first and held until all
//! observers were called, so a new observer neither misses a batch nor sees it twice.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use arc_swap::ArcSwap;
use parking_lot::Mutex;
use store_core::history::{CompactedError, EventHistory, EventsSince};
use store_core::{KvEvent, Snapshot};
use tokio::sync::watch;

/// Maximum memory of the events that are rebuilt for one watch.
const MAX_REBUILT_BYTES: usize = 32 << 20;
/// Number of old snapshots to cache.
const MAX_REWOUND_SNAPSHOTS: usize = 16;

/// Receives each applied batch in order. Called on the store thread, before the writers get their
/// responses.
pub trait Observer: Send {
    /// Handles the events of a batch (at least one) and the snapshot after it. Must not wait for
    /// the store.
    fn on_apply(&self, events: &[Arc<KvEvent>], snapshot: &Arc<Snapshot>);

    /// Handles the replacement of the state by a snapshot from the leader, because this member
    /// lagged too far behind. There are no events that lead to it: watchers must list again from
    /// `snapshot`, and the history starts there. Must not wait for the store.
    fn reset(&self, snapshot: &Arc<Snapshot>);
}

/// State that the store thread publishes.
pub(crate) struct SharedState {
    current: ArcSwap<Snapshot>,
    history: Mutex<EventHistory>,
    observers: Mutex<Vec<Box<dyn Observer>>>,
    /// Cache of snapshots that were rebuilt for older revisions.
    rewound: Mutex<VecDeque<Arc<Snapshot>>>,
    revision: watch::Sender<u64>,
    /// Whether the published state is always the newest, as in a single-member cluster.
    is_up_to_date: AtomicBool,
}

// === impl SharedState ===

impl SharedState {
    pub(crate) fn new(snapshot: Snapshot, history: EventHistory) -> Self {
        let snapshot = Arc::new(snapshot.with_compacted_revision(history.compacted_revision()));
        let revision = watch::Sender::new(snapshot.revision());
        Self {
            current: ArcSwap::new(snapshot),
            history: Mutex::new(history),
            observers: Mutex::default(),
            rewound: Mutex::default(),
            revision,
            is_up_to_date: AtomicBool::new(false),
        }
    }

    pub(crate) fn snapshot(&self) -> Arc<Snapshot> {
        self.current.load_full()
    }

    pub(crate) fn revisions(&self) -> watch::Receiver<u64> {
        self.revision.subscribe()
    }

    pub(crate) fn is_up_to_date(&self) -> bool {
        self.is_up_to_date.load(Ordering::Acquire)
    }

    pub(crate) fn set_up_to_date(&self, is_up_to_date: bool) {
        self.is_up_to_date.store(is_up_to_date, Ordering::Release);
    }

    /// Returns the events after `revision` whose keys match. `matches` runs under the lock and can
    /// delay the store thread; rebuilding the events does not.
    pub(crate) fn events_since(
        &self,
        revision: u64,
        matches: impl Fn(&[u8]) -> bool,
    ) -> Result<EventsSince, CompactedError> {
        let (slice, live) = {
            let history = self.history.lock();
            (history.since_matching(revision, matches)?, self.snapshot())
        };
        if slice.rebuilt_bytes(&live) > MAX_REBUILT_BYTES {
            // Listing the objects again needs less memory.
            tracing::debug!(
                revision,
                "the events are too large; reporting them as compacted"
            );
            return Err(CompactedError {
                requested: revision,
                oldest: live.revision(),
            });
        }
        Ok(slice.recent(&live))
    }

    pub(crate) fn subscribe(&self, observer: Box<dyn Observer>) -> Arc<Snapshot> {
        let mut observers = self.observers.lock();
        observers.push(observer);
        self.snapshot()
    }

    /// Returns the snapshot at `revision`, rebuilt from a newer one if necessary. Recently rebuilt
    /// snapshots are cached, because clients read a list page by page.
    pub(crate) fn snapshot_at(&self, revision: u64) -> Result<Arc<Snapshot>, CompactedError> {
        let current = self.snapshot();
        let compacted_revision = self.history.lock().compacted_revision();
        if revision < compacted_revision {
            return Err(CompactedError {
                requested: revision,
                oldest: compacted_revision,
            });
        }
        if revision >= current.revision() {
            return Ok(current);
        }

        // Start from the closest newer snapshot, which has the fewest events to undo.
        let nearest = {
            let mut rewound = self.rewound.lock();
            rewound.retain(|snapshot| snapshot.revision() >= compacted_revision);
            let newer = rewound
                .iter()
                .filter(|snapshot| snapshot.revision() >= revision);
            newer
                .min_by_key(|snapshot| snapshot.revision())
                .unwrap_or(&current)
                .clone()
        };
        if nearest.revision() == revision {
            return Ok(nearest);
        }

        // Copy only the stored events under the lock, so that the store thread does not wait while
        // they are rebuilt.
        let slice = self.history.lock().between(revision, nearest.revision())?;
        let snapshot = Arc::new(slice.rewind(&nearest));

        let mut rewound = self.rewound.lock();
        if rewound.len() >= MAX_REWOUND_SNAPSHOTS {
            rewound.pop_front();
        }
        rewound.push_back(snapshot.clone());
        Ok(snapshot)
    }

    /// Replaces the published state and restarts the event history.
    pub(crate) fn replace(&self, snapshot: Snapshot) {
        let observers = self.observers.lock();
        let snapshot = {
            let mut history = self.history.lock();
            history.restart(snapshot.revision());
            let snapshot = Arc::new(snapshot.with_compacted_revision(history.compacted_revision()));
            self.current.store(snapshot.clone());
            snapshot
        };
        self.rewound.lock().clear();

        for observer in observers.iter() {
            observer.reset(&snapshot);
        }
        drop(observers);
        self.revision.send_replace(snapshot.revision());
    }

    /// Replaces the published snapshot with an equal snapshot that needs less memory, and drops the
    /// cached snapshots of compacted revisions. Observers get it with the next batch.
    pub(crate) fn replace_with_packed(&self, packed: &Snapshot) {
        // Only the store thread publishes, so `current` cannot change meanwhile.
        let current = self.snapshot();
        let compacted_revision = current.compacted_revision();
        if current.revision() == packed.revision() {
            self.current.store(Arc::new(
                packed.clone().with_compacted_revision(compacted_revision),
            ));
        }
        self.rewound
            .lock()
            .retain(|snapshot| snapshot.revision() >= compacted_revision);
    }

    /// Publishes a batch: first the snapshot and the history together, then to the observers, then
    /// to callers that wait for a revision.
    pub(crate) fn publish(&self, snapshot: Snapshot, events: &[Arc<KvEvent>], now_ms: i64) {
        let observers = self.observers.lock();
        let snapshot = {
            let mut history = self.history.lock();
            history.set_data_bytes(snapshot.data_bytes());
            history.push(events, now_ms);
            let snapshot = Arc::new(snapshot.with_compacted_revision(history.compacted_revision()));
            self.current.store(snapshot.clone());
            snapshot
        };
        if events.is_empty() {
            return;
        }

        for observer in observers.iter() {
            observer.on_apply(events, &snapshot);
        }
        drop(observers);
        self.revision.send_replace(snapshot.revision());
    }
}
