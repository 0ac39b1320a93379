//! Converts IP blocks with their exceptions to address ranges.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::ops::RangeInclusive;

use formats::cidr::{IpFamily, IpNet};
use k8s_openapi::api::networking::v1::IPBlock;

/// First and last address, as numbers.
type Bounds = (u128, u128);

/// Returns the addresses that at least one block contains, as sorted ranges that neither overlap
/// nor touch. An exception applies only to its own block. Blocks that are not entirely of `family`
/// contain nothing.
pub fn ranges<'a>(
    family: IpFamily,
    blocks: impl Iterator<Item = &'a IPBlock>,
) -> Vec<RangeInclusive<IpAddr>> {
    let mut parts: Vec<Bounds> = blocks
        .filter_map(|block| without_exceptions(family, block))
        .flatten()
        .collect();
    parts.retain(|(first, last)| first <= last);
    parts.sort_unstable();

    // Merge ranges that overlap or touch.
    let mut merged: Vec<Bounds> = Vec::new();
    for (first, last) in parts {
        match merged.last_mut() {
            Some((_, end)) if first <= end.saturating_add(1) => *end = last.max(*end),
            _ => merged.push((first, last)),
        }
    }

    merged
        .into_iter()
        .map(|(first, last)| to_address(family, first)..=to_address(family, last))
        .collect()
}

fn to_address(family: IpFamily, bits: u128) -> IpAddr {
    match family {
        IpFamily::V4 => IpAddr::V4(Ipv4Addr::from_bits(bits as u32)),
        IpFamily::V6 => IpAddr::V6(Ipv6Addr::from_bits(bits)),
    }
}

/// Returns the gaps between the exceptions of a block. A gap is empty if it ends before it starts.
/// Returns `None` if any CIDR of the block is invalid or of the other family.
fn without_exceptions(family: IpFamily, block: &IPBlock) -> Option<Vec<Bounds>> {
    let (mut start, end) = cidr_bounds(family, &block.cidr)?;
    let mut exceptions: Vec<_> = block
        .except
        .iter()
        .flatten()
        .map(|cidr| cidr_bounds(family, cidr))
        .collect::<Option<_>>()?;
    exceptions.sort_unstable();

    let mut parts = Vec::new();
    for (first, last) in exceptions {
        if first > 0 {
            parts.push((start, end.min(first - 1)));
        }
        if last == u128::MAX {
            return Some(parts);
        }
        start = start.max(last + 1);
    }
    parts.push((start, end));
    Some(parts)
}

/// Returns the bounds of a CIDR, or `None` if it is invalid or of the other family.
fn cidr_bounds(family: IpFamily, cidr: &str) -> Option<Bounds> {
    let cidr: IpNet = cidr.parse().ok()?;
    if !family.has(cidr) {
        return None;
    }
    Some((to_bits(cidr.network()), to_bits(cidr.broadcast())))
}

fn to_bits(address: IpAddr) -> u128 {
    match address {
        IpAddr::V4(address) => address.to_bits().into(),
        IpAddr::V6(address) => address.to_bits(),
    }
}
