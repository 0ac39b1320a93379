//! Flags for the addresses of Services outside the cluster.

use anyhow::{Result, ensure};
use clap::Args;
use controller::{AddressRange, LoadBalancerOptions};
use formats::cidr::{IpNet, overlap};
use serde::{Deserialize, Serialize};
use serde_with::{As, DisplayFromStr};

use config::cluster_network::ClusterNetwork;

/// Flags of a server for Services. They must be the same on all servers.
#[derive(Args, Clone, Debug, Default, Serialize, Deserialize)]
#[command(next_help_heading = "Services")]
pub struct ServiceArgs {
    /// Flags of the load balancer controller.
    #[command(flatten)]
    pub load_balancer: LoadBalancerArgs,
    /// Networks that Services may use in spec.externalIPs. Default: none
    #[arg(long, value_name = "CIDR", value_delimiter = ',')]
    #[serde(with = "As::<Vec<DisplayFromStr>>")]
    pub allow_external_ips: Vec<IpNet>,
}

/// Flags of the load balancer controller.
#[derive(Args, Clone, Debug, Default, Serialize, Deserialize)]
pub struct LoadBalancerArgs {
    /// Unused addresses of the nodes' network for LoadBalancer Services: FIRST-LAST or a CIDR, IPv4 or IPv6.
    /// Default: the Services get the addresses of the nodes
    #[arg(long, value_name = "RANGE", value_delimiter = ',')]
    #[serde(with = "As::<Vec<DisplayFromStr>>")]
    load_balancer_pool: Vec<AddressRange>,
    /// Leave LoadBalancer Services without a loadBalancerClass to another controller, such as MetalLB
    #[arg(long)]
    disable_load_balancer: bool,
}

// === impl LoadBalancerArgs ===

impl LoadBalancerArgs {
    /// Returns networks that cover exactly the pool.
    pub fn pool_networks(&self) -> impl Iterator<Item = IpNet> {
        self.load_balancer_pool
            .iter()
            .flat_map(|range| range.networks())
    }

    /// Returns the settings of the controller.
    ///
    /// # Errors
    /// When the pool overlaps the pod or service CIDR, or has a family that the cluster lacks.
    pub fn options(&self, networks: &ClusterNetwork) -> Result<LoadBalancerOptions> {
        let families = networks.families()?;
        for range in &self.load_balancer_pool {
            let family = range.family();
            ensure!(
                families.contains(&family),
                "--load-balancer-pool has the {family} range {range}, but the cluster has no {family} CIDRs; remove the range"
            );
        }
        let pods = networks.pod_cidrs()?.into_iter().map(|cidr| ("pod", cidr));
        for (name, cidr) in pods.chain(
            networks
                .service_cidrs()?
                .into_iter()
                .map(|cidr| ("service", cidr)),
        ) {
            ensure!(
                !self.pool_networks().any(|pool| overlap(pool, cidr)),
                "--load-balancer-pool overlaps the {name} CIDR {cidr}; use addresses of the nodes' network"
            );
        }
        let pool = self.load_balancer_pool.clone();
        Ok(LoadBalancerOptions {
            pool,
            requires_class: self.disable_load_balancer,
        })
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        services: ServiceArgs,
    }

    #[test]
    fn pool_must_have_a_family_of_the_cluster() {
        let flags = Line::parse_from(["up", "--load-balancer-pool", "2001:db8::/120"])
            .services
            .load_balancer;
        let error = flags.options(&ClusterNetwork::default()).unwrap_err();
        assert!(error.to_string().contains("has no IPv6 CIDRs"), "{error}");
        let networks = ClusterNetwork {
            cluster_cidr: "fd01::/56".to_owned(),
            ..ClusterNetwork::default()
        };
        assert!(flags.options(&networks).is_ok());
    }

    #[test]
    fn disabled_load_balancer_requires_a_class() {
        let requires_class = |line: &[&str]| {
            let flags = Line::parse_from(line).services.load_balancer;
            flags
                .options(&ClusterNetwork::default())
                .expect("options")
                .requires_class
        };
        assert!(!requires_class(&["up"]));
        assert!(requires_class(&["up", "--disable-load-balancer"]));
    }
}
