//! Remembers when each node was not observed (docs/adr/098-releases-in-observed-time.md).
//!
//! A node has an *outage* while it is not ready, sends no heartbeats, reports that its disk or its
//! routing lags, or is unreachable for other nodes. The controller has an outage while it gets no
//! reports about heartbeats from a server with quorum, and so also before its start.
//!
//! All times are monotonic, and only in memory. A new leader begins deadlines again.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::time::Duration;

use api_typed::heartbeat::SilenceReport;
use api_typed::node::is_node_ready;
use api_typed::object::Object as _;
use client_core::clock::MonotonicTime;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim};

use crate::framework::controller::ControllerState;
use crate::framework::heartbeats::HeartbeatPoll;
use crate::framework::settings::ControllerSettings;
use crate::framework::watches::Watches;

/// Number of outages that are remembered for each node.
const MAX_OUTAGES: usize = 64;
/// Maximum time between two reports that is no outage of the controller.
const MAX_REPORT_INTERVAL: Duration = Duration::from_secs(5);
/// Silence after which a node that is still ready evidently lives by its Lease, as other kubelets
/// do. It is longer than the grace period of a Lease.
const LEASE_SILENCE: Duration = Duration::from_secs(45);
/// Maximum time for which the word or the fault of one node holds up releases on other nodes.
pub(super) const MAX_FOREIGN_DELAY: Duration = Duration::from_secs(300);

/// Outages of all nodes.
pub struct Outages {
    /// Value of [`ControllerSettings::awaits_nodes`].
    pub(super) is_enabled: bool,
    pub(super) state: ControllerState<State>,
}

#[derive(Default)]
pub(super) struct State {
    pub controller: History,
    pub nodes: BTreeMap<String, NodeRecord>,
    /// Rises of errors, by the namespace, the routes and the start of their release.
    pub rises: BTreeMap<(String, Vec<String>, Timestamp), Rise>,
}

/// Outages of a node or of the controller.
#[derive(Default)]
pub(super) struct History {
    /// Outages, oldest first. An outage that goes on ends at the last report.
    pub outages: VecDeque<Range<MonotonicTime>>,
    /// Time of the last evidence that there was no outage.
    pub observed_at: MonotonicTime,
}

#[derive(Default)]
pub(super) struct NodeRecord {
    pub history: History,
    pub is_ready: bool,
    /// Cause of the outage that goes on.
    pub fault: Option<String>,
    /// Time of the last heartbeat.
    pub heard_at: MonotonicTime,
    /// First and last time of the latest series of reports that the node is unreachable.
    unreachable: Option<Range<MonotonicTime>>,
}

/// Record of the rises in failed requests at the routes of one release.
#[derive(Clone, Copy, Default)]
pub(super) struct Rise {
    /// When the present rise was first seen.
    pub seen_at: Option<MonotonicTime>,
    /// When an outage first explained a rise.
    pub first_excused_at: Option<MonotonicTime>,
    /// When an outage last explained a rise. Errors count from here.
    pub last_excused_at: Option<MonotonicTime>,
    pub checked_at: MonotonicTime,
}

// === impl Outages ===

impl Outages {
    /// Creates the record of a controller that has observed nothing yet.
    pub fn new(settings: &ControllerSettings) -> Self {
        Self {
            is_enabled: settings.awaits_nodes,
            state: ControllerState::default(),
        }
    }

    /// Declares the watches that a controller needs for its outages. They cause no reconcile.
    pub fn watch<C: AsRef<Self> + 'static>(w: &mut impl Watches<C>) {
        w.heartbeats(|controller, poll, at| {
            let outages: &Self = controller.as_ref();
            outages.state.lock().observe_poll(poll, at);
            Vec::new()
        });
        w.maps::<Node>(|controller, change| {
            let outages: &Self = controller.as_ref();
            let mut state = outages.state.lock();
            let name = change.object.name();
            if change.is_deleted() {
                state.nodes.remove(name);
            } else {
                state.nodes.entry(name.to_owned()).or_default().is_ready =
                    is_node_ready(change.object);
            }
            Vec::new()
        })
        .reads::<PersistentVolume>()
        .reads::<PersistentVolumeClaim>();
    }
}

// === impl State ===

impl State {
    fn observe_poll(&mut self, poll: &HeartbeatPoll, at: MonotonicTime) {
        let report = match poll {
            HeartbeatPoll::Report(report) => Some(report),
            HeartbeatPoll::Unsupported => None,
            HeartbeatPoll::Unavailable => return,
        };

        let previous = std::mem::replace(&mut self.controller.observed_at, at);
        if previous.is_zero() || at > previous + MAX_REPORT_INTERVAL {
            self.controller.add(previous..at);
        }
        for (name, node) in &mut self.nodes {
            node.observe(name, report, at);
        }
        self.rises
            .retain(|_, rise| at < rise.checked_at + MAX_FOREIGN_DELAY);
    }
}

// === impl History ===

impl History {
    fn add(&mut self, outage: Range<MonotonicTime>) {
        match self.outages.back_mut() {
            Some(last) if outage.start <= last.end => last.end = outage.end,
            _ => self.outages.push_back(outage),
        }
        if self.outages.len() > MAX_OUTAGES {
            self.outages.pop_front();
        }
    }

    /// Returns whether an outage lasted beyond a time.
    pub fn has_outage_after(&self, time: MonotonicTime) -> bool {
        self.outages.back().is_some_and(|last| last.end > time)
    }
}

// === impl NodeRecord ===

impl NodeRecord {
    /// Records that another node cannot reach this node, and returns whether that still counts. A
    /// short break does not end a series, or a node could hold up all releases for ever.
    fn record_unreachable(&mut self, at: MonotonicTime) -> bool {
        let first = match &self.unreachable {
            Some(series) if at < series.end + MAX_FOREIGN_DELAY => series.start,
            _ => at,
        };
        self.unreachable = Some(first..at);
        at < first + MAX_FOREIGN_DELAY
    }

    /// Processes a report. `None` means that the server keeps no heartbeats.
    fn observe(&mut self, name: &str, report: Option<&SilenceReport>, at: MonotonicTime) {
        self.fault = None;
        let mut silence = Duration::ZERO;
        if let Some(report) = report {
            let known_silence = report.silence_millis.get(name).copied();
            silence = Duration::from_millis(known_silence.unwrap_or(report.uptime_millis));
            if self.is_ready && silence > LEASE_SILENCE {
                silence = Duration::ZERO;
            } else if let Some(delay) = report.delay_of(name) {
                self.fault = Some(delay.to_string());
            } else if known_silence.is_none() {
                self.fault = Some("it has sent no heartbeat yet".to_owned());
            }

            if report.unreachable_nodes.contains(name) && self.record_unreachable(at) {
                self.fault
                    .get_or_insert_with(|| "another node cannot reach it".to_owned());
            }
        }
        if !self.is_ready {
            self.fault
                .get_or_insert_with(|| "it is not ready".to_owned());
        }

        self.heard_at = at.saturating_sub(silence);
        if self.fault.is_some() {
            self.history.add(self.history.observed_at..at);
        } else {
            self.history.observed_at = self.heard_at;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reports_of_other_nodes_count_again_only_after_a_long_break() {
        let mut node = NodeRecord::default();
        let counts = [0, 290, 400, 690, 1000]
            .map(|second| node.record_unreachable(Duration::from_secs(second)));
        assert_eq!(counts, [true, true, false, false, true]);
    }
}
