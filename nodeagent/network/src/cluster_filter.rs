//! The table `orlop-cluster` of nf_tables: tells the traffic of the cluster from that of the node's other neighbours.
//!
//! It marks the packets of the cluster, and Orlop's rules in other firewalls accept only marked packets. For any other
//! packet, the firewall's own rules apply. The mark is removed again behind these firewalls.
//!
//! It also drops what the host would not have let through without Orlop: foreign packets that arrive on a device for
//! which only Orlop has enabled IP forwarding, and foreign queries to the cluster DNS.

mod encryption;

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::path::Path;
use std::sync::Arc;

use hostnet::ipv4::{CLUSTER_MARK, MASQUERADE_MARK};
use hostnet::links::Link;
use hostnet::nfnetlink::{NetlinkError, Socket};
use hostnet::nftables::{
    self, ElementValue, FAMILY_IPV4, Field, Fingerprint, Hook, MapType, NftExpr, NftTransaction, REGISTER,
    match_established, match_mark, match_network, set_mark,
};
use hostnet::{Ipv4Net, NetError, netns};
use network_core::NetworkConfig;
use network_core::peers::PodRoute;

use crate::{LINK_PREFIX, NetworkError, ipv4};
use encryption::Encryption;

const TABLE: &str = "orlop-cluster";
/// Addresses of the other nodes, and of the servers.
const HOSTS: &str = "hosts";
/// Pod CIDRs of the other nodes, if they may have a plain route.
const PEER_PODS: &str = "peer-pods";
/// Service CIDRs.
const SERVICES: &str = "services";
/// Chain that marks a packet if it belongs to the cluster.
const CLASSIFY: &str = "classify";
/// Priorities of hooks: between conntrack and all usual firewalls; behind them; before the service rules masquerade.
const PRIORITY_MARK: i32 = -190;
const PRIORITY_UNMARK: i32 = 1000;
const PRIORITY_SNAT: i32 = 99;
/// Conntrack status of a connection whose destination was translated (`IPS_DST_NAT`).
const STATUS_DNAT: u32 = 1 << 5;
/// Offsets in the IPv4 header.
const SOURCE: u32 = 12;
const DESTINATION: u32 = 16;

/// Everything that the rules depend on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FilterConfig {
    address: Option<Ipv4Addr>,
    pods: Ipv4Net,
    /// Without overlaps, which the kernel rejects in a set.
    services: Vec<Ipv4Net>,
    dns: Option<Ipv4Addr>,
    hosts: BTreeSet<Ipv4Addr>,
    peer_pods: BTreeSet<Ipv4Net>,
    /// Devices whose packets the host did not forward, each with whether it is a bridge.
    closed_links: Vec<(String, bool)>,
    /// `None` without WireGuard.
    encryption: Option<Encryption>,
}

/// Table in one network namespace.
pub struct ClusterFilter {
    socket: Arc<Socket>,
    /// Settings for which the table was written, and its fingerprint.
    current: Option<(FilterConfig, Option<Fingerprint>)>,
}

// === impl FilterConfig ===

impl FilterConfig {
    /// Returns the settings for a node with the devices `links`. With WireGuard, `routes` lead through the one with the
    /// index `trusted_link`. `None` without a pod CIDR or a service CIDR.
    pub fn new(
        config: &NetworkConfig,
        routes: &[PodRoute],
        closed_links: &BTreeSet<String>,
        links: &[Link],
        trusted_link: Option<u32>,
    ) -> Result<Option<FilterConfig>, NetworkError> {
        let pods = ipv4::only(&config.cluster_cidrs, ipv4::network)?;
        let services: Vec<Ipv4Net> =
            config.service_cidrs.iter().map(|cidr| ipv4::network(*cidr)).collect::<Result<_, _>>()?;
        let Some(pods) = pods.filter(|_| !services.is_empty()) else {
            return Ok(None);
        };
        let hosts = routes.iter().map(|route| route.via).chain(config.api_servers.iter().map(|it| it.ip()));
        let is_bridge = |name: &String| {
            let link = links.iter().find(|link| link.name == *name);
            link.is_some_and(|link| links.iter().any(|port| port.bridge == Some(link.index)))
        };
        let overlay = ipv4::only(config.overlay.as_ref().map_or(&[], |it| &it.cidrs), ipv4::network)?;
        let trusted_link =
            links.iter().find(|link| Some(link.index) == trusted_link).map(|link| link.name.clone());
        Ok(Some(FilterConfig {
            encryption: overlay.map(|cidr| Encryption { cidr, trusted_link }),
            address: ipv4::only(&config.node_ips, ipv4::address)?,
            pods,
            services: Ipv4Net::aggregate(&services),
            dns: ipv4::only(&config.cluster_dns, ipv4::address)?,
            hosts: hosts.filter_map(|ip| ipv4::address(ip).ok()).collect(),
            peer_pods: routes.iter().filter_map(|route| ipv4::network(route.cidr).ok()).collect(),
            closed_links: closed_links.iter().map(|name| (name.clone(), is_bridge(name))).collect(),
        }))
    }

    fn fill_table(&self, table: &mut NftTransaction) {
        table.add_set(HOSTS, &[Field::Address], MapType::Set);
        table.add_elements(HOSTS, self.hosts.iter().map(|ip| (ip.octets().to_vec(), ElementValue::Nothing)));
        let ranges: Vec<_> = self.peer_pods.iter().map(|cidr| cidr.network()..=cidr.broadcast()).collect();
        table.add_range_set(PEER_PODS, &ranges);
        let ranges: Vec<_> = self.services.iter().map(|cidr| cidr.network()..=cidr.broadcast()).collect();
        table.add_range_set(SERVICES, &ranges);
        self.add_classification(table);
        if let Some(encryption) = &self.encryption {
            encryption.add_chains(table, self.pods);
        }

        let classify = |condition: [NftExpr; 3]| [&condition[..], &[NftExpr::Jump(CLASSIFY.into())]].concat();
        let (from_pods, to_pods) = (within(self.pods, SOURCE), within(self.pods, DESTINATION));
        let is_marked = [&match_mark(CLUSTER_MARK)[..], &[NftExpr::Accept]].concat();
        table.add_chain("input", Some(Hook { kind: "filter", number: 1, priority: PRIORITY_MARK }));
        table.add_rule("input", &classify(from_pods.clone()));
        table.add_rule("input", &is_marked);
        table.add_rule("input", &[&input_link(b"lo\0")[..], &[NftExpr::Accept]].concat());
        // Not the whole service CIDR: one of the host's own addresses may be in it.
        if let Some(dns) = self.dns {
            table.add_rule("input", &[&within(dns.into(), DESTINATION)[..], &[NftExpr::Drop]].concat());
        }

        table.add_chain("forward", Some(Hook { kind: "filter", number: 2, priority: PRIORITY_MARK }));
        for condition in [from_pods, to_pods] {
            table.add_rule("forward", &classify(condition));
            table.add_rule("forward", &is_marked);
        }
        self.add_forwarding_limits(table);

        for (chain, number) in [("input-unmark", 1), ("forward-unmark", 2)] {
            table.add_chain(chain, Some(Hook { kind: "filter", number, priority: PRIORITY_UNMARK }));
            for offset in [SOURCE, DESTINATION] {
                table.add_rule(
                    chain,
                    &[&within(self.pods, offset)[..], &set_mark(CLUSTER_MARK, false)].concat(),
                );
            }
        }
        self.add_source_translation(table);
    }

    fn add_classification(&self, table: &mut NftTransaction) {
        table.add_chain(CLASSIFY, None);
        let to_pods = within(self.pods, DESTINATION);
        let conditions = [
            match_established().to_vec(),
            // The source filter has checked the address.
            input_link(LINK_PREFIX.as_bytes()).to_vec(),
            input_link(b"lo\0").to_vec(),
            [&in_set(PEER_PODS, SOURCE)[..], &to_pods].concat(),
            Self::published(),
        ];
        let from_hosts = match &self.encryption {
            // Packets with these addresses from anywhere else were dropped before.
            Some(encryption) => {
                vec![input_link(&encryption::device()).to_vec(), within(encryption.cidr, SOURCE).to_vec()]
            }
            None => vec![in_set(HOSTS, SOURCE).to_vec()],
        };
        for condition in conditions.into_iter().chain(from_hosts) {
            table.add_rule(
                CLASSIFY,
                &[&condition[..], &set_mark(CLUSTER_MARK, true), &[NftExpr::Return]].concat(),
            );
        }
    }

    fn add_forwarding_limits(&self, table: &mut NftTransaction) {
        if self.closed_links.is_empty() {
            return;
        }
        // Also for other programs that rely on IP forwarding by now, such as Docker.
        table.add_rule("forward", &nftables::accept_established());
        table.add_rule("forward", &[Self::published(), vec![NftExpr::Accept]].concat());
        for (name, is_bridge) in &self.closed_links {
            let name = [name.as_bytes(), &[0]].concat();
            let mut rule = input_link(&name).to_vec();
            if *is_bridge {
                // With the module `br_netfilter`, frames between its ports pass this chain too.
                rule.extend(other_output_link(name));
            }
            rule.push(NftExpr::Drop);
            table.add_rule("forward", &rule);
        }
    }

    /// Gives the node's connections to other nodes its own address, by which these know it. Masquerading would select
    /// the first address of the device.
    fn add_source_translation(&self, table: &mut NftTransaction) {
        let Some(address) = self.address else { return };
        table.add_chain("postrouting", Some(Hook { kind: "nat", number: 4, priority: PRIORITY_SNAT }));
        let translate = [
            NftExpr::Constant { register: REGISTER, value: address.octets().to_vec() },
            NftExpr::SourceNat { address: REGISTER },
        ];
        for condition in [match_network(self.pods, REGISTER, SOURCE, false), match_mark(MASQUERADE_MARK)] {
            let rule = [&in_set(PEER_PODS, DESTINATION)[..], &condition, &translate].concat();
            table.add_rule("postrouting", &rule);
        }
        if self.encryption.is_some() {
            table.add_rule(
                "postrouting",
                &[&Encryption::has_foreign_source(self.pods, address)[..], &translate].concat(),
            );
        }
    }

    /// Matches connections to a node port, host port, external IP or load balancer: their destination was translated,
    /// and was no cluster IP.
    fn published() -> Vec<NftExpr> {
        let register = REGISTER;
        vec![
            NftExpr::ConntrackStatus { register },
            NftExpr::Bitwise { register, mask: STATUS_DNAT.to_ne_bytes(), xor: [0; 4] },
            NftExpr::NotEqual { register, value: vec![0; 4] },
            NftExpr::OriginalDestination { register },
            NftExpr::NotInSet { set: SERVICES, key: register },
        ]
    }
}

fn within(network: Ipv4Net, offset: u32) -> [NftExpr; 3] {
    match_network(network, REGISTER, offset, true)
}

fn in_set(set: &str, offset: u32) -> [NftExpr; 2] {
    [
        NftExpr::NetworkHeader { register: REGISTER, offset, length: 4 },
        NftExpr::Lookup { set: set.to_owned(), key: REGISTER, into: None },
    ]
}

/// Matches the name of the incoming device. Without a final null byte, `name` is a prefix.
fn input_link(name: &[u8]) -> [NftExpr; 2] {
    [NftExpr::InputLink { register: REGISTER }, NftExpr::Equal { register: REGISTER, value: name.to_vec() }]
}

/// Like [`input_link`], for the outgoing device.
fn output_link(name: &[u8]) -> [NftExpr; 2] {
    [NftExpr::OutputLink { register: REGISTER }, NftExpr::Equal { register: REGISTER, value: name.to_vec() }]
}

fn other_output_link(name: Vec<u8>) -> [NftExpr; 2] {
    [NftExpr::OutputLink { register: REGISTER }, NftExpr::NotEqual { register: REGISTER, value: name }]
}

fn fingerprint(socket: &Socket) -> Result<Option<Fingerprint>, NetlinkError> {
    Fingerprint::read(socket, FAMILY_IPV4, TABLE, "input")
}

// === impl ClusterFilter ===

impl ClusterFilter {
    /// Opens a socket in the network namespace at `netns` (`None`: the current one).
    pub fn open(netns: Option<&Path>) -> Result<ClusterFilter, NetError> {
        let opened =
            netns::run_in(netns, Socket::open).map_err(NetError::of("enter the network namespace"))?;
        let socket = opened.map_err(NetError::of("open a netfilter netlink socket"))?;
        Ok(ClusterFilter { socket: Arc::new(socket), current: None })
    }

    /// Creates or replaces the table, unless it has these settings.
    pub async fn set(&mut self, config: FilterConfig) -> Result<(), NetError> {
        if self.current.as_ref().is_some_and(|(current, _)| *current == config) {
            return Ok(());
        }
        self.write(config).await
    }

    /// Writes the table again if another program has removed or replaced it.
    pub async fn restore(&mut self) -> Result<(), NetError> {
        let Some((config, written)) = &self.current else { return Ok(()) };
        let found = self.blocking(fingerprint).await?;
        if found.is_some() && found == *written { Ok(()) } else { self.write(config.clone()).await }
    }

    /// Removes the table. Succeeds if it does not exist.
    pub async fn remove(&mut self) -> Result<(), NetError> {
        self.current = None;
        self.blocking(|socket| nftables::remove_table(socket, FAMILY_IPV4, TABLE)).await
    }

    async fn write(&mut self, config: FilterConfig) -> Result<(), NetError> {
        let replace = move |socket: &Socket| {
            nftables::replace_owned_table(socket, FAMILY_IPV4, TABLE, |table| config.fill_table(table))?;
            Ok((config, fingerprint(socket)?))
        };
        self.current = Some(self.blocking(replace).await?);
        Ok(())
    }

    async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Socket) -> Result<T, NetlinkError> + Send + 'static,
    ) -> Result<T, NetError> {
        let socket = Arc::clone(&self.socket);
        let outcome = tokio::task::spawn_blocking(move || work(&socket)).await;
        let failed = "filter the packets of other hosts";
        outcome.map_err(NetError::of(failed))?.map_err(NetError::of(failed))
    }
}
