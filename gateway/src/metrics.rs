//! Metrics of the gateway. Recording takes no lock and does not allocate.
//!
//! The values are plain atomics instead of entries in the shared metrics registry. There, all
//! threads would contend for the lock of a histogram, and the series of a route must end with the
//! route.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use metrics::{HistogramSample, Labels, Snapshot};

use crate::error_counts::ErrorCounts;

/// Upper bounds of the histogram of durations, in milliseconds.
const BUCKET_BOUNDS_MILLIS: [u64; 13] = [
    1, 5, 10, 25, 50, 100, 250, 500, 1000, 2500, 5000, 10_000, 60_000,
];

/// Value of a counter or gauge.
#[derive(Debug, Default)]
pub(crate) struct Counter(AtomicU64);

/// Metrics of the whole process.
#[derive(Default)]
pub(crate) struct Metrics {
    pub(crate) connections: Counter,
    pub(crate) open_connections: Counter,
    pub(crate) refused_connections: Counter,
    pub(crate) evicted_connections: Counter,
    pub(crate) failed_handshakes: Counter,
    pub(crate) dropped_log_lines: Counter,
    /// Requests that match no route.
    pub(crate) unrouted: RouteMetrics,
}

/// Metrics of all routes with one name. They are dropped with the last of these routes.
#[derive(Default)]
pub(crate) struct RouteMetrics {
    pub(crate) name: String,
    pub(crate) retries: Counter,
    pub(crate) errors: ErrorCounts,
    /// Connections that were relayed as a whole.
    pub(crate) connections: Counter,
    /// Finished requests by status class, from 1xx to 5xx.
    requests: [Counter; 5],
    response_bytes: Counter,
    /// Requests per bucket of [`BUCKET_BOUNDS_MILLIS`], not cumulative. The last counter is for
    /// longer durations.
    buckets: [Counter; BUCKET_BOUNDS_MILLIS.len() + 1],
    /// Sum of the durations of all requests.
    microseconds: Counter,
}

// === impl Counter ===

impl Counter {
    pub(crate) fn add(&self, amount: u64) {
        self.0.fetch_add(amount, Ordering::Relaxed);
    }

    pub(crate) fn subtract(&self, amount: u64) {
        self.0.fetch_sub(amount, Ordering::Relaxed);
    }

    pub(crate) fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

// === impl RouteMetrics ===

impl RouteMetrics {
    pub(crate) fn new(name: String) -> RouteMetrics {
        RouteMetrics {
            name,
            ..RouteMetrics::default()
        }
    }

    /// Records a request whose response has ended.
    pub(crate) fn record(&self, status: u16, response_bytes: u64, duration: Duration) {
        let microseconds = u64::try_from(duration.as_micros()).unwrap_or(u64::MAX);
        let status_class = usize::from(status / 100).clamp(1, 5);
        let bucket =
            BUCKET_BOUNDS_MILLIS.partition_point(|milliseconds| milliseconds * 1000 < microseconds);

        self.requests[status_class - 1].add(1);
        self.response_bytes.add(response_bytes);
        self.buckets[bucket].add(1);
        self.microseconds.add(microseconds);
    }

    fn labels(&self) -> Labels {
        Labels::new([("route", &self.name)])
    }

    fn durations(&self) -> HistogramSample {
        let bounds = BUCKET_BOUNDS_MILLIS
            .iter()
            .map(|bound| *bound as f64 / 1e3)
            .chain([f64::MAX]);
        let buckets = bounds.zip(self.buckets.iter().map(Counter::get)).collect();
        HistogramSample {
            sum: self.microseconds.get() as f64 / 1e6,
            buckets,
        }
    }
}

// === impl Metrics ===

impl Metrics {
    /// Returns all metrics. `memory_used` and `memory_limit` are bytes of memory.
    pub(crate) fn render<'a>(
        &'a self,
        routes: impl Iterator<Item = &'a RouteMetrics>,
        memory_used: u64,
        memory_limit: u64,
    ) -> String {
        let routes: Vec<&RouteMetrics> = routes.chain([&self.unrouted]).collect();
        let mut snapshot = Snapshot::default();
        for (name, help, value) in [
            (
                "connections_total",
                "Accepted connections",
                self.connections.get(),
            ),
            (
                "open_connections",
                "Open connections of clients",
                self.open_connections.get(),
            ),
            (
                "refused_connections_total",
                "Connections refused for lack of memory or file descriptors",
                self.refused_connections.get(),
            ),
            (
                "evicted_connections_total",
                "Connections closed for lack of memory or file descriptors",
                self.evicted_connections.get(),
            ),
            (
                "failed_handshakes_total",
                "Connections that ended before routing",
                self.failed_handshakes.get(),
            ),
            (
                "dropped_log_lines_total",
                "Lines missing from the access log",
                self.dropped_log_lines.get(),
            ),
            (
                "memory_bytes",
                "Anonymous resident memory and socket buffers",
                memory_used,
            ),
            ("memory_limit_bytes", "Memory limit", memory_limit),
        ] {
            snapshot.add_value(&format!("orlop_gateway_{name}"), help, value as f64);
        }

        add_routes(&routes, &mut snapshot);
        snapshot.text()
    }
}

/// Adds the metrics of routes. Series that are still zero are left out.
fn add_routes(routes: &[&RouteMetrics], snapshot: &mut Snapshot) {
    let mut requests = Vec::new();
    for route in routes {
        for (class, counter) in (1..).zip(&route.requests) {
            if counter.get() > 0 {
                let labels = route.labels().with("code", &format!("{class}xx"));
                requests.push((labels, counter.get() as f64));
            }
        }
    }
    snapshot.add(
        "orlop_gateway_requests_total",
        "Finished requests",
        requests,
    );

    let mut add_counter = |name, help, counter: fn(&RouteMetrics) -> &Counter| {
        let active_routes = routes.iter().filter(|route| counter(route).get() > 0);
        let series = active_routes.map(|route| (route.labels(), counter(route).get() as f64));
        snapshot.add(&format!("orlop_gateway_{name}"), help, series);
    };
    add_counter(
        "response_bytes_total",
        "Bytes in bodies of responses",
        |route| &route.response_bytes,
    );
    add_counter("retries_total", "Attempts after the first", |route| {
        &route.retries
    });
    add_counter(
        "relayed_connections_total",
        "Connections of TLS and TCP routes",
        |route| &route.connections,
    );

    let active_routes = routes
        .iter()
        .filter(|route| route.requests.iter().any(|counter| counter.get() > 0));
    snapshot.add_histograms(
        "orlop_gateway_request_duration_seconds",
        "Time until the end of the response",
        active_routes.map(|route| (route.labels(), route.durations())),
    );
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn histogram_is_cumulative_and_includes_its_bounds() {
        let route = RouteMetrics::new("web".to_owned());
        for (status, milliseconds) in [(200, 5), (204, 6), (999, 61_000)] {
            route.record(status, 0, Duration::from_millis(milliseconds));
        }
        let text = Metrics::default().render([&route].into_iter(), 0, 0);
        for line in [
            r#"requests_total{route="web",code="2xx"} 2"#,
            r#"requests_total{route="web",code="5xx"} 1"#,
            r#"request_duration_seconds_bucket{le="0.005",route="web"} 1"#,
            r#"request_duration_seconds_bucket{le="60.0",route="web"} 2"#,
            r#"request_duration_seconds_bucket{le="+Inf",route="web"} 3"#,
            r#"request_duration_seconds_sum{route="web"} 61.011"#,
        ] {
            assert!(
                text.contains(&format!("\norlop_gateway_{line}\n")),
                "{line} is missing from {text}"
            );
        }
    }
}
