//! Node IPAM controller: allocates a pod CIDR to each node.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use api::rbac::Rule;
use api_typed::object::Object as _;
use k8s_openapi::api::core::v1::Node;
use serde_json::json;

use crate::framework::cache::{Cache, Key};
use crate::framework::controller::{Context, Controller, ControllerState};
use crate::framework::plan::{EventInfo, InvolvedObject, Plan, merge_patch_at_revision};
use crate::framework::settings::ControllerSettings;
use crate::framework::settings::cidr_set::CidrSet;
use crate::framework::watches::{Change, Watches};

/// Node IPAM controller.
pub struct NodeIpamController {
    /// Allocates under its own lock, because two nodes must not get the same subnet from an old snapshot. `None` if
    /// another component allocates the subnets.
    allocator: ControllerState<Option<CidrAllocator>>,
}

/// Subnets of the nodes. Each range contains the indexes of the subnets that a node's CIDR covers.
#[derive(Clone, Debug)]
struct CidrAllocator {
    cidr_set: CidrSet,
    by_node: BTreeMap<String, Range<u64>>,
    /// The same as (start, end, node). Nodes overlap only if somebody else has set their CIDR.
    used: BTreeSet<(u64, u64, String)>,
}

impl Controller for NodeIpamController {
    const NAME: &'static str = "node-ipam-controller";
    const EVENT_SOURCE: &'static str = "cidrAllocator";
    const RULES: &'static [Rule] = &[
        Rule { group: "", resources: &["nodes"], verbs: &["get", "list", "patch", "update", "watch"] },
        Rule { group: "", resources: &["nodes/status"], verbs: &["patch"] },
    ];

    fn watches(w: &mut impl Watches<Self>) {
        w.reconciles::<Node>()
            .when(|change| {
                change.new.is_some_and(|new| pod_cidr(new).is_none())
                    || change.new.is_some() && change.differs(|node| pod_cidr(node))
            })
            .maps::<Node>(Self::node_changed);
    }

    fn reconcile(&self, cache: &Cache, key: &Key, _: &mut Context) -> Plan {
        match (cache.get::<Node>(key), &mut *self.allocator.lock()) {
            (Some(node), Some(allocator)) => reconcile(node, allocator),
            _ => Plan::default(),
        }
    }
}

impl NodeIpamController {
    /// Creates the controller.
    pub fn new(settings: &ControllerSettings) -> Self {
        let allocator = settings.cluster_cidr.clone().map(CidrAllocator::new);
        Self { allocator: ControllerState::new(allocator) }
    }

    /// Updates the allocations.
    fn node_changed(&self, change: &Change<Node>) -> Vec<Key> {
        if let Some(allocator) = &mut *self.allocator.lock() {
            match change.new {
                Some(node) => allocator.observe(node),
                None => allocator.forget(change.object.name()),
            }
        }
        Vec::new()
    }
}

// === impl CidrAllocator ===

impl CidrAllocator {
    /// Creates an allocator without allocations.
    fn new(cidr_set: CidrSet) -> Self {
        CidrAllocator { cidr_set, by_node: BTreeMap::new(), used: BTreeSet::new() }
    }

    /// Records the subnet of an existing node. A CIDR outside the cluster CIDR is ignored.
    fn observe(&mut self, node: &Node) {
        let Some(cidr) = pod_cidr(node) else { return };
        let indexes = self.cidr_set.indexes_of(cidr);
        if self.by_node.get(node.name()) != indexes.as_ref() {
            self.forget(node.name());
            if let Some(indexes) = indexes {
                self.insert(node.name(), indexes);
            }
        }
    }

    /// Releases the subnet of a deleted node.
    fn forget(&mut self, node: &str) {
        if let Some(indexes) = self.by_node.remove(node) {
            self.used.remove(&(indexes.start, indexes.end, node.to_owned()));
        }
    }

    fn insert(&mut self, node: &str, indexes: Range<u64>) {
        self.used.insert((indexes.start, indexes.end, node.to_owned()));
        self.by_node.insert(node.to_owned(), indexes);
    }

    /// Returns the subnet of a node. It stays reserved until the node is deleted.
    fn reserve(&mut self, node: &str) -> Option<String> {
        if let Some(indexes) = self.by_node.get(node) {
            return Some(self.cidr_set.subnet(indexes.start));
        }
        let mut free = 0;
        for (start, end, _) in &self.used {
            if *start > free {
                break;
            }
            free = free.max(*end);
        }
        if free >= self.cidr_set.subnet_count() {
            return None;
        }
        self.insert(node, free..free + 1);
        Some(self.cidr_set.subnet(free))
    }

    /// Returns why a node cannot use its CIDR.
    fn conflict(&self, node: &Node, cidr: &str) -> Option<String> {
        let Some(own) = self.cidr_set.indexes_of(cidr) else {
            return Some(format!("it is not within the cluster CIDR {}", self.cidr_set));
        };
        self.used
            .iter()
            .take_while(|(start, _, _)| *start < own.end)
            .find(|(_, end, other)| *end > own.start && other != node.name())
            .map(|(_, _, other)| format!("node {other} uses it too"))
    }
}

/// Returns the pod CIDR of a node.
fn pod_cidr(node: &Node) -> Option<&str> {
    let spec = node.spec.as_ref()?;
    let first = spec.pod_cidrs.as_ref().and_then(|cidrs| cidrs.first());
    spec.pod_cidr.as_ref().or(first).map(String::as_str).filter(|cidr| !cidr.is_empty())
}

/// Reconciles a node: allocates a pod CIDR if it has none.
///
/// A CIDR that somebody else has set is never changed, because the API does not allow it. If it is not the node's own,
/// an event says so.
fn reconcile(node: &Node, allocator: &mut CidrAllocator) -> Plan {
    let mut plan = Plan::default();
    if node.is_terminating() {
        return plan;
    }
    let subject = InvolvedObject::of(node);
    if let Some(cidr) = pod_cidr(node) {
        if let Some(conflict) = allocator.conflict(node, cidr) {
            let message = format!(
                "Pod CIDR {cidr} cannot be used: {conflict}. Delete the Node object and restart its agent to get another one"
            );
            plan.events.push(EventInfo::warning(&subject, "CIDRNotAvailable", message));
            plan.reasons.push(format!("pod CIDR {cidr} cannot be used: {conflict}"));
        }
        return plan;
    }
    match allocator.reserve(node.name()) {
        Some(subnet) => {
            let body = json!({"spec": {"podCIDR": subnet, "podCIDRs": [subnet]}});
            let message = format!("Node {} status is now: CIDRAssignmentFailed", node.name());
            let failed = EventInfo::normal(&subject, "CIDRAssignmentFailed", message);
            plan.push_sequential(
                merge_patch_at_revision::<Node>(&node.metadata, None, body).on_failure(failed),
            );
        }
        None => {
            let message = format!("Node {} status is now: CIDRNotAvailable", node.name());
            plan.events.push(EventInfo::normal(&subject, "CIDRNotAvailable", message));
            plan.reasons.push("the cluster CIDR has no free subnet left".into());
        }
    }
    plan
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(node_name: &str, subnet: Option<&str>) -> Node {
        let mut node = Node::default();
        node.metadata.name = Some(node_name.into());
        node.spec.get_or_insert_default().pod_cidr = subnet.map(str::to_owned);
        node
    }

    #[test]
    fn allocates_the_lowest_free_subnet_and_reuses_released_ones() {
        let mut allocator = CidrAllocator::new(CidrSet::new("10.244.0.0/16", 24).unwrap());
        allocator.observe(&node("a", Some("10.244.0.0/24")));
        assert_eq!(allocator.reserve("b").as_deref(), Some("10.244.1.0/24"));
        assert_eq!(allocator.reserve("b").as_deref(), Some("10.244.1.0/24"));
        assert_eq!(allocator.reserve("c").as_deref(), Some("10.244.2.0/24"));
        allocator.forget("a");
        assert_eq!(allocator.reserve("d").as_deref(), Some("10.244.0.0/24"));
        assert!(reconcile(&node("e", Some("10.244.9.0/24")), &mut allocator).is_empty());
        assert!(!reconcile(&node("e", None), &mut allocator).is_empty());
    }

    #[test]
    fn foreign_cidrs_are_neither_used_nor_allocated_twice() {
        let mut allocator = CidrAllocator::new(CidrSet::new("10.244.0.0/16", 24).unwrap());
        let check = |allocator: &mut CidrAllocator, name: &str, cidr: &str, expected: Option<&str>| {
            let node = node(name, Some(cidr));
            allocator.observe(&node);
            let plan = reconcile(&node, allocator);
            assert!(plan.is_empty());
            let message = plan.events.first().map(|event| event.message.as_str());
            match expected {
                Some(expected) => {
                    assert!(message.unwrap_or_default().contains(expected), "{cidr}: {message:?}")
                }
                None => assert_eq!(message, None, "{cidr}"),
            }
        };
        check(&mut allocator, "a", "10.244.0.0/24", None);
        check(&mut allocator, "everything", "0.0.0.0/1", Some("not within the cluster CIDR 10.244.0.0/16"));
        check(&mut allocator, "outside", "10.245.0.0/24", Some("not within"));
        check(&mut allocator, "thief", "10.244.0.0/24", Some("node a uses it too"));
        check(&mut allocator, "part", "10.244.0.128/25", Some("node a uses it too"));
        check(&mut allocator, "large", "10.244.2.0/23", None);
        assert_eq!(allocator.reserve("b").as_deref(), Some("10.244.1.0/24"));
        assert_eq!(allocator.reserve("c").as_deref(), Some("10.244.4.0/24"));
        // The subnet is free only when all its users are gone.
        allocator.forget("thief");
        allocator.forget("part");
        assert_eq!(allocator.reserve("d").as_deref(), Some("10.244.5.0/24"));
        allocator.forget("a");
        assert_eq!(allocator.reserve("e").as_deref(), Some("10.244.0.0/24"));
    }

    #[test]
    fn exhausted_cidr_records_an_event() {
        let mut allocator = CidrAllocator::new(CidrSet::new("10.0.0.0/24", 25).unwrap());
        assert!(allocator.reserve("a").is_some() && allocator.reserve("b").is_some());
        let plan = reconcile(&node("c", None), &mut allocator);
        assert!(plan.is_empty());
        assert_eq!(plan.events[0].reason, "CIDRNotAvailable");
    }
}
