//! The overlay network: the hosts and paths to draw, and all pairs for the table.

use std::cmp::Reverse;

use admin_commands::status::observation::{Observation, Reading};
use admin_commands::status::report::{Finding, Health, Report};
use admin_commands::status::sections::network;
use explain_types::network::{Host, Network, Pair, PathState, Quorum};
use serde::Serialize;

/// Maximum number of hosts in the drawing.
const MAX_HOSTS: usize = 12;
/// Maximum number of findings.
const MAX_FINDINGS: usize = 8;

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Map {
    summary: String,
    findings: Vec<Finding>,
    omitted_findings: usize,
    /// Hosts to draw, sorted by name. Those with findings are preferred, then servers.
    hosts: Vec<DrawnHost>,
    omitted_hosts: usize,
    /// Paths between these hosts.
    links: Vec<Link>,
    /// All pairs, the worst first.
    #[serde(skip)]
    pub pairs: Vec<Pair>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct DrawnHost {
    #[serde(flatten)]
    host: Host,
    health: Health,
    /// Whether the quorum is lost with it.
    is_needed: bool,
}

#[derive(Serialize)]
struct Link {
    nodes: [String; 2],
    state: PathState,
}

/// Returns the network; `None` if no node uses it.
pub fn of(observation: &Observation, report: &Report) -> Reading<Option<Map>> {
    let Some(named) = report
        .sections
        .iter()
        .find(|named| named.key == network::KEY)
    else {
        return Ok(None);
    };
    let Network {
        hosts,
        pairs,
        quorum,
        ..
    } = network::evaluate(observation)?;
    let findings = &named.section.findings;
    let drawn = |host: Host| {
        let own = findings
            .iter()
            .filter(|finding| finding.name == host.name)
            .map(|finding| finding.health);
        let health = if host.is_down {
            Health::Problem
        } else {
            own.max().unwrap_or(Health::Healthy)
        };
        let is_needed = matches!((&quorum, &host.server), (Quorum::DependsOn(all), Some(server)) if all.contains(server));
        DrawnHost {
            host,
            health,
            is_needed,
        }
    };
    let mut hosts: Vec<DrawnHost> = hosts.into_iter().map(drawn).collect();
    let omitted_hosts = hosts.len().saturating_sub(MAX_HOSTS);
    hosts.sort_by_key(|entry| Reverse((entry.health, entry.host.server.is_some())));
    hosts.truncate(MAX_HOSTS);
    hosts.sort_by(|a, b| a.host.name.cmp(&b.host.name));
    let is_drawn = |name: &String| hosts.iter().any(|entry| entry.host.name == *name);
    let links = pairs
        .iter()
        .filter(|pair| pair.state != PathState::Down && pair.nodes.iter().all(is_drawn));
    Ok(Some(Map {
        summary: named.section.summary.clone(),
        findings: findings.iter().take(MAX_FINDINGS).cloned().collect(),
        omitted_findings: findings.len().saturating_sub(MAX_FINDINGS),
        links: links
            .map(|pair| Link {
                nodes: pair.nodes.clone(),
                state: pair.state,
            })
            .collect(),
        hosts,
        omitted_hosts,
        pairs,
    }))
}
