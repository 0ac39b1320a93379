//! Narrows the addresses of the core and of the interface to IPv4: devices, routes and rules are only set up for that.

use std::net::{IpAddr, Ipv4Addr};

use hostnet::Ipv4Net;
use network_core::peers::PodRoute;
use network_core::{IpNet, ipam};

use crate::NetworkError;

/// [`PodRoute`] in IPv4.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Ipv4Route {
    /// Pod CIDR of the other node.
    pub cidr: Ipv4Net,
    /// IP address of the other node.
    pub via: Ipv4Addr,
}

/// Returns an IPv4 address, or [`NetworkError::Ipv6`].
pub fn address(ip: IpAddr) -> Result<Ipv4Addr, NetworkError> {
    match ip {
        IpAddr::V4(ip) => Ok(ip),
        IpAddr::V6(ip) => Err(NetworkError::Ipv6(ip)),
    }
}

/// Returns an IPv4 network, or [`NetworkError::Ipv6`].
pub fn network(cidr: IpNet) -> Result<Ipv4Net, NetworkError> {
    match cidr {
        IpNet::V4(cidr) => Ok(cidr),
        IpNet::V6(cidr) => Err(NetworkError::Ipv6(cidr.addr())),
    }
}

/// Returns an IPv4 route, or [`NetworkError::Ipv6`].
pub fn route(route: PodRoute) -> Result<Ipv4Route, NetworkError> {
    Ok(Ipv4Route { cidr: network(route.cidr)?, via: address(route.via)? })
}

/// Returns the entry of a list that has at most one for each IP family. Fails if any entry is IPv6.
pub fn only<T: Copy, U>(
    list: &[T],
    narrow: fn(T) -> Result<U, NetworkError>,
) -> Result<Option<U>, NetworkError> {
    Ok(list.iter().copied().map(narrow).collect::<Result<Vec<U>, _>>()?.into_iter().next())
}

/// Returns the node's own address in its pod CIDR.
pub fn node_address(pod_cidr: Ipv4Net) -> Result<Ipv4Addr, NetworkError> {
    address(ipam::node_address(pod_cidr.into())?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ipv6_is_refused_also_beside_ipv4() {
        let cidrs: [IpNet; 2] = ["10.244.1.0/24", "fd00::/64"].map(|cidr| cidr.parse().unwrap());
        assert_eq!(only(&cidrs[..1], network).unwrap(), "10.244.1.0/24".parse().ok());
        let error = only(&cidrs, network).unwrap_err();
        assert_eq!(error.to_string(), "cannot use fd00::, because the pod network supports only IPv4");
    }
}
