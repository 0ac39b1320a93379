//! Converts IP blocks with their exceptions to address ranges.

use std::net::Ipv4Addr;
use std::ops::{Range, RangeInclusive};

use ipnet::Ipv4Net;
use k8s_openapi::api::networking::v1::IPBlock;

/// Returns the addresses that at least one block contains, as sorted ranges that neither overlap nor touch. An exception
/// applies only to its own block. Blocks that are not entirely IPv4 contain nothing.
pub fn ranges<'a>(blocks: impl Iterator<Item = &'a IPBlock>) -> Vec<RangeInclusive<Ipv4Addr>> {
    let mut parts: Vec<Range<u64>> = blocks.filter_map(without_exceptions).flatten().collect();
    parts.retain(|part| !part.is_empty());
    parts.sort_by_key(|part| part.start);
    let mut merged: Vec<Range<u64>> = Vec::new();
    for part in parts {
        match merged.last_mut() {
            Some(last) if part.start <= last.end => last.end = last.end.max(part.end),
            _ => merged.push(part),
        }
    }
    let address = |number: u64| Ipv4Addr::from_bits(number as u32);
    merged.into_iter().map(|range| address(range.start)..=address(range.end - 1)).collect()
}

/// Returns the gaps between the exceptions of a block. Some can be empty.
fn without_exceptions(block: &IPBlock) -> Option<Vec<Range<u64>>> {
    let mut rest = parse(&block.cidr)?;
    let mut exceptions: Vec<_> =
        block.except.iter().flatten().map(|cidr| parse(cidr)).collect::<Option<_>>()?;
    exceptions.sort_by_key(|exception| exception.start);
    let mut parts = Vec::new();
    for exception in exceptions {
        parts.push(rest.start..exception.start.min(rest.end));
        rest.start = rest.start.max(exception.end);
    }
    parts.push(rest);
    Some(parts)
}

/// The end of `0.0.0.0/0` needs more than 32 bits.
fn parse(cidr: &str) -> Option<Range<u64>> {
    let network: Ipv4Net = cidr.parse().ok()?;
    Some(u64::from(network.network().to_bits())..u64::from(network.broadcast().to_bits()) + 1)
}
