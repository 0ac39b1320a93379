//! Nodes that must not be deleted, because Raft needs their WireGuard keys (ADR 048).
//!
//! The WireGuard process of each node connects to every server, and uses an overlay address only if
//! no other address answers. Raft tries the same addresses, so the reports of the servers' own
//! nodes show whether Raft depends on the overlay network.

use std::collections::BTreeMap;

use overlay::status::{HostStatus, NetworkStatus};

/// Reason why the deletion of a Node is refused, by its name.
pub type ProtectedNodes = BTreeMap<String, String>;

/// Returns the Nodes whose deletion may cut their server off from another server. `members` are the
/// names of the servers. `has_all_reports` says that each running WireGuard process has had the
/// time to report.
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

    let mut protected = ProtectedNodes::new();
    for &(name, host) in &servers {
        let mut peers = servers.iter().filter(|(peer, _)| *peer != name);
        let problem = peers.find_map(|(peer, peer_host)| {
            overlay_dependency(peer, peer_host, name, has_all_reports)
                .or_else(|| overlay_dependency(name, host, peer, has_all_reports))
        });
        let Some(problem) = problem else { continue };

        let node = &host.name;
        let why = format!(
            "this would revoke the WireGuard key of server {name}, which is a member, and \
             {problem}; remove the server with `orlop node remove {node}`, or run `orlop member \
             remove {name}` first"
        );
        protected.insert(node.clone(), why);
    }
    protected
}

/// Returns why the server `from`, whose node is `host`, may need the overlay network to reach the
/// server `to`.
fn overlay_dependency(
    from: &str,
    host: &HostStatus,
    to: &str,
    has_all_reports: bool,
) -> Option<String> {
    let unknown = || format!("it is not known whether {from} reaches {to} without WireGuard");
    let Some(report) = host.current_report() else {
        return if has_all_reports {
            None
        } else {
            Some(unknown())
        };
    };

    match report
        .servers
        .iter()
        .find(|server| server.name == to && server.address.is_some())
    {
        Some(server) if server.through_overlay => {
            Some(format!("{from} reaches {to} only through WireGuard"))
        }
        Some(_) => None,
        None => Some(format!("{}, because {to} does not answer", unknown())),
    }
}

#[cfg(test)]
mod tests {
    use overlay::status::{HostReport, ServerReport};

    use super::*;

    /// Returns the node of a server. `links` has a character for each of the servers a, b and c:
    /// `d` for a direct connection, `o` for one through the overlay network, and `-` for none.
    /// Without any, there is no report.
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
