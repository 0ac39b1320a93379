//! CIDRs and DNS domain of a cluster, and whether it was restored.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use admin_types::restored_cluster::{RestoreMode, RestoredCluster};
use anyhow::{Context, Result, bail, ensure};
use formats::cidr::{IpFamily, IpNet, nth, overlap};
use serde::{Deserialize, Serialize};

/// Prefix length of the IPv4 pod CIDR of each node.
pub const NODE_PREFIX: u8 = 24;
/// Prefix length of the IPv6 pod CIDR of each node.
const NODE_PREFIX_V6: u8 = 64;
/// Number of pod IPs of a node: its IPv4 pod CIDR without the first, the last and the node's own address.
pub const POD_IPS_PER_NODE: i64 = (1 << (32 - NODE_PREFIX)) - 3;

/// Returns the prefix length of each node's pod CIDR of a family.
pub fn node_prefix(family: IpFamily) -> u8 {
    match family {
        IpFamily::V4 => NODE_PREFIX,
        IpFamily::V6 => NODE_PREFIX_V6,
    }
}

/// Network settings shared by all servers and nodes of a cluster. Each list of CIDRs has the form of [`parse_cidrs`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterNetwork {
    /// Pod CIDRs; every node gets a /24 (IPv4) or a /64 (IPv6) of each.
    pub cluster_cidr: String,
    /// Service CIDRs.
    pub service_cidr: String,
    /// Service IP of the cluster DNS in the primary family.
    pub cluster_dns: IpAddr,
    /// DNS domain of the cluster.
    pub cluster_domain: String,
    /// CIDRs of the nodes' addresses in the overlay network. A family without one has a default.
    pub overlay_cidr: String,
    /// `None` unless the cluster was restored from a backup. Each host gets it when it joins, so it holds without a server.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restored: Option<RestoredCluster>,
}

/// Default overlay CIDRs. The one for IPv6 has unique local addresses (RFC 4193).
const DEFAULT_OVERLAY_V4: IpNet = IpNet::new_assert(IpAddr::V4(Ipv4Addr::new(10, 243, 0, 0)), 16);
const DEFAULT_OVERLAY_V6: IpNet = IpNet::new_assert(
    IpAddr::V6(Ipv6Addr::new(0xfd6f, 0x726c, 0x6f70, 0x243, 0, 0, 0, 0)),
    64,
);

impl Default for ClusterNetwork {
    fn default() -> ClusterNetwork {
        ClusterNetwork {
            cluster_cidr: "10.244.0.0/16".to_owned(),
            service_cidr: "10.96.0.0/16".to_owned(),
            cluster_dns: Ipv4Addr::new(10, 96, 0, 10).into(),
            cluster_domain: "cluster.local".to_owned(),
            overlay_cidr: DEFAULT_OVERLAY_V4.to_string(),
            restored: None,
        }
    }
}

/// Position of the DNS address in a service CIDR.
const DNS_OFFSET: u128 = 10;

/// Maximum number of nodes for which the default pod CIDR is large enough.
const DEFAULT_CIDR_NODES_MAX: usize = 250;

impl ClusterNetwork {
    /// Whether the cluster is a test restore, which sends no alerts, backups and ACME orders.
    pub fn is_test(&self) -> bool {
        self.restored
            .as_ref()
            .is_some_and(|restored| restored.mode.is_test())
    }

    /// Whether pods must not reach anything outside the cluster.
    pub fn denies_egress(&self) -> bool {
        self.restored
            .as_ref()
            .is_some_and(|restored| restored.mode == RestoreMode::Test)
    }

    /// Sets the service CIDRs, and the DNS address in the first one.
    ///
    /// # Errors
    /// When `ranges` is not a list of CIDRs, or one has fewer than 256 addresses.
    pub fn set_service_cidr(&mut self, ranges: &str) -> Result<()> {
        let cidrs = parse_cidrs(ranges)?;
        cidrs
            .iter()
            .try_for_each(|cidr| check_size("service", *cidr))?;
        let dns = cidrs.first().and_then(|cidr| nth(*cidr, DNS_OFFSET));
        self.cluster_dns =
            dns.with_context(|| format!("service CIDR {ranges} has no address for DNS"))?;
        ranges.clone_into(&mut self.service_cidr);
        Ok(())
    }

    /// Validates the pod and service CIDRs.
    ///
    /// # Errors
    /// When a CIDR is invalid or too small, when two overlap, or when the two lists have different families.
    pub fn validate(&self) -> Result<()> {
        let pods = self.pod_cidrs()?;
        let services = self.service_cidrs()?;
        if !pods
            .iter()
            .copied()
            .map(IpFamily::of)
            .eq(services.iter().copied().map(IpFamily::of))
        {
            bail!(
                "pod CIDRs {} and service CIDRs {} must have the same IP families in the same order; set both, as in \
                 --cluster-cidr 10.244.0.0/16,fd00:10:244::/56 --service-cidr 10.96.0.0/16,fd00:10:96::/112",
                self.cluster_cidr,
                self.service_cidr
            );
        }
        self.validate_pod_cidrs()?;
        for (pods, services) in pods.into_iter().zip(services) {
            ensure!(
                !overlap(pods, services),
                "pod CIDR {pods} and service CIDR {services} overlap"
            );
        }
        Ok(())
    }

    /// Validates only the pod CIDRs.
    ///
    /// # Errors
    /// When one is invalid or too small.
    pub fn validate_pod_cidrs(&self) -> Result<()> {
        for pods in self.pod_cidrs()? {
            let prefix = node_prefix(IpFamily::of(pods));
            ensure!(
                pods.prefix_len() <= prefix,
                "pod CIDR {pods} is too small: each node gets a /{prefix} of it"
            );
        }
        Ok(())
    }

    /// Validates the overlay CIDRs. Only clusters whose nodes have WireGuard use them.
    ///
    /// # Errors
    /// When one is invalid or too small, overlaps another CIDR, or has a family that the cluster lacks.
    pub fn validate_overlay(&self) -> Result<()> {
        let used = self.overlay_cidrs()?;
        let is_unused = |cidr: &IpNet| !used.contains(cidr) && *cidr != DEFAULT_OVERLAY_V4;
        if let Some(unused) = parse_cidrs(&self.overlay_cidr)?.into_iter().find(is_unused) {
            let family = IpFamily::of(unused);
            bail!(
                "overlay CIDR {unused} cannot be used, because the cluster has no {family} pod CIDR; remove it"
            );
        }
        let others = [self.pod_cidrs()?, self.service_cidrs()?].concat();
        for overlay in used {
            check_size("overlay", overlay)?;
            if let Some(other) = others.iter().find(|other| overlap(overlay, **other)) {
                bail!(
                    "overlay CIDR {overlay} overlaps {other}; choose another one with --overlay-cidr"
                );
            }
        }
        Ok(())
    }

    /// Returns the IP families of the cluster, the primary one first.
    ///
    /// # Errors
    /// When a pod CIDR is invalid.
    pub fn families(&self) -> Result<Vec<IpFamily>> {
        Ok(self.pod_cidrs()?.into_iter().map(IpFamily::of).collect())
    }

    /// Returns the pod CIDRs: one for each IP family of the cluster, the primary one first.
    ///
    /// # Errors
    /// When one is invalid.
    pub fn pod_cidrs(&self) -> Result<Vec<IpNet>> {
        parse_cidrs(&self.cluster_cidr)
    }

    /// Returns the service CIDRs, in the order of [`Self::pod_cidrs`].
    ///
    /// # Errors
    /// When one is invalid.
    pub fn service_cidrs(&self) -> Result<Vec<IpNet>> {
        parse_cidrs(&self.service_cidr)
    }

    /// Returns the CIDRs of the overlay addresses, in the order of [`Self::pod_cidrs`].
    ///
    /// # Errors
    /// When one is invalid.
    pub fn overlay_cidrs(&self) -> Result<Vec<IpNet>> {
        let mut cidrs = parse_cidrs(&self.overlay_cidr)?;
        cidrs.extend([DEFAULT_OVERLAY_V4, DEFAULT_OVERLAY_V6]);
        Ok(self
            .families()?
            .into_iter()
            .filter_map(|family| family.first(&cidrs))
            .collect())
    }

    /// Returns the pod, service and overlay CIDRs.
    ///
    /// # Errors
    /// When one is invalid.
    pub fn all_cidrs(&self) -> Result<Vec<IpNet>> {
        Ok([
            self.pod_cidrs()?,
            self.service_cidrs()?,
            self.overlay_cidrs()?,
        ]
        .concat())
    }

    /// Returns the Service IPs of the cluster DNS, in the order of [`Self::pod_cidrs`].
    pub fn dns_ips(&self) -> Vec<IpAddr> {
        // Invalid CIDRs are reported by `service_cidrs`, without which no component starts.
        let secondary = self
            .service_cidrs()
            .ok()
            .and_then(|cidrs| nth(*cidrs.get(1)?, DNS_OFFSET));
        std::iter::once(self.cluster_dns).chain(secondary).collect()
    }

    /// Returns the default settings, with a larger pod CIDR if there are many nodes.
    pub fn for_nodes(count: usize) -> ClusterNetwork {
        let default = ClusterNetwork::default();
        if count <= DEFAULT_CIDR_NODES_MAX {
            default
        } else {
            ClusterNetwork {
                cluster_cidr: "10.128.0.0/9".to_owned(),
                ..default
            }
        }
    }
}

/// Parses one CIDR, or an IPv4 and an IPv6 CIDR in any order that are separated by a comma.
///
/// # Errors
/// When a CIDR is invalid or reserved, or when two have the same family.
pub fn parse_cidrs(list: &str) -> Result<Vec<IpNet>> {
    let mut cidrs: Vec<IpNet> = Vec::new();
    for text in list.split(',').map(str::trim) {
        let Ok(cidr) = text.parse::<IpNet>() else {
            bail!(
                "invalid CIDR {text:?}: expected a network such as 10.96.0.0/16 or fd00:10:96::/112"
            );
        };
        if let IpAddr::V6(ip) = cidr.network()
            && (ip.segments()[0] == 0 || ip.is_multicast() || ip.is_unicast_link_local())
        {
            bail!("invalid CIDR {text:?}: use unique local (fd00::/8) or global IPv6 addresses");
        }
        let family = IpFamily::of(cidr);
        if family.first(&cidrs).is_some() {
            bail!(
                "invalid CIDRs {list:?}: more than one is {family}; give at most one for each IP family"
            );
        }
        cidrs.push(cidr.trunc());
    }
    Ok(cidrs)
}

/// Checks that a CIDR has at least 256 addresses.
fn check_size(name: &str, cidr: IpNet) -> Result<()> {
    let longest = cidr.max_prefix_len() - 8;
    ensure!(
        cidr.prefix_len() <= longest,
        "{name} CIDR {cidr} is too small: use a /{longest} or larger"
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cidrs_must_be_large_enough_and_must_not_overlap() {
        let check = |pods: &str, services: &str, expected: Result<&str, &str>| {
            let mut networks = ClusterNetwork {
                cluster_cidr: pods.to_owned(),
                ..ClusterNetwork::default()
            };
            let outcome = networks
                .set_service_cidr(services)
                .and_then(|()| networks.validate());
            match (outcome, expected) {
                (Ok(()), Ok(dns)) => {
                    assert_eq!(format!("{:?}", networks.dns_ips()), format!("[{dns}]"))
                }
                (Err(error), Err(part)) => assert!(error.to_string().contains(part), "{error}"),
                (outcome, _) => panic!("{pods} {services}: {outcome:?}"),
            }
        };
        check("10.244.0.0/16", "10.112.0.0/20", Ok("10.112.0.10"));
        check("10.244.0.0/16", "10.244.7.0/24", Err("overlap"));
        check("10.244.0.0/16", "10.112.0.0/28", Err("too small"));
        check(
            "10.244.0.0/25",
            "10.112.0.0/20",
            Err("pod CIDR 10.244.0.0/25 is too small"),
        );
        check("10.244.0.0/16", "ten", Err("invalid CIDR"));
        check("fd01::/56", "fd02::/64", Ok("fd02::a"));
        check(
            "fd01::/56,10.244.0.0/16",
            "fd02::/112, 10.96.0.0/16",
            Ok("fd02::a, 10.96.0.10"),
        );
        check(
            "10.244.0.0/16,fd01::/56",
            "10.96.0.0/16",
            Err("same IP families"),
        );
        check(
            "10.244.0.0/16,fd01::/56",
            "fd02::/112,10.96.0.0/16",
            Err("same order"),
        );
        check(
            "10.244.0.0/16,10.245.0.0/16",
            "10.96.0.0/16",
            Err("more than one is IPv4"),
        );
        check(
            "10.244.0.0/16,fd01::/56",
            "10.96.0.0/16,fd01::/112",
            Err("overlap"),
        );
        check("fd01::/65", "fd02::/112", Err("each node gets a /64"));
        check("fd01::/56", "fd02::/121", Err("use a /120"));
        check("fe80::/56", "fd02::/112", Err("unique local"));
    }

    #[test]
    fn overlay_has_the_families_of_the_cluster() {
        let overlay = |pods: &str, overlay: &str| {
            let cluster_cidr = pods.to_owned();
            let overlay_cidr = overlay.to_owned();
            let networks = ClusterNetwork {
                cluster_cidr,
                overlay_cidr,
                ..ClusterNetwork::default()
            };
            let cidrs = networks
                .validate_overlay()
                .and_then(|()| networks.overlay_cidrs());
            cidrs.map_or_else(|error| error.to_string(), |cidrs| format!("{cidrs:?}"))
        };
        assert_eq!(overlay("10.244.0.0/16", "10.243.0.0/16"), "[10.243.0.0/16]");
        assert_eq!(
            overlay("fd01::/56", "10.243.0.0/16"),
            "[fd6f:726c:6f70:243::/64]"
        );
        assert_eq!(
            overlay("10.244.0.0/16,fd01::/56", "fd03::/64"),
            "[10.243.0.0/16, fd03::/64]"
        );
        assert!(overlay("10.244.0.0/16", "fd03::/64").contains("no IPv6 pod CIDR"));
        assert!(overlay("fd01::/56", "fd01::/64").contains("overlaps"));
    }

    #[test]
    fn file_of_an_ipv4_cluster_keeps_its_form() {
        let file = r#"{"cluster_cidr":"10.244.0.0/16","service_cidr":"10.96.0.0/16","cluster_dns":"10.96.0.10","cluster_domain":"cluster.local","overlay_cidr":"10.243.0.0/16"}"#;
        assert_eq!(
            serde_json::to_string(&ClusterNetwork::default()).unwrap(),
            file
        );
        assert_eq!(
            serde_json::from_str::<ClusterNetwork>(file).unwrap(),
            ClusterNetwork::default()
        );
    }
}
