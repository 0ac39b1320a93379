//! Nodes that must not be deleted, because Raft needs their WireGuard keys (ADR 048).
//!
//! The WireGuard process of each node connects to every server, and uses an overlay address only if no other one
//! answers. Raft has the same candidates, so the reports of the servers' own nodes show what it depends on.

use std::collections::BTreeMap;

use overlay::status::{HostStatus, NetworkStatus};

/// Reason why the deletion of a Node is refused, by its name.
pub type ProtectedNodes = BTreeMap<String, String>;

/// Returns the Nodes whose deletion may cut their server off from another one. `members` are the names of the servers.
/// `has_all_reports` says that each running WireGuard process has had the time to report.
pub fn protected(
    status: &NetworkStatus,
    members: &[String],
    has_all_reports: bool,
) -> ProtectedNodes {
    let servers = status
        .hosts
        .iter()
        .filter_map(|host| Some((host.server.as_ref()?, host)));
    // A server without a node has no connection through the overlay network.
    let servers: Vec<_> = servers.filter(|(name, _)| members.contains(name)).collect();
    let refusal = |&(name, host): &(&String, &HostStatus)| {
        let mut others = servers.iter().filter(|(other, _)| *other != name);
        let problem = others.find_map(|(other, other_host)| {
            problem(other, other_host, name, has_all_reports)
                .or_else(|| problem(name, host, other, has_all_reports))
        })?;
        let node = &host.name;
        let why = format!(
            "this would revoke the WireGuard key of server {name}, which is a member, and {problem}; remove the server with `orlop node remove {node}`, or run `orlop member remove {name}` first"
        );
        Some((node.clone(), why))
    };
    servers.iter().filter_map(refusal).collect()
}

/// Returns why the server `from`, whose node is `host`, may need the overlay network to reach the server `to`.
fn problem(from: &str, host: &HostStatus, to: &str, has_all_reports: bool) -> Option<String> {
    let unknown = || format!("it is not known whether {from} reaches {to} without WireGuard");
    let Some(report) = host.current_report() else {
        return (!has_all_reports).then(unknown);
    };
    match report
        .servers
        .iter()
        .find(|server| server.name == to && server.address.is_some())
    {
        Some(server) => server
            .through_overlay
            .then(|| format!("{from} reaches {to} only through WireGuard")),
        None => Some(format!("{}, because {to} does not answer", unknown())),
    }
}

#[cfg(test)]
mod tests {
    use overlay::status::{HostReport, ServerReport};

    use super::*;

    /// Returns the node of a server. `links` has a character for each of the servers a, b and c: `d` for a direct
    /// connection, `o` for one through the overlay network, and `-` for none. Without any, there is no report.
    fn host(server: &str, links: &str) -> HostStatus {
        let link = |(link, name): (char, char)| ServerReport {
            name: name.to_string(),
            address: (link != '-').then(String::new),
            through_overlay: link == 'o',
        };
        let report = HostReport {
            servers: links.chars().zip('a'..).map(link).collect(),
            ..HostReport::default()
        };
        HostStatus {
            name: format!("node-{server}"),
            server: Some(server.to_owned()),
            report: (!links.is_empty()).then_some(report),
            ..HostStatus::default()
        }
    }

    #[test]
    fn node_is_protected_while_its_server_may_need_the_overlay_network() {
        for (links, members, has_all_reports, expected) in [
            (["ddd", "ddd", "ddd"], "abc", true, ""),
            (["ddo", "ddd", "ddd"], "abc", true, "ac"),
            (["ddo", "ddo", "ddd"], "ab", true, ""),
            (["dd-", "dd-", ""], "abc", true, "abc"),
            (["dd-", "dd-", ""], "ab", true, ""),
            // c was restarted with `--disable-agent`.
            (["ddd", "ddd", ""], "abc", true, ""),
            (["", "", ""], "abc", false, "abc"),
            (["", "", ""], "a", false, ""),
        ] {
            let hosts = ["a", "b", "c"]
                .into_iter()
                .zip(links)
                .map(|(name, links)| host(name, links))
                .collect();
            let members = Vec::from_iter(members.chars().map(String::from));
            let found = protected(
                &NetworkStatus {
                    hosts,
                    ..NetworkStatus::default()
                },
                &members,
                has_all_reports,
            );
            assert_eq!(
                found.into_keys().collect::<String>().replace("node-", ""),
                expected,
                "{links:?} {members:?}"
            );
        }
    }
}
