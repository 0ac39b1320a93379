//! Metrics of a process: one registry of `prometheus-client`, and the text that a scrape returns.
//!
//! A component keeps its metrics in a static `LazyLock`, so they are registered when it first runs. Values that are
//! read at the time of a scrape, such as the usage of cgroups, are a [`Snapshot`]. Nothing here has a thread or a timer.

mod labels;
#[cfg(target_os = "linux")]
mod process;
mod series_cache;
mod snapshot;
mod text_format;

use std::sync::LazyLock;

use parking_lot::Mutex;
use prometheus_client::metrics::family::{Family, MetricConstructor};
pub use prometheus_client::metrics::histogram::{Histogram, exponential_buckets, linear_buckets};
pub use prometheus_client::metrics::{counter::Counter, gauge::Gauge};
use prometheus_client::registry::{Metric, Registry};

pub use crate::labels::Labels;
pub use crate::series_cache::SeriesCache;
pub use crate::snapshot::{HistogramSample, Snapshot};
pub use crate::text_format::CONTENT_TYPE;

static REGISTRY: LazyLock<Mutex<Registry>> = LazyLock::new(Mutex::default);

/// Counters with one name, by labels.
pub type Counters = Family<Labels, Counter>;
/// Gauges with one name, by labels.
pub type Gauges = Family<Labels, Gauge>;
/// Histograms with one name and the same buckets, by labels.
pub type Histograms = Family<Labels, Histogram, Buckets>;

/// Upper bounds of the buckets of [`Histograms`].
#[derive(Clone, Debug)]
pub struct Buckets(Vec<f64>);

impl MetricConstructor<Histogram> for Buckets {
    fn new_metric(&self) -> Histogram {
        Histogram::new(self.0.iter().copied())
    }
}

/// Registers a counter, a gauge or a family of them. The name of a counter ends in `_total`.
///
/// A name must be registered only once in a process. A family is not exported before it has a series.
pub fn register<M: Metric + Clone + Default>(name: &str, help: &str) -> M {
    add(name, help, M::default())
}

/// Registers a histogram without labels. `buckets` are the upper bounds, in ascending order.
pub fn register_histogram(
    name: &str,
    help: &str,
    buckets: impl IntoIterator<Item = f64>,
) -> Histogram {
    add(name, help, Histogram::new(buckets))
}

/// Registers a family of histograms. `buckets` are the upper bounds, in ascending order.
pub fn register_histograms(
    name: &str,
    help: &str,
    buckets: impl IntoIterator<Item = f64>,
) -> Histograms {
    add(
        name,
        help,
        Family::new_with_constructor(Buckets(buckets.into_iter().collect())),
    )
}

fn add<M: Metric + Clone>(name: &str, help: &str, metric: M) -> M {
    REGISTRY
        .lock()
        .register(text_format::family_name(name), help, metric.clone());
    metric
}

/// Returns all registered metrics and the `process_*` metrics, in the format [`CONTENT_TYPE`].
pub fn text() -> String {
    let registered = text_format::encode(&REGISTRY.lock(), None);
    #[cfg(target_os = "linux")]
    let registered = registered + &process::snapshot().text();
    registered
}

/// Returns the value of a series in the text of a scrape, such as `up{job="a"}`. For tests of metrics.
pub fn value_of(text: &str, series: &str) -> Option<f64> {
    text.lines().find_map(|line| {
        line.strip_prefix(series)?
            .strip_prefix(' ')?
            .split(' ')
            .next()?
            .parse()
            .ok()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn registered_metrics_are_exported_with_their_type() {
        let counters: Counters = register("jobs_total", "Jobs");
        counters
            .get_or_create(&Labels::new([("result", "done")]))
            .inc();
        register_histograms("job_seconds", "Time", [0.5])
            .get_or_create(&Labels::new([("a", "b")]))
            .observe(2.0);
        let text = text();
        let counter =
            "# HELP jobs_total Jobs.\n# TYPE jobs_total counter\njobs_total{result=\"done\"} 1\n";
        assert!(text.contains(counter), "{text}");
        assert_eq!(
            value_of(&text, r#"job_seconds_bucket{le="0.5",a="b"}"#),
            Some(0.0)
        );
        assert_eq!(
            value_of(&text, r#"job_seconds_bucket{le="+Inf",a="b"}"#),
            Some(1.0)
        );
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn process_is_measured() {
        let text = text();
        let value = |name| value_of(&text, name).expect(name);
        assert!(value("process_resident_memory_bytes") > 1e5, "{text}");
        assert!(
            (3.0..value("process_max_fds")).contains(&value("process_open_fds")),
            "{text}"
        );
        let now = std::time::UNIX_EPOCH.elapsed().unwrap().as_secs_f64();
        assert!(
            (now - value("process_start_time_seconds")).abs() < 600.0,
            "{text}"
        );
    }
}
