//! Chooses the CIDRs of a new cluster, and compares the CIDRs of an existing cluster with the
//! networks of a host.

use std::net::{IpAddr, Ipv4Addr};

use clap::Args;
use formats::cidr::{IpFamily, IpNet, overlap};
use kubectl::error::{Result, message};
use overlay::status::NetworkStatus;
use pod_network_core::host_networks::{HostNetwork, find_overlaps};

use super::cluster::Cluster;
use super::host::HostFacts;
use super::host_config::{PATH, UserConfig};

/// Flags of `orlop server` for the pod, service and overlay CIDRs, with their defaults. Other arrays here have this order.
const FLAGS: [(&str, IpNet); 3] = [
    ("cluster-cidr", range(10, 244)),
    ("service-cidr", range(10, 96)),
    ("overlay-cidr", range(10, 243)),
];

/// Flags for the CIDRs of a new cluster.
#[derive(Args, Clone, Debug, Default, PartialEq)]
#[command(next_help_heading = "Options for a new cluster")]
pub struct CidrArgs {
    /// Pod CIDR, or for dual stack one of each IP family. Default: one that the hosts do not use
    #[arg(long, value_name = "CIDR", value_delimiter = ',')]
    cluster_cidr: Vec<IpNet>,
    /// Service CIDR, with the IP families of --cluster-cidr in the same order. Default: one that the hosts do not use
    #[arg(long, value_name = "CIDR", value_delimiter = ',')]
    service_cidr: Vec<IpNet>,
    /// CIDR of the nodes' addresses in the overlay network. Default: one that the hosts do not use
    #[arg(long, value_name = "CIDR", value_delimiter = ',')]
    overlay_cidr: Vec<IpNet>,
}

const fn range(first: u8, second: u8) -> IpNet {
    IpNet::new_assert(IpAddr::V4(Ipv4Addr::new(first, second, 0, 0)), 16)
}

/// Returns the addresses of a host, and the destinations of its routes in all tables.
pub fn host_networks(facts: &HostFacts) -> Vec<HostNetwork> {
    let parse = |line: &String| {
        let (destination, device) = line.split_once(' ').unwrap_or((line.as_str(), ""));
        let single = destination.parse::<IpAddr>().map(IpNet::from);
        // Error ignored: other text is no network.
        let cidr = single.or_else(|_| destination.parse::<IpNet>()).ok()?;
        Some(HostNetwork {
            cidr,
            device: (!device.is_empty()).then(|| device.to_owned()),
        })
    };
    facts.all("network").iter().filter_map(parse).collect()
}

/// Fails if a network of the host overlaps a CIDR of the cluster.
pub fn check_host(facts: &HostFacts, cluster: &Cluster) -> Result<()> {
    let NetworkStatus {
        pod_cidrs,
        overlay_cidrs,
        ..
    } = &cluster.network;
    match find_overlaps(
        pod_cidrs,
        &cluster.service_cidrs,
        overlay_cidrs,
        &host_networks(facts),
    )
    .first()
    {
        Some(found) => message(format!(
            "{found}; the CIDRs of a cluster cannot be changed, so remove that address or route from the host, or make the route more specific"
        )),
        None => Ok(()),
    }
}

// === impl CidrArgs ===

impl CidrArgs {
    /// Returns the settings for the first server of a cluster whose hosts have these networks. Defaults are left out.
    /// If the configuration of the host has CIDRs, nothing is chosen.
    pub fn choose(
        &self,
        config: &UserConfig,
        networks: &[HostNetwork],
    ) -> Result<Vec<(&'static str, String)>> {
        if let Some((key, _)) = FLAGS.iter().find(|(key, _)| config.get(key).is_some()) {
            if *self != CidrArgs::default() {
                return message(format!(
                    "{PATH} on the host sets {key}; remove that key, or the flags"
                ));
            }
            return Ok(Vec::new());
        }

        let cidrs = [&self.cluster_cidr, &self.service_cidr, &self.overlay_cidr].map(Vec::clone);
        if let Some(found) = find_overlaps(&cidrs[0], &cidrs[1], &cidrs[2], networks).first() {
            return message(format!("{found}; choose a range that no host uses"));
        }

        let has_ipv4 = cidrs[0].is_empty() || IpFamily::V4.first(&cidrs[0]).is_some();
        let mut taken = cidrs.concat();
        let mut settings = Vec::new();
        for ((key, default), mut chosen) in FLAGS.into_iter().zip(cidrs) {
            if chosen.is_empty() && has_ipv4 {
                // Docker takes its networks from 172.17.0.0/16 upwards, and AWS uses 172.31.0.0/16.
                let others = (245..=254)
                    .map(|octet| range(10, octet))
                    .chain((18..=30).rev().map(|octet| range(172, octet)));
                let is_free = |cidr: &IpNet| {
                    find_overlaps(&[*cidr], &[], &[], networks).is_empty()
                        && !taken.iter().any(|taken_cidr| overlap(*taken_cidr, *cidr))
                };
                let Some(free) = std::iter::once(default).chain(others).find(is_free) else {
                    return message(format!(
                        "the hosts have routes for all usual private ranges; choose an unused one with --{key}"
                    ));
                };
                taken.push(free);
                chosen.push(free);
            }
            if !chosen.is_empty() && chosen != [default] {
                let value = Vec::from_iter(chosen.iter().map(IpNet::to_string)).join(",");
                kubectl::report!("using --{key} {value}");
                settings.push((key, value));
            }
        }
        Ok(settings)
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        cidrs: CidrArgs,
    }

    fn parse(flags: &str) -> CidrArgs {
        Line::parse_from(format!("add {flags}").split_whitespace()).cidrs
    }

    #[track_caller]
    fn check(flags: &str, config: &str, routes: &[&str], expected: &str) {
        let facts = HostFacts::parse(
            &routes
                .iter()
                .flat_map(|it| ["network=", *it, "\n"])
                .collect::<String>(),
        );
        let chosen =
            parse(flags).choose(&UserConfig::parse(config).unwrap(), &host_networks(&facts));
        let text = chosen.map_or_else(
            |error| error.to_string(),
            |settings| format!("{settings:?}"),
        );
        assert!(text.contains(expected), "{text}");
    }

    #[test]
    fn free_cidrs_are_chosen_unless_the_user_has() {
        check("", "", &["0.0.0.0/1 tun0", "192.168.1.0/24 eth0"], "[]");
        check(
            "",
            "",
            &["10.96.0.7 eth1"],
            r#"[("service-cidr", "10.245.0.0/16")]"#,
        );
        check(
            "",
            "",
            &["10.0.0.0/8 ens10", "172.30.1.0/24 "],
            r#"[("cluster-cidr", "172.29.0.0/16"), ("service-cidr", "172.28.0.0/16"), ("overlay-cidr", "172.27.0.0/16")]"#,
        );
        check(
            "",
            "",
            &["10.0.0.0/8 a", "172.16.0.0/12 b"],
            "an unused one with --cluster-cidr",
        );
        check(
            "--overlay-cidr 10.244.0.0/24",
            "",
            &[],
            r#"[("cluster-cidr", "10.245.0.0/16"), ("overlay-cidr", "10.244.0.0/24")]"#,
        );
        check(
            "--service-cidr 10.1.0.0/16",
            "",
            &["10.0.0.0/8 a"],
            "overlaps this host's network 10.0.0.0/8 on a",
        );
        check(
            "--cluster-cidr fd00::/56",
            "",
            &["10.0.0.0/8 a"],
            r#"[("cluster-cidr", "fd00::/56")]"#,
        );
        check(
            "--cluster-cidr 10.1.0.0/16",
            "cluster-cidr: 10.2.0.0/16\n",
            &[],
            "remove that key",
        );
        check("", "cluster-cidr: 10.2.0.0/16\n", &["10.96.0.7 eth1"], "[]");
    }

    #[test]
    fn host_must_not_use_addresses_of_the_cluster() {
        let cluster = Cluster {
            service_cidrs: vec![range(10, 96)],
            ..Cluster::default()
        };

        assert!(check_host(&HostFacts::parse("network=10.0.0.0/16 eth1"), &cluster).is_ok());
        assert!(check_host(&HostFacts::parse("network=10.0.0.0/8 eth1"), &cluster).is_err());
    }
}
