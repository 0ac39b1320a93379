//! Finds the servers whose loss leaves no majority of voters that reach each other.

use overlay::status::{HostStatus, NetworkStatus, PathKind};

use super::findings::about;
use super::pair::{Reports, common_relays, relays};
use crate::finding::{Finding, Verdict};

/// Dependency of the quorum on single servers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Quorum {
    /// It survives the loss of any one server.
    Tolerant,
    /// It is lost with any one of these servers.
    DependsOn(Vec<String>),
    /// Reports are missing, as from servers without an agent, or they show no quorum.
    Unknown,
}

/// Whether two servers reach each other.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Link {
    No,
    Unknown,
    Yes,
}

/// Server, with its node if it has one.
#[derive(Clone, Copy)]
struct Voter<'a> {
    name: &'a str,
    host: Option<&'a HostStatus>,
}

/// Returns the dependency, and a finding for each server that the quorum needs because it is a relay.
pub(super) fn evaluate<'a>(reports: &Reports<'a>, names: &'a [String]) -> (Quorum, Vec<Finding>) {
    let voters = voters(reports, names);
    if has_quorum(reports, &voters, None) == Link::No {
        return (Quorum::Unknown, Vec::new());
    }
    let mut needed = Vec::new();
    let mut findings = Vec::new();
    let mut known = Quorum::Tolerant;
    for lost in &voters {
        match has_quorum(reports, &voters, Some(lost.name)) {
            Link::Yes => {}
            Link::Unknown => known = Quorum::Unknown,
            Link::No => {
                needed.push(lost.name.to_owned());
                findings.extend(only_relay(reports, &voters, *lost));
            }
        }
    }
    (
        if needed.is_empty() {
            known
        } else {
            Quorum::DependsOn(needed)
        },
        findings,
    )
}

/// Returns the hosts that need the server `removed` as their relay: the `remaining` voters if they have no quorum
/// without it, and the nodes that reach no other server. Hosts without a current report are not among them.
pub fn depending_on(status: &NetworkStatus, removed: &str, remaining: &[String]) -> Vec<String> {
    let reports = Reports::new(status, &|_| false);
    let voters = voters(&reports, remaining);
    let has_quorum = has_quorum(&reports, &voters, Some(removed)) != Link::No;
    let mut names = if has_quorum {
        Vec::new()
    } else {
        remaining.to_vec()
    };
    for host in status.hosts.iter().filter(|host| host.server.is_none()) {
        let mut paths = voters
            .iter()
            .filter_map(|voter| reports.direction(host, voter.host?));
        let has_path =
            paths.any(|peer| matches!(peer.path, PathKind::Direct { .. } | PathKind::Plain));
        if !has_path && relays(host).into_iter().eq([removed]) {
            names.push(host.name.clone());
        }
    }
    names
}

fn voters<'a>(reports: &Reports<'a>, names: &'a [String]) -> Vec<Voter<'a>> {
    let host_of = |name: &String| {
        reports
            .hosts
            .values()
            .copied()
            .find(|host| host.server.as_ref() == Some(name))
    };
    names
        .iter()
        .map(|name| Voter {
            name,
            host: host_of(name),
        })
        .collect()
}

/// Returns whether a voter can be the leader without the server `lost`. Followers need not reach each other.
fn has_quorum<'a>(reports: &Reports<'a>, voters: &[Voter<'a>], lost: Option<&str>) -> Link {
    let left = || {
        voters
            .iter()
            .copied()
            .filter(|voter| Some(voter.name) != lost)
    };
    let has_leader = |at_least: Link| {
        left().any(|leader| {
            let votes = left().filter(|voter| {
                voter.name == leader.name || link(reports, leader, *voter, lost) >= at_least
            });
            votes.count() > voters.len() / 2
        })
    };
    [Link::Yes, Link::Unknown]
        .into_iter()
        .find(|at_least| has_leader(*at_least))
        .unwrap_or(Link::No)
}

/// Returns whether two servers reach each other without the server `lost`.
fn link<'a>(reports: &Reports<'a>, a: Voter<'a>, b: Voter<'a>, lost: Option<&str>) -> Link {
    let paths = a
        .host
        .zip(b.host)
        .map(|(a, b)| [reports.direction(a, b), reports.direction(b, a)]);
    let paths = paths
        .unwrap_or_default()
        .map(|direction| direction.map(|direction| &direction.path));
    let connects = |from: Voter<'_>, to: Voter<'_>| {
        from.host.is_some_and(|host| relays(host).contains(to.name))
    };
    let is_down = |voter: Voter<'_>| voter.host.is_some_and(|host| reports.is_down(host));
    let is_unreachable = paths.contains(&Some(&PathKind::Unreachable));
    // The last report of a host that has just failed still counts as current.
    if (connects(a, b) && !is_down(a)) || (connects(b, a) && !is_down(b)) {
        return Link::Yes;
    }
    if is_unreachable {
        return Link::No;
    }
    // The WireGuard process of a stopped server still has paths.
    if is_down(a) || is_down(b) {
        return Link::Unknown;
    }
    let is_left = |server: &str| Some(server) != lost;
    let survives = |path: &Option<&PathKind>| match path {
        Some(PathKind::Direct { .. } | PathKind::Plain) => true,
        Some(PathKind::Relayed { server }) => is_left(server),
        _ => false,
    };
    let has_relay = a
        .host
        .zip(b.host)
        .is_some_and(|(a, b)| common_relays(a, b).into_iter().any(is_left));
    if has_relay || paths.iter().all(survives) {
        return Link::Yes;
    }
    let is_known = match (a.host, b.host) {
        (Some(host), None) | (None, Some(host)) => host.current_report().is_some(),
        _ => paths
            .iter()
            .all(|path| survives(path) || matches!(path, Some(PathKind::Relayed { .. }))),
    };
    if is_known { Link::No } else { Link::Unknown }
}

/// Returns the finding that two other voters reach each other only through `relay`.
fn only_relay<'a>(
    reports: &Reports<'a>,
    voters: &[Voter<'a>],
    relay: Voter<'a>,
) -> Option<Finding> {
    let others = || {
        voters
            .iter()
            .copied()
            .filter(|voter| voter.name != relay.name)
    };
    let mut pairs = others()
        .flat_map(|a| others().map(move |b| (a, b)))
        .filter(|(a, b)| a.name < b.name);
    let (a, b) = pairs.find(|&(a, b)| {
        link(reports, a, b, None) == Link::Yes && link(reports, a, b, Some(relay.name)) == Link::No
    })?;
    let (node, message) = match relay.host {
        Some(host) => (
            host,
            format!(
                "is the only relay between the servers {} and {}",
                a.name, b.name
            ),
        ),
        None => (
            a.host?,
            format!("reaches the server {} only through {}", b.name, relay.name),
        ),
    };
    let message = format!("{message}, so the quorum depends on {}", relay.name);
    let advice = format!(
        "make the API port or the WireGuard port of {} or {} reachable for the other",
        a.name, b.name
    );
    Some(about(&node.name, Verdict::Notice, "QuorumDependsOnRelay", message).advice(advice))
}
