//! Addresses on which a node serves clients, and the clients that may connect to them.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};

use crate::model::{Config, IpNet, Listener};

/// Predecessor of a Service's `loadBalancerSourceRanges`: CIDRs, separated by commas.
pub const SOURCE_RANGES_ANNOTATION: &str = "service.beta.kubernetes.io/load-balancer-source-ranges";

/// Returns the networks that may connect to a load balancer, from the field of its Service or else
/// from [`SOURCE_RANGES_ANNOTATION`]. `None` allows all clients; an invalid range matches none.
pub fn source_ranges(field: Option<&[String]>, annotation: Option<&str>) -> Option<Vec<IpNet>> {
    let texts: Vec<&str> = match (field, annotation) {
        (Some(ranges), _) if !ranges.is_empty() => ranges.iter().map(String::as_str).collect(),
        (_, Some(list)) if !list.trim().is_empty() => list.split(',').collect(),
        _ => return None,
    };

    let networks = texts.iter().filter_map(|text| text.trim().parse().ok());
    Some(networks.collect())
}

/// Addresses of a node besides its main address.
#[derive(Clone, Debug, Default)]
pub struct OtherAddresses {
    /// Addresses on which the node also serves Gateways and load balancers.
    pub served: BTreeSet<IpAddr>,
    /// Whether the host has any IPv6 address. If so, the wildcard listeners of Ingresses also
    /// listen on `[::]`.
    pub has_ipv6: bool,
}

/// Returns `socket`, followed by the sockets that must serve the same hosts on the node's other
/// addresses.
///
/// A socket on the `main_address` address is repeated on each served address. A socket on `0.0.0.0`
/// is repeated on `[::]` if the node has IPv6.
pub fn equivalent_sockets(
    socket: SocketAddr,
    main_address: Option<IpAddr>,
    others: &OtherAddresses,
) -> Vec<SocketAddr> {
    let mut addresses = vec![socket.ip()];
    if Some(socket.ip()) == main_address {
        addresses.extend(&others.served);
    } else if socket.ip().is_unspecified() && others.has_ipv6 {
        addresses.push(Ipv6Addr::UNSPECIFIED.into());
    }
    addresses
        .into_iter()
        .map(|address| SocketAddr::new(address, socket.port()))
        .collect()
}

/// Copies each listener to its [equivalent sockets](equivalent_sockets), unless they already have a
/// listener.
pub fn add_listeners(config: &mut Config, others: &OtherAddresses) {
    let mut added = Vec::new();
    let mut used_sockets: BTreeSet<_> = config
        .listeners
        .iter()
        .map(|listener| listener.address)
        .collect();
    for listener in &config.listeners {
        for address in equivalent_sockets(listener.address, config.node_address, others) {
            if used_sockets.insert(address) {
                added.push(Listener {
                    address,
                    hosts: listener.hosts.clone(),
                });
            }
        }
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
            let served = served
                .iter()
                .map(|address| address.parse().unwrap())
                .collect();
            add_listeners(&mut config, &OtherAddresses { served, has_ipv6 });
            let added: Vec<String> = config.listeners[3..]
                .iter()
                .map(|listener| listener.address.to_string())
                .collect();
            assert_eq!(added.join(" "), expected);
        }
    }
}
