//! Addresses on which a node serves clients, and the clients that may connect to them.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};

use crate::model::{Config, IpNet, Listener};

/// Predecessor of a Service's `loadBalancerSourceRanges`: CIDRs, separated by commas.
pub const SOURCE_RANGES_ANNOTATION: &str = "service.beta.kubernetes.io/load-balancer-source-ranges";

/// Returns the networks that may connect to a load balancer, from the field of its Service or else from
/// [`SOURCE_RANGES_ANNOTATION`]. `None` allows all clients; an invalid range matches none.
pub fn source_ranges(field: Option<&[String]>, annotation: Option<&str>) -> Option<Vec<IpNet>> {
    let texts: Vec<&str> = match field.filter(|ranges| !ranges.is_empty()) {
        Some(ranges) => ranges.iter().map(String::as_str).collect(),
        None => annotation
            .filter(|text| !text.trim().is_empty())?
            .split(',')
            .collect(),
    };
    Some(
        texts
            .iter()
            .filter_map(|text| text.trim().parse().ok())
            .collect(),
    )
}

/// Addresses of a node besides its main one.
#[derive(Clone, Debug, Default)]
pub struct OtherAddresses {
    /// Those on which it serves Gateways and load balancers.
    pub served: BTreeSet<IpAddr>,
    /// Whether the host has any IPv6 address. Ingresses listen on all addresses.
    pub has_ipv6: bool,
}

/// Returns a socket and those that serve the same on the `others` addresses of a node, besides its `main` one.
pub fn equivalent_sockets(
    socket: SocketAddr,
    main: Option<IpAddr>,
    others: &OtherAddresses,
) -> Vec<SocketAddr> {
    let mut addresses = vec![socket.ip()];
    if Some(socket.ip()) == main {
        addresses.extend(&others.served);
    } else if socket.ip().is_unspecified() && others.has_ipv6 {
        addresses.push(Ipv6Addr::UNSPECIFIED.into());
    }
    addresses
        .into_iter()
        .map(|address| SocketAddr::new(address, socket.port()))
        .collect()
}

/// Adds the listeners for the `others` addresses of a node to its configuration.
pub fn add_listeners(config: &mut Config, others: &OtherAddresses) {
    let mut added = Vec::new();
    let mut taken = BTreeSet::from_iter(config.listeners.iter().map(|it| it.address));
    for listener in &config.listeners {
        let sockets = equivalent_sockets(listener.address, config.node_address, others);
        let missing = sockets.into_iter().filter(|socket| taken.insert(*socket));
        added.extend(missing.map(|address| Listener {
            address,
            hosts: listener.hosts.clone(),
        }));
    }
    config.listeners.append(&mut added);
    config.other_node_addresses.clone_from(&others.served);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ingresses_listen_on_all_addresses_and_gateways_on_the_served_ones() {
        for (served, has_ipv6, expected) in [
            (&["203.0.113.1"][..], false, "203.0.113.1:81"),
            (&[], true, "[::]:80"),
            (
                &["203.0.113.1", "2001:db8::1"],
                true,
                "[::]:80 203.0.113.1:81 [2001:db8::1]:81",
            ),
        ] {
            let listener = |address: &str| Listener {
                address: address.parse().unwrap(),
                hosts: Vec::new(),
            };
            let listeners = ["0.0.0.0:80", "10.0.0.1:81", "192.0.2.7:82"]
                .map(listener)
                .into();
            let mut config = Config {
                listeners,
                node_address: Some([10, 0, 0, 1].into()),
                ..Config::default()
            };
            let served = served.iter().map(|it| it.parse().unwrap()).collect();
            add_listeners(&mut config, &OtherAddresses { served, has_ipv6 });
            let added: Vec<String> = config.listeners[3..]
                .iter()
                .map(|it| it.address.to_string())
                .collect();
            assert_eq!(added.join(" "), expected);
        }
    }
}
