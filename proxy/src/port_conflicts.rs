//! Reports conflicts about the ports of a node: an event at both objects, and a message for the
//! condition of the Node.

use std::collections::{BTreeMap, BTreeSet};

use client::event_recorder::EventRecorder;
use client_core::event_correlator::{EventInfo, EventType};
use gateway_core::fragment::Source;
use k8s_openapi::api::core::v1::ObjectReference;
use proxy_core::port_owners::Conflict;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::load_balancers::REPORT_INTERVAL;

/// Current conflicts, each with the time of its last events.
pub(crate) struct ConflictReporter {
    pub(crate) node_name: String,
    pub(crate) events: EventRecorder,
    pub(crate) gateway_conflict_messages: watch::Sender<Vec<String>>,
    pub(crate) reported: BTreeMap<Conflict, Instant>,
}

/// Returns a warning event about `source`. That is an API object that wants a port, or that
/// contributes a part of the gateway configuration, such as an Ingress.
pub fn warning_event(source: &Source, reason: &str, message: String) -> EventInfo {
    let Source {
        api_version,
        kind,
        namespace,
        name,
        uid,
        ..
    } = source.clone();
    let regarding = ObjectReference {
        api_version: Some(api_version),
        kind: Some(kind),
        namespace: Some(namespace),
        name: Some(name),
        uid: Some(uid),
        ..ObjectReference::default()
    };
    EventInfo {
        regarding,
        kind: EventType::Warning,
        reason: reason.to_owned(),
        action: String::new(),
        message,
    }
}

impl ConflictReporter {
    /// Reports new conflicts, and repeats the events of lasting conflicts before they expire.
    pub(crate) fn report(&mut self, conflicts: BTreeSet<Conflict>) {
        let gateway_messages: Vec<String> = conflicts
            .iter()
            .filter(|conflict| conflict.affects_gateway)
            .map(Conflict::to_string)
            .collect();
        self.gateway_conflict_messages.send_if_modified(|sent| {
            let has_changed = *sent != gateway_messages;
            *sent = gateway_messages;
            has_changed
        });

        // Forget conflicts that are resolved, or due for another report.
        self.reported.retain(|conflict, reported_at| {
            conflicts.contains(conflict) && reported_at.elapsed() < REPORT_INTERVAL
        });

        for conflict in conflicts {
            if self.reported.contains_key(&conflict) {
                continue;
            }
            let message = format!(
                "On node {}, {conflict}; give one of them another port",
                self.node_name
            );
            for source in [&conflict.owner, &conflict.refused] {
                self.events
                    .record(warning_event(source, "PortConflict", message.clone()));
            }
            self.reported.insert(conflict, Instant::now());
        }
    }
}
