//! The short syntax of ports: `[[ADDRESS:][PUBLISHED]:]TARGET[/PROTOCOL]`, where both ports can be
//! ranges.

use std::net::IpAddr;
use std::ops::RangeInclusive;

use super::{Origin, without_brackets};
use crate::error::{Diagnostic, Result};
use crate::node::{Node, Value};

/// Mistake in the short syntax of a port.
#[derive(Debug, thiserror::Error)]
enum PortError {
    #[error("the protocol is not tcp, udp or sctp")]
    Protocol,
    #[error("the address is not an IP address")]
    Address,
    #[error("the container's port is not a number up to 65535, or a range")]
    Target,
    #[error("the published port is not a number up to 65535, or a range")]
    Published,
    #[error("the ranges have different lengths")]
    RangeLengths,
}

/// Converts the items of `ports`. A range of container ports becomes one item for each port.
pub(crate) fn ports(origin: &mut Origin<'_, '_>, node: &mut Node) -> Result<()> {
    let Value::List(items) = &mut node.value else {
        return Ok(());
    };
    for item in std::mem::take(items) {
        let Some(text) = item.scalar_text() else {
            items.push(item);
            continue;
        };
        let ports = parse(&text, &item).map_err(|reason| {
            let syntax = "[[ADDRESS:]PUBLISHED:]TARGET[/PROTOCOL]";
            Diagnostic::at(
                &item,
                format!("invalid port {text:?}: {reason}; write {syntax}"),
            )
        })?;
        origin
            .cx
            .allocate(ports.iter().map(Node::size).sum(), &item.location)?;
        items.extend(ports);
    }
    Ok(())
}

pub(crate) fn ip_address(_: &mut Origin<'_, '_>, node: &mut Node) -> Result<()> {
    match node.as_str() {
        Some(text) if text.parse::<IpAddr>().is_err() => Err(Diagnostic::at(
            node,
            format!("{text:?} is not an IP address; correct it, or remove the key"),
        )),
        _ => Ok(()),
    }
}

fn parse(text: &str, item: &Node) -> Result<Vec<Node>, PortError> {
    let mut parts = text.rsplitn(3, ':');
    let target = parts.next().unwrap_or_default();
    let published = parts.next().unwrap_or_default();
    let address = parts.next().unwrap_or_default();

    let (target, protocol) = target.split_once('/').unwrap_or((target, ""));
    let protocol = ["tcp", "udp", "sctp"]
        .into_iter()
        .find(|known| protocol.is_empty() || protocol.eq_ignore_ascii_case(known))
        .ok_or(PortError::Protocol)?;

    let address = without_brackets(address);
    if !address.is_empty() && address.parse::<IpAddr>().is_err() {
        return Err(PortError::Address);
    }

    let mut targets = range(target).ok_or(PortError::Target)?;
    let published = match published {
        "" => None,
        _ => Some(range(published).ok_or(PortError::Published)?),
    };

    let first = *targets.start();
    let count = targets.len();
    if count > 1
        && published
            .as_ref()
            .is_some_and(|published| published.len() != count)
    {
        return Err(PortError::RangeLengths);
    }

    let mut sorted = Vec::from_iter(&mut targets);
    sorted.sort_by_cached_key(u16::to_string);
    let long_syntax = |target: u16| {
        let mut port = item.with(Value::Null);
        port.set("target", i64::from(target));
        port.set("protocol", protocol);
        if !address.is_empty() {
            port.set("host_ip", address);
        }
        match &published {
            Some(range) if range.len() > count => {
                port.set("published", format!("{}-{}", range.start(), range.end()))
            }
            Some(range) => port.set("published", (range.start() + (target - first)).to_string()),
            None => {}
        }
        port
    };
    Ok(sorted.into_iter().map(long_syntax).collect())
}

fn range(text: &str) -> Option<RangeInclusive<u16>> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    Some(first.parse().ok()?..=last.parse().ok()?).filter(|range| !range.is_empty())
}
