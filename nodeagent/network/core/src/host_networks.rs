//! Finds overlaps between the CIDRs of the cluster and the networks that a host uses.

use std::fmt;

use formats::cidr::overlap;
use ipnet::IpNet;

/// Shortest prefix of a route that counts as a network of the host. VPNs split the default route
/// into shorter ones.
pub const MIN_PREFIX: u8 = 8;

/// Address of the host, or destination of a route that is not Orlop's.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HostNetwork {
    /// Network.
    pub cidr: IpNet,
    /// Name of the network device, if there is exactly one.
    pub device: Option<String>,
}

/// CIDR of the cluster that a host cannot use without losing one of its own networks.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the {name} CIDR {cidr} ({flag}) overlaps this host's network {host}")]
pub struct Overlap {
    name: &'static str,
    /// Flag of `orlop server` that sets the CIDR.
    pub flag: &'static str,
    cidr: IpNet,
    host: HostNetwork,
}

/// Returns an overlap for each of the pod, service and overlay CIDRs that has any.
pub fn find_overlaps(
    pods: &[IpNet],
    services: &[IpNet],
    overlay: &[IpNet],
    host: &[HostNetwork],
) -> Vec<Overlap> {
    let pods = pods.iter().map(|cidr| ("pod", "--cluster-cidr", *cidr));
    let services = services
        .iter()
        .map(|cidr| ("service", "--service-cidr", *cidr));
    let overlay = overlay
        .iter()
        .map(|cidr| ("overlay", "--overlay-cidr", *cidr));
    let find = |(name, flag, cidr): (_, _, IpNet)| {
        let overlapping = host.iter().filter(|network| {
            network.cidr.prefix_len() >= MIN_PREFIX && overlap(network.cidr, cidr)
        });
        Some(Overlap {
            name,
            flag,
            cidr,
            host: overlapping
                .min_by_key(|network| network.cidr.prefix_len())?
                .clone(),
        })
    };
    pods.chain(services)
        .chain(overlay)
        .filter_map(find)
        .collect()
}

// === impl HostNetwork ===

impl fmt::Display for HostNetwork {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.device {
            Some(device) => write!(f, "{} on {device}", self.cidr),
            None => write!(f, "{}", self.cidr),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::list;

    fn check(host: &str, expected: &[&str]) {
        let host = list(host).into_iter().map(|cidr| HostNetwork {
            cidr,
            device: Some("wg0".to_owned()),
        });
        let found = find_overlaps(
            &list("10.244.0.0/16"),
            &list("10.96.0.0/16"),
            &list("172.30.0.0/16"),
            &host.collect::<Vec<_>>(),
        );
        assert_eq!(
            found.iter().map(ToString::to_string).collect::<Vec<_>>(),
            expected
        );
    }

    #[test]
    fn smaller_and_larger_networks_overlap_but_parts_of_a_default_route_do_not() {
        let pods = "the pod CIDR 10.244.0.0/16 (--cluster-cidr) overlaps this host's network";
        let services =
            "the service CIDR 10.96.0.0/16 (--service-cidr) overlaps this host's network";
        check("192.168.0.0/24 10.97.0.0/16 0.0.0.0/1 8.0.0.0/6", &[]);
        check(
            "172.30.1.0/24",
            &[
                "the overlay CIDR 172.30.0.0/16 (--overlay-cidr) overlaps this host's network 172.30.1.0/24 on wg0",
            ],
        );
        check(
            "10.244.7.1/32 10.244.7.0/24",
            &[&format!("{pods} 10.244.7.0/24 on wg0")],
        );
        check(
            "10.0.0.0/8",
            &[
                &format!("{pods} 10.0.0.0/8 on wg0"),
                &format!("{services} 10.0.0.0/8 on wg0"),
            ],
        );
    }
}
