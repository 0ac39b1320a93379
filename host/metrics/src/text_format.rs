//! Text format of Prometheus, version 0.0.4, which Kubernetes' components serve and Kubernetes' tools parse.
//!
//! `prometheus-client` writes OpenMetrics. Its lines are valid in both formats, but need two changes: the description
//! of a counter must have the suffix `_total`, or the samples have no type; and the library writes no timestamps.

use prometheus_client::encoding::text::encode_registry;
use prometheus_client::registry::Registry;

/// Content type of all metrics.
pub const CONTENT_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";

pub(crate) const COUNTER_SUFFIX: &str = "_total";

/// Returns the name of a metric for the library, which adds the suffix of counters itself.
pub(crate) fn family_name(name: &str) -> &str {
    name.strip_suffix(COUNTER_SUFFIX).unwrap_or(name)
}

/// Returns the metrics of a registry. `timestamp` is the Unix time of all samples, in milliseconds.
pub(crate) fn encode(registry: &Registry, timestamp: Option<i64>) -> String {
    let mut open_metrics = String::new();
    // Writing to a string does not fail, nor does encoding the value types that this crate uses.
    let _ = encode_registry(&mut open_metrics, registry);
    let timestamp = timestamp
        .map(|milliseconds| format!(" {milliseconds}"))
        .unwrap_or_default();
    let mut text = String::with_capacity(open_metrics.len());
    let mut lines = open_metrics.lines().peekable();
    while let Some(line) = lines.next() {
        let type_line = if line.starts_with("# HELP ") {
            lines.peek().copied()
        } else {
            Some(line)
        };
        match type_line.and_then(|line| line.strip_prefix("# TYPE ")?.strip_suffix(" counter")) {
            Some(name) => {
                text.push_str(&line.replacen(
                    &format!(" {name} "),
                    &format!(" {name}{COUNTER_SUFFIX} "),
                    1,
                ));
            }
            None if line.starts_with('#') => text.push_str(line),
            None => text.extend([line, &timestamp]),
        }
        text.push('\n');
    }
    text
}
