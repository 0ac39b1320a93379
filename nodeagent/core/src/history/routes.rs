//! Requests per route, from the metrics of the gateway. These have the same form in all its
//! versions.

use std::collections::BTreeMap;

use api::history::{LATENCY_BUCKETS, Metric, Scope, Subject};

/// Counters of the routes at the last sample. `None` before the first.
#[derive(Debug, Default)]
pub(super) struct RouteCounters(Option<BTreeMap<String, Counters>>);

#[derive(Clone, Copy, Debug, Default)]
struct Counters {
    requests: f64,
    errors: f64,
    seconds: f64,
    /// Requests that took at most each bound of [`LATENCY_BUCKETS`].
    within_bound: [f64; LATENCY_BUCKETS.len()],
}

impl RouteCounters {
    /// Returns the increases since the last call. `metrics` is [`super::Sample::gateway`].
    pub(super) fn increases(&mut self, metrics: Option<&str>) -> Vec<(Subject, Metric, f64)> {
        let Some(metrics) = metrics else {
            return Vec::new();
        };
        if metrics.is_empty() {
            // No gateway runs. Keep the old counters: if the same process answers again, its
            // requests must not be counted twice. Without old counters, the next gateway counts
            // from zero.
            self.0.get_or_insert_default();
            return Vec::new();
        }

        let previous = self.0.replace(parse(metrics));
        let (Some(previous), Some(current)) = (previous, &self.0) else {
            return Vec::new();
        };

        let mut increases = Vec::new();
        for (route, latest) in current {
            let Some(subject) = subject(route) else {
                continue;
            };
            // If the counter has decreased, the gateway restarted or the route was created again,
            // so it counts from zero.
            let before = match previous.get(route) {
                Some(before) if before.requests <= latest.requests => *before,
                _ => Counters::default(),
            };
            let requests = latest.requests - before.requests;
            let values = [
                (Metric::Requests, requests),
                (Metric::Errors, latest.errors - before.errors),
                (Metric::RequestSeconds, latest.seconds - before.seconds),
            ];
            increases.extend(values.map(|(metric, value)| (subject.clone(), metric, value)));

            for (index, (_, metric)) in LATENCY_BUCKETS.into_iter().enumerate() {
                let fast_requests = latest.within_bound[index] - before.within_bound[index];
                let slow_requests = requests - fast_requests;
                increases.push((subject.clone(), metric, slow_requests));
            }
        }
        increases
    }
}

/// Returns the subject of `KIND/NAMESPACE/NAME`.
fn subject(route: &str) -> Option<Subject> {
    let (kind, rest) = route.split_once('/')?;
    let (namespace, name) = rest.split_once('/')?;
    let namespace = namespace.to_owned();
    let owner = format!("{kind}/{name}");
    let name = name.to_owned();
    Some(Subject {
        scope: Scope::Route,
        namespace,
        name,
        owner,
        container: String::new(),
    })
}

fn parse(metrics: &str) -> BTreeMap<String, Counters> {
    let mut routes: BTreeMap<String, Counters> = BTreeMap::new();
    for (name, labels, route, value) in metrics.lines().filter_map(parse_line) {
        let counters = routes.entry(route.to_owned());
        match (name, bucket_index(labels)) {
            ("requests_total", _) if labels.contains(r#"code="5xx""#) => {
                counters.or_default().errors = value
            }
            ("request_duration_seconds_count", _) => counters.or_default().requests = value,
            ("request_duration_seconds_sum", _) => counters.or_default().seconds = value,
            ("request_duration_seconds_bucket", Some(index)) => {
                counters.or_default().within_bound[index] = value
            }
            _ => {}
        }
    }
    routes
}

/// Returns the index in [`LATENCY_BUCKETS`] of the bound in the label `le`.
fn bucket_index(labels: &str) -> Option<usize> {
    let (_, rest) = labels.split_once("le=\"")?;
    let (text, _) = rest.split_once('"')?;
    // Error ignored: such a label is none of the bounds.
    let bound: f64 = text.parse().ok()?;
    LATENCY_BUCKETS
        .iter()
        .position(|(known, _)| known.total_cmp(&bound).is_eq())
}

/// Returns the name, labels, route and value of a series.
fn parse_line(line: &str) -> Option<(&str, &str, &str, f64)> {
    let (name, rest) = line.strip_prefix("orlop_gateway_")?.split_once('{')?;
    let (labels, value) = rest.rsplit_once("} ")?;
    let (_, from_route) = labels.split_once("route=\"")?;
    let (route, _) = from_route.split_once('"')?;
    Some((name, labels, route, value.parse().ok()?))
}
