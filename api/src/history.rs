//! A day of usage in memory: what nodes record, what servers copy from them, and the messages between the two
//! (docs/adr/046-history.md).
//!
//! Times are seconds of an agent's monotonic clock, and messages have ages, so no wall clock matters.

mod ring;
mod store;

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

pub use self::store::History;

/// API group of the histories.
pub const GROUP: &str = "history.orlop.dev";
/// Version of the API.
pub const VERSION: &str = "v1alpha1";
/// Path of an agent's [`Report`]. The query string is a [`Query`] as percent-encoded JSON.
pub const AGENT_PATH: &str = "/stats/history";
/// Seconds per point of the last hour.
pub const FINE_STEP: u64 = 10;
/// Seconds per point of the last day.
pub const COARSE_STEP: u64 = 120;
/// Seconds for which points of [`FINE_STEP`] are kept.
pub const HOUR: u64 = 3600;
/// Seconds for which points of [`COARSE_STEP`] are kept.
pub const DAY: u64 = 24 * HOUR;
/// Maximum number of series in an answer.
pub const MAX_SERIES: usize = 1000;
/// Histogram of latency: bounds in seconds, each with the metric that counts the slower requests. Unlike percentiles,
/// these add up across nodes and steps, and a fast route has no series for the higher bounds.
pub const LATENCY_BUCKETS: [(f64, Metric); 7] = [
    (0.01, Metric::Over10ms),
    (0.025, Metric::Over25ms),
    (0.1, Metric::Over100ms),
    (0.25, Metric::Over250ms),
    (1.0, Metric::SlowRequests),
    (2.5, Metric::Over2500ms),
    (10.0, Metric::Over10s),
];

/// Sort of things that have a history. Each is a resource of the API.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Scope {
    /// Whole nodes.
    #[default]
    Node,
    /// Totals of the pods of a controller.
    Workload,
    /// Volumes of claims.
    Volume,
    /// Ingresses and routes.
    Route,
    /// Pods, or their containers.
    Pod,
}

/// Measured quantity.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Metric {
    /// Used CPU.
    CpuCores,
    /// Working set.
    MemoryBytes,
    /// Time for which a CPU limit has stopped containers.
    ThrottledSeconds,
    /// Restarts of containers.
    Restarts,
    /// Used space of a volume, or of a node's disk.
    UsedBytes,
    /// Size of a volume.
    CapacityBytes,
    /// Finished requests.
    Requests,
    /// Requests with a status of 500 or above.
    Errors,
    /// Sum of the durations of requests.
    RequestSeconds,
    /// Requests that took more than a second.
    SlowRequests,
    /// Requests that took more than 10 ms.
    Over10ms,
    /// Requests that took more than 25 ms.
    Over25ms,
    /// Requests that took more than 100 ms.
    Over100ms,
    /// Requests that took more than 250 ms.
    Over250ms,
    /// Requests that took more than 2.5 seconds.
    Over2500ms,
    /// Requests that took more than 10 seconds.
    Over10s,
}

/// Thing that has a history.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Subject {
    /// Its sort.
    pub scope: Scope,
    /// Its namespace; empty for a node.
    pub namespace: String,
    /// Name of the object.
    pub name: String,
    /// `KIND/NAME` of a workload or route, or of the workload of a pod. Otherwise empty.
    pub owner: String,
    /// Name of a container; empty for all other things.
    pub container: String,
}

/// Value of one step, and its highest sample. The value is a sum if [`Metric::is_count`], otherwise a mean.
pub type Point = (f32, f32);

/// Points by their age in steps, the newest first. `None` is a gap, and so is all beyond the end.
pub type Points = Vec<Option<Point>>;

/// Selection of series.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Query {
    /// Sort of subjects. `None`: all but pods, which is what servers copy.
    pub scope: Option<Scope>,
    /// Namespace; empty for all.
    pub namespace: String,
    /// Name; empty for all.
    pub name: String,
    /// [`Subject::owner`] in any case; empty for all.
    pub owner: String,
    /// Whether containers are separate. Otherwise the containers of a pod are added up.
    pub containers: bool,
    /// Whether points have [`COARSE_STEP`] instead of [`FINE_STEP`].
    pub coarse: bool,
    /// Whether the answer has the metrics after [`Metric::SlowRequests`], which an older server cannot decode.
    pub histogram: bool,
    /// Maximum age of the start of a step, in seconds.
    pub seconds: u64,
}

/// Answer to a [`Query`].
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Report {
    /// Number that differs for each start of an agent.
    pub run: i64,
    /// Time of the answer.
    pub now: u64,
    /// Selected series.
    pub series: Vec<(Subject, Metric, Points)>,
    /// Whether series were left out because of [`MAX_SERIES`].
    pub truncated: bool,
    /// Whether series of the selected time and namespace were evicted for lack of memory.
    pub evicted: bool,
}

/// Series of several sources, added up. At most [`MAX_SERIES`]: those that sort first.
#[derive(Debug, Default)]
pub struct Totals {
    /// The series.
    pub series: BTreeMap<(Subject, Metric), Points>,
    /// As [`Report::truncated`].
    pub truncated: bool,
    /// As [`Report::evicted`].
    pub evicted: bool,
}

// === impl Scope ===

impl Scope {
    /// All scopes.
    pub const ALL: [Scope; 5] = [
        Scope::Node,
        Scope::Workload,
        Scope::Volume,
        Scope::Route,
        Scope::Pod,
    ];

    /// Returns the kind and the plural name of the resource.
    pub fn names(self) -> (&'static str, &'static str) {
        match self {
            Scope::Node => ("NodeHistory", "nodehistories"),
            Scope::Workload => ("WorkloadHistory", "workloadhistories"),
            Scope::Volume => ("VolumeHistory", "volumehistories"),
            Scope::Route => ("RouteHistory", "routehistories"),
            Scope::Pod => ("PodHistory", "podhistories"),
        }
    }
}

// === impl Metric ===

impl Metric {
    /// Whether the samples of a step are added up, and not averaged.
    pub fn is_count(self) -> bool {
        self == Metric::Requests || self.zero_with().is_some()
    }

    /// For a metric whose zeros are not stored, returns the metric whose points show when it was measured.
    pub fn zero_with(self) -> Option<Metric> {
        match self {
            Metric::ThrottledSeconds | Metric::Restarts => Some(Metric::MemoryBytes),
            Metric::Errors | Metric::RequestSeconds => Some(Metric::Requests),
            _ if LATENCY_BUCKETS.iter().any(|(_, metric)| *metric == self) => {
                Some(Metric::Requests)
            }
            _ => None,
        }
    }
}

// === impl Query ===

impl Query {
    /// Returns the seconds per point.
    pub fn step(&self) -> u64 {
        if self.coarse { COARSE_STEP } else { FINE_STEP }
    }

    /// Returns the maximum number of points of a series.
    pub fn points(&self) -> usize {
        self.seconds
            .min(if self.coarse { DAY } else { HOUR })
            .div_ceil(self.step()) as usize
    }

    /// Whether the subject is selected.
    pub fn matches(&self, subject: &Subject) -> bool {
        let fits = |wanted: &str, actual: &str| wanted.is_empty() || wanted == actual;
        self.scope
            .map_or(subject.scope != Scope::Pod, |scope| scope == subject.scope)
            && fits(&self.namespace, &subject.namespace)
            && fits(&self.name, &subject.name)
            && (self.owner.is_empty() || self.owner.eq_ignore_ascii_case(&subject.owner))
    }
}

// === impl Report ===

impl Report {
    /// Parses the answer of a node. Removes what was not requested, and its data about other nodes.
    ///
    /// # Errors
    /// The answer is no report.
    pub fn read(bytes: &[u8], node: &str, query: &Query) -> Result<Report, serde_json::Error> {
        let mut report: Report = serde_json::from_slice(bytes)?;
        report.series.retain_mut(|(subject, _, points)| {
            points.truncate(query.points());
            let texts = [
                &subject.namespace,
                &subject.name,
                &subject.owner,
                &subject.container,
            ];
            texts.iter().all(|text| text.len() <= 512)
                && query.matches(subject)
                && (subject.scope != Scope::Node || *subject == Subject::node(node))
        });
        Ok(report)
    }
}

// === impl Subject ===

impl Subject {
    /// Returns the subject of a node.
    pub fn node(name: &str) -> Subject {
        Subject {
            name: name.to_owned(),
            ..Subject::default()
        }
    }
}

// === impl Totals ===

impl Totals {
    /// Adds a series. If it `overlaps`, both sources have measured the same thing, and the higher value counts.
    pub fn add(&mut self, key: (Subject, Metric), points: Points, overlaps: bool) {
        let join = |a: f32, b: f32| if overlaps { a.max(b) } else { a + b };
        let total = self.series.entry(key).or_default();
        total.resize(total.len().max(points.len()), None);

        for (total, point) in total.iter_mut().zip(points) {
            *total = match (*total, point) {
                (Some(a), Some(b)) => Some((join(a.0, b.0), join(a.1, b.1))),
                (a, b) => a.or(b),
            };
        }

        if self.series.len() > MAX_SERIES {
            self.series.pop_last();
            self.truncated = true;
        }
    }

    /// Adds all that is known of one node: a report for each run of its agent.
    pub fn add_node(&mut self, reports: Vec<Report>) {
        let mut node = Totals::default();
        for report in reports {
            self.truncated |= report.truncated;
            self.evicted |= report.evicted;
            for (subject, metric, points) in report.series {
                // The last step of a run and the first of the next can fall together.
                node.add((subject, metric), points, !metric.is_count());
            }
        }

        self.truncated |= node.truncated;
        for (key, points) in node.series {
            // Several nodes can mount one volume.
            let overlaps = key.0.scope == Scope::Volume;
            self.add(key, points, overlaps);
        }
    }
}
