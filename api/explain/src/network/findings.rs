//! Turns the paths into findings about nodes: one for each node and state, however many pairs it affects.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::Node;
use overlay::status::HostStatus;

use super::pair::{Pair, PathState, Reports};
use crate::finding::{Finding, Verdict};
use crate::fix::Fix;
use crate::object_id::ObjectId;
use crate::render::printable;

/// Maximum number of pairs, or of errors of a node, that a finding names.
const MAX_NAMED: usize = 4;
/// Maximum number of characters of an error of a node.
const MAX_ERROR_CHARS: usize = 200;

pub(super) fn all(reports: &Reports<'_>, pairs: &[Pair]) -> Vec<Finding> {
    let is_silent = |name: &str| {
        reports
            .hosts
            .get(name)
            .is_some_and(|host| host.current_report().is_none())
    };
    let in_state = |state: PathState| pairs.iter().filter(move |pair| pair.state == state);
    let mut findings = Vec::new();

    let unreachable = by_node(reports, in_state(PathState::Unreachable));
    for (node, pairs) in &unreachable {
        let message = format!(
            "has no path to {}, neither direct nor relayed",
            others(node, pairs)
        );
        let advice = if is_silent(node) {
            check_agent(node)
        } else {
            format!("check that {node} and the others reach the API port of the same server")
        };
        findings.push(with_pairs(
            about(node, Verdict::Broken, "NoPath", message).advice(advice),
            pairs,
        ));
    }
    for host in reports.hosts.values().filter(|host| !reports.is_down(host)) {
        findings.extend(errors(host));
        if is_silent(&host.name) && !unreachable.contains_key(host.name.as_str()) {
            findings.push(no_report(host));
        }
    }
    let unreported =
        in_state(PathState::Unknown).filter(|pair| !pair.nodes.iter().any(|node| is_silent(node)));
    for (node, pairs) in by_node(reports, unreported) {
        let message = format!("has an unknown path to {}", others(node, &pairs));
        findings.push(with_pairs(
            about(node, Verdict::Unknown, "PathUnknown", message),
            &pairs,
        ));
    }
    let (probing, relayed): (Vec<_>, Vec<_>) =
        in_state(PathState::Relayed).partition(|pair| pair.advice.is_empty());
    for (node, pairs) in by_node(reports, relayed) {
        let message = format!("reaches {} only through a relay", others(node, &pairs));
        findings.push(with_pairs(
            about(node, Verdict::Notice, "Relayed", message),
            &pairs,
        ));
    }
    for (node, pairs) in by_node(reports, in_state(PathState::Connecting).chain(probing)) {
        let message = format!("is still probing its paths to {}", others(node, &pairs));
        findings.push(with_pairs(
            about(node, Verdict::Starting, "Probing", message),
            &pairs,
        ));
    }
    findings
}

pub(super) fn about(node: &str, verdict: Verdict, reason: &str, message: String) -> Finding {
    Finding::new(verdict, reason, ObjectId::named::<Node>("", node), message)
}

/// Assigns each pair to the node that is more likely its cause: the one that is in more of the pairs.
fn by_node<'p>(
    reports: &Reports<'_>,
    pairs: impl IntoIterator<Item = &'p Pair>,
) -> BTreeMap<&'p str, Vec<&'p Pair>> {
    let pairs = Vec::from_iter(pairs);
    let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
    for node in pairs.iter().flat_map(|pair| &pair.nodes) {
        *counts.entry(node).or_default() += 1;
    }
    let suspicion = |node: &str| {
        let host = reports
            .hosts
            .get(node)
            .map(|host| (host.current_report().is_none(), host.server.is_none()));
        (counts.get(node).copied(), host)
    };
    let mut assigned: BTreeMap<&str, Vec<&Pair>> = BTreeMap::new();
    for pair in pairs {
        let [a, b] = &pair.nodes;
        assigned
            .entry(if suspicion(b) > suspicion(a) { b } else { a })
            .or_default()
            .push(pair);
    }
    assigned
}

/// Returns the names of the nodes with which `node` forms the pairs.
fn others(node: &str, pairs: &[&Pair]) -> String {
    let names = pairs
        .iter()
        .flat_map(|pair| &pair.nodes)
        .map(String::as_str)
        .filter(|name| *name != node);
    let shown = names.take(MAX_NAMED).collect::<Vec<_>>().join(", ");
    match pairs.len().saturating_sub(MAX_NAMED) {
        0 => shown,
        more => format!("{shown} and {more} more"),
    }
}

fn with_pairs(mut finding: Finding, pairs: &[&Pair]) -> Finding {
    finding
        .evidence
        .extend(pairs.iter().take(MAX_NAMED).map(|pair| pair.line()));
    finding.fixes.extend(
        pairs
            .iter()
            .find(|pair| !pair.advice.is_empty())
            .map(|pair| Fix::guess(&pair.advice)),
    );
    finding
}

fn errors(host: &HostStatus) -> Option<Finding> {
    let errors = host.current_report()?.errors.iter().take(MAX_NAMED);
    let mut errors = errors.map(|error| printable(error, MAX_ERROR_CHARS));
    let message = format!("reports an error of its network: {}", errors.next()?);
    let finding = errors.fold(
        about(&host.name, Verdict::Broken, "NetworkError", message),
        Finding::evidence,
    );
    Some(finding.advice(format!("read the log of the agent on {}", host.name)))
}

fn no_report(host: &HostStatus) -> Finding {
    let message = if host.report.is_some() {
        "has stopped reporting its paths to this server, so they are unknown"
    } else {
        "has not reported its paths to this server, so they are unknown"
    };
    about(
        &host.name,
        Verdict::Unknown,
        "NoNetworkReport",
        message.to_owned(),
    )
    .advice(check_agent(&host.name))
}

fn check_agent(node: &str) -> String {
    format!("check that the agent of {node} runs, and can reach the servers")
}
