//! Checks addresses and ports of endpoints.

use std::net::IpAddr;

use serde_json::Value;

use super::{ErrorList, FieldPath};
use crate::json::fields::{items, text};
use crate::names;

pub fn check_ports(object: &Value, path: &FieldPath<'_>, errors: &mut ErrorList) {
    for (index, port) in items(&object["ports"]).iter().enumerate() {
        let field_path = path.index(index);
        errors.port(&field_path.field("port"), &port["port"]);
        errors.one_of(&field_path.field("protocol"), &port["protocol"], &["SCTP", "TCP", "UDP"]);
        let name = text(&port["name"]);
        if !name.is_empty() {
            errors.reasons(&field_path.field("name"), name, names::dns1123_label(name));
        }
    }
}

/// Rejects loopback, link-local, multicast and unspecified addresses: traffic to them would reach the node itself or
/// its local network.
pub fn check_special_ip(address: &Value, path: &FieldPath<'_>, errors: &mut ErrorList) {
    let Ok(ip) = text(address).parse::<IpAddr>() else { return };
    let link_local = match ip {
        IpAddr::V4(ip) => ip.is_link_local(),
        IpAddr::V6(ip) => ip.is_unicast_link_local(),
    };
    for (special, detail) in [
        (ip.is_unspecified(), "may not be unspecified (0.0.0.0 or ::)"),
        (ip.is_loopback(), "may not be in the loopback range (127.0.0.0/8, ::1/128)"),
        (link_local, "may not be in the link-local range (169.254.0.0/16, fe80::/10)"),
        (ip.is_multicast(), "may not be in the link-local multicast range (224.0.0.0/24, ff02::/10)"),
    ] {
        if special {
            errors.invalid(path, address.clone(), detail);
        }
    }
}
