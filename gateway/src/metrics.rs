//! Metrics in the text format of Prometheus. Recording takes no lock and does not allocate.

use std::fmt::{self, Write};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// Upper bounds of the histogram of durations, in milliseconds.
const BUCKETS: [u64; 13] = [1, 5, 10, 25, 50, 100, 250, 500, 1000, 2500, 5000, 10_000, 60_000];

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
    /// Connections that were relayed as a whole.
    pub(crate) connections: Counter,
    /// By the first digit of the status code, beginning with 1.
    requests: [Counter; 5],
    response_bytes: Counter,
    /// Not cumulative. The last is for durations above all bounds.
    buckets: [Counter; BUCKETS.len() + 1],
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
        RouteMetrics { name, ..RouteMetrics::default() }
    }

    /// Records a request whose response has ended.
    pub(crate) fn record(&self, status: u16, response_bytes: u64, duration: Duration) {
        let microseconds = u64::try_from(duration.as_micros()).unwrap_or(u64::MAX);
        self.requests[usize::from(status / 100).clamp(1, 5) - 1].add(1);
        self.response_bytes.add(response_bytes);
        self.buckets[BUCKETS.partition_point(|bound| bound * 1000 < microseconds)].add(1);
        self.microseconds.add(microseconds);
    }

    /// Returns the label of this route. Names consist of object names, which need no escapes.
    fn label(&self) -> String {
        format!("route={:?}", self.name)
    }

    fn write_durations(&self, name: &str, out: &mut String) -> fmt::Result {
        let (label, mut count) = (self.label(), 0);
        let bounds = BUCKETS.iter().map(|bound| (*bound as f64 / 1e3).to_string()).chain(["+Inf".to_owned()]);
        for (bound, bucket) in bounds.zip(&self.buckets) {
            count += bucket.get();
            writeln!(out, "{name}_bucket{{{label},le=\"{bound}\"}} {count}")?;
        }
        writeln!(out, "{name}_sum{{{label}}} {}", self.microseconds.get() as f64 / 1e6)?;
        writeln!(out, "{name}_count{{{label}}} {count}")
    }
}

// === impl Metrics ===

impl Metrics {
    /// Returns all metrics. `memory` is the usage and the limit, in bytes.
    pub(crate) fn render<'a>(
        &'a self,
        routes: impl Iterator<Item = &'a RouteMetrics>,
        memory: (u64, u64),
    ) -> String {
        let routes: Vec<&RouteMetrics> = routes.chain([&self.unrouted]).collect();
        let mut text = String::new();
        // Writing to a string cannot fail.
        let _ = self.write_process(memory, &mut text).and_then(|()| write_routes(&routes, &mut text));
        text
    }

    fn write_process(&self, (used, limit): (u64, u64), out: &mut String) -> fmt::Result {
        for (name, help, value) in [
            ("connections_total", "Accepted connections", self.connections.get()),
            ("open_connections", "Open connections of clients", self.open_connections.get()),
            (
                "refused_connections_total",
                "Connections refused for lack of memory or file descriptors",
                self.refused_connections.get(),
            ),
            (
                "evicted_connections_total",
                "Connections closed because their client exceeded its share",
                self.evicted_connections.get(),
            ),
            (
                "failed_handshakes_total",
                "Connections that ended before routing",
                self.failed_handshakes.get(),
            ),
            ("dropped_log_lines_total", "Lines missing from the access log", self.dropped_log_lines.get()),
            ("memory_bytes", "Anonymous resident memory", used),
            ("memory_limit_bytes", "Memory limit", limit),
        ] {
            let name = describe(name, help, out)?;
            writeln!(out, "{name} {value}")?;
        }
        Ok(())
    }
}

fn write_routes(routes: &[&RouteMetrics], out: &mut String) -> fmt::Result {
    let name = describe("requests_total", "Finished requests", out)?;
    for route in routes {
        for (class, counter) in (1..).zip(&route.requests).filter(|(_, counter)| counter.get() > 0) {
            writeln!(out, "{name}{{{},code=\"{class}xx\"}} {}", route.label(), counter.get())?;
        }
    }
    let mut write_counter = |name, help, counter: fn(&RouteMetrics) -> &Counter| {
        let name = describe(name, help, out)?;
        let mut used = routes.iter().filter(|route| counter(route).get() > 0);
        used.try_for_each(|route| writeln!(out, "{name}{{{}}} {}", route.label(), counter(route).get()))
    };
    write_counter("response_bytes_total", "Bytes in bodies of responses", |route| &route.response_bytes)?;
    write_counter("retries_total", "Attempts after the first", |route| &route.retries)?;
    write_counter("relayed_connections_total", "Connections of TLS and TCP routes", |route| {
        &route.connections
    })?;
    let name = describe("request_duration_seconds", "Time until the end of the response", out)?;
    let mut used = routes.iter().filter(|route| route.requests.iter().any(|counter| counter.get() > 0));
    used.try_for_each(|route| route.write_durations(&name, out))
}

/// Writes the description of a metric, whose type follows from its suffix. Returns its full name.
fn describe(name: &str, help: &str, out: &mut String) -> Result<String, fmt::Error> {
    let kind = match name.rsplit('_').next() {
        Some("total") => "counter",
        Some("seconds") => "histogram",
        _ => "gauge",
    };
    let name = format!("orlop_gateway_{name}");
    writeln!(out, "# HELP {name} {help}\n# TYPE {name} {kind}")?;
    Ok(name)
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
        let text = Metrics::default().render([&route].into_iter(), (0, 0));
        for line in [
            r#"requests_total{route="web",code="2xx"} 2"#,
            r#"requests_total{route="web",code="5xx"} 1"#,
            r#"request_duration_seconds_bucket{route="web",le="0.005"} 1"#,
            r#"request_duration_seconds_bucket{route="web",le="60"} 2"#,
            r#"request_duration_seconds_bucket{route="web",le="+Inf"} 3"#,
            r#"request_duration_seconds_sum{route="web"} 61.011"#,
        ] {
            assert!(text.contains(&format!("\norlop_gateway_{line}\n")), "{line} is missing from {text}");
        }
    }
}
