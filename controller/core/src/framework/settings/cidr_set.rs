//! Network that is divided into subnets of equal size, such as the pod network of a cluster.

use std::ops::Range;

use formats::cidr::{IpFamily, IpNet};

/// Network that is divided into subnets of equal size.
#[derive(Clone, Debug, PartialEq, Eq, derive_more::Display)]
#[display("{network}")]
pub struct CidrSet {
    network: IpNet,
    subnet_prefix: u8,
}

/// Invalid cluster CIDR.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
pub enum CidrSetError {
    /// The text is not in CIDR notation.
    #[error("{0:?} is not a CIDR (ADDRESS/PREFIX)")]
    Malformed(String),
    /// A node's subnet must fit into the cluster CIDR.
    #[error("node subnets of /{subnet} do not fit into the cluster CIDR {network}")]
    SubnetTooLarge {
        /// Cluster CIDR.
        network: String,
        /// Prefix length of the node subnets.
        subnet: u8,
    },
}

// === impl CidrSet ===

impl CidrSet {
    /// Parses `network` (for example `10.244.0.0/16`), to be divided into subnets with prefix
    /// length `subnet_prefix`.
    ///
    /// # Errors
    /// If the text is not a CIDR, or a subnet does not fit into it.
    pub fn new(network: &str, subnet_prefix: u8) -> Result<Self, CidrSetError> {
        let parsed: IpNet = network
            .parse()
            .map_err(|_| CidrSetError::Malformed(network.to_owned()))?;
        if !(parsed.prefix_len()..=parsed.max_prefix_len()).contains(&subnet_prefix) {
            return Err(CidrSetError::SubnetTooLarge {
                network: network.to_owned(),
                subnet: subnet_prefix,
            });
        }

        Ok(Self {
            network: parsed.trunc(),
            subnet_prefix,
        })
    }

    /// Returns the IP family.
    pub fn family(&self) -> IpFamily {
        IpFamily::of(self.network)
    }

    /// Returns the number of subnets.
    pub fn subnet_count(&self) -> u64 {
        1u64.checked_shl(u32::from(self.subnet_prefix - self.network.prefix_len()))
            .unwrap_or(u64::MAX)
    }

    /// Returns the subnet with this index, which is below [`Self::subnet_count`], in CIDR notation.
    pub fn subnet(&self, index: u64) -> String {
        let offset = u128::from(index)
            .checked_shl(self.subnet_bits())
            .unwrap_or(0);
        let address = formats::cidr::nth(self.network, offset).unwrap_or(self.network.network());
        format!("{address}/{}", self.subnet_prefix)
    }

    /// Returns the indexes of the subnets that a CIDR covers. `None` if it is not within this
    /// network.
    pub fn indexes_of(&self, cidr: &str) -> Option<Range<u64>> {
        let cidr = cidr.parse::<IpNet>().ok()?.trunc();
        if !self.network.contains(&cidr) {
            return None;
        }

        let offset = formats::cidr::offset(self.network, cidr.network())?;
        let start = u64::try_from(offset.checked_shr(self.subnet_bits()).unwrap_or(0)).ok()?;
        let count = 1u64.checked_shl(u32::from(
            self.subnet_prefix.saturating_sub(cidr.prefix_len()),
        ))?;
        Some(start..start.saturating_add(count))
    }

    /// Whether the network has addresses in common with `other`.
    pub fn overlaps(&self, other: IpNet) -> bool {
        formats::cidr::overlap(self.network, other)
    }

    /// Returns the number of address bits within a subnet.
    fn subnet_bits(&self) -> u32 {
        u32::from(self.network.max_prefix_len() - self.subnet_prefix)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_cidrs_are_rejected() {
        assert!(CidrSet::new("10.0.0.0", 24).is_err());
        assert!(CidrSet::new("10.0.0.0/24", 16).is_err());
        assert!(CidrSet::new("10.0.0.0/24", 33).is_err());
        assert!(CidrSet::new("fd00::/48", 64).is_ok());
    }

    #[test]
    fn subnets_have_indexes() {
        for (network, subnet_prefix, index, subnet) in [
            ("10.244.0.0/16", 24, 0, "10.244.0.0/24"),
            ("10.244.0.0/16", 24, 255, "10.244.255.0/24"),
            ("10.244.0.0/16", 16, 0, "10.244.0.0/16"),
            ("0.0.0.0/0", 32, 5, "0.0.0.5/32"),
            ("fd00::/48", 64, 0x1234, "fd00:0:0:1234::/64"),
        ] {
            let set = CidrSet::new(network, subnet_prefix).unwrap();
            assert_eq!(set.subnet(index), subnet);
            assert_eq!(set.indexes_of(subnet), Some(index..index + 1));
        }
        let set = CidrSet::new("10.244.0.0/16", 24).unwrap();
        assert_eq!(set.indexes_of("10.244.2.0/23"), Some(2..4));
        assert_eq!(set.indexes_of("10.244.2.128/25"), Some(2..3));
        for outside in ["10.0.0.0/8", "10.245.0.0/24", "fd00::/64", "x"] {
            assert_eq!(set.indexes_of(outside), None, "{outside}");
        }
    }
}
