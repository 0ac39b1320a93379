//! Checks addresses and ports of endpoints.

use std::net::IpAddr;

use super::{ErrorList, Field, pod_spec};
use crate::names;

pub fn check_ports(ports: Field<'_, '_>, errors: &mut ErrorList) {
    for port in ports.items() {
        errors.port(&port.field("port"), &port.value["port"]);
        port.get("protocol")
            .require_one_of(&["SCTP", "TCP", "UDP"], errors);
        port.get("name")
            .empty_or_check(names::dns1123_label, errors);
    }
}

/// Checks an IP address. Rejects loopback, link-local, multicast and unspecified addresses: traffic to them would reach
/// the node itself or its local network.
pub fn check_address(address: Field<'_, '_>, errors: &mut ErrorList) {
    pod_spec::check_ip(address.value, &address, errors);
    let Ok(ip) = address.text().parse::<IpAddr>() else {
        return;
    };
    let link_local = match ip {
        IpAddr::V4(ip) => ip.is_link_local(),
        IpAddr::V6(ip) => ip.is_unicast_link_local(),
    };
    for (special, detail) in [
        (
            ip.is_unspecified(),
            "may not be unspecified (0.0.0.0 or ::)",
        ),
        (
            ip.is_loopback(),
            "may not be in the loopback range (127.0.0.0/8, ::1/128)",
        ),
        (
            link_local,
            "may not be in the link-local range (169.254.0.0/16, fe80::/10)",
        ),
        (
            ip.is_multicast(),
            "may not be in the link-local multicast range (224.0.0.0/24, ff02::/10)",
        ),
    ] {
        if special {
            address.invalid(detail, errors);
        }
    }
}
