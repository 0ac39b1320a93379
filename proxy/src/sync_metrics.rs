//! Metrics of the service rules, with the names and buckets of kube-proxy.

use std::collections::BTreeMap;
use std::sync::LazyLock;
use std::time::Duration;

use api_typed::object::{Object, ObjectKey};
use client_core::reflector::CacheChange;
use jiff::Timestamp;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use metrics::{
    Counter, Counters, Gauge, Gauges, Histogram, Labels, exponential_buckets, linear_buckets,
};

/// Annotation of an EndpointSlice with the time of the pod change that caused its last update.
const TRIGGER_TIME: &str = "endpoints.kubernetes.io/last-change-trigger-time";

static METRICS: LazyLock<SyncMetrics> = LazyLock::new(SyncMetrics::register);

struct SyncMetrics {
    duration: Histogram,
    last_success: Gauge,
    failures: Counter,
    programming_duration: Histogram,
}

/// Trigger times of the EndpointSlices whose changes are not in the kernel yet.
pub(crate) struct TriggerTimes {
    /// Start of the proxy. Earlier changes say nothing about its speed.
    start: Timestamp,
    pending: BTreeMap<ObjectKey, Timestamp>,
}

/// Records an update of the service rules.
pub(crate) fn record_sync(duration: Duration, succeeded: bool) {
    METRICS.duration.observe(duration.as_secs_f64());
    if succeeded {
        METRICS.last_success.set(Timestamp::now().as_second());
    } else {
        METRICS.failures.inc();
    }
}

fn trigger_time(slice: &EndpointSlice) -> Option<Timestamp> {
    match slice.annotation(TRIGGER_TIME)?.parse() {
        Ok(time) => Some(time),
        Err(error) => {
            tracing::debug!(%error, slice = %slice.key(), "ignoring an invalid trigger time");
            None
        }
    }
}

// === impl SyncMetrics ===

impl SyncMetrics {
    fn register() -> SyncMetrics {
        let ipv4 = Labels::new([("ip_family", "IPv4")]);
        let duration = metrics::register_histograms(
            "kubeproxy_sync_proxy_rules_duration_seconds",
            "Duration of an update of the service rules",
            exponential_buckets(0.001, 2.0, 15),
        );
        let last_success: Gauges = metrics::register(
            "kubeproxy_sync_proxy_rules_last_timestamp_seconds",
            "Unix time of the last successful update of the service rules",
        );
        let failures: Counters = metrics::register(
            "kubeproxy_sync_proxy_rules_nftables_sync_failures_total",
            "Failed updates of the service rules",
        );
        let buckets = linear_buckets(0.25, 0.25, 2)
            .chain(linear_buckets(1.0, 1.0, 59))
            .chain(linear_buckets(60.0, 5.0, 12))
            .chain(linear_buckets(120.0, 30.0, 7));
        let programming_duration = metrics::register_histograms(
            "kubeproxy_network_programming_duration_seconds",
            "Time from the change of a pod until the service rules have it",
            buckets,
        );

        SyncMetrics {
            duration: duration.get_or_create_owned(&ipv4),
            last_success: last_success.get_or_create_owned(&ipv4),
            failures: failures.get_or_create_owned(&ipv4),
            programming_duration: programming_duration.get_or_create_owned(&ipv4),
        }
    }
}

// === impl TriggerTimes ===

impl Default for TriggerTimes {
    fn default() -> Self {
        TriggerTimes {
            start: Timestamp::now(),
            pending: BTreeMap::new(),
        }
    }
}

impl TriggerTimes {
    /// Remembers the trigger time of a change, if it has a new one. Of several changes, the first
    /// counts.
    pub(crate) fn add(&mut self, change: &CacheChange<EndpointSlice>) {
        match change {
            CacheChange::Applied { new, old } => {
                let previous = old.as_deref().and_then(trigger_time);
                if let Some(time) = trigger_time(new)
                    && time > self.start
                    && Some(time) != previous
                {
                    self.pending.entry(new.key()).or_insert(time);
                }
            }
            CacheChange::Deleted { last } => {
                self.pending.remove(&last.key());
            }
            CacheChange::Synced | CacheChange::Relisted { .. } => {}
        }
    }

    /// Records that the kernel has all changes. The times are from the clocks of other hosts, which
    /// may be ahead.
    pub(crate) fn record_programmed(&mut self, now: Timestamp) {
        for time in std::mem::take(&mut self.pending).into_values() {
            METRICS
                .programming_duration
                .observe(now.duration_since(time).as_secs_f64().max(0.0));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    #[test]
    fn only_new_trigger_times_since_the_start_are_measured() {
        let at = |second| Timestamp::from_second(second).unwrap();
        let slice = |name: &str, second| {
            let metadata =
                serde_json::json!({"name": name, "annotations": {TRIGGER_TIME: at(second)}});
            Arc::new(EndpointSlice {
                metadata: serde_json::from_value(metadata).unwrap(),
                ..Default::default()
            })
        };
        let mut times = TriggerTimes {
            start: at(10),
            ..TriggerTimes::default()
        };
        for (name, old, new) in [
            ("early", None, 9),
            ("same", Some(12), 12),
            ("web", None, 13),
            ("web", Some(13), 15),
        ] {
            times.add(&CacheChange::Applied {
                new: slice(name, new),
                old: old.map(|old| slice(name, old)),
            });
        }
        times.record_programmed(at(20));
        times.record_programmed(at(30));
        let sum = r#"kubeproxy_network_programming_duration_seconds_sum{ip_family="IPv4"}"#;
        assert_eq!(metrics::value_of(&metrics::text(), sum), Some(7.0));
    }
}
