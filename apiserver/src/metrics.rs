//! Metrics, with the names of kube-apiserver. Recording a request does not allocate once its labels are known.

use std::{
    cell::RefCell,
    collections::HashMap,
    sync::{Arc, PoisonError, RwLock},
    time::Duration,
};

use apiserver_core::RequestInfo;
use apiserver_core::request::RequestVerb;
use prometheus_client::{
    collector::Collector,
    encoding::{DescriptorEncoder, EncodeLabelSet, EncodeMetric, text::encode},
    metrics::{
        counter::{ConstCounter, Counter},
        family::Family,
        gauge::{ConstGauge, Gauge},
        histogram::Histogram,
    },
    registry::Registry,
};
use store::LeaderStatus;
use tokio::sync::watch;

use crate::audit_log::RequestAudit;

/// Content type of `/metrics`.
pub(crate) const CONTENT_TYPE: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

/// Maximum number of label sets. Clients choose the paths, so further requests are counted as "other".
const MAX_LABEL_SETS: usize = 4096;

const BUCKETS: [f64; 23] = [
    0.005, 0.025, 0.05, 0.1, 0.2, 0.4, 0.6, 0.8, 1.0, 1.25, 1.5, 2.0, 3.0, 4.0, 5.0, 6.0, 8.0, 10.0, 15.0,
    20.0, 30.0, 45.0, 60.0,
];

/// The API server's metrics.
pub(crate) struct Metrics {
    registry: Registry,
    requests: Family<RequestLabels, Counter>,
    durations: Family<DurationLabels, Histogram, fn() -> Histogram>,
    longrunning: Family<LongRunningLabels, Gauge>,
    pub(crate) reading: Gauge,
    pub(crate) mutating: Gauge,
    pub(crate) connections: Gauge,
    pub(crate) handshake_errors: Counter,
    pub(crate) rejected: Counter,
    recorders: RwLock<HashMap<Box<str>, Arc<RequestRecorder>>>,
}

/// Metrics of one label set.
struct RequestRecorder {
    requests: Counter,
    duration: Histogram,
}

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct RequestLabels {
    code: u16,
    component: &'static str,
    dry_run: &'static str,
    group: String,
    resource: String,
    scope: &'static str,
    subresource: String,
    verb: &'static str,
    version: String,
}

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct DurationLabels {
    component: &'static str,
    dry_run: &'static str,
    group: String,
    resource: String,
    scope: &'static str,
    subresource: String,
    verb: &'static str,
    version: String,
}

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct LongRunningLabels {
    component: &'static str,
    group: String,
    resource: String,
    scope: &'static str,
    subresource: String,
    verb: &'static str,
    version: String,
}

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct KindLabels {
    request_kind: &'static str,
}

/// Counts a long-running request until it is dropped.
pub(crate) struct LongRunningGuard {
    gauge: Gauge,
    /// Delays the last audit event until the request ends.
    _audit: Option<Arc<RequestAudit>>,
}

/// Exports the Raft state of this server.
#[derive(Debug)]
struct RaftCollector(watch::Receiver<LeaderStatus>);

// === impl Metrics ===

impl Metrics {
    /// Returns the metrics of a server; `leadership` is the Raft state of its store.
    pub(crate) fn new(leadership: watch::Receiver<LeaderStatus>) -> Metrics {
        let mut registry = Registry::default();
        registry.register_collector(Box::new(RaftCollector(leadership)));
        let requests = Family::<RequestLabels, Counter>::default();
        let durations = Family::<DurationLabels, Histogram, fn() -> Histogram>::new_with_constructor(|| {
            Histogram::new(BUCKETS)
        });
        let longrunning = Family::<LongRunningLabels, Gauge>::default();
        let inflight = Family::<KindLabels, Gauge>::default();
        let reading = inflight.get_or_create_owned(&KindLabels { request_kind: "readOnly" });
        let mutating = inflight.get_or_create_owned(&KindLabels { request_kind: "mutating" });
        let (connections, handshake_errors, rejected) =
            (Gauge::default(), Counter::default(), Counter::default());
        registry.register(
            "apiserver_request",
            "Counter of API requests by verb, resource and response code",
            requests.clone(),
        );
        registry.register(
            "apiserver_request_duration_seconds",
            "Response latency in seconds, from request headers to response headers",
            durations.clone(),
        );
        registry.register(
            "apiserver_longrunning_requests",
            "Gauge of active long-running requests",
            longrunning.clone(),
        );
        registry.register(
            "apiserver_current_inflight_requests",
            "Number of requests currently being processed",
            inflight,
        );
        registry.register("orlop_apiserver_open_connections", "Open client connections", connections.clone());
        registry.register(
            "apiserver_tls_handshake_errors",
            "Number of failed TLS handshakes",
            handshake_errors.clone(),
        );
        registry.register(
            "apiserver_request_terminations",
            "Requests rejected by the per-user concurrency limit",
            rejected.clone(),
        );
        Metrics {
            registry,
            requests,
            durations,
            longrunning,
            reading,
            mutating,
            connections,
            handshake_errors,
            rejected,
            recorders: RwLock::default(),
        }
    }

    /// Records a completed request.
    pub(crate) fn record(&self, info: &RequestInfo, code: u16, duration: Duration) {
        thread_local!(static KEY: RefCell<String> = const { RefCell::new(String::new()) });
        KEY.with_borrow_mut(|key| {
            key.clear();
            let dry_run = if info.options.dry_run { "d" } else { "" };
            for part in [
                verb(info),
                &info.group,
                &info.version,
                &info.resource,
                &info.subresource,
                scope(info),
                dry_run,
            ] {
                key.push_str(part);
                key.push('\0');
            }
            // Every status code is a valid char.
            key.extend(char::from_u32(code.into()));
            let recorders =
                self.recorders.read().unwrap_or_else(PoisonError::into_inner).get(key.as_str()).cloned();
            let recorder = recorders.unwrap_or_else(|| self.recorder(key, info, code));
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
        let labels = LongRunningLabels {
            component: "apiserver",
            group: info.group.clone(),
            resource: info.resource.clone(),
            scope: scope(info),
            subresource: info.subresource.clone(),
            verb: if info.verb == RequestVerb::Watch { "WATCH" } else { "CONNECT" },
            version: info.version.clone(),
        };
        let gauge = self.longrunning.get_or_create_owned(&labels);
        gauge.inc();
        LongRunningGuard { gauge, _audit: audit }
    }

    /// Returns all metrics in the OpenMetrics text format.
    pub(crate) fn text(&self) -> Result<String, std::fmt::Error> {
        let mut text = String::with_capacity(16 * 1024);
        encode(&mut text, &self.registry)?;
        Ok(text)
    }

    #[cold]
    fn recorder(&self, key: &str, info: &RequestInfo, code: u16) -> Arc<RequestRecorder> {
        let mut recorders = self.recorders.write().unwrap_or_else(PoisonError::into_inner);
        let has_room = recorders.len() < MAX_LABEL_SETS;
        let name = |text: &str| if has_room { text.to_owned() } else { "other".to_owned() };
        let labels = DurationLabels {
            component: "apiserver",
            dry_run: if info.options.dry_run { "All" } else { "" },
            group: name(&info.group),
            resource: name(&info.resource),
            scope: scope(info),
            subresource: name(&info.subresource),
            verb: verb(info),
            version: name(&info.version),
        };
        let request_labels = RequestLabels {
            code,
            component: labels.component,
            dry_run: labels.dry_run,
            group: labels.group.clone(),
            resource: labels.resource.clone(),
            scope: labels.scope,
            subresource: labels.subresource.clone(),
            verb: labels.verb,
            version: labels.version.clone(),
        };
        let recorder = Arc::new(RequestRecorder {
            requests: self.requests.get_or_create_owned(&request_labels),
            duration: self.durations.get_or_create_owned(&labels),
        });
        if has_room {
            recorders.insert(key.into(), recorder.clone());
        }
        recorder
    }
}

impl Collector for RaftCollector {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), std::fmt::Error> {
        let now = *self.0.borrow();
        let leads = ConstGauge::new(i64::from(now.leads()));
        let help = "1 if this server is the Raft leader, otherwise 0";
        let kind = leads.metric_type();
        leads.encode(encoder.encode_descriptor("orlop_store_is_leader", help, None, kind)?)?;
        let leader_transfers = ConstCounter::new(now.leader_transfers);
        let help = "Leadership transfers because of a slow or full disk";
        let kind = leader_transfers.metric_type();
        leader_transfers.encode(encoder.encode_descriptor(
            "orlop_store_leader_transfers",
            help,
            None,
            kind,
        )?)
    }
}

impl Drop for LongRunningGuard {
    fn drop(&mut self) {
        self.gauge.dec();
    }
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
    match (info.is_resource, info.name.is_empty(), info.namespace.is_empty()) {
        (false, ..) => "",
        (true, false, _) => "resource",
        (true, true, false) => "namespace",
        (true, true, true) => "cluster",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_are_counted_under_upstream_names() {
        let (_, leadership) = watch::channel(LeaderStatus::default());
        let metrics = Metrics::new(leadership);
        let info = RequestInfo::parse(&http::Method::GET, "/api/v1/namespaces/default/pods/web", "")
            .unwrap_or_else(|_| panic!("parsed"));
        metrics.record(&info, 200, Duration::from_millis(1));
        metrics.record(&info, 200, Duration::from_millis(1));
        let text = metrics.text().expect("encoded");
        let line = text.lines().find(|line| line.starts_with("apiserver_request_total{")).expect("a line");
        assert!(line.contains("verb=\"GET\"") && line.contains("resource=\"pods\""), "{line}");
        assert!(line.contains("code=\"200\"") && line.ends_with(" 2"), "{line}");
        assert!(text.contains("apiserver_request_duration_seconds_bucket{"), "{text}");
    }

    #[test]
    fn raft_state_is_exported() {
        let now = LeaderStatus { member: 2, leader: Some(2), term: 7, leader_transfers: 3 };
        let (_, leadership) = watch::channel(now);
        let text = Metrics::new(leadership).text().expect("encoded");
        assert!(text.contains("\norlop_store_is_leader 1\n"), "{text}");
        assert!(text.contains("\norlop_store_leader_transfers_total 3\n"), "{text}");
    }
}
