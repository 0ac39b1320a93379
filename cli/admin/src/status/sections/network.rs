//! Section about the overlay network: the paths between nodes, and the servers that the quorum depends on.

use std::collections::BTreeMap;

use explain_types::network::{Network, Pair, PathState, Quorum};

use crate::status::node_liveness;
use crate::status::observation::{Cause, NODES, Observation, Reading};
use crate::status::report::{Finding, Health, Section};

/// Key of the section in the JSON format.
pub const KEY: &str = "network";
/// Maximum number of pairs in the table.
const MAX_ROWS: usize = 10;

/// Whether the cluster may have an overlay network. Otherwise it has no such section.
pub fn exists(observation: &Observation) -> bool {
    match &observation.server.network {
        Ok(status) => !status.hosts.is_empty(),
        Err(failure) => failure.cause != Cause::NotFound && !observation.is_other_distribution(),
    }
}

/// Evaluates the reports of the nodes.
pub fn evaluate(observation: &Observation) -> Reading<Network> {
    let status = observation.server.network.as_ref().map_err(Clone::clone)?;
    let members = observation.server.members.iter().flat_map(|members| &members.list);
    let voters: Vec<String> = members.filter(|it| it.role == "voter").map(|it| it.name.clone()).collect();
    let is_down = |name: &str| {
        let node = observation.get(NODES, "", name).ok().flatten();
        let finding = node.and_then(|node| node_liveness::check(observation, node));
        finding.is_some_and(|finding| finding.health == Health::Problem)
    };
    Ok(Network::of(status, &voters, &is_down))
}

/// Checks that all ready nodes reach each other.
pub fn check(observation: &Observation) -> Reading<Section> {
    let Network { hosts, pairs, quorum, findings } = evaluate(observation)?;
    let mut findings: Vec<Finding> = findings.iter().map(finding).collect();
    let down = Health::Unknown.finding("NodeDown", "is down, so its paths are not checked");
    findings.extend(hosts.iter().filter(|it| it.is_down).map(|it| down.clone().named("Node", &it.name)));
    let mut states: BTreeMap<PathState, usize> = BTreeMap::new();
    for pair in &pairs {
        *states.entry(pair.state).or_default() += 1;
    }
    let paths: Vec<String> =
        states.iter().map(|(state, count)| format!("{count} {}", state.as_str())).collect();
    let parts = [
        Some(if hosts.len() == 1 { "1 host".to_owned() } else { format!("{} hosts", hosts.len()) }),
        (!paths.is_empty()).then(|| format!("paths: {}", paths.join(", "))),
        match quorum {
            Quorum::Tolerant => Some("the quorum depends on no single host".to_owned()),
            Quorum::DependsOn(servers) => Some(format!("the quorum depends on {}", servers.join(" and "))),
            Quorum::Unknown => None,
        },
    ];
    let counts = states.iter().map(|(state, count)| (state.as_str(), *count));
    Ok(Section {
        summary: parts.into_iter().flatten().collect::<Vec<_>>().join("; "),
        counts: counts.chain([("hosts", hosts.len())]).collect(),
        table: table(&pairs),
        findings,
        pairs: Some(pairs),
    })
}

fn finding(found: &explain_types::Finding) -> Finding {
    let advice = found.fixes.first().map(|fix| format!("; {}", fix.summary)).unwrap_or_default();
    let finding = Health::from(found.verdict).finding(&found.reason, format!("{}{advice}", found.message));
    finding.named("Node", &found.object.name)
}

fn table(pairs: &[Pair]) -> Vec<Vec<String>> {
    let pairs: Vec<&Pair> = pairs.iter().filter(|pair| pair.state != PathState::Down).collect();
    if pairs.is_empty() {
        return Vec::new();
    }
    let mut rows = vec![["NODE", "PEER", "PATH", "MTU", "RTT", "REASON"].map(str::to_owned).to_vec()];
    for pair in pairs.iter().take(MAX_ROWS) {
        let [node, peer] = pair.nodes.clone();
        let reason = Some(pair.reason.clone()).filter(|reason| !reason.is_empty());
        let [mtu, rtt, reason] = [pair.mtu.map(|mtu| mtu.to_string()), pair.rtt_text(), reason]
            .map(|cell| cell.unwrap_or_else(|| "-".to_owned()));
        rows.push(vec![node, peer, pair.path_text(), mtu, rtt, reason]);
    }
    if pairs.len() > MAX_ROWS {
        rows.push(vec![format!("and {} more; -o json lists all", pairs.len() - MAX_ROWS)]);
    }
    rows
}
