//! Section about the overlay network: the paths between nodes, and the servers that the quorum depends on.

use std::collections::BTreeMap;

use explain_types::ObjectId;
use explain_types::network::{Network, Pair, PathState, Quorum};

use crate::status::observation::{Cause, Observation, Reading};
use crate::status::report::{Finding, Health, Section};

/// Key of the section in the JSON format.
pub const KEY: &str = "network";
/// Maximum number of pairs in the table.
const MAX_ROWS: usize = 10;

/// Whether the cluster may have an overlay network. Otherwise it has no such section.
pub fn exists(observation: &Observation) -> bool {
    match &observation.server.network {
        Ok(status) => !status.hosts.is_empty(),
        Err(failure) => failure.cause != Cause::NotFound,
    }
}

/// Evaluates the reports of the nodes.
pub fn evaluate(observation: &Observation) -> Reading<Network> {
    let status = observation.server.network.as_ref().map_err(Clone::clone)?;
    let members = observation
        .server
        .members
        .iter()
        .flat_map(|members| &members.list);
    let voters: Vec<String> = members
        .filter(|member| member.role == "voter")
        .map(|member| member.name.clone())
        .collect();
    let down = super::nodes::not_ready(observation)?;
    Ok(Network::of(status, &voters, &|name| down.contains(name)))
}

/// Shows the paths between the nodes.
pub fn section(observation: &Observation) -> Reading<Section> {
    let Network {
        hosts,
        pairs,
        quorum,
        ..
    } = evaluate(observation)?;
    let mut findings: Vec<Finding> = super::found(observation, KEY)?
        .into_iter()
        .map(with_advice)
        .collect();
    for host in hosts.iter().filter(|host| host.is_down) {
        let finding = Health::Unknown.finding("NodeDown", "is down, so its paths are not checked");
        findings.push(finding.about(&ObjectId::new("", "Node", "", &host.name)));
    }

    let mut states: BTreeMap<PathState, usize> = BTreeMap::new();
    for pair in &pairs {
        *states.entry(pair.state).or_default() += 1;
    }
    let paths: Vec<String> = states
        .iter()
        .map(|(state, count)| format!("{count} {}", state.as_str()))
        .collect();
    let parts = [
        Some(if hosts.len() == 1 {
            "1 host".to_owned()
        } else {
            format!("{} hosts", hosts.len())
        }),
        (!paths.is_empty()).then(|| format!("paths: {}", paths.join(", "))),
        match quorum {
            Quorum::Tolerant => Some("the quorum depends on no single host".to_owned()),
            Quorum::DependsOn(servers) => {
                Some(format!("the quorum depends on {}", servers.join(" and ")))
            }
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
        ..Section::default()
    })
}

fn with_advice(found: &explain_types::Finding) -> Finding {
    let mut finding = Finding::from(found);
    finding
        .message
        .extend(found.fixes.first().map(|fix| format!("; {}", fix.summary)));
    finding
}

fn table(pairs: &[Pair]) -> Vec<Vec<String>> {
    let pairs: Vec<&Pair> = pairs
        .iter()
        .filter(|pair| pair.state != PathState::Down)
        .collect();
    if pairs.is_empty() {
        return Vec::new();
    }
    let mut rows = vec![
        ["NODE", "PEER", "PATH", "MTU", "RTT", "REASON"]
            .map(str::to_owned)
            .to_vec(),
    ];
    for pair in pairs.iter().take(MAX_ROWS) {
        let [node, peer] = pair.nodes.clone();
        let reason = Some(pair.reason.clone()).filter(|reason| !reason.is_empty());
        let [mtu, rtt, reason] = [pair.mtu.map(|mtu| mtu.to_string()), pair.rtt_text(), reason]
            .map(|cell| cell.unwrap_or_else(|| "-".to_owned()));
        rows.push(vec![node, peer, pair.path_text(), mtu, rtt, reason]);
    }
    if pairs.len() > MAX_ROWS {
        rows.push(vec![format!(
            "and {} more; -o json lists all",
            pairs.len() - MAX_ROWS
        )]);
    }
    rows
}
