//! The overlay network: the paths of a node, and those that a connection between pods takes.

use std::collections::BTreeMap;
use std::sync::Arc;

use api_typed::condition::HasConditions as _;
use api_typed::object::Object as _;
use api_typed::pod::node_name;
use k8s_openapi::api::core::v1::{Node, Pod};

use crate::context::Context;
use crate::finding::{Finding, Verdict};
use crate::fix::Fix;
use crate::network::{Network, PathState, Reports};
use crate::object_id::ObjectId;
use crate::observation::Unavailable;
use crate::view::Permission;

/// Maximum number of paths that an answer lists although they work.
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
    if !id.is::<Node>() || !matches!(cx.get::<Node>("", &id.name), Ok(Some(_))) {
        return;
    }
    let network = cx.cached("", || evaluate(cx));
    let network = match &*network {
        Ok(network) => network,
        // The answer names the observation that is missing.
        Err(Unavailable::NotCollected) => return,
        Err(error) => {
            let message = format!("has unknown paths to other nodes, because {error}");
            return add(findings, vec![Finding::unknown("PathUnknown", id.clone(), message)]);
        }
    };
    let pairs = || network.pairs.iter().filter(|pair| pair.nodes.contains(&id.name));
    let mut own: Vec<Finding> = network.findings.iter().filter(|it| it.object == *id).cloned().collect();
    // A missing path is a finding about only one of its nodes, but affects both.
    let peers = pairs().filter(|pair| pair.state == PathState::Unreachable).flat_map(|pair| &pair.nodes);
    let peers: Vec<&String> = peers.filter(|name| **name != id.name).collect();
    let causes =
        network.findings.iter().filter(|it| it.reason == "NoPath" && peers.contains(&&it.object.name));
    if !peers.is_empty() && !own.iter().any(|it| it.reason == "NoPath") {
        own.push(
            Finding::broken("PeerUnreachable", id.clone(), "cannot reach all nodes").because(causes.cloned()),
        );
    }
    add(findings, own);
    if let Some(healthy) = findings.iter_mut().find(|it| it.verdict == Verdict::Healthy) {
        healthy.evidence.extend(pairs().take(MAX_SHOWN).map(|pair| pair.line()));
    }
}

fn add(findings: &mut Vec<Finding>, more: Vec<Finding>) {
    findings.extend(more);
    findings.sort_by_key(|finding| std::cmp::Reverse(finding.verdict));
    if Verdict::of(findings) > Verdict::Notice {
        findings.retain(|finding| finding.verdict != Verdict::Healthy);
    }
}

fn evaluate(cx: &Context<'_>) -> Result<Network, Unavailable> {
    let (status, servers) = cx.network()?;
    let permission = Permission::new("list", "", "nodes", "");
    if !status.hosts.is_empty() && cx.require(permission.clone(), "").is_err() {
        return Err(Unavailable::Forbidden(permission));
    }
    let is_down = |name: &str| matches!(cx.get::<Node>("", name), Ok(Some(node)) if node.true_condition("Ready").is_none());
    Ok(Network::of(status, servers, &is_down))
}

/// Checks the paths from the node of a client to those of its endpoints. A caller who may not list nodes learns only
/// whether they work, which the pods could find out themselves.
pub(super) fn paths(cx: &Context<'_>, client: &Pod, endpoints: &[Arc<Pod>]) -> Paths {
    let mut paths = Paths::default();
    let Some(from) = node_name(client) else { return paths };
    let mut by_node: BTreeMap<&str, &Pod> =
        endpoints.iter().filter_map(|pod| Some((node_name(pod)?, pod.as_ref()))).collect();
    by_node.remove(from);
    // It is requested even without endpoints: the trial of a fix that adds some cannot collect it.
    let network = cx.network();
    if by_node.is_empty() {
        return paths;
    }
    let reports = match network {
        Ok((status, _)) => Reports::new(status, &|_| false),
        Err(error) => {
            let message = format!("has unknown paths to other nodes, because {error}");
            paths.problems.push(Finding::unknown("PathUnknown", ObjectId::of(client), message));
            return paths;
        }
    };
    let sees_nodes = cx.may(&Permission::new("list", "", "nodes", ""), "");
    for (to, pod) in by_node {
        let Some(pair) = reports.pair(from, to) else { continue };
        let (verdict, reason, statement) = match pair.state {
            PathState::Unreachable => (Verdict::Broken, "NoPath", "has no path"),
            PathState::Unknown | PathState::Connecting => {
                (Verdict::Unknown, "PathUnknown", "has no known path")
            }
            _ => {
                paths.evidence.extend((sees_nodes && paths.evidence.len() < MAX_SHOWN).then(|| pair.line()));
                continue;
            }
        };
        let message = format!("{statement} to {to}, which runs pod/{}", pod.name());
        let mut finding = Finding::new(verdict, reason, ObjectId::named::<Node>("", from), message);
        if sees_nodes {
            finding.evidence.push(pair.line());
            finding.fixes.extend((!pair.advice.is_empty()).then(|| Fix::guess(&pair.advice)));
        }
        paths.problems.push(finding);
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
