//! How clients reach a host: its public address, and the ports that a program or a firewall takes away.

use std::net::IpAddr;

use futures::future::join_all;
use kubectl::report;
use overlay::is_public;
use tokio::net::lookup_host;

use super::add_plan::Plan;
use super::host::{HostFacts, Role};
use crate::open_port::is_open;

/// Ports of Ingresses.
const WEB_PORTS: [u16; 2] = [80, 443];

/// Warns about ports that are in use or closed. The host can be a node all the same, as one behind NAT can.
pub async fn warn_about_ports(address: &str, facts: &HostFacts, plan: &Plan) {
    for port in WEB_PORTS
        .into_iter()
        .filter(|port| facts.has_port("listening", *port))
    {
        report!("warning: port {port} of the host is in use; stop that program to serve Ingresses");
    }

    let is_server = plan.role == Role::Server;
    let ports = Vec::from_iter(WEB_PORTS.into_iter().chain(is_server.then_some(plan.port)));
    let open = join_all(ports.iter().map(|port| is_open(address, *port))).await;
    for (port, _) in ports.iter().zip(open).filter(|(_, is_open)| !is_open) {
        let purpose = if WEB_PORTS.contains(port) {
            "for Ingresses"
        } else {
            "for further hosts"
        };
        report!(
            "warning: a firewall or NAT closes TCP port {port} of {address}; open it {purpose}"
        );
    }
}

/// Returns the value of `--node-external-ip` for a host that clients reach at `address`, if it
/// needs one. `is_chosen` says that the address is from `--address`, and not merely the SSH
/// address.
pub async fn external_ip(address: &str, is_chosen: bool, facts: &HostFacts) -> Option<IpAddr> {
    // A name that only a jump host resolves is no address for clients.
    let resolved = lookup_host((address, 0))
        .await
        .into_iter()
        .flatten()
        .map(|socket| socket.ip());
    select(resolved.collect(), is_chosen, facts)
}

fn select(mut resolved: Vec<IpAddr>, is_chosen: bool, facts: &HostFacts) -> Option<IpAddr> {
    // IPv4 is sorted first. A name with several addresses of a family stands for several hosts.
    resolved.sort();
    resolved.dedup();
    let ip = *resolved.first()?;
    if ip.is_loopback()
        || resolved
            .get(1)
            .is_some_and(|next| next.is_ipv4() == ip.is_ipv4())
    {
        return None;
    }

    // The node lists its default addresses by itself, and follows when they change.
    let defaults: Vec<IpAddr> = facts
        .all("default-address")
        .iter()
        .flat_map(|address| address.parse::<IpAddr>())
        .collect();
    let has_public = defaults
        .iter()
        .any(|address| is_public(*address) && address.is_ipv4() == ip.is_ipv4());
    // A private address for SSH often belongs to a VPN.
    let is_for_clients = is_public(ip) || (is_chosen && !has_public);
    (is_for_clients && !defaults.contains(&ip)).then_some(ip)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn address_for_clients_is_set_unless_the_node_knows_it() {
        for (resolved, is_chosen, default, expected) in [
            (
                "2001:db8::1 203.0.113.1",
                false,
                "172.31.0.2",
                Some("203.0.113.1"),
            ),
            ("203.0.113.1", false, "203.0.113.1", None),
            ("203.0.113.1 203.0.113.2", true, "172.31.0.2", None),
            ("100.64.0.1", false, "172.31.0.2", None),
            ("10.0.0.1", true, "172.31.0.2", Some("10.0.0.1")),
            ("10.0.0.1", true, "203.0.113.1", None),
            ("127.0.0.1", true, "172.31.0.2", None),
        ] {
            let addresses = resolved.split(' ').map(|it| it.parse().unwrap()).collect();
            let selected = select(
                addresses,
                is_chosen,
                &HostFacts::parse(&format!("default-address={default}")),
            );
            assert_eq!(
                selected.map(|ip| ip.to_string()).as_deref(),
                expected,
                "{resolved}"
            );
        }
    }
}
