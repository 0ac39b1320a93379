//! Converts IP blocks with their exceptions to address ranges.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::ops::RangeInclusive;

use formats::cidr::{IpFamily, IpNet};
use k8s_openapi::api::networking::v1::IPBlock;

/// First and last address, as numbers.
type Bounds = (u128, u128);

/// Returns the addresses that at least one block contains, as sorted ranges that neither overlap nor touch. An exception
/// applies only to its own block. Blocks that are not entirely of `family` contain nothing.
pub fn ranges<'a>(
    family: IpFamily,
    blocks: impl Iterator<Item = &'a IPBlock>,
) -> Vec<RangeInclusive<IpAddr>> {
    let mut parts: Vec<Bounds> = blocks
        .filter_map(|it| without_exceptions(family, it))
        .flatten()
        .collect();
    parts.retain(|(first, last)| first <= last);
    parts.sort_unstable();
    let mut merged: Vec<Bounds> = Vec::new();
    for (first, last) in parts {
        match merged.last_mut() {
            Some((_, end)) if first <= end.saturating_add(1) => *end = last.max(*end),
            _ => merged.push((first, last)),
        }
    }
    let address = |number: u128| match family {
        IpFamily::V4 => IpAddr::V4(Ipv4Addr::from_bits(number as u32)),
        IpFamily::V6 => IpAddr::V6(Ipv6Addr::from_bits(number)),
    };
    merged
        .into_iter()
        .map(|(first, last)| address(first)..=address(last))
        .collect()
}

/// Returns the gaps between the exceptions of a block. Some can be empty.
fn without_exceptions(family: IpFamily, block: &IPBlock) -> Option<Vec<Bounds>> {
    let (mut start, end) = parse(family, &block.cidr)?;
    let mut exceptions: Vec<_> = block
        .except
        .iter()
        .flatten()
        .map(|cidr| parse(family, cidr))
        .collect::<Option<_>>()?;
    exceptions.sort_unstable();
    let mut parts = Vec::new();
    for (first, last) in exceptions {
        parts.extend(first.checked_sub(1).map(|before| (start, before.min(end))));
        let Some(after) = last.checked_add(1) else {
            return Some(parts);
        };
        start = start.max(after);
    }
    parts.push((start, end));
    Some(parts)
}

fn parse(family: IpFamily, cidr: &str) -> Option<Bounds> {
    Some(
        match cidr.parse::<IpNet>().ok().filter(|it| family.has(*it))? {
            IpNet::V4(it) => (
                it.network().to_bits().into(),
                it.broadcast().to_bits().into(),
            ),
            IpNet::V6(it) => (it.network().to_bits(), it.broadcast().to_bits()),
        },
    )
}
