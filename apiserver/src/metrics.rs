//! Metrics, with the names of kube-apiserver. Recording a request does not allocate once its labels
//! are known.

use std::cell::RefCell;
use std::collections::HashMap;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use apiserver_core::RequestInfo;
use apiserver_core::request::RequestVerb;
use metrics::{Counter, Counters, Gauge, Gauges, Histogram, Histograms, Labels, Snapshot};
use parking_lot::{Mutex, RwLock};
use store::LeaderStatus;

use crate::audit_log::RequestAudit;

/// Maximum number of label sets. Clients choose the paths, so further requests are counted as
/// "other".
const MAX_LABEL_SETS: usize = 4096;

/// Maximum length of a group, which is the longest name in a label.
const MAX_NAME_LENGTH: usize = 253;

/// Upper bounds of the latency histogram, in seconds.
const BUCKETS: [f64; 23] = [
    0.005, 0.025, 0.05, 0.1, 0.2, 0.4, 0.6, 0.8, 1.0, 1.25, 1.5, 2.0, 3.0, 4.0, 5.0, 6.0, 8.0,
    10.0, 15.0, 20.0, 30.0, 45.0, 60.0,
];

/// Metrics of the API server in this process.
pub(crate) static METRICS: LazyLock<Metrics> = LazyLock::new(Metrics::register);

/// The API server's metrics.
pub(crate) struct Metrics {
    requests: Counters,
    durations: Histograms,
    longrunning: LongRunningGauges,
    /// Number of read-only requests in flight.
    pub(crate) inflight_reads: Gauge,
    /// Number of mutating requests in flight.
    pub(crate) inflight_writes: Gauge,
    pub(crate) connections: Gauge,
    pub(crate) handshake_errors: Counter,
    /// Number of requests that the per-user limit has rejected.
    pub(crate) rejected: Counter,
    /// Cached metrics, by the key from [`write_recorder_key`].
    recorders: RwLock<HashMap<Box<str>, Arc<RequestRecorder>>>,
}

/// Metrics of one label set.
struct RequestRecorder {
    requests: Counter,
    duration: Histogram,
}

/// Gauges of long-running requests. Their number is limited, because the series of a deleted CRD
/// stay.
#[derive(Default)]
struct LongRunningGauges {
    gauges: Gauges,
    /// Number of times that a label set had no gauge yet.
    label_sets: Mutex<usize>,
}

/// Counts a long-running request until it is dropped.
pub(crate) struct LongRunningGuard {
    gauge: Gauge,
    /// Delays the last audit event until the request ends.
    _audit: Option<Arc<RequestAudit>>,
}

// === impl Metrics ===

impl Metrics {
    fn register() -> Metrics {
        let inflight: Gauges = metrics::register(
            "apiserver_current_inflight_requests",
            "Number of requests currently being processed",
        );
        let inflight = |kind| inflight.get_or_create_owned(&Labels::new([("request_kind", kind)]));

        Metrics {
            requests: metrics::register(
                "apiserver_request_total",
                "Counter of API requests by verb, resource and response code",
            ),
            durations: metrics::register_histograms(
                "apiserver_request_duration_seconds",
                "Response latency in seconds, from request headers to response headers",
                BUCKETS,
            ),
            longrunning: LongRunningGauges {
                gauges: metrics::register(
                    "apiserver_longrunning_requests",
                    "Gauge of active long-running requests",
                ),
                label_sets: Mutex::default(),
            },
            inflight_reads: inflight("readOnly"),
            inflight_writes: inflight("mutating"),
            connections: metrics::register(
                "orlop_apiserver_open_connections",
                "Open client connections",
            ),
            handshake_errors: metrics::register(
                "apiserver_tls_handshake_errors_total",
                "Number of failed TLS handshakes",
            ),
            rejected: metrics::register(
                "apiserver_request_terminations_total",
                "Requests rejected by the per-user concurrency limit",
            ),
            recorders: RwLock::default(),
        }
    }

    /// Records a completed request.
    pub(crate) fn record(&self, info: &RequestInfo, code: u16, duration: Duration) {
        // Reuse one buffer for the key, to avoid an allocation per request.
        thread_local!(static KEY: RefCell<String> = const { RefCell::new(String::new()) });
        KEY.with_borrow_mut(|key| {
            write_recorder_key(key, info, code);
            let cached_recorder = self.recorders.read().get(key.as_str()).cloned();
            let recorder = cached_recorder.unwrap_or_else(|| self.create_recorder(key, info, code));

            recorder.requests.inc();
            recorder.duration.observe(duration.as_secs_f64());
        });
    }

    /// Counts a watch or stream until the returned guard is dropped.
    pub(crate) fn long_running(
        &self,
        info: &RequestInfo,
        audit: Option<Arc<RequestAudit>>,
    ) -> LongRunningGuard {
        let verb = if info.verb == RequestVerb::Watch {
            "WATCH"
        } else {
            "CONNECT"
        };
        let gauge = self.longrunning.get(info, verb);
        gauge.inc();
        LongRunningGuard {
            gauge,
            _audit: audit,
        }
    }

    /// Creates the metrics for a label set that is not cached.
    #[cold]
    fn create_recorder(&self, key: &str, info: &RequestInfo, code: u16) -> Arc<RequestRecorder> {
        let mut recorders = self.recorders.write();
        let names = [
            &info.group,
            &info.version,
            &info.resource,
            &info.subresource,
        ];
        let use_names =
            recorders.len() < MAX_LABEL_SETS && names.iter().all(|name| is_valid_name(name));

        let dry_run = if info.options.dry_run { "All" } else { "" };
        let labels = labels(info, verb(info), use_names).with("dry_run", dry_run);
        let recorder = Arc::new(RequestRecorder {
            requests: self
                .requests
                .get_or_create_owned(&labels.with("code", &code.to_string())),
            duration: self.durations.get_or_create_owned(&labels),
        });

        // Requests that count as "other" are not cached, so that the cache stays bounded.
        if use_names {
            recorders.insert(key.into(), recorder.clone());
        }
        recorder
    }
}

impl LongRunningGauges {
    fn get(&self, info: &RequestInfo, verb: &str) -> Gauge {
        if let Some(gauge) = self.gauges.get(&labels(info, verb, true)) {
            return Gauge::clone(&gauge);
        }

        let mut label_sets = self.label_sets.lock();
        *label_sets = label_sets.saturating_add(1);
        let use_names = *label_sets <= MAX_LABEL_SETS;
        self.gauges
            .get_or_create_owned(&labels(info, verb, use_names))
    }
}

impl Drop for LongRunningGuard {
    fn drop(&mut self) {
        self.gauge.dec();
    }
}

/// Returns the text of `/metrics`: the metrics of the whole process, and the Raft state of its
/// store.
pub(crate) fn text(raft: LeaderStatus) -> String {
    let mut store = Snapshot::default();
    let help = "1 if this server is the Raft leader, otherwise 0";
    store.add_value("orlop_store_is_leader", help, f64::from(raft.leads()));
    let help = "Leadership transfers because of a slow or full disk";
    store.add_value(
        "orlop_store_leader_transfers_total",
        help,
        raft.leader_transfers as f64,
    );
    metrics::text() + &store.text()
}

/// Replaces the content of `key` with a text that identifies the label set of a request.
fn write_recorder_key(key: &mut String, info: &RequestInfo, code: u16) {
    let dry_run = if info.options.dry_run { "d" } else { "" };
    let parts = [
        verb(info),
        &info.group,
        &info.version,
        &info.resource,
        &info.subresource,
        scope(info),
        dry_run,
    ];

    key.clear();
    for part in parts {
        key.push_str(part);
        key.push('\0');
    }

    // Every status code is a valid `char`, which is cheaper to append than its digits.
    if let Some(code) = char::from_u32(code.into()) {
        key.push(code);
    }
}

/// Returns the labels of a request. Unless `use_names` is set, "other" replaces the names that come
/// from the request path.
fn labels(info: &RequestInfo, verb: &str, use_names: bool) -> Labels {
    let [group, version, resource, subresource] = [
        &info.group,
        &info.version,
        &info.resource,
        &info.subresource,
    ]
    .map(|name| if use_names { name.as_str() } else { "other" });

    Labels::new([
        ("component", "apiserver"),
        ("group", group),
        ("resource", resource),
        ("scope", scope(info)),
        ("subresource", subresource),
        ("verb", verb),
        ("version", version),
    ])
}

/// Returns whether a part of a path can be the name of a group, version, resource or subresource.
fn is_valid_name(text: &str) -> bool {
    text.len() <= MAX_NAME_LENGTH
        && text
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b".-".contains(&byte))
}

fn verb(info: &RequestInfo) -> &'static str {
    match info.verb {
        RequestVerb::Get => "GET",
        RequestVerb::List => "LIST",
        RequestVerb::Watch => "WATCH",
        RequestVerb::Create => "POST",
        RequestVerb::Update => "PUT",
        RequestVerb::Patch => "PATCH",
        RequestVerb::Delete => "DELETE",
        RequestVerb::DeleteCollection => "DELETECOLLECTION",
        RequestVerb::Head => "HEAD",
        RequestVerb::Options => "OPTIONS",
        RequestVerb::Other => "other",
    }
}

fn scope(info: &RequestInfo) -> &'static str {
    if !info.is_resource {
        ""
    } else if !info.name.is_empty() {
        "resource"
    } else if !info.namespace.is_empty() {
        "namespace"
    } else {
        "cluster"
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Records a request twice, and returns the line of its counter. No other test uses the status
    /// code.
    fn record_twice(path: &str, code: u16) -> String {
        let info =
            RequestInfo::parse(&http::Method::GET, path, "").unwrap_or_else(|_| panic!("parsed"));
        METRICS.record(&info, code, Duration::from_millis(1));
        METRICS.record(&info, code, Duration::from_millis(1));
        let text = text(LeaderStatus::default());
        let code = format!("code=\"{code}\"");
        assert!(
            text.contains("apiserver_request_duration_seconds_bucket{"),
            "{text}"
        );
        let mut lines = text
            .lines()
            .filter(|line| line.starts_with("apiserver_request_total{"));
        lines
            .find(|line| line.contains(&code))
            .expect("a line")
            .to_owned()
    }

    #[test]
    fn requests_are_counted_under_upstream_names() {
        let line = record_twice("/api/v1/namespaces/default/pods/web", 298);
        assert!(
            line.contains("verb=\"GET\"") && line.contains("resource=\"pods\""),
            "{line}"
        );
        assert!(line.ends_with(" 2"), "{line}");
    }

    #[test]
    fn text_that_is_no_name_does_not_become_a_label() {
        for (resource, code) in [("a%22b".to_owned(), 497), ("a".repeat(254), 498)] {
            let line = record_twice(&format!("/api/v1/{resource}"), code);
            assert!(
                line.contains(",resource=\"other\"") && line.ends_with(" 2"),
                "{line}"
            );
        }
    }

    #[test]
    fn watches_of_further_resources_share_one_series() {
        let gauges = LongRunningGauges {
            label_sets: Mutex::new(MAX_LABEL_SETS - 1),
            ..Default::default()
        };
        let watch = |plural: &str| {
            let info = RequestInfo::parse(
                &http::Method::GET,
                &format!("/apis/example.com/v1/{plural}"),
                "",
            );
            gauges
                .get(&info.unwrap_or_else(|_| panic!("parsed")), "WATCH")
                .inc()
        };
        assert_eq!(["a", "b", "c", "d", "a"].map(watch), [0, 0, 1, 2, 1]);
    }

    #[test]
    fn raft_state_is_exported() {
        let text = text(LeaderStatus {
            member: 2,
            leader: Some(2),
            term: 7,
            leader_transfers: 3,
            members: 3,
        });
        assert!(text.contains("\norlop_store_is_leader 1\n"), "{text}");
        assert!(
            text.contains("\norlop_store_leader_transfers_total 3\n"),
            "{text}"
        );
    }
}
