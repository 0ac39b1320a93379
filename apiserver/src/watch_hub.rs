//! The watch hub distributes the applied events to all watches, like the watch cache of
//! kube-apiserver.
//!
//! Watches are indexed by topic: a resource, a namespace of it, one object, or the pods of one
//! node. An event is encoded at most once per format, and each watch is woken once per batch.
//! Watches of custom resources are also indexed by the key of the CRD, because they end when it
//! changes.
//!
//! A *line* is one encoded event as the client receives it, in JSON or in Protobuf.
//!
//! There are no gaps and no duplicates: a watch first subscribes, then reads the history up to the
//! newest event, and then skips the events of the hub that it has already read.
//!
//! Watches are only served while the server is current. Otherwise they would miss events.

use std::{
    collections::HashMap,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU64, Ordering},
    },
};

use apiserver_core::freshness::Freshness;
use apiserver_core::plan_types::watch_events::{WatchEventType, changes_crd, shared_line};
use apiserver_core::response::encoder::SharedEncoding;
use apiserver_core::{WatchPlan, json_scan, node_peer, storage_keys};
use bytes::{Bytes, BytesMut};
use parking_lot::Mutex;
use store_core::history::EventsSince;
use store_core::{KvChange, KvEvent};
use tokio::sync::watch;

use crate::watch_hub::watch_queue::WatchQueue;

mod delivery;
mod freshness;
mod watch_queue;
mod watcher;

pub(crate) use delivery::HubMessage;
pub(crate) use watcher::{Convert, WatchStream};

/// Key prefix of pods.
const PODS: &[u8] = b"/core/pods/";
/// Number of variants of [`SharedEncoding`].
const ENCODINGS: usize = 4;
/// Number of variants of [`WatchEventType`].
const EVENT_TYPES: usize = 3;

/// The history does not reach back to the requested revision.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct HistoryExpired;

/// Error while starting a watch.
#[derive(Debug, thiserror::Error)]
pub(crate) enum WatchError {
    /// The start revision is too old. Contains the line that reports this to the client.
    #[error("the watch's resourceVersion is too old")]
    Expired {
        content_type: &'static str,
        line: Bytes,
    },
    /// The server may be missing events.
    #[error("this server is not current")]
    NotCurrent,
}

/// Source of events from before a watch has subscribed.
pub(crate) trait EventSource: Send + Sync {
    /// Returns all applied events after `revision` whose keys are `wanted`. `wanted` must be fast,
    /// because it can block the store's thread.
    fn events_after(
        &self,
        revision: u64,
        wanted: &dyn Fn(&[u8]) -> bool,
    ) -> Result<EventsSince, HistoryExpired>;
}

/// Distributes events to watches.
pub(crate) struct WatchHub {
    history: Box<dyn EventSource>,
    subscriptions: Mutex<Subscriptions>,
    /// All events up to this revision have been delivered.
    delivered: AtomicU64,
    freshness: watch::Sender<Freshness>,
}

/// Topic that a watch subscribes to.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum WatchTopic {
    /// All keys with a prefix: a resource, or a namespace of it.
    Prefix(Bytes),
    /// One key.
    Key(Bytes),
    /// The pods of one node.
    Node(Box<str>),
    /// The changes of the peer view of Nodes.
    NodePeers,
}

/// Queues of the watches of one topic.
type WatchQueues = Vec<Arc<WatchQueue>>;

#[derive(Default)]
struct Subscriptions {
    watchers: HashMap<WatchTopic, WatchQueues>,
    /// Watches of custom resources, by the key of the CRD.
    by_crd: HashMap<Bytes, WatchQueues>,
    /// Number of node topics. Pods are only parsed if there are any.
    node_topics: usize,
    /// Whether watches are suspended, because the server is not current.
    is_suspended: bool,
}

/// Event with its encoded lines.
struct EncodedEvent {
    event: Arc<KvEvent>,
    /// Lines by [`SharedEncoding`], then by [`WatchEventType`].
    lines: [[OnceLock<Bytes>; EVENT_TYPES]; ENCODINGS],
}

/// Events that concern one topic, and the queues of the topic's watches.
struct TopicEvents<'a> {
    queues: &'a WatchQueues,
    events: Vec<Arc<EncodedEvent>>,
}

/// Events of one topic that were applied together.
struct EventBatch {
    events: Vec<Arc<EncodedEvent>>,
    /// All lines for watches without selectors, concatenated, by [`SharedEncoding`].
    unfiltered_lines: [OnceLock<Bytes>; ENCODINGS],
    /// Total size of the events before encoding.
    bytes: usize,
}

// === impl WatchHub ===

impl WatchHub {
    /// Creates a hub that has delivered all events up to `revision`.
    pub(crate) fn new(history: Box<dyn EventSource>, revision: u64) -> Arc<WatchHub> {
        Arc::new(WatchHub {
            history,
            subscriptions: Mutex::default(),
            delivered: AtomicU64::new(revision),
            freshness: watch::Sender::default(),
        })
    }

    /// Starts a watch.
    pub(crate) fn watch(self: &Arc<Self>, plan: WatchPlan) -> Result<WatchStream, WatchError> {
        let subscription = self.subscribe(&plan)?;
        let is_relevant =
            |key: &[u8]| plan.covers(key) || subscription.crd_key.as_deref() == Some(key);
        match self.history.events_after(plan.after, &is_relevant) {
            Ok(past) => Ok(WatchStream::new(subscription, plan, past)),
            Err(HistoryExpired) => Err(WatchError::Expired {
                content_type: plan.content_type,
                line: plan.expired(),
            }),
        }
    }

    /// Subscribes a new queue to the events of a watch.
    fn subscribe(self: &Arc<Self>, plan: &WatchPlan) -> Result<Subscription, WatchError> {
        let queue = Arc::new(WatchQueue::default());
        let topic = WatchTopic::from_plan(plan);
        let crd_key = plan.crd.as_ref().map(|crd| crd.key.clone());

        let mut subscriptions = self.subscriptions.lock();
        if subscriptions.is_suspended {
            return Err(WatchError::NotCurrent);
        }
        subscriptions.add(topic.clone(), crd_key.clone(), queue.clone());
        drop(subscriptions);

        Ok(Subscription {
            hub: self.clone(),
            topic,
            crd_key,
            queue,
        })
    }

    /// Delivers events in the order in which they were applied. Only one task may call this.
    /// Returns the fan-out: the largest number of watches that received the same batch.
    fn deliver(&self, events: &[Arc<KvEvent>]) -> usize {
        let Some(last) = events.last() else { return 0 };
        let revision = last.revision;
        let subscriptions = self.subscriptions.lock();

        let mut fan_out = 0;
        for TopicEvents { queues, events } in subscriptions.group_by_topic(events) {
            let batch = Arc::new(EventBatch::new(events));
            fan_out = fan_out.max(queues.len());
            for queue in queues {
                queue.put(&batch);
            }
        }

        // End the watches of custom resources whose CRD has changed.
        if !subscriptions.by_crd.is_empty() {
            for event in events {
                if changes_crd(event)
                    && let Some(queues) = subscriptions.by_crd.get(&event.key)
                {
                    for queue in queues {
                        queue.close(revision);
                    }
                }
            }
        }

        // Update this after the queues: a watch that sees this revision must find all events up to
        // it in its queue.
        self.delivered.store(revision, Ordering::Release);
        fan_out
    }

    /// Restarts at `revision`, because the whole state was replaced. No events lead there, so all
    /// watches are closed. Clients that resume from an earlier revision are told that it has
    /// expired.
    fn reset(&self, revision: u64) {
        let subscriptions = self.subscriptions.lock();
        for queue in subscriptions.watchers.values().flatten() {
            queue.abort();
        }
        self.delivered.store(revision, Ordering::Release);
    }

    /// Ends all watches after the delivered events, and rejects new watches. Returns `false` if the
    /// hub was already suspended.
    fn suspend(&self) -> bool {
        let mut subscriptions = self.subscriptions.lock();
        let revision = self.delivered.load(Ordering::Acquire);
        for queue in subscriptions.watchers.values().flatten() {
            queue.close(revision);
        }

        let was_suspended = std::mem::replace(&mut subscriptions.is_suspended, true);
        !was_suspended
    }

    /// Allows watches again. Returns `false` if the hub was not suspended.
    fn resume(&self) -> bool {
        std::mem::replace(&mut self.subscriptions.lock().is_suspended, false)
    }
}

/// Subscription of a watch. Dropping it removes the watch from the index.
struct Subscription {
    hub: Arc<WatchHub>,
    topic: WatchTopic,
    crd_key: Option<Bytes>,
    queue: Arc<WatchQueue>,
}

impl Drop for Subscription {
    fn drop(&mut self) {
        self.hub
            .subscriptions
            .lock()
            .remove(&self.topic, self.crd_key.as_ref(), &self.queue);
    }
}

// === impl WatchTopic ===

impl WatchTopic {
    fn from_plan(plan: &WatchPlan) -> WatchTopic {
        match (&plan.key, &plan.node) {
            (Some(key), _) => WatchTopic::Key(key.clone()),
            (None, Some(node)) => WatchTopic::Node(node.as_str().into()),
            (None, None) if plan.is_peer_view() => WatchTopic::NodePeers,
            (None, None) => WatchTopic::Prefix(plan.prefix.clone()),
        }
    }
}

// === impl Subscriptions ===

impl Subscriptions {
    fn add(&mut self, topic: WatchTopic, crd_key: Option<Bytes>, queue: Arc<WatchQueue>) {
        if let Some(crd_key) = crd_key {
            self.by_crd.entry(crd_key).or_default().push(queue.clone());
        }

        let is_node = matches!(topic, WatchTopic::Node(_));
        let queues = self.watchers.entry(topic).or_default();
        if is_node && queues.is_empty() {
            self.node_topics += 1;
        }
        queues.push(queue);
    }

    fn remove(&mut self, topic: &WatchTopic, crd_key: Option<&Bytes>, queue: &Arc<WatchQueue>) {
        if let Some(crd_key) = crd_key
            && let Some(crd_queues) = self.by_crd.get_mut(crd_key)
        {
            crd_queues.retain(|candidate| !Arc::ptr_eq(candidate, queue));
            if crd_queues.is_empty() {
                self.by_crd.remove(crd_key);
            }
        }

        let Some(queues) = self.watchers.get_mut(topic) else {
            return;
        };
        queues.retain(|candidate| !Arc::ptr_eq(candidate, queue));
        if queues.is_empty() {
            self.watchers.remove(topic);
            if matches!(topic, WatchTopic::Node(_)) {
                self.node_topics -= 1;
            }
        }
    }

    /// Groups events by the watched topics that they concern. All topics share one [`EncodedEvent`]
    /// per event, so that the event is encoded only once.
    fn group_by_topic(&self, events: &[Arc<KvEvent>]) -> Vec<TopicEvents<'_>> {
        let mut groups = Vec::new();
        if self.watchers.is_empty() {
            return groups;
        }

        // The address of its queue list identifies a topic, and is cheap to hash.
        let mut group_indexes: HashMap<*const WatchQueues, usize> = HashMap::new();
        for event in events {
            let mut shared_event = None;
            self.for_each_topic(event, |queues| {
                let shared_event =
                    shared_event.get_or_insert_with(|| Arc::new(EncodedEvent::new(event.clone())));

                let address = std::ptr::from_ref(queues);
                let index = *group_indexes.entry(address).or_insert(groups.len());
                if index == groups.len() {
                    groups.push(TopicEvents {
                        queues,
                        events: Vec::new(),
                    });
                }
                groups[index].events.push(Arc::clone(shared_event));
            });
        }
        groups
    }

    /// Calls `on_topic` with the queues of each watched topic that the event may concern.
    fn for_each_topic<'a>(&'a self, event: &KvEvent, mut on_topic: impl FnMut(&'a WatchQueues)) {
        let mut visit = |topic: WatchTopic| {
            if let Some(queues) = self.watchers.get(&topic) {
                on_topic(queues);
            }
        };

        let key = &event.key;
        visit(WatchTopic::Key(key.clone()));

        // The third slash ends "/group/resource/", and the fourth "/group/resource/namespace/".
        for slash in slash_positions(key).skip(2).take(2) {
            visit(WatchTopic::Prefix(key.slice(..=slash)));
        }

        if key.starts_with(storage_keys::NODES)
            && self.watchers.contains_key(&WatchTopic::NodePeers)
            && node_peer::is_changed_by(event)
        {
            visit(WatchTopic::NodePeers);
        }

        // A pod concerns both the node that it is bound to and the node that it was bound to.
        if self.node_topics > 0 && key.starts_with(PODS) {
            let (new_node, old_node) = match &event.change {
                KvChange::Put { value, previous } => (
                    bound_node(value),
                    previous.as_ref().and_then(|pod| bound_node(pod)),
                ),
                KvChange::Delete { previous, .. } => (None, bound_node(previous)),
            };
            let has_moved = new_node != old_node;
            if let Some(node) = new_node {
                visit(WatchTopic::Node(node));
            }
            if has_moved && let Some(node) = old_node {
                visit(WatchTopic::Node(node));
            }
        }
    }
}

/// Returns the positions of the slashes in a key.
fn slash_positions(key: &[u8]) -> impl Iterator<Item = usize> {
    key.iter()
        .enumerate()
        .filter(|(_, byte)| **byte == b'/')
        .map(|(index, _)| index)
}

/// Returns the node that a stored pod is bound to, or `None` if the pod is not scheduled.
fn bound_node(pod: &[u8]) -> Option<Box<str>> {
    let node = json_scan::text(pod, &["spec", "nodeName"])?;
    if node.is_empty() {
        return None;
    }
    Some(node.as_ref().into())
}

/// Returns the array index of the lines with this encoding.
fn encoding_index(encoding: SharedEncoding) -> usize {
    match encoding {
        SharedEncoding::Json => 0,
        SharedEncoding::Protobuf => 1,
        SharedEncoding::PodIdentity => 2,
        SharedEncoding::NodePeer => 3,
    }
}

// === impl EncodedEvent ===

impl EncodedEvent {
    fn new(event: Arc<KvEvent>) -> EncodedEvent {
        EncodedEvent {
            event,
            lines: Default::default(),
        }
    }

    /// Returns the line for all watches that use `encoding` and see the event as `kind`.
    fn line(&self, kind: WatchEventType, encoding: SharedEncoding) -> Bytes {
        let index = match kind {
            WatchEventType::Added => 0,
            WatchEventType::Modified => 1,
            WatchEventType::Deleted => 2,
        };
        self.lines[encoding_index(encoding)][index]
            .get_or_init(|| shared_line(&self.event, kind, encoding))
            .clone()
    }

    /// Returns the line for watches without selectors.
    fn unfiltered_line(&self, encoding: SharedEncoding) -> Bytes {
        let kind = match &self.event.change {
            KvChange::Put { previous: None, .. } => WatchEventType::Added,
            KvChange::Put { .. } => WatchEventType::Modified,
            KvChange::Delete { .. } => WatchEventType::Deleted,
        };
        self.line(kind, encoding)
    }
}

// === impl EventBatch ===

impl EventBatch {
    fn new(events: Vec<Arc<EncodedEvent>>) -> EventBatch {
        let bytes = events.iter().map(|shared| shared.event.size()).sum();
        EventBatch {
            events,
            unfiltered_lines: Default::default(),
            bytes,
        }
    }

    /// Returns the lines of all events for watches without selectors.
    fn unfiltered_lines(&self, encoding: SharedEncoding) -> Bytes {
        self.unfiltered_lines[encoding_index(encoding)]
            .get_or_init(|| self.concatenate_lines(encoding))
            .clone()
    }

    fn concatenate_lines(&self, encoding: SharedEncoding) -> Bytes {
        if let [event] = self.events.as_slice() {
            return event.unfiltered_line(encoding);
        }

        let mut lines = BytesMut::with_capacity(self.bytes);
        for event in &self.events {
            lines.extend_from_slice(&event.unfiltered_line(encoding));
        }
        lines.freeze()
    }

    fn first_revision(&self) -> u64 {
        self.events
            .first()
            .map_or(0, |shared| shared.event.revision)
    }
}

#[cfg(test)]
mod agent_tests;
#[cfg(test)]
mod tests;
