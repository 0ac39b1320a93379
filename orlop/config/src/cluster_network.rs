//! CIDRs and DNS domain of a cluster.

use std::net::{IpAddr, Ipv4Addr};

use anyhow::{Context, Result, bail};
use cidr_core::{IpNet, overlap};
use hostnet::Ipv4Net;
use serde::{Deserialize, Serialize};

/// Prefix length of the pod CIDR of each node.
pub const NODE_PREFIX: u8 = 24;
/// Number of pod IPs of a node: its pod CIDR without the first, the last and the node's own address.
pub const POD_IPS_PER_NODE: i64 = (1 << (32 - NODE_PREFIX)) - 3;

/// Network settings shared by all servers and nodes of a cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterNetwork {
    /// Pod CIDR; every node gets a /24 of it.
    #[serde(alias = "pods")]
    pub cluster_cidr: String,
    /// Service CIDR.
    #[serde(alias = "services")]
    pub service_cidr: String,
    /// Service IP of the cluster DNS.
    #[serde(alias = "dns")]
    pub cluster_dns: Ipv4Addr,
    /// DNS domain of the cluster.
    #[serde(alias = "domain")]
    pub cluster_domain: String,
    /// CIDR of the nodes' addresses in the overlay network.
    #[serde(default = "default_overlay_cidr")]
    pub overlay_cidr: String,
}

fn default_overlay_cidr() -> String {
    "10.243.0.0/16".to_owned()
}

impl Default for ClusterNetwork {
    fn default() -> ClusterNetwork {
        ClusterNetwork {
            cluster_cidr: "10.244.0.0/16".to_owned(),
            service_cidr: "10.96.0.0/16".to_owned(),
            cluster_dns: Ipv4Addr::new(10, 96, 0, 10),
            cluster_domain: "cluster.local".to_owned(),
            overlay_cidr: default_overlay_cidr(),
        }
    }
}

/// Position of the DNS address in the service CIDR.
const DNS_OFFSET: usize = 10;

/// Maximum number of nodes for which the default pod CIDR is large enough.
const DEFAULT_CIDR_NODES_MAX: usize = 250;

impl ClusterNetwork {
    /// Sets the service CIDR, and the DNS address in it.
    ///
    /// # Errors
    /// When `range` is not a CIDR, or has fewer than 256 addresses.
    pub fn set_service_cidr(&mut self, range: &str) -> Result<()> {
        let cidr = parse(range)?;
        let dns = cidr.hosts().nth(DNS_OFFSET - 1).filter(|_| cidr.prefix_len() <= 24);
        self.cluster_dns =
            dns.with_context(|| format!("service CIDR {range} is too small: use a /24 or larger"))?;
        range.clone_into(&mut self.service_cidr);
        Ok(())
    }

    /// Validates the CIDRs.
    ///
    /// # Errors
    /// When a CIDR is invalid or too small, or when the two overlap.
    pub fn validate(&self) -> Result<()> {
        let (pods, services) = (self.pods()?, self.services()?);
        if pods.prefix_len() > 24 {
            bail!("pod CIDR {pods} is too small: each node gets a /24 of it");
        }
        if overlap(pods, services) {
            bail!("pod CIDR {pods} and service CIDR {services} overlap");
        }
        Ok(())
    }

    /// Validates the overlay CIDR. Only clusters whose nodes have WireGuard use it.
    ///
    /// # Errors
    /// When it is invalid or too small, or overlaps another CIDR.
    pub fn validate_overlay(&self) -> Result<()> {
        let overlay = self.overlay()?;
        if overlay.prefix_len() > 24 {
            bail!("overlay CIDR {overlay} is too small: use a /24 or larger");
        }
        if let Some(other) =
            [self.pods()?, self.services()?].into_iter().find(|other| overlap(overlay, *other))
        {
            bail!("overlay CIDR {overlay} overlaps {other}; choose another one with --overlay-cidr");
        }
        Ok(())
    }

    /// Returns the pod CIDRs: one for each IP family of the cluster, the primary one first.
    ///
    /// # Errors
    /// When one is invalid.
    pub fn pod_cidrs(&self) -> Result<Vec<IpNet>> {
        Ok(vec![self.pods()?.into()])
    }

    /// Returns the service CIDRs, in the order of [`Self::pod_cidrs`].
    ///
    /// # Errors
    /// When one is invalid.
    pub fn service_cidrs(&self) -> Result<Vec<IpNet>> {
        Ok(vec![self.services()?.into()])
    }

    /// Returns the CIDRs of the overlay addresses, in the order of [`Self::pod_cidrs`].
    ///
    /// # Errors
    /// When one is invalid.
    pub fn overlay_cidrs(&self) -> Result<Vec<IpNet>> {
        Ok(vec![self.overlay()?.into()])
    }

    /// Returns the Service IPs of the cluster DNS, in the order of [`Self::pod_cidrs`].
    pub fn dns_ips(&self) -> Vec<IpAddr> {
        vec![self.cluster_dns.into()]
    }

    /// Returns the CIDR of the overlay addresses.
    ///
    /// # Errors
    /// When it is invalid.
    pub fn overlay(&self) -> Result<Ipv4Net> {
        parse(&self.overlay_cidr)
    }

    /// Returns the pod CIDR.
    ///
    /// # Errors
    /// When it is invalid.
    pub fn pods(&self) -> Result<Ipv4Net> {
        parse(&self.cluster_cidr)
    }

    /// Returns the service CIDR.
    ///
    /// # Errors
    /// When it is invalid.
    pub fn services(&self) -> Result<Ipv4Net> {
        parse(&self.service_cidr)
    }

    /// Returns the default settings, with a larger pod CIDR if there are many nodes.
    pub fn for_nodes(count: usize) -> ClusterNetwork {
        let default = ClusterNetwork::default();
        if count <= DEFAULT_CIDR_NODES_MAX {
            default
        } else {
            ClusterNetwork { cluster_cidr: "10.128.0.0/9".to_owned(), ..default }
        }
    }
}

fn parse(range: &str) -> Result<Ipv4Net> {
    range
        .parse::<Ipv4Net>()
        .map(|network| network.trunc())
        .map_err(|_| anyhow::anyhow!("invalid CIDR {range:?}: expected a network such as 10.96.0.0/16"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cidrs_must_be_large_enough_and_must_not_overlap() {
        let check = |pods: &str, services: &str, expected: Result<&str, &str>| {
            let mut networks = ClusterNetwork { cluster_cidr: pods.to_owned(), ..ClusterNetwork::default() };
            let outcome = networks.set_service_cidr(services).and_then(|()| networks.validate());
            match (outcome, expected) {
                (Ok(()), Ok(dns)) => assert_eq!(networks.cluster_dns.to_string(), dns),
                (Err(error), Err(part)) => assert!(error.to_string().contains(part), "{error}"),
                (outcome, _) => panic!("{pods} {services}: {outcome:?}"),
            }
        };
        check("10.244.0.0/16", "10.112.0.0/20", Ok("10.112.0.10"));
        check("10.244.0.0/16", "10.244.7.0/24", Err("overlap"));
        check("10.244.0.0/16", "10.112.0.0/28", Err("too small"));
        check("10.244.0.0/25", "10.112.0.0/20", Err("pod CIDR 10.244.0.0/25 is too small"));
        check("10.244.0.0/16", "ten", Err("invalid CIDR"));
    }
}
