//! Scale to zero: the messages between the controller and the gateways
//! (docs/adr/058-scale-to-zero.md).
//!
//! The controller writes a [`State`] into each Service that can be scaled to zero. In each gateway,
//! a [`Gate`] counts the requests of that Service and *holds* them, which means that they wait. The
//! gate produces a [`Report`], which the agent writes into the Lease of its node.
//!
//! 1. In [`Phase::Running`], a gateway that has seen no request for the idle time reports
//!    [`Usage::Idle`].
//! 2. When all gateways agree, the controller enters [`Phase::Confirming`]. The gateways now hold
//!    new requests, and report [`Usage::Holding`].
//! 3. When all have confirmed, the controller enters [`Phase::Zero`], and stops the pods.
//! 4. A request in either of these two phases makes its gateway report [`Usage::Needed`].
//!
//! A new *round* starts whenever `Running` begins or ends. A report counts only in the round that
//! it names, so delayed messages do no harm.

mod gate;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

pub use gate::{Gate, connect_delay};
use serde::{Deserialize, Serialize};

/// Annotation of a Service with its [`State`] as JSON.
pub const STATE_ANNOTATION: &str = "orlop.dev/idle-state";
/// Annotation of a node's Lease with its [`Reports`] as JSON.
pub const REPORTS_ANNOTATION: &str = "orlop.dev/idle-reports";
/// Maximum time for which a request waits for a pod.
pub const MAX_HOLD: Duration = Duration::from_secs(30);
/// Maximum number of reports of a node. They must fit into an annotation.
const MAX_REPORTS: usize = 1000;
/// Maximum number of reports of a node for one namespace.
const MAX_REPORTS_PER_NAMESPACE: usize = 100;

/// State of a Service that the controller publishes to the gateways.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct State {
    /// Phase.
    pub phase: Phase,
    /// Number that changes when [`Phase::Running`] begins or ends, and is never used again.
    pub round: u64,
    /// Time without requests after which the Service is idle, in milliseconds.
    pub idle_millis: u64,
    /// Highest resource version of the Service's EndpointSlices when the round began.
    pub slice_revision: u64,
}

/// Phase of a Service.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Phase {
    /// The Deployment has replicas. Requests are held only while there is no endpoint.
    Running,
    /// All gateways have found the Service idle. They must hold new requests, and confirm that.
    Confirming,
    /// All gateways have confirmed, and the Deployment is scaled to zero.
    Zero,
}

/// Report of a gateway to the controller about a Service. Without a report, the Service may be in
/// use.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    /// [`State::round`] that the gateway knows.
    pub round: u64,
    /// Use of the Service.
    pub usage: Usage,
}

/// Use of a Service at one gateway, the most urgent first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Usage {
    /// The gateway needs a pod.
    Needed,
    /// The Service is still idle, and the gateway holds new requests.
    Holding,
    /// No request was open for the idle time.
    Idle,
    /// No route has the Service as a backend.
    Unrouted,
}

/// Reports by `NAMESPACE/NAME` of the Service.
pub type Reports = BTreeMap<String, Report>;

impl State {
    /// Parses the value of [`STATE_ANNOTATION`].
    pub fn parse(annotation: Option<&str>) -> Option<State> {
        // Error ignored: the Service counts as one that is not scaled to zero, until the controller
        // writes its state again.
        serde_json::from_str(annotation?).ok()
    }

    /// Returns whether a node may use the endpoints of its EndpointSlices, whose highest resource
    /// version is `revision`. Slices from before the current round can still list the pods that the
    /// last round has stopped.
    pub fn accepts_slices(&self, revision: u64) -> bool {
        revision >= self.slice_revision
    }
}

/// Returns the reports of a node.
///
/// - `current` contains the reports of the serving gateway process.
/// - `still_draining` lists the Services for which replaced processes still have open requests.
///   They are not idle.
/// - `unrouted` lists the Services that no route uses.
pub fn node_reports<'a>(
    mut current: Reports,
    still_draining: &BTreeSet<&String>,
    unrouted: impl IntoIterator<Item = (&'a String, &'a State)>,
) -> Reports {
    current.retain(|name, report| report.usage == Usage::Needed || !still_draining.contains(name));
    for (name, state) in unrouted {
        current.insert(
            name.clone(),
            Report {
                round: state.round,
                usage: Usage::Unrouted,
            },
        );
    }

    // Limit the number of reports. They are sorted first, so that the least important ones are
    // dropped.
    let mut reports: Vec<_> = current.into_iter().collect();
    reports.sort_by_key(|(_, report)| report.usage);
    let mut count_by_namespace = BTreeMap::<String, usize>::new();
    let mut selected = Reports::new();
    for (name, report) in reports {
        if selected.len() == MAX_REPORTS {
            break;
        }
        let namespace = name.split('/').next().unwrap_or_default();
        let count = count_by_namespace.entry(namespace.to_owned()).or_default();
        *count += 1;
        if *count <= MAX_REPORTS_PER_NAMESPACE {
            selected.insert(name, report);
        }
    }
    selected
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reports(entries: &[(&str, Usage)]) -> Reports {
        entries
            .iter()
            .map(|(name, usage)| {
                (
                    (*name).to_owned(),
                    Report {
                        round: 1,
                        usage: *usage,
                    },
                )
            })
            .collect()
    }

    #[test]
    fn stream_in_a_replaced_process_keeps_the_service_in_use() {
        let current = reports(&[
            ("a/idle", Usage::Idle),
            ("a/needed", Usage::Needed),
            ("a/other", Usage::Idle),
        ]);
        let replaced = ["a/idle".to_owned(), "a/needed".to_owned()];
        let merged = node_reports(current, &replaced.iter().collect(), []);
        assert_eq!(
            merged,
            reports(&[("a/needed", Usage::Needed), ("a/other", Usage::Idle)])
        );
    }

    #[test]
    fn one_namespace_cannot_displace_urgent_reports() {
        let state = State {
            phase: Phase::Running,
            round: 1,
            idle_millis: 1000,
            slice_revision: 0,
        };
        let unrouted: BTreeMap<_, _> = (0..2000)
            .map(|number| (format!("a/{number}"), state))
            .collect();
        let current = reports(&[("a/z", Usage::Needed), ("b/z", Usage::Idle)]);
        let merged = node_reports(current, &BTreeSet::new(), &unrouted);
        assert_eq!(merged.len(), MAX_REPORTS_PER_NAMESPACE + 1);
        let usages = ["a/0", "a/z", "b/z"].map(|name| merged[name].usage);
        assert_eq!(usages, [Usage::Unrouted, Usage::Needed, Usage::Idle]);
    }
}
