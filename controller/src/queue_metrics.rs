//! Metrics of the controllers' work queues, with the names of client-go.

use std::collections::VecDeque;
use std::sync::LazyLock;
use std::time::{Duration, Instant};

use client_core::work_queue::WorkQueueStats;
use metrics::{Counter, Counters, Gauge, Gauges, Histogram, Histograms, Labels};
use parking_lot::Mutex;

const BUCKETS: [f64; 10] = [1e-8, 1e-7, 1e-6, 1e-5, 1e-4, 0.001, 0.01, 0.1, 1.0, 10.0];

static FAMILIES: LazyLock<Families> = LazyLock::new(|| Families {
    depth: metrics::register("workqueue_depth", "Number of keys that wait for a worker"),
    adds: metrics::register("workqueue_adds_total", "Keys added to the queue"),
    retries: metrics::register(
        "workqueue_retries_total",
        "Reconciles that have failed and are retried",
    ),
    queue_duration: metrics::register_histograms(
        "workqueue_queue_duration_seconds",
        "Time that a key waits for a worker",
        BUCKETS,
    ),
    work_duration: metrics::register_histograms(
        "workqueue_work_duration_seconds",
        "Duration of a reconcile",
        BUCKETS,
    ),
});

struct Families {
    depth: Gauges,
    adds: Counters,
    retries: Counters,
    queue_duration: Histograms,
    work_duration: Histograms,
}

/// Metrics of one queue. The counters continue when the process becomes the leader again, and has a
/// new queue.
pub(crate) struct QueueMetrics {
    depth: Gauge,
    adds: Counter,
    retries: Counter,
    queue_duration: Histogram,
    work_duration: Histogram,
    recorded: Mutex<RecordedQueue>,
}

/// State of the queue at the last update.
#[derive(Default)]
struct RecordedQueue {
    stats: WorkQueueStats,
    /// When each waiting key was added, in the order of the queue.
    added_at: VecDeque<Instant>,
}

impl QueueMetrics {
    /// Returns the metrics of a controller. As in Kubernetes, the queue of `job-controller` is
    /// named `job`.
    pub(crate) fn new(controller: &str) -> QueueMetrics {
        let labels = Labels::new([(
            "name",
            controller.strip_suffix("-controller").unwrap_or(controller),
        )]);
        QueueMetrics {
            depth: FAMILIES.depth.get_or_create_owned(&labels),
            adds: FAMILIES.adds.get_or_create_owned(&labels),
            retries: FAMILIES.retries.get_or_create_owned(&labels),
            queue_duration: FAMILIES.queue_duration.get_or_create_owned(&labels),
            work_duration: FAMILIES.work_duration.get_or_create_owned(&labels),
            recorded: Mutex::default(),
        }
    }

    /// Records the keys that were added and popped since the last call. Must be called after each
    /// change of the queue.
    pub(crate) fn update(&self, stats: impl FnOnce() -> WorkQueueStats, now: Instant) {
        let mut recorded = self.recorded.lock();
        // Read under the lock, so that concurrent calls never see the counters decrease.
        let stats = stats();
        let before = std::mem::replace(&mut recorded.stats, stats);

        self.adds.inc_by(stats.adds - before.adds);
        self.retries.inc_by(stats.retries - before.retries);
        self.depth.inc_by(stats.depth as i64 - before.depth as i64);

        // The queue is first in, first out, so the oldest times belong to the popped keys.
        recorded
            .added_at
            .extend((before.adds..stats.adds).map(|_| now));
        let popped = recorded.added_at.len().saturating_sub(stats.depth);
        for added_at in recorded.added_at.drain(..popped) {
            self.queue_duration
                .observe(now.saturating_duration_since(added_at).as_secs_f64());
        }
    }

    /// Records the duration of a reconcile.
    pub(crate) fn record_work(&self, duration: Duration) {
        self.work_duration.observe(duration.as_secs_f64());
    }
}

impl Drop for QueueMetrics {
    fn drop(&mut self) {
        self.depth
            .dec_by(self.recorded.get_mut().stats.depth as i64);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_wait_in_the_order_of_the_queue() {
        let queue = QueueMetrics::new("test-controller");
        let start = Instant::now();
        for (second, depth, adds) in [(0, 1, 1), (2, 3, 3), (5, 1, 3)] {
            queue.update(
                || WorkQueueStats {
                    depth,
                    adds,
                    retries: 1,
                },
                start + Duration::from_secs(second),
            );
        }
        let value = |name| {
            metrics::value_of(
                &metrics::text(),
                &format!("workqueue_{name}{{name=\"test\"}}"),
            )
        };
        let names = [
            "depth",
            "adds_total",
            "retries_total",
            "queue_duration_seconds_sum",
        ];
        assert_eq!(names.map(value), [1.0, 3.0, 1.0, 5.0 + 3.0].map(Some));
        drop(queue);
        assert_eq!(names.map(value), [0.0, 3.0, 1.0, 8.0].map(Some));
    }
}
