//! State of the nodes during one reconcile, and for how long it has lasted.

use std::collections::BTreeMap;
use std::time::Duration;

use api_typed::condition::HasConditions as _;
use api_typed::node::is_node_ready;
use api_typed::object::Object as _;
use api_typed::replication::LEAVING;
use client_core::clock::MonotonicTime;
use k8s_openapi::api::core::v1::Node;

use super::fit::Fits;
use super::templates::Templates;
use crate::framework::cache::{Cache, Key};

/// Time for which a node is not chosen again after it failed to take the replica of a group.
const REJECTION_PERIOD: Duration = Duration::from_secs(3600);
/// Time for which a copy for the sake of pods delays the next such copy.
const RELOCATION_PERIOD: Duration = Duration::from_secs(3600);
/// Maximum number of primaries and replicas on a node, because the size of its annotations is
/// limited.
pub(super) const MAX_VOLUMES: usize = 100;

/// Monotonic times that outlive a reconcile. A new leader begins without them, which only delays a
/// decision.
#[derive(Default)]
pub(super) struct Timers {
    /// Start of each condition that the last reconcile has found.
    since: BTreeMap<String, MonotonicTime>,
    /// Last time at which a node has failed to take the replica, by group and node.
    pub rejected: BTreeMap<(String, String), MonotonicTime>,
    /// Last time at which a copy was running because the pods did not fit, by group.
    pub relocated: BTreeMap<String, MonotonicTime>,
}

/// Nodes as one reconcile sees them.
pub(super) struct Nodes<'a> {
    pub cache: Cache<'a>,
    pub now: MonotonicTime,
    pub fits: Fits,
    pub templates: Templates,
    /// Timers for the next reconcile. A timer ends if this reconcile does not find its condition.
    pub timers: Timers,
    /// Space needed by the replicas that this reconcile has placed, by node.
    pub placed_bytes: BTreeMap<String, u64>,
    /// Number of volumes that are assigned to each node, with those that this reconcile has placed.
    assigned: BTreeMap<String, usize>,
    /// Whether a decision can change without a change of any object, so the controller must poll.
    pub needs_requeue: bool,
    /// Time since the last heartbeat of each node.
    silence: BTreeMap<Key, Duration>,
    previous_since: BTreeMap<String, MonotonicTime>,
}

// === impl Nodes ===

impl<'a> Nodes<'a> {
    pub fn new(
        cache: Cache<'a>,
        silence: BTreeMap<Key, Duration>,
        mut timers: Timers,
        now: MonotonicTime,
    ) -> Self {
        timers.rejected.retain(|_, at| now < *at + REJECTION_PERIOD);
        timers
            .relocated
            .retain(|_, at| now < *at + RELOCATION_PERIOD);
        let previous_since = std::mem::take(&mut timers.since);
        Self {
            cache,
            now,
            fits: Fits::default(),
            templates: Templates::default(),
            timers,
            placed_bytes: BTreeMap::new(),
            assigned: BTreeMap::new(),
            needs_requeue: false,
            silence,
            previous_since,
        }
    }

    /// Counts a volume for a node.
    pub fn assign(&mut self, name: &str) {
        *self.assigned.entry(name.to_owned()).or_default() += 1;
    }

    /// Returns whether `count` further volumes can be assigned to a node.
    pub fn can_assign(&self, name: &str, count: usize) -> bool {
        count == 0 || self.assigned.get(name).unwrap_or(&0) + count <= MAX_VOLUMES
    }

    pub fn get(&self, name: &str) -> Option<&'a Node> {
        self.cache.named::<Node>("", name).map(AsRef::as_ref)
    }

    pub fn is_ready(&self, name: &str) -> bool {
        self.get(name).is_some_and(is_node_ready)
    }

    pub fn is_cordoned(&self, name: &str) -> bool {
        self.get(name)
            .and_then(|node| node.spec.as_ref()?.unschedulable)
            == Some(true)
    }

    /// Returns whether a user is removing a node from the cluster.
    pub fn is_leaving(&self, name: &str) -> bool {
        self.is_cordoned(name)
            && self
                .get(name)
                .is_some_and(|node| node.annotation(LEAVING).is_some())
    }

    /// Returns whether a node has been deleted or unreachable for at least `duration`. A node that
    /// reports that it is not ready is still reachable, and so is not lost.
    pub fn is_lost_for(&mut self, name: &str, duration: Duration) -> bool {
        let is_unknown = |node: &Node| {
            node.condition("Ready")
                .is_none_or(|ready| ready.status == "Unknown")
        };
        if !self.get(name).is_none_or(is_unknown) {
            return false;
        }

        let is_silent = self
            .silence
            .get(&Key::cluster(name))
            .is_some_and(|silence| *silence >= duration);
        self.has_lasted(format!("lost/{name}"), duration) || is_silent
    }

    /// Records that a condition holds. Returns whether it has held in every reconcile for
    /// `duration`.
    pub fn has_lasted(&mut self, condition: String, duration: Duration) -> bool {
        let since = self
            .previous_since
            .get(&condition)
            .copied()
            .unwrap_or(self.now);
        self.timers.since.insert(condition, since);

        self.needs_requeue |= self.now < since + duration;
        self.now >= since + duration
    }
}
