//! Metrics of the scheduler, with the names and buckets of kube-scheduler.

use std::sync::LazyLock;
use std::time::Duration;

use client::clock;
use metrics::{
    Counter, Counters, Gauge, Gauges, Histogram, Histograms, Labels, exponential_buckets,
};
use scheduler_core::state_machine::AttemptResult;
use scheduler_core::{SchedulingAttempts, SchedulingQueue};

/// Pods with at least this number of attempts share one label value.
const MAX_ATTEMPTS_LABEL: u32 = 15;

static FAMILIES: LazyLock<Families> = LazyLock::new(|| Families {
    pending_pods: metrics::register("scheduler_pending_pods", "Number of pods in each queue"),
    attempts: metrics::register(
        "scheduler_schedule_attempts_total",
        "Attempts to schedule a pod",
    ),
    attempt_duration: metrics::register_histograms(
        "scheduler_scheduling_attempt_duration_seconds",
        "Duration of an attempt, including the binding",
        exponential_buckets(0.001, 2.0, 15),
    ),
    algorithm_duration: metrics::register_histogram(
        "scheduler_scheduling_algorithm_duration_seconds",
        "Time to select a node, or pods to preempt",
        exponential_buckets(0.001, 2.0, 15),
    ),
    pod_duration: metrics::register_histograms(
        "scheduler_pod_scheduling_sli_duration_seconds",
        "Time from the arrival of a pod in the queue to its binding, without scheduling gates",
        exponential_buckets(0.01, 2.0, 20),
    ),
    pod_attempts: metrics::register_histogram(
        "scheduler_pod_scheduling_attempts",
        "Number of attempts until a pod was bound",
        exponential_buckets(1.0, 2.0, 5),
    ),
    preemptions: metrics::register(
        "scheduler_preemption_attempts_total",
        "Attempts to find pods to preempt",
    ),
    victims: metrics::register_histogram(
        "scheduler_preemption_victims",
        "Number of pods that a preemption selects",
        exponential_buckets(1.0, 2.0, 7),
    ),
});

struct Families {
    pending_pods: Gauges,
    attempts: Counters,
    attempt_duration: Histograms,
    algorithm_duration: Histogram,
    pod_duration: Histograms,
    pod_attempts: Histogram,
    preemptions: Counter,
    victims: Histogram,
}

/// Metrics of a running scheduler. Dropping them resets the numbers of pending pods to zero.
pub(crate) struct SchedulerMetrics {
    /// Active, in backoff, unschedulable and gated.
    pending_pods: [Gauge; 4],
    /// Number and durations of attempts, by [`AttemptResult`].
    attempts: [(Counter, Histogram); 3],
}

impl SchedulerMetrics {
    /// Returns the metrics of the scheduler with this name.
    pub(crate) fn new(profile: &str) -> SchedulerMetrics {
        let pending_pods = ["active", "backoff", "unschedulable", "gated"].map(|queue| {
            FAMILIES
                .pending_pods
                .get_or_create_owned(&Labels::new([("queue", queue)]))
        });
        let attempts = ["scheduled", "unschedulable", "error"].map(|result| {
            let labels = Labels::new([("profile", profile), ("result", result)]);
            (
                FAMILIES.attempts.get_or_create_owned(&labels),
                FAMILIES.attempt_duration.get_or_create_owned(&labels),
            )
        });
        SchedulerMetrics {
            pending_pods,
            attempts,
        }
    }

    pub(crate) fn set_pending_pods(&self, queue: &SchedulingQueue) {
        let (active, backoff, unschedulable) = queue.depths();
        let counts = [active, backoff, unschedulable, queue.gated_count()];
        for (gauge, count) in self.pending_pods.iter().zip(counts) {
            gauge.set(count as i64);
        }
    }

    /// Records an attempt that has just ended. `attempts` is `None` if the pod has left the queue.
    pub(crate) fn record_attempt(
        &self,
        result: AttemptResult,
        attempts: Option<SchedulingAttempts>,
    ) {
        let (count, duration) = &self.attempts[result as usize];
        count.inc();

        let Some(attempts) = attempts else { return };
        let now = clock::monotonic_now();
        duration.observe(now.saturating_sub(attempts.started_at).as_secs_f64());

        if result == AttemptResult::Scheduled {
            let label = if attempts.count < MAX_ATTEMPTS_LABEL {
                attempts.count.to_string()
            } else {
                format!("{MAX_ATTEMPTS_LABEL}+")
            };
            let pod_duration = FAMILIES
                .pod_duration
                .get_or_create(&Labels::new([("attempts", &label)]));
            pod_duration.observe(now.saturating_sub(attempts.queued_at).as_secs_f64());
            FAMILIES.pod_attempts.observe(attempts.count.into());
        }
    }

    pub(crate) fn record_algorithm(&self, duration: Duration) {
        FAMILIES.algorithm_duration.observe(duration.as_secs_f64());
    }

    /// Records a search for pods to preempt, and their number if it has succeeded.
    pub(crate) fn record_preemption(&self, victims: Option<usize>) {
        FAMILIES.preemptions.inc();
        if let Some(victims) = victims {
            FAMILIES.victims.observe(victims as f64);
        }
    }
}

impl Drop for SchedulerMetrics {
    fn drop(&mut self) {
        self.set_pending_pods(&SchedulingQueue::new());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn attempts_are_counted_by_result_and_their_label_is_bounded() {
        let scheduler = SchedulerMetrics::new("test");
        let attempts = SchedulingAttempts {
            count: 99,
            queued_at: Duration::ZERO,
            started_at: Duration::ZERO,
        };
        for result in [
            AttemptResult::Error,
            AttemptResult::Error,
            AttemptResult::Scheduled,
        ] {
            scheduler.record_attempt(result, Some(attempts));
        }
        let text = metrics::text();
        for (series, count) in [
            (
                r#"scheduler_schedule_attempts_total{profile="test",result="error"}"#,
                2.0,
            ),
            (
                r#"scheduler_schedule_attempts_total{profile="test",result="unschedulable"}"#,
                0.0,
            ),
            (
                r#"scheduler_scheduling_attempt_duration_seconds_count{profile="test",result="scheduled"}"#,
                1.0,
            ),
            (
                r#"scheduler_pod_scheduling_sli_duration_seconds_count{attempts="15+"}"#,
                1.0,
            ),
        ] {
            assert_eq!(
                metrics::value_of(&text, series),
                Some(count),
                "{series} in {text}"
            );
        }
    }
}
