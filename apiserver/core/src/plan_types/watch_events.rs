//! Watch events: which of them a watcher gets, and how they are encoded.
//!
//! The type of an event depends on the watcher's selector. An update is `ADDED` if the object
//! starts to match the selector, and `DELETED` if it stops matching. A *line* is one encoded event.

use std::time::Duration;

use bytes::Bytes;
use jiff::Timestamp;
use store_core::{KvChange, KvEvent};

use crate::plan_types::initial_events::InitialEvents;
use crate::request::selectors::ObjectSelector;
use crate::response::Response;
use crate::response::encoder::{self, ResponseEncoder, SharedEncoding, frame};
use crate::served_resource::ConvertedObjects;
use crate::{json_scan, node_peer, pod_identity, storage_keys};

/// Parameters of a watch.
pub struct WatchPlan {
    /// Prefix of all keys that the watch covers.
    pub prefix: Bytes,
    /// Key of the object, if the watch covers only one.
    pub key: Option<Bytes>,
    /// Namespace that the watch covers; empty for all.
    pub namespace: String,
    /// Node whose pods the watch covers, if the field selector contains one.
    pub node: Option<String>,
    /// Events to send first.
    pub initial: InitialEvents,
    /// The watch sends the events after this revision. It ends with a 410 if they have been
    /// compacted.
    pub after: u64,
    /// Whether to send bookmarks: about once a minute, and before the watch ends.
    pub bookmarks: bool,
    /// Timeout of the watch; `None` for the default of the server.
    pub timeout: Option<Duration>,
    /// Content type of the response.
    pub content_type: &'static str,
    /// Selector of the watched objects.
    pub selector: ObjectSelector,
    /// Encoder of the events.
    pub output: ResponseEncoder,
    /// The CRD of a watched custom resource.
    pub crd: Option<CrdDependency>,
}

/// The CRD that a watch of custom resources depends on. When it is deleted or its versions change,
/// the watch ends after all earlier events. Clients then start a new watch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CrdDependency {
    /// Key of the CRD.
    pub key: Bytes,
    /// Revision of the snapshot that the watch was planned on.
    pub revision: u64,
}

/// Type of a watch event.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::IntoStaticStr)]
#[strum(serialize_all = "UPPERCASE")]
pub enum WatchEventType {
    /// The object was created, or it now matches the selector.
    Added,
    /// The object changed.
    Modified,
    /// The object was deleted, or it does not match the selector any more.
    Deleted,
}

// === impl WatchEventType ===

impl WatchEventType {
    /// Returns the type as it is sent to clients.
    pub fn as_str(self) -> &'static str {
        self.into()
    }
}

// === impl WatchPlan ===

impl WatchPlan {
    /// Whether the watch covers a key.
    pub fn covers(&self, key: &[u8]) -> bool {
        match &self.key {
            Some(watched_key) => key == watched_key,
            None => key.starts_with(&self.prefix),
        }
    }

    /// Returns the stored objects in an event that must be converted for [`WatchPlan::line_with`].
    pub fn unconverted(&self, event: &KvEvent) -> Vec<Bytes> {
        if !self.output.needs_webhook_conversion() || !self.covers(&event.key) {
            return Vec::new();
        }

        let objects = match &event.change {
            KvChange::Put { value, previous } => [Some(value), previous.as_ref()],
            KvChange::Delete { final_value, .. } => [Some(final_value), None],
        };
        objects
            .into_iter()
            .flatten()
            .filter(|stored| self.output.needs_conversion(stored))
            .cloned()
            .collect()
    }

    /// Returns the type that an event has for the watcher; `None` if the watcher does not get it.
    pub fn event_type(&self, event: &KvEvent) -> Option<WatchEventType> {
        self.event_type_with(event, &ConvertedObjects::new())
    }

    fn event_type_with(
        &self,
        event: &KvEvent,
        converted: &ConvertedObjects,
    ) -> Option<WatchEventType> {
        if !self.covers(&event.key) {
            return None;
        }
        if self.is_peer_view() && !node_peer::is_changed_by(event) {
            return None;
        }

        match &event.change {
            KvChange::Put { value, previous } => {
                let matches = |stored: &Bytes| {
                    self.selector
                        .matches(&event.key, converted_or_stored(converted, stored))
                };
                let matches_now = matches(value);
                let matched_before = previous.as_ref().is_some_and(matches);
                match (matched_before, matches_now) {
                    (false, true) => Some(WatchEventType::Added),
                    (true, true) => Some(WatchEventType::Modified),
                    (true, false) => Some(WatchEventType::Deleted),
                    (false, false) => None,
                }
            }
            KvChange::Delete {
                final_value,
                previous,
            } => {
                let last_state = converted.get(final_value).unwrap_or(previous);
                if self.selector.matches(&event.key, last_state) {
                    Some(WatchEventType::Deleted)
                } else {
                    None
                }
            }
        }
    }

    /// Returns the encoding if all watchers with the same encoding get the same lines from
    /// [`shared_line`].
    pub fn common(&self) -> Option<SharedEncoding> {
        self.output.shared_encoding()
    }

    /// Whether the watch gets only the changes of the peer view of Nodes.
    pub fn is_peer_view(&self) -> bool {
        self.common() == Some(SharedEncoding::NodePeer)
    }

    /// Whether an event ends the watch.
    pub fn ends_by(&self, event: &KvEvent) -> bool {
        self.crd.as_ref().is_some_and(|dependency| {
            dependency.key == event.key
                && dependency.revision < event.revision
                && changes_crd(event)
        })
    }

    /// Returns the line for an event, including the newline; `None` if the watcher does not get it.
    /// The ages in a table are relative to `now`.
    pub fn line(&self, event: &KvEvent, now: Timestamp) -> Option<Bytes> {
        self.line_with(event, &ConvertedObjects::new(), now)
    }

    /// Like [`WatchPlan::line`], with the converted objects of [`WatchPlan::unconverted`].
    pub fn line_with(
        &self,
        event: &KvEvent,
        converted: &ConvertedObjects,
        now: Timestamp,
    ) -> Option<Bytes> {
        let kind = self.event_type_with(event, converted)?;
        Some(match self.common() {
            Some(encoding) => shared_line(event, kind, encoding),
            None => self
                .output
                .event(kind.as_str(), &event_object(event, kind, converted), now),
        })
    }

    /// Returns the last line of a watch after a failed conversion.
    pub fn failed(&self, why: &Response) -> Bytes {
        self.output.frame("ERROR", &why.body.to_bytes())
    }

    /// Returns group, version and plural name of the watched resource.
    pub fn path(&self) -> (&str, &str, &str) {
        self.output.path()
    }

    /// Returns a bookmark, which means that all events up to `revision` were sent.
    pub fn bookmark(&self, revision: u64) -> Bytes {
        self.output.frame(
            "BOOKMARK",
            self.output.bookmark(revision, false).to_string().as_bytes(),
        )
    }

    /// Returns the last line of a watch whose next events have been compacted.
    pub fn expired(&self) -> Bytes {
        let status =
            api::status::Status::expired("The resourceVersion for the provided watch is too old.");
        self.output
            .frame("ERROR", status.to_json().to_string().as_bytes())
    }
}

/// Returns the line for all watchers that get `event` with this type and encoding. It needs to be
/// encoded only once.
pub fn shared_line(event: &KvEvent, kind: WatchEventType, encoding: SharedEncoding) -> Bytes {
    let object = event_object(event, kind, &ConvertedObjects::new());
    match encoding {
        SharedEncoding::Json => frame(kind.as_str(), &object),
        SharedEncoding::PodIdentity => frame(kind.as_str(), &pod_identity::project(&object)),
        SharedEncoding::NodePeer => frame(kind.as_str(), &node_peer::encode_view(&object)),
        SharedEncoding::Protobuf => encoder::protobuf_frame(kind.as_str(), &object),
    }
}

/// Whether an event ends the watches of custom resources: their CRD was deleted, or its versions
/// changed.
pub fn changes_crd(event: &KvEvent) -> bool {
    if !event.key.starts_with(storage_keys::DEFINITIONS) {
        return false;
    }
    match &event.change {
        KvChange::Delete { .. } => true,
        KvChange::Put { previous: None, .. } => false,
        KvChange::Put {
            value,
            previous: Some(previous),
        } => {
            let versions = |definition: &Bytes| {
                json_scan::locate(definition, &["spec", "versions"])
                    .map(|range| definition.slice(range))
            };
            versions(value) != versions(previous)
        }
    }
}

/// Returns the object in a watch event. An object that does not match the selector any more is sent
/// in its last matching state, with the revision of the event.
fn event_object(event: &KvEvent, kind: WatchEventType, converted: &ConvertedObjects) -> Bytes {
    match (&event.change, kind) {
        (
            KvChange::Put {
                previous: Some(previous),
                ..
            },
            WatchEventType::Deleted,
        ) => crate::object::with_revision(converted_or_stored(converted, previous), event.revision),
        (KvChange::Put { value, .. }, _) => converted_or_stored(converted, value).clone(),
        (KvChange::Delete { final_value, .. }, _) => {
            converted_or_stored(converted, final_value).clone()
        }
    }
}

/// Returns the converted form of a stored object, if it has one.
fn converted_or_stored<'s>(converted: &'s ConvertedObjects, stored: &'s Bytes) -> &'s Bytes {
    if converted.is_empty() {
        stored
    } else {
        converted.get(stored).unwrap_or(stored)
    }
}

#[cfg(test)]
mod tests;
