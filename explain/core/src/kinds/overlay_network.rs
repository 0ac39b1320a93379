//! The overlay network: the paths of a node, and those that a connection between pods takes.

use std::collections::BTreeMap;
use std::sync::Arc;

use api_typed::node::is_node_ready;
use api_typed::object::Object as _;
use api_typed::pod::node_name;
use explain_types::fix::Fix;
use explain_types::network::{Network, PathState, Reports};
use explain_types::{Finding, ObjectId, Permission, Verdict};
use k8s_openapi::api::core::v1::{Node, Pod, Service};
use overlay::status::HostStatus;

use super::service;
use crate::context::Context;
use crate::observation::Unavailable;

/// Maximum number of paths that an answer lists, both of those that work and of the others.
const MAX_SHOWN: usize = 5;

/// What the paths mean for a connection.
#[derive(Default)]
pub(super) struct Paths {
    /// Paths that do not work, or are unknown.
    pub problems: Vec<Finding>,
    /// Descriptions of the others.
    pub evidence: Vec<String>,
}

/// Adds the network to the findings about a node. Other explanations do not see it: a pod that crashes does not do so
/// because its node lacks a path to another one.
pub fn amend_node(cx: &Context<'_>, id: &ObjectId, findings: &mut Vec<Finding>) {
    if cx.find::<Node>(id).is_none() {
        return;
    }
    let network = cx.cached("", || evaluate(cx));
    let network = match &*network {
        Ok(network) => network,
        // The answer names the observation that is missing.
        Err(Unavailable::NotCollected) => return,
        Err(error) => return add(findings, vec![unknown(id, error)]),
    };
    let pairs = || {
        network
            .pairs
            .iter()
            .filter(|pair| pair.nodes.contains(&id.name))
    };
    let mut own: Vec<Finding> = network
        .findings
        .iter()
        .filter(|finding| finding.object == *id)
        .cloned()
        .collect();
    // A missing path is a finding about only one of its nodes, but affects both.
    let peers = pairs()
        .filter(|pair| pair.state == PathState::Unreachable)
        .flat_map(|pair| &pair.nodes);
    let peers: Vec<&String> = peers.filter(|name| **name != id.name).collect();
    let causes = network
        .findings
        .iter()
        .filter(|finding| finding.reason == "NoPath" && peers.contains(&&finding.object.name));
    if !peers.is_empty() && !own.iter().any(|finding| finding.reason == "NoPath") {
        own.push(
            Finding::broken("PeerUnreachable", id.clone(), "cannot reach all nodes")
                .because(causes.cloned()),
        );
    }
    add(findings, own);
    if let Some(healthy) = findings
        .iter_mut()
        .find(|finding| finding.verdict == Verdict::Healthy)
    {
        healthy
            .evidence
            .extend(pairs().take(MAX_SHOWN).map(|pair| pair.line()));
    }
}

/// Adds findings in an amendment, and keeps the worst first.
pub(super) fn add(findings: &mut Vec<Finding>, more: Vec<Finding>) {
    findings.extend(more);
    findings.sort_by_key(|finding| std::cmp::Reverse(finding.verdict));
    if Verdict::of(findings) > Verdict::Notice {
        findings.retain(|finding| finding.verdict != Verdict::Healthy);
    }
}

fn unknown(id: &ObjectId, error: &Unavailable) -> Finding {
    Finding::unknown(
        "PathUnknown",
        id.clone(),
        format!("has unknown paths to other nodes, because {error}"),
    )
}

fn evaluate(cx: &Context<'_>) -> Result<Network, Unavailable> {
    let (status, servers) = cx.network()?;
    let permission = Permission::new("list", "", "nodes", "");
    if !status.hosts.is_empty() && cx.require(permission.clone(), "").is_err() {
        return Err(Unavailable::Forbidden(permission));
    }
    let is_down = |name: &str| {
        matches!(cx.get::<Node>("", name), Ok(Some(node)) if !is_node_ready(&node))
            || super::node::silence(cx, name).is_some()
    };
    Ok(Network::of(status, servers, &is_down))
}

/// Checks the paths from the node of a client to the nodes of its endpoints. A caller who may not
/// list nodes learns only whether they work, which the pods could find out themselves.
pub(super) fn paths(cx: &Context<'_>, client: &Pod, endpoints: &[Arc<Pod>]) -> Paths {
    let Some(from) = node_name(client) else {
        return Paths::default();
    };
    check(cx, &ObjectId::of(client), &[from], &targets(endpoints))
}

/// Returns the problems of the path from the node of a client to the node `to`, whose overlay address it connects to.
pub(super) fn to_node(cx: &Context<'_>, client: &Pod, to: &str) -> Vec<Finding> {
    let Some(from) = node_name(client) else {
        return Vec::new();
    };
    check(
        cx,
        &ObjectId::of(client),
        &[from],
        &[(to, "has the address".to_owned())].into(),
    )
    .problems
}

/// Returns the problems of the paths from the nodes that forward connections for `subject` to the
/// nodes of its endpoints. These nodes have one of `addresses`. If none is known to, as with a
/// floating address, it can be any node.
pub(super) fn forwarded(
    cx: &Context<'_>,
    subject: &ObjectId,
    addresses: &[&str],
    endpoints: &[Arc<Pod>],
) -> Vec<Finding> {
    let nodes = cx.list_if_allowed::<Node>("");
    // A node that is down is a cause of its own.
    let entries = Vec::from_iter(nodes.iter().filter(|node| has_address(node, addresses)));
    let from = Vec::from_iter(
        entries
            .iter()
            .filter(|node| is_node_ready(node))
            .map(|node| node.name()),
    );
    if from.is_empty() && !entries.is_empty() {
        return Vec::new();
    }
    check(cx, subject, &from, &targets(endpoints)).problems
}

/// Returns the problems of the paths from the gateways of `owner` to the endpoints of one of its backends.
pub(super) fn to_backend(
    cx: &Context<'_>,
    owner: &ObjectId,
    addresses: &[&str],
    backend: &ObjectId,
) -> Vec<Finding> {
    // The check of the backend reports what cannot be read.
    let found = cx
        .get::<Service>(&backend.namespace, &backend.name)
        .ok()
        .flatten();
    let endpoints = found
        .and_then(|found| service::ready_pods(cx, &found).ok())
        .unwrap_or_default()
        .0;
    forwarded(cx, owner, addresses, &endpoints)
}

/// Whether a node has one of the addresses.
pub(super) fn has_address(node: &Node, addresses: &[&str]) -> bool {
    let mut own = node
        .status
        .iter()
        .flat_map(|status| status.addresses.iter().flatten());
    own.any(|address| addresses.contains(&address.address.as_str()))
}

/// Returns the nodes of endpoints, each with the reason why it matters.
fn targets(endpoints: &[Arc<Pod>]) -> BTreeMap<&str, String> {
    endpoints
        .iter()
        .filter_map(|pod| Some((node_name(pod)?, format!("runs pod/{}", pod.name()))))
        .collect()
}

/// Checks the paths from some nodes to `targets`. Without any in `from`, a connection can come from each running node.
fn check(
    cx: &Context<'_>,
    subject: &ObjectId,
    from: &[&str],
    targets: &BTreeMap<&str, String>,
) -> Paths {
    let mut paths = Paths::default();
    if targets.keys().all(|to| from == [*to]) {
        return paths;
    }
    let reports = match cx.network() {
        Ok((status, _)) => Reports::new(status, &|_| false),
        Err(error) => {
            return Paths {
                problems: vec![unknown(subject, &error)],
                ..paths
            };
        }
    };
    let sees_nodes = cx.may_list("", "nodes", "");
    let is_certain = !from.is_empty();
    let is_running = |host: &&&HostStatus| {
        if sees_nodes {
            matches!(cx.get::<Node>("", &host.name), Ok(Some(node)) if is_node_ready(&node))
        } else {
            host.current_report().is_some()
        }
    };
    let running = || {
        reports
            .hosts
            .values()
            .filter(is_running)
            .map(|host| host.name.as_str())
            .collect()
    };
    let from: Vec<&str> = if is_certain { from.to_vec() } else { running() };
    let pairs = from
        .iter()
        .flat_map(|from| targets.iter().map(move |(to, why)| (*from, *to, why)));
    for (from, to, why) in pairs.filter(|(from, to, _)| from != to) {
        let Some(pair) = reports.pair(from, to) else {
            continue;
        };
        let (verdict, reason, statement) = match pair.state {
            PathState::Unreachable => (Verdict::Broken, "NoPath", "has no path"),
            PathState::Unknown | PathState::Connecting => {
                (Verdict::Unknown, "PathUnknown", "has no known path")
            }
            _ => {
                paths
                    .evidence
                    .extend((sees_nodes && paths.evidence.len() < MAX_SHOWN).then(|| pair.line()));
                continue;
            }
        };
        let node = ObjectId::named::<Node>("", from);
        let message = format!("{statement} to {to}, which {why}");
        let mut finding = if is_certain {
            Finding::new(verdict, reason, node, message)
        } else if sees_nodes {
            Finding::unknown(
                reason,
                node,
                format!("{message}; this matters if a connection arrives at {from}"),
            )
        } else {
            Finding::unknown(
                reason,
                subject.clone(),
                format!("may get connections at a node that {message}"),
            )
        };
        if sees_nodes {
            finding.evidence.push(pair.line());
            finding
                .fixes
                .extend((!pair.advice.is_empty()).then(|| Fix::guess(&pair.advice)));
        }
        if !paths.problems.contains(&finding) {
            paths.problems.push(finding);
            paths
                .problems
                .sort_by_key(|finding| std::cmp::Reverse(finding.verdict));
            paths.problems.truncate(MAX_SHOWN);
        }
    }
    paths
}

#[test]
fn fixtures() {
    crate::fixture::check(concat!(
        include_str!("testdata/network.txt"),
        include_str!("testdata/overlay_network.txt")
    ));
}
