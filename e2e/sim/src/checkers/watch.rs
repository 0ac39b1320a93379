//! `watch-exact`: a watch delivers every matching event once and in order, starting at the requested resourceVersion.
//! Lists and informer caches contain exactly the objects of their resourceVersion.

use std::collections::BTreeMap;

use api_typed::object::ObjectKey;
use client_core::object::RestMapping;
use store_core::{KvChange, KvEvent};

use crate::checkers::replicas::EventLog;
use crate::event_loop::Sim;

const ID: &str = "watch-exact";

/// Objects that a client selects.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Selection {
    /// All objects.
    All,
    /// Objects in which the field at a path has a value.
    Field(&'static str, &'static str),
    /// Pods on this node.
    OnNode(String),
}

/// State of an open watch.
pub struct Stream {
    prefix: String,
    selection: Selection,
    /// Last revision that was checked.
    at: u64,
}

/// Checker of watches, lists and informer caches.
pub struct Watches {
    sim: Sim,
}

// === impl Selection ===

impl Selection {
    /// Returns the query parameter of the selection.
    pub fn query(&self) -> String {
        match self {
            Self::All => String::new(),
            Self::Field(path, value) => format!("&fieldSelector={path}%3D{value}"),
            Self::OnNode(node) => format!("&fieldSelector=spec.nodeName%3D{node}"),
        }
    }

    fn matches(&self, key: &[u8], value: &[u8]) -> bool {
        match self {
            Self::All => true,
            Self::Field("metadata.name", name) => {
                key.rsplit(|byte| *byte == b'/').next() == Some(name.as_bytes())
            }
            Self::Field(path, expected) => {
                let path: Vec<&str> = path.split('.').collect();
                apiserver_core::json_scan::text(value, &path)
                    .is_some_and(|found| found == *expected)
            }
            Self::OnNode(node) => {
                let pod = super::decode(value);
                pod["spec"]["nodeName"].as_str() == Some(node)
            }
        }
    }

    /// Returns the expected watch event type, or `None` if the watch must not deliver the event.
    fn kind(&self, event: &KvEvent) -> Option<&'static str> {
        match &event.change {
            KvChange::Put { value, previous } => {
                let is = self.matches(&event.key, value);
                let was = previous
                    .as_ref()
                    .is_some_and(|previous| self.matches(&event.key, previous));
                match (was, is) {
                    (false, true) => Some("ADDED"),
                    (true, true) => Some("MODIFIED"),
                    (true, false) => Some("DELETED"),
                    (false, false) => None,
                }
            }
            KvChange::Delete { previous, .. } => {
                self.matches(&event.key, previous).then_some("DELETED")
            }
        }
    }
}

// === impl Stream ===

impl Stream {
    /// Creates the state of a watch that starts after a resourceVersion.
    pub fn new(resource: &RestMapping, selection: Selection, after: &str) -> Self {
        Self {
            prefix: prefix(resource),
            selection,
            at: after.parse().unwrap_or(0),
        }
    }
}

/// Returns the key prefix of a resource.
fn prefix(resource: &RestMapping) -> String {
    apiserver_core::storage_keys::prefix(&resource.group, &resource.plural)
}

// === impl Watches ===

impl Watches {
    /// Creates the checker.
    pub fn new(sim: &Sim) -> Self {
        Self { sim: sim.clone() }
    }

    /// Checks a received watch event.
    pub fn line(&self, event_log: &EventLog, stream: &mut Stream, kind: &str, version: &str) {
        let received: u64 = version.parse().unwrap_or(0);
        let is_bookmark = kind == "BOOKMARK";
        if received < stream.at || (received == stream.at && !is_bookmark) {
            self.report(
                stream,
                format!("{kind} with revision {received} after {}", stream.at),
            );
        }
        for revision in stream.at + 1..=received {
            let Some(event) = event_log.event(revision) else {
                self.report(
                    stream,
                    format!("{kind} with revision {received}, which does not exist yet"),
                );
                return;
            };
            let expected = event
                .key
                .starts_with(stream.prefix.as_bytes())
                .then(|| stream.selection.kind(event))
                .flatten();
            let actual = (revision == received && !is_bookmark).then_some(kind);
            if expected != actual {
                let key = String::from_utf8_lossy(&event.key);
                self.report(
                    stream,
                    format!(
                        "revision {revision} ({key}): expected {expected:?}, received {actual:?}"
                    ),
                );
            }
        }
        stream.at = received;
    }

    /// Checks a complete list. `floor` is the newest acknowledged revision when the request began.
    pub fn listed(
        &self,
        event_log: &EventLog,
        resource: &RestMapping,
        selection: &Selection,
        floor: u64,
        version: &str,
        objects: Vec<(ObjectKey, String)>,
    ) {
        let revision: u64 = version.parse().unwrap_or(0);
        if revision < floor {
            let message = format!(
                "a list of {} has revision {revision}, but {floor} was acknowledged before",
                resource.plural
            );
            self.sim.report_violation(ID, message);
        }
        self.compare(event_log, resource, selection, revision, objects, "a list");
    }

    /// Checks the contents of an informer cache.
    pub fn cached(
        &self,
        event_log: &EventLog,
        resource: &RestMapping,
        selection: &Selection,
        version: &str,
        objects: Vec<(ObjectKey, String)>,
    ) {
        self.compare(
            event_log,
            resource,
            selection,
            version.parse().unwrap_or(0),
            objects,
            "an informer cache",
        );
    }

    fn compare(
        &self,
        event_log: &EventLog,
        resource: &RestMapping,
        selection: &Selection,
        revision: u64,
        objects: Vec<(ObjectKey, String)>,
        source: &str,
    ) {
        let Some(state) = event_log.state(revision) else {
            return;
        };
        let prefix = prefix(resource);
        let from = bytes::Bytes::from(prefix.clone());
        let expected: BTreeMap<String, String> = state
            .range(from..)
            .take_while(|(key, _)| key.starts_with(prefix.as_bytes()))
            .filter(|(key, (_, value))| selection.matches(key, value))
            .map(|(key, (revision, _))| {
                (
                    String::from_utf8_lossy(key).into_owned(),
                    revision.to_string(),
                )
            })
            .collect();
        let objects: BTreeMap<String, String> = objects
            .into_iter()
            .map(|(key, version)| {
                let path = apiserver_core::storage_keys::object(
                    &resource.group,
                    &resource.plural,
                    &key.namespace,
                    &key.name,
                );
                (String::from_utf8_lossy(&path).into_owned(), version)
            })
            .collect();
        if objects != expected {
            let differs =
                |(key, version): &(&String, &String)| expected.get(*key) != Some(*version);
            let unexpected: Vec<_> = objects.iter().filter(differs).take(3).collect();
            let missing: Vec<_> = expected
                .keys()
                .filter(|key| !objects.contains_key(*key))
                .take(3)
                .collect();
            let message = format!(
                "{source} of {} at revision {revision}: unexpected {unexpected:?}, missing {missing:?}",
                resource.plural
            );
            self.sim.report_violation(ID, message);
        }
    }

    fn report(&self, stream: &Stream, message: String) {
        let Stream {
            prefix, selection, ..
        } = stream;
        self.sim
            .report_violation(ID, format!("watch of {prefix} {selection:?}: {message}"));
    }
}
