//! Evaluates what nodes report about the overlay network, for `orlop status`, `orlop why` and the web page.
//!
//! Reports come from nodes. Their texts are shortened and escaped, and peers that are no hosts are ignored.

mod findings;
mod pair;
mod quorum;
#[cfg(test)]
mod tests;

use overlay::status::NetworkStatus;
use serde::Serialize;

pub use self::pair::{Pair, PathState, Reports};
pub use self::quorum::{Quorum, depending_on};
use crate::finding::Finding;

/// Reasons of the findings about the overlay network.
pub const REASONS: [&str; 8] = [
    "NetworkError",
    "NoNetworkReport",
    "NoPath",
    "PathUnknown",
    "PeerUnreachable",
    "Probing",
    "QuorumDependsOnRelay",
    "Relayed",
];

/// State of the overlay network.
#[derive(Clone, Debug, PartialEq)]
pub struct Network {
    /// Nodes that use WireGuard, sorted by name.
    pub hosts: Vec<Host>,
    /// Pairs of hosts, the worst first. In a large cluster, only those that a node reports.
    pub pairs: Vec<Pair>,
    /// Servers that the quorum depends on.
    pub quorum: Quorum,
    /// Findings about Nodes. One that is down has none, because its readiness says it all.
    pub findings: Vec<Finding>,
}

/// Node in the overlay network.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Host {
    /// Name of the node.
    pub name: String,
    /// Name of the server that runs it, if one does.
    pub server: Option<String>,
    /// Whether the node is known not to be ready.
    pub is_down: bool,
}

// === impl Network ===

impl Network {
    /// Evaluates the reports. `voters` are names of servers, and `is_down` gets the name of a node.
    pub fn of(status: &NetworkStatus, voters: &[String], is_down: &dyn Fn(&str) -> bool) -> Self {
        let reports = Reports::new(status, is_down);
        let hosts = status.hosts.iter().map(|host| Host {
            name: host.name.clone(),
            server: host.server.clone(),
            is_down: reports.is_down(host),
        });
        let mut pairs = reports.pairs();
        pairs.sort_by_key(|pair| std::cmp::Reverse(pair.state));
        let (quorum, mut findings) = quorum::evaluate(&reports, voters);
        findings.extend(findings::all(&reports, &pairs));
        Self {
            hosts: hosts.collect(),
            pairs,
            quorum,
            findings,
        }
    }
}
