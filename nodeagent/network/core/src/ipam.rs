//! IP address allocation for the pods of one node, like the CNI plugin host-local.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use formats::cidr::IpFamily;
use ipnet::IpNet;

/// Offset of the node's own address in its pod CIDR. Pods get the addresses after it, except the last one, which is the
/// broadcast address in IPv4.
const NODE_OFFSET: u128 = 1;

/// Maximum number of released addresses that are remembered. An IPv6 network never runs out of new ones.
const MAX_RELEASED: usize = 4096;

/// All pod IPs of a pod CIDR are in use.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("no free IP addresses in pod CIDR {0}")]
pub struct Exhausted(pub IpNet);

/// Addresses of the pods of one node.
#[derive(Debug, Default)]
pub struct HostLocalIpam {
    /// Allocated addresses with their sandbox ids.
    used: BTreeMap<IpAddr, String>,
    /// Last allocated address of each family.
    last: BTreeMap<IpFamily, IpAddr>,
    /// Number of releases so far.
    releases: u64,
    /// Addresses that were used before, with the number of their last release.
    released: BTreeMap<IpAddr, u64>,
}

/// Returns the node's own address in its pod CIDR: the source of its connections to pods.
///
/// # Errors
/// If the CIDR has only one address.
pub fn node_address(pod_cidr: IpNet) -> Result<IpAddr, Exhausted> {
    formats::cidr::nth(pod_cidr, NODE_OFFSET).ok_or(Exhausted(pod_cidr))
}

// === impl HostLocalIpam ===

impl HostLocalIpam {
    /// Continues with the addresses of running pods, each with the id of its sandbox.
    pub fn new(used: impl IntoIterator<Item = (IpAddr, String)>) -> HostLocalIpam {
        let used: BTreeMap<IpAddr, String> = used.into_iter().collect();
        let last = used.keys().map(|ip| (IpFamily::of(*ip), *ip)).collect();
        HostLocalIpam {
            used,
            last,
            ..HostLocalIpam::default()
        }
    }

    /// Allocates one address of each of the node's pod CIDRs, in their order. None of them is in `reserved`.
    ///
    /// # Errors
    /// If a CIDR has no free address. Then nothing is allocated.
    pub fn allocate(
        &mut self,
        pod_cidrs: &[IpNet],
        sandbox: &str,
        reserved: &BTreeSet<IpAddr>,
    ) -> Result<Vec<IpAddr>, Exhausted> {
        let ips = pod_cidrs
            .iter()
            .map(|cidr| self.next_free(*cidr, reserved).ok_or(Exhausted(*cidr)));
        let ips = ips.collect::<Result<Vec<_>, _>>()?;
        for ip in &ips {
            self.used.insert(*ip, sandbox.to_owned());
            self.last.insert(IpFamily::of(*ip), *ip);
        }
        Ok(ips)
    }

    /// Allocates exactly `ips`, which a pod had before, so that Services and other nodes reach it without any update.
    /// Returns `false` unless they are one free pod IP of each CIDR, and none of them is in `reserved`.
    pub fn claim(
        &mut self,
        pod_cidrs: &[IpNet],
        sandbox: &str,
        ips: &[IpAddr],
        reserved: &BTreeSet<IpAddr>,
    ) -> bool {
        let is_free = |(cidr, ip): (&IpNet, &IpAddr)| {
            let offsets = NODE_OFFSET + 1..formats::cidr::last_offset(*cidr);
            formats::cidr::offset(*cidr, *ip).is_some_and(|offset| offsets.contains(&offset))
                && !self.used.contains_key(ip)
                && !reserved.contains(ip)
        };
        if ips.len() != pod_cidrs.len() || !pod_cidrs.iter().zip(ips).all(is_free) {
            return false;
        }
        for ip in ips {
            self.used.insert(*ip, sandbox.to_owned());
            let last = self.last.entry(IpFamily::of(*ip)).or_insert(*ip);
            *last = (*last).max(*ip);
        }
        true
    }

    /// Returns the address that has been free for the longest time, because other nodes may still attribute a released
    /// address to its former pod. Of those that were never used, it takes the next one after the last allocated one.
    fn next_free(&self, pod_cidr: IpNet, reserved: &BTreeSet<IpAddr>) -> Option<IpAddr> {
        let offsets = NODE_OFFSET + 1..formats::cidr::last_offset(pod_cidr);
        let pod_offset = |ip: &IpAddr| {
            formats::cidr::offset(pod_cidr, *ip).filter(|offset| offsets.contains(offset))
        };
        let is_free = |ip: &IpAddr| !self.used.contains_key(ip) && !reserved.contains(ip);
        let last = self.last.get(&IpFamily::of(pod_cidr)).and_then(pod_offset);
        let next = last.map_or(offsets.start, |last| last + 1);
        // Each step skips an entry of a map, so the search also ends soon in a network with 2^64 addresses.
        let never_used = (next..offsets.end)
            .chain(offsets.start..next)
            .filter_map(|offset| formats::cidr::nth(pod_cidr, offset))
            .find(|ip| is_free(ip) && !self.released.contains_key(ip));
        never_used.or_else(|| self.first_released(|ip| pod_offset(ip).is_some() && is_free(ip)))
    }

    /// Returns the matching address whose last release is the earliest.
    fn first_released(&self, matches: impl Fn(&IpAddr) -> bool) -> Option<IpAddr> {
        self.released
            .iter()
            .filter(|(ip, _)| matches(ip))
            .min_by_key(|(_, release)| **release)
            .map(|(ip, _)| *ip)
    }

    /// Releases the addresses of a sandbox, and returns them.
    pub fn release(&mut self, sandbox: &str) -> Vec<IpAddr> {
        let ips: Vec<IpAddr> = self
            .used
            .extract_if(.., |_, owner| owner == sandbox)
            .map(|(ip, _)| ip)
            .collect();
        self.releases += 1;
        self.released
            .extend(ips.iter().map(|ip| (*ip, self.releases)));
        while self.released.len() > MAX_RELEASED
            && let Some(earliest) = self.first_released(|_| true)
        {
            self.released.remove(&earliest);
        }
        ips
    }

    /// Returns the allocated addresses, each with the id of its sandbox.
    pub fn allocated(&self) -> impl Iterator<Item = (IpAddr, &str)> {
        self.used
            .iter()
            .map(|(ip, sandbox)| (*ip, sandbox.as_str()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::list;

    fn allocate(
        ipam: &mut HostLocalIpam,
        cidrs: &str,
        sandbox: &str,
    ) -> Result<Vec<IpAddr>, Exhausted> {
        ipam.allocate(&list(cidrs), sandbox, &BTreeSet::new())
    }

    #[test]
    fn released_address_is_reused_last() {
        for (cidr, prefix) in [("10.244.1.0/29", "10.244.1."), ("fd00::/125", "fd00::")] {
            let ip = |number: u8| list::<IpAddr>(&format!("{prefix}{number}"));
            let mut ipam = HostLocalIpam::default();
            for number in 2..=5 {
                assert_eq!(
                    allocate(&mut ipam, cidr, &number.to_string()),
                    Ok(ip(number))
                );
            }
            for number in [5, 2, 3] {
                assert_eq!(ipam.release(&number.to_string()), ip(number));
            }
            assert_eq!(allocate(&mut ipam, cidr, "a"), Ok(ip(6)));
            assert_eq!(allocate(&mut ipam, cidr, "b"), Ok(ip(5)));
            assert_eq!(
                ipam.allocate(&list(cidr), "c", &ip(2).into_iter().collect()),
                Ok(ip(3))
            );
            assert_eq!(allocate(&mut ipam, cidr, "d"), Ok(ip(2)));
            assert_eq!(
                allocate(&mut ipam, cidr, "e"),
                Err(Exhausted(cidr.parse().unwrap()))
            );
        }
    }

    #[test]
    fn allocation_continues_after_the_running_pods_and_wraps_around() {
        let running = list("10.244.1.253 10.244.1.2 fd00::ffff:ffff:ffff:fffd").into_iter();
        let mut ipam = HostLocalIpam::new(running.map(|ip| (ip, "running".to_owned())));
        let cidrs = "fd00::/64 10.244.1.0/24";
        assert_eq!(
            allocate(&mut ipam, cidrs, "a"),
            Ok(list("fd00::ffff:ffff:ffff:fffe 10.244.1.254"))
        );
        assert_eq!(
            allocate(&mut ipam, cidrs, "b"),
            Ok(list("fd00::2 10.244.1.3"))
        );
    }

    #[test]
    fn pod_gets_its_previous_address_if_that_is_free() {
        let mut ipam = HostLocalIpam::default();
        let cidr = "10.244.1.0/24";
        let reserved = list::<IpAddr>("10.244.1.8").into_iter().collect();
        let mut claim = |ips: &str| ipam.claim(&list(cidr), "a", &list(ips), &reserved);
        assert!(claim("10.244.1.9") && claim("10.244.1.4"));
        for ips in [
            "10.244.1.9",
            "10.244.1.8",
            "10.244.1.1",
            "10.244.2.3",
            "fd00::3",
            "10.244.1.5 fd00::5",
        ] {
            assert!(!claim(ips), "{ips}");
        }
        assert_eq!(allocate(&mut ipam, cidr, "b"), Ok(list("10.244.1.10")));
    }

    #[test]
    fn pod_gets_an_address_of_each_family_or_none() {
        let mut ipam = HostLocalIpam::default();
        let cidrs = "fd00::/64 10.244.1.0/30";
        assert_eq!(
            allocate(&mut ipam, cidrs, "a"),
            Ok(list("fd00::2 10.244.1.2"))
        );
        assert_eq!(
            allocate(&mut ipam, cidrs, "b"),
            Err(Exhausted("10.244.1.0/30".parse().unwrap()))
        );
        assert_eq!(ipam.release("a"), list::<IpAddr>("10.244.1.2 fd00::2"));
        assert_eq!(ipam.allocated().count(), 0);
    }

    #[test]
    fn small_and_changed_cidrs_give_no_foreign_addresses() {
        let mut ipam = HostLocalIpam::default();
        allocate(&mut ipam, "10.244.2.0/24", "a").unwrap();
        ipam.release("a");
        for cidr in [
            "10.244.1.0/31",
            "10.244.1.0/32",
            "10.244.2.2/31",
            "fd00::/127",
            "fd00::/128",
        ] {
            assert!(allocate(&mut ipam, cidr, "b").is_err(), "{cidr}");
        }
    }

    #[test]
    fn memory_of_released_addresses_is_bounded() {
        let mut ipam = HostLocalIpam::default();
        for _ in 0..MAX_RELEASED + 1 {
            allocate(&mut ipam, "fd00::/64", "a").unwrap();
            ipam.release("a");
        }
        assert_eq!(ipam.released.len(), MAX_RELEASED);
        assert_eq!(ipam.first_released(|_| true), "fd00::3".parse().ok());
    }
}
