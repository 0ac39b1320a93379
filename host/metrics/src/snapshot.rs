//! Metrics whose values are read at the time of a scrape, and are not kept in the registry.

use std::fmt;

use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, MetricEncoder, NoLabelSet};
use prometheus_client::metrics::MetricType;
use prometheus_client::registry::Registry;

use crate::labels::Labels;
use crate::text_format;

/// Metrics with their current values. Metrics without a series are left out.
#[derive(Debug, Default)]
pub struct Snapshot(Vec<MetricFamily>);

/// Current state of a histogram.
#[derive(Debug)]
pub struct HistogramSample {
    /// Sum of all observations.
    pub sum: f64,
    /// Upper bounds, each with the number of observations above the previous bound. The last bound is `f64::MAX`.
    pub buckets: Vec<(f64, u64)>,
}

#[derive(Debug)]
struct MetricFamily {
    name: String,
    help: &'static str,
    kind: MetricType,
    series: Vec<(Labels, Sample)>,
}

#[derive(Debug)]
enum Sample {
    Counter(f64),
    Gauge(f64),
    Histogram(HistogramSample),
}

// === impl Snapshot ===

impl Snapshot {
    /// Adds a metric: a counter if its name ends in `_total`, otherwise a gauge.
    pub fn add(
        &mut self,
        name: &str,
        help: &'static str,
        series: impl IntoIterator<Item = (Labels, f64)>,
    ) {
        let is_counter = name.ends_with(text_format::COUNTER_SUFFIX);
        let kind = if is_counter {
            MetricType::Counter
        } else {
            MetricType::Gauge
        };
        let sample = if is_counter {
            Sample::Counter
        } else {
            Sample::Gauge
        };
        self.push(
            name,
            help,
            kind,
            series
                .into_iter()
                .map(|(labels, value)| (labels, sample(value))),
        );
    }

    /// Adds a metric without labels, like [`Snapshot::add`].
    pub fn add_value(&mut self, name: &str, help: &'static str, value: f64) {
        self.add(name, help, [(Labels::default(), value)]);
    }

    /// Adds histograms.
    pub fn add_histograms(
        &mut self,
        name: &str,
        help: &'static str,
        series: impl IntoIterator<Item = (Labels, HistogramSample)>,
    ) {
        let series = series
            .into_iter()
            .map(|(labels, histogram)| (labels, Sample::Histogram(histogram)));
        self.push(name, help, MetricType::Histogram, series);
    }

    /// Returns the metrics in the format [`CONTENT_TYPE`](crate::CONTENT_TYPE). Such texts can be concatenated.
    pub fn text(self) -> String {
        text_format::encode(&self.into_registry(), None)
    }

    /// Returns [`Snapshot::text`] with a timestamp at each sample: Unix time in milliseconds.
    pub fn text_with_timestamp(self, milliseconds: i64) -> String {
        text_format::encode(&self.into_registry(), Some(milliseconds))
    }

    fn push(
        &mut self,
        name: &str,
        help: &'static str,
        kind: MetricType,
        series: impl Iterator<Item = (Labels, Sample)>,
    ) {
        let name = text_format::family_name(name).to_owned();
        self.0.push(MetricFamily {
            name,
            help,
            kind,
            series: series.collect(),
        });
    }

    /// The library encodes only registries.
    fn into_registry(self) -> Registry {
        let mut registry = Registry::default();
        registry.register_collector(Box::new(self));
        registry
    }
}

impl Collector for Snapshot {
    fn encode(&self, mut encoder: DescriptorEncoder) -> fmt::Result {
        for family in self.0.iter().filter(|family| !family.series.is_empty()) {
            let mut encoder =
                encoder.encode_descriptor(&family.name, family.help, None, family.kind)?;
            for (labels, sample) in &family.series {
                if labels.is_empty() {
                    sample.encode(&mut encoder)?;
                } else {
                    sample.encode(&mut encoder.encode_family(labels)?)?;
                }
            }
        }
        Ok(())
    }
}

// === impl Sample ===

impl Sample {
    /// Encodes the value. Whole numbers have no decimal point, as in Kubernetes.
    fn encode(&self, encoder: &mut MetricEncoder) -> fmt::Result {
        let is_whole = |value: f64| value.fract() == 0.0 && (0.0..1e18).contains(&value);
        match self {
            Sample::Counter(value) if is_whole(*value) => {
                encoder.encode_counter::<NoLabelSet, _, u64>(&(*value as u64), None)
            }
            Sample::Counter(value) => encoder.encode_counter::<NoLabelSet, _, u64>(value, None),
            Sample::Gauge(value) if is_whole(*value) => encoder.encode_gauge(&(*value as i64)),
            Sample::Gauge(value) => encoder.encode_gauge(value),
            Sample::Histogram(HistogramSample { sum, buckets }) => {
                let count = buckets.iter().map(|(_, count)| count).sum();
                encoder.encode_histogram::<NoLabelSet>(*sum, count, buckets, None)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn samples_have_types_timestamps_and_escaped_labels() {
        let mut snapshot = Snapshot::default();
        snapshot.add(
            "cpu_total",
            "Used cpu time",
            [(Labels::new([("image", "a\"\\\nb")]), 0.5)],
        );
        snapshot.add_value("memory_bytes", "Not a counter", 8192.0);
        snapshot.add("unknown", "Has no series", []);
        let expected = r#"# HELP cpu_total Used cpu time
# TYPE cpu_total counter
cpu_total{image="a\"\\\nb"} 0.5 1000
# HELP memory_bytes Not a counter
# TYPE memory_bytes gauge
memory_bytes 8192 1000
"#;
        assert_eq!(snapshot.text_with_timestamp(1000), expected);
    }
}
