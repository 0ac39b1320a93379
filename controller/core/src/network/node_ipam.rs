//! Node IPAM controller: allocates a pod CIDR of each IP family to each node.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use api::rbac::Rule;
use api_typed::object::Object as _;
use k8s_openapi::api::core::v1::Node;
use serde_json::json;

use crate::framework::cache::{Cache, Key};
use crate::framework::controller::{Context, Controller, ControllerState, rule};
use crate::framework::plan::{EventInfo, Plan, merge_patch_at_revision};
use crate::framework::settings::ControllerSettings;
use crate::framework::settings::cidr_set::CidrSet;
use crate::framework::watches::{Change, Watches};

/// Node IPAM controller.
pub struct NodeIpamController {
    /// Allocates under its own lock, because two nodes must not get the same subnet from an old
    /// snapshot. One for each IP family; empty if another component allocates the subnets.
    allocators: ControllerState<Vec<CidrAllocator>>,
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
        rule("", &["nodes"], &["get", "list", "patch", "update", "watch"]),
        rule("", &["nodes/status"], &["patch"]),
    ];

    fn watches(w: &mut impl Watches<Self>) {
        w.reconciles::<Node>()
            .when(|change| {
                change
                    .new
                    .is_some_and(|node| pod_cidrs(node).is_empty() || change.differs(pod_cidrs))
            })
            .maps::<Node>(Self::node_changed);
    }

    fn reconcile(&self, cache: &Cache, key: &Key, _: &mut Context) -> Plan {
        match cache.get::<Node>(key) {
            Some(node) => reconcile(node, &mut self.allocators.lock()),
            None => Plan::default(),
        }
    }
}

impl NodeIpamController {
    /// Creates the controller.
    pub fn new(settings: &ControllerSettings) -> Self {
        let allocators = settings
            .cluster_cidrs
            .iter()
            .cloned()
            .map(CidrAllocator::new)
            .collect();
        Self {
            allocators: ControllerState::new(allocators),
        }
    }

    /// Updates the allocations.
    fn node_changed(&self, change: &Change<Node>) -> Vec<Key> {
        for allocator in self.allocators.lock().iter_mut() {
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
        CidrAllocator {
            cidr_set,
            by_node: BTreeMap::new(),
            used: BTreeSet::new(),
        }
    }

    /// Records the subnet of an existing node. A CIDR outside the cluster CIDR is ignored.
    fn observe(&mut self, node: &Node) {
        let cidrs = pod_cidrs(node);
        if cidrs.is_empty() {
            return;
        }

        let indexes = cidrs.iter().find_map(|cidr| self.cidr_set.indexes_of(cidr));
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
            self.used
                .remove(&(indexes.start, indexes.end, node.to_owned()));
        }
    }

    fn insert(&mut self, node: &str, indexes: Range<u64>) {
        self.used
            .insert((indexes.start, indexes.end, node.to_owned()));
        self.by_node.insert(node.to_owned(), indexes);
    }

    /// Returns the subnet of a node. It stays reserved until the node is deleted.
    fn reserve(&mut self, node: &str) -> Option<String> {
        if let Some(indexes) = self.by_node.get(node) {
            return Some(self.cidr_set.subnet(indexes.start));
        }

        // Find the first gap between the used ranges.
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
        let Some(indexes) = self.cidr_set.indexes_of(cidr) else {
            return Some(format!(
                "it is not within the cluster CIDR {}",
                self.cidr_set
            ));
        };

        self.used
            .iter()
            .take_while(|(start, _, _)| *start < indexes.end)
            .find(|(_, end, other)| *end > indexes.start && other != node.name())
            .map(|(_, _, other)| format!("node {other} uses it too"))
    }
}

/// Returns the pod CIDRs of a node.
fn pod_cidrs(node: &Node) -> &[String] {
    let Some(spec) = &node.spec else { return &[] };
    match (&spec.pod_cidrs, &spec.pod_cidr) {
        (Some(cidrs), _) if !cidrs.is_empty() => cidrs,
        (_, Some(cidr)) if !cidr.is_empty() => std::slice::from_ref(cidr),
        _ => &[],
    }
}

/// Returns why a node cannot use its pod CIDRs, which must have the order of the cluster CIDRs.
fn conflict(node: &Node, allocators: &[CidrAllocator]) -> Option<String> {
    let cidrs = pod_cidrs(node);
    for (allocator, cidr) in allocators.iter().zip(cidrs) {
        if let Some(conflict) = allocator.conflict(node, cidr) {
            return Some(conflict);
        }
    }

    if cidrs.len() != allocators.len() {
        return Some("a node needs exactly one for each IP family of the cluster".to_owned());
    }
    None
}

/// Reconciles a node: allocates pod CIDRs if it has none.
///
/// A CIDR that somebody else has set is never changed, because the API does not allow it. If it is
/// not the node's own, an event says so.
fn reconcile(node: &Node, allocators: &mut [CidrAllocator]) -> Plan {
    let mut plan = Plan::default();
    if node.is_terminating() || allocators.is_empty() {
        return plan;
    }

    if !pod_cidrs(node).is_empty() {
        if let Some(conflict) = conflict(node, allocators) {
            let cidr = pod_cidrs(node).join(",");
            let message = format!(
                "Pod CIDR {cidr} cannot be used: {conflict}. Delete the Node object and restart \
                 its agent to get another one"
            );
            plan.events
                .push(EventInfo::warning(node, "CIDRNotAvailable", message));
        }
        return plan;
    }

    let subnets: Option<Vec<String>> = allocators
        .iter_mut()
        .map(|allocator| allocator.reserve(node.name()))
        .collect();
    match subnets {
        Some(subnets) => {
            let body = json!({"spec": {"podCIDR": subnets.first(), "podCIDRs": subnets}});
            let message = format!("Node {} status is now: CIDRAssignmentFailed", node.name());
            let failed = EventInfo::normal(node, "CIDRAssignmentFailed", message);
            plan.push_sequential(
                merge_patch_at_revision::<Node>(&node.metadata, None, body).on_failure(failed),
            );
        }
        None => {
            let sizes = allocators.iter().map(|allocator| {
                format!(
                    "{} has room for {} nodes",
                    allocator.cidr_set,
                    allocator.cidr_set.subnet_count()
                )
            });
            let message = format!(
                "Node {} gets no pod CIDR, and cannot run pods: {}. Delete unused Nodes, or \
                 create the cluster with a larger --cluster-cidr",
                node.name(),
                sizes.collect::<Vec<_>>().join(", ")
            );
            plan.events
                .push(EventInfo::warning(node, "CIDRNotAvailable", message));
        }
    }
    plan
}

#[cfg(test)]
mod tests {
    use std::slice::from_mut;

    use super::*;
    use crate::fake_cluster::FakeCluster;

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
        assert!(reconcile(&node("e", Some("10.244.9.0/24")), from_mut(&mut allocator)).is_empty());
        assert!(!reconcile(&node("e", None), from_mut(&mut allocator)).is_empty());
    }

    #[test]
    fn foreign_cidrs_are_neither_used_nor_allocated_twice() {
        let mut allocator = CidrAllocator::new(CidrSet::new("10.244.0.0/16", 24).unwrap());
        let check =
            |allocator: &mut CidrAllocator, name: &str, cidr: &str, expected: Option<&str>| {
                let node = node(name, Some(cidr));
                allocator.observe(&node);
                let plan = reconcile(&node, from_mut(allocator));
                assert!(plan.is_empty());
                let message = plan.events.first().map(|event| event.message.as_str());
                match expected {
                    Some(expected) => {
                        assert!(
                            message.unwrap_or_default().contains(expected),
                            "{cidr}: {message:?}"
                        )
                    }
                    None => assert_eq!(message, None, "{cidr}"),
                }
            };
        check(&mut allocator, "a", "10.244.0.0/24", None);
        check(
            &mut allocator,
            "everything",
            "0.0.0.0/1",
            Some("not within the cluster CIDR 10.244.0.0/16"),
        );
        check(
            &mut allocator,
            "outside",
            "10.245.0.0/24",
            Some("not within"),
        );
        check(
            &mut allocator,
            "thief",
            "10.244.0.0/24",
            Some("node a uses it too"),
        );
        check(
            &mut allocator,
            "part",
            "10.244.0.128/25",
            Some("node a uses it too"),
        );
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
    fn node_gets_a_subnet_of_each_family() {
        let sets = [("fd00::/56", 64), ("10.244.0.0/16", 24)]
            .map(|(cidr, size)| CidrSet::new(cidr, size).unwrap());
        let settings = ControllerSettings {
            cluster_cidrs: sets.into(),
            ..ControllerSettings::default()
        };
        let mut cluster = FakeCluster::with(&settings, 1, &[NodeIpamController::NAME]);
        cluster.put("nodes", json!({"metadata": {"name": "a"}}));
        cluster.settle();
        cluster.restart();
        cluster.put("nodes", json!({"metadata": {"name": "b"}}));
        cluster.put(
            "nodes",
            json!({"metadata": {"name": "c"}, "spec": {"podCIDR": "fd00:0:0:9::/64"}}),
        );
        cluster.settle();
        let expected =
            json!({"podCIDR": "fd00:0:0:1::/64", "podCIDRs": ["fd00:0:0:1::/64", "10.244.1.0/24"]});
        assert_eq!(cluster.get("nodes", "b")["spec"], expected);
        assert!(
            cluster
                .events
                .iter()
                .any(|event| event.contains("one for each IP family"))
        );
    }

    #[test]
    fn exhausted_cidr_records_an_event() {
        let mut allocator = CidrAllocator::new(CidrSet::new("10.0.0.0/24", 25).unwrap());
        assert!(allocator.reserve("a").is_some() && allocator.reserve("b").is_some());
        let plan = reconcile(&node("c", None), from_mut(&mut allocator));
        assert!(plan.is_empty());
        assert_eq!(plan.events[0].reason, "CIDRNotAvailable");
        assert!(
            plan.events[0]
                .message
                .contains("10.0.0.0/24 has room for 2 nodes")
        );
    }
}
