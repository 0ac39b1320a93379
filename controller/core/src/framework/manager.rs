//! Cache and work queues of all controllers.
//!
//! A change first enters the cache. Then each controller that watches the kind says which keys it
//! affects, and they enter the controller's queue. Workers take the keys and reconcile them, see
//! [`Attempt`](crate::framework::attempt::Attempt).

mod cache_update;
#[cfg(test)]
mod testing;
mod watched_kinds;

use std::cell::Cell;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use api::rbac::Rule;
use client_core::clock::{ClockReading, ClockStep, MonotonicTime, StepDetector};
use client_core::work_queue::{WorkQueue, WorkQueueStats};
use jiff::Timestamp;
use parking_lot::Mutex;

pub use self::cache_update::CacheUpdate;
pub use self::watched_kinds::WatchedKind;
use self::watched_kinds::WatchedKinds;
use crate::framework::cache::{Cache, CacheSnapshot, Key, ReadableKinds};
use crate::framework::controller::{Context, Controller};
use crate::framework::plan::{LiveReadResult, Plan, ReconcileFailure};
use crate::framework::plan_execution::{self, ReconcileResult};

/// Cooldown for each object that a reconcile has read. Without it, the start of n pods would cause
/// n reconciles that each read n pods (ADR 061).
const COOLDOWN_PER_OBJECT: Duration = Duration::from_millis(1);
/// Minimum number of objects for a cooldown.
pub(crate) const MIN_OBJECTS_FOR_COOLDOWN: usize = 20;

/// All controllers, with their cache and work queues.
#[derive(Default)]
pub struct ControllerManager {
    snapshot: Mutex<Arc<CacheSnapshot>>,
    controllers: Vec<RegisteredController>,
    watches: WatchedKinds,
    clock: Mutex<StepDetector>,
}

/// Index of a controller in [`ControllerManager::controllers`].
pub type ControllerIndex = usize;

/// Controller with its work queue.
pub struct RegisteredController {
    /// Name of its ServiceAccount.
    pub name: &'static str,
    /// Source component of its events.
    pub event_source: &'static str,
    /// Its permissions.
    pub rules: &'static [Rule],
    readable: ReadableKinds,
    max_cooldown: Duration,
    reconcile: ReconcileFunction,
    clock_stepped: Box<dyn Fn(ClockStep) + Send + Sync>,
    queue: Mutex<WorkQueue<Key>>,
    /// Latest failure of each key, if it should be shown to users.
    failures: Mutex<BTreeMap<Key, ReconcileFailure>>,
}

type ReconcileFunction = Box<dyn Fn(&Cache, &Key, &mut Context) -> Plan + Send + Sync>;

// === impl ControllerManager ===

impl ControllerManager {
    /// Adds a controller with its watches.
    pub(crate) fn add<C: Controller>(&mut self, controller: C) {
        let controller = Arc::new(controller);
        let types = self.watches.add(&controller, self.controllers.len());

        let stepped = Arc::clone(&controller);
        self.controllers.push(RegisteredController {
            name: C::NAME,
            event_source: C::EVENT_SOURCE,
            rules: C::RULES,
            max_cooldown: C::MAX_COOLDOWN,
            readable: ReadableKinds {
                controller: C::NAME,
                types,
            },
            reconcile: Box::new(move |cache, key, cx| controller.reconcile(cache, key, cx)),
            clock_stepped: Box::new(move |step| stepped.clock_stepped(step)),
            queue: Mutex::default(),
            failures: Mutex::default(),
        });
    }

    /// Returns the controllers, in the order of their indexes.
    pub fn controllers(&self) -> &[RegisteredController] {
        &self.controllers
    }

    /// Returns the kinds that the controllers watch. Of all other resources, the caller must watch
    /// the metadata.
    pub fn watched_kinds(&self) -> &[WatchedKind] {
        &self.watches.kinds
    }

    /// Changes the cache, and queues the affected keys. Returns the controllers that have new keys.
    pub fn update(
        &self,
        now: Timestamp,
        change: impl FnOnce(&mut CacheUpdate),
    ) -> Vec<ControllerIndex> {
        let keys = {
            let mut snapshot = self.snapshot.lock();
            let before = snapshot.unpack_counts();
            let mut update = CacheUpdate {
                manager: self,
                snapshot: &mut snapshot,
                now,
                keys: Vec::new(),
            };
            change(&mut update);
            let keys = update.keys;
            snapshot.make_room_since(&before, now);
            CacheSnapshot::limit_unpacked(&mut snapshot, now);
            keys
        };

        // Queue the affected keys, and collect the controllers that have work.
        let mut ready: Vec<ControllerIndex> = Vec::new();
        for (index, key) in keys {
            let Some(controller) = self.controllers.get(index) else {
                continue;
            };
            controller.queue.lock().add(key);
            if !ready.contains(&index) {
                ready.push(index);
            }
        }
        ready
    }

    /// Reads the clocks. After a step of the wall clock, informs the controllers and queues all
    /// delayed keys, because their delays were computed from that clock.
    pub fn observe_clock(&self, now: ClockReading) {
        // The lock keeps other reconciles waiting until all times are moved.
        let mut detector = self.clock.lock();
        let Some(step) = detector.observe(now) else {
            return;
        };
        for controller in &self.controllers {
            (controller.clock_stepped)(step);
            controller.queue.lock().end_delays();
        }
    }

    /// Returns the next key of a controller, and when to ask again if there is none. The caller
    /// must [release](Self::release) the key.
    pub fn next_key(
        &self,
        index: ControllerIndex,
        now: MonotonicTime,
    ) -> (Option<Key>, Option<MonotonicTime>) {
        let Some(controller) = self.controllers.get(index) else {
            return (None, None);
        };
        let mut queue = controller.queue.lock();
        (queue.pop(now), queue.poll_timeout())
    }

    /// Forgets all keys of a controller. For simulations, which need not repeat its work on
    /// existing objects.
    pub fn clear_queue(&self, index: ControllerIndex) {
        if let Some(controller) = self.controllers.get(index) {
            *controller.queue.lock() = WorkQueue::default();
        }
    }

    /// Retries the failed keys of all controllers now, and cancels all other timers. For
    /// simulations, which must not attribute the expiry of an earlier timer to a change.
    pub fn keep_only_retries(&self) {
        for controller in &self.controllers {
            controller.queue.lock().keep_only_retries();
        }
    }

    /// Returns the counters of a controller's queue.
    pub fn queue_stats(&self, index: ControllerIndex) -> WorkQueueStats {
        self.controllers
            .get(index)
            .map(|controller| controller.queue.lock().stats())
            .unwrap_or_default()
    }

    /// Returns a key to the queue. A failed key is retried with exponential backoff, others at
    /// `requeue_at` if set.
    pub(crate) fn release(
        &self,
        index: ControllerIndex,
        key: &Key,
        result: &ReconcileResult,
        requeue_at: Option<Timestamp>,
        now: ClockReading,
    ) {
        let Some(controller) = self.controllers.get(index) else {
            return;
        };

        match result {
            ReconcileResult::Done => {
                controller.failures.lock().remove(key);
            }
            ReconcileResult::Failed(Some(failure)) => {
                controller
                    .failures
                    .lock()
                    .insert(key.clone(), failure.clone());
            }
            ReconcileResult::TerminalError | ReconcileResult::Failed(None) => {}
        }

        plan_execution::requeue(&mut controller.queue.lock(), key, result, requeue_at, now);
    }

    /// Returns the latest failure of a key, if it should be shown to users.
    pub(crate) fn failure(&self, index: ControllerIndex, key: &Key) -> Option<ReconcileFailure> {
        self.controllers
            .get(index)?
            .failures
            .lock()
            .get(key)
            .cloned()
    }

    /// Computes the plan for a key, on a snapshot of the cache.
    pub(crate) fn plan(&self, index: ControllerIndex, key: &Key, cx: &mut Context) -> Plan {
        let Some(controller) = self.controllers.get(index) else {
            return Plan::default();
        };
        self.observe_clock(ClockReading {
            moment: cx.moment,
            wall: cx.now,
        });

        // Count the objects that the controller reads, starting with its live reads.
        let snapshot = Arc::clone(&self.snapshot.lock());
        let live = cx.live_reads.values().map(|result| match result {
            LiveReadResult::Listed(objects) => objects.len(),
            _ => 0,
        });
        let objects = Cell::new(live.sum());
        let cache = Cache::new(&snapshot, &controller.readable).counting(&objects);

        let before = snapshot.unpack_counts();
        let mut plan = (controller.reconcile)(&cache, key, cx);

        let has_unpacked = snapshot.make_room_since(&before, cx.now);
        drop(snapshot);
        if has_unpacked {
            CacheSnapshot::limit_unpacked(&mut self.snapshot.lock(), cx.now);
        }

        // The more objects a reconcile has read, the longer its cooldown.
        if objects.get() >= MIN_OBJECTS_FOR_COOLDOWN {
            let objects = u32::try_from(objects.get()).unwrap_or(u32::MAX);
            plan.cooldown = COOLDOWN_PER_OBJECT
                .saturating_mul(objects)
                .min(controller.max_cooldown);
        }

        plan
    }
}
