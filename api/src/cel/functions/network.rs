//! Kubernetes' `ip` and `cidr` libraries.

use std::net::IpAddr;

use ipnet::IpNet;

use super::super::value::{CelValue, EvalError};
use super::{Cost, FunctionDef, ONE, OpaqueValue, TRAVERSE, opaque, text};

pub(super) const FUNCTIONS: &[FunctionDef] = &[
    ("ip(string) IP", TRAVERSE, |a| {
        Ok(CelValue::Opaque(OpaqueValue::Ip(parse(text(&a[0])?)?)))
    }),
    ("isIP(string) bool", TRAVERSE, |a| {
        Ok(CelValue::Bool(parse(text(&a[0])?).is_ok()))
    }),
    (
        "ip.isCanonical(string) bool",
        Cost::Traverse {
            argument: 0,
            times: 2.0,
        },
        |a| {
            let text = text(&a[0])?;
            Ok(CelValue::Bool(parse(text)?.to_string() == text))
        },
    ),
    ("string(IP) string", ONE, |a| {
        Ok(CelValue::text(address(&a[0])?.to_string()))
    }),
    ("IP.family() int", ONE, |a| {
        Ok(CelValue::Int(if address(&a[0])?.is_ipv4() { 4 } else { 6 }))
    }),
    ("IP.isUnspecified() bool", ONE, |a| {
        Ok(CelValue::Bool(address(&a[0])?.is_unspecified()))
    }),
    ("IP.isLoopback() bool", ONE, |a| {
        Ok(CelValue::Bool(address(&a[0])?.is_loopback()))
    }),
    ("IP.isLinkLocalMulticast() bool", ONE, |a| {
        Ok(CelValue::Bool(is_link_local_multicast(address(&a[0])?)))
    }),
    ("IP.isLinkLocalUnicast() bool", ONE, |a| {
        Ok(CelValue::Bool(is_link_local_unicast(address(&a[0])?)))
    }),
    ("IP.isGlobalUnicast() bool", ONE, |a| {
        Ok(CelValue::Bool(is_global_unicast(address(&a[0])?)))
    }),
    ("cidr(string) CIDR", TRAVERSE, |a| {
        Ok(CelValue::Opaque(OpaqueValue::Cidr(parse_network(text(
            &a[0],
        )?)?)))
    }),
    ("isCIDR(string) bool", TRAVERSE, |a| {
        Ok(CelValue::Bool(parse_network(text(&a[0])?).is_ok()))
    }),
    ("string(CIDR) string", ONE, |a| {
        Ok(CelValue::text(network(&a[0])?.to_string()))
    }),
    ("CIDR.ip() IP", ONE, |a| {
        Ok(CelValue::Opaque(OpaqueValue::Ip(network(&a[0])?.addr())))
    }),
    ("CIDR.prefixLength() int", ONE, |a| {
        Ok(CelValue::Int(network(&a[0])?.prefix_len().into()))
    }),
    ("CIDR.masked() CIDR", ONE, |a| {
        Ok(CelValue::Opaque(OpaqueValue::Cidr(network(&a[0])?.trunc())))
    }),
    (
        "CIDR.containsIP(string) bool",
        Cost::Addresses {
            times: 2.0,
            extra: 0,
        },
        |a| {
            Ok(CelValue::Bool(
                network(&a[0])?.contains(&parse(text(&a[1])?)?),
            ))
        },
    ),
    (
        "CIDR.containsIP(IP) bool",
        Cost::Addresses {
            times: 2.0,
            extra: 0,
        },
        |a| Ok(CelValue::Bool(network(&a[0])?.contains(&address(&a[1])?))),
    ),
    (
        "CIDR.containsCIDR(string) bool",
        Cost::Addresses {
            times: 3.0,
            extra: 1,
        },
        |a| {
            Ok(CelValue::Bool(
                network(&a[0])?.contains(&parse_network(text(&a[1])?)?),
            ))
        },
    ),
    (
        "CIDR.containsCIDR(CIDR) bool",
        Cost::Addresses {
            times: 3.0,
            extra: 1,
        },
        |a| Ok(CelValue::Bool(network(&a[0])?.contains(&network(&a[1])?))),
    ),
];

fn address(value: &CelValue<'_>) -> Result<IpAddr, EvalError> {
    match opaque(value)? {
        OpaqueValue::Ip(address) => Ok(*address),
        _ => Err(EvalError::NoOverload),
    }
}

fn network(value: &CelValue<'_>) -> Result<IpNet, EvalError> {
    match opaque(value)? {
        OpaqueValue::Cidr(network) => Ok(*network),
        _ => Err(EvalError::NoOverload),
    }
}

fn parse(text: &str) -> Result<IpAddr, EvalError> {
    match text.parse::<IpAddr>() {
        Ok(IpAddr::V6(address)) if address.to_ipv4_mapped().is_some() => Err(EvalError::Other(
            format!("IPv4-mapped IPv6 address {text:?} is not allowed"),
        )),
        Ok(address) => Ok(address),
        Err(_) if text.contains('%') => Err(EvalError::Other(format!(
            "IP address {text:?} with zone value is not allowed"
        ))),
        Err(_) => {
            let why = format!("ParseAddr({text:?}): unable to parse IP");
            Err(EvalError::Other(format!(
                "IP Address {text:?} parse error during conversion from string: {why}"
            )))
        }
    }
}

fn is_link_local_multicast(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(address) => address.octets()[..3] == [224, 0, 0],
        IpAddr::V6(address) => address.segments()[0] & 0xff0f == 0xff02,
    }
}

fn is_link_local_unicast(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(address) => address.is_link_local(),
        IpAddr::V6(address) => address.is_unicast_link_local(),
    }
}

fn is_global_unicast(address: IpAddr) -> bool {
    let is_broadcast = matches!(address, IpAddr::V4(address) if address.is_broadcast());
    !(is_broadcast
        || address.is_unspecified()
        || address.is_loopback()
        || address.is_multicast()
        || is_link_local_unicast(address))
}

/// Parses a network like Go's `netip.ParsePrefix`.
fn parse_network(text: &str) -> Result<IpNet, EvalError> {
    let error = |why: String| {
        EvalError::Other(format!(
            "network address parse error during conversion from string: {why}"
        ))
    };
    let no_slash = || error(format!("netip.ParsePrefix({text:?}): no '/'"));
    let (address, prefix) = text.split_once('/').ok_or_else(no_slash)?;
    let address = parse(address)?;
    let is_plain = prefix == "0" || !(prefix.is_empty() || prefix.starts_with(['0', '+']));
    let network = prefix
        .parse()
        .ok()
        .and_then(|prefix| IpNet::new(address, prefix).ok());
    match network {
        Some(network) if is_plain => Ok(network),
        _ => Err(error(format!(
            "netip.ParsePrefix({text:?}): bad bits after slash: {prefix:?}"
        ))),
    }
}
