//! The table `orlop-cluster` of each IP family: tells the traffic of the cluster from the traffic
//! of the node's other neighbours.
//!
//! It marks the packets of the cluster, and Orlop's rules in other firewalls accept only marked
//! packets. For any other packet, the firewall's own rules apply. The mark is removed again behind
//! these firewalls.
//!
//! It also drops what the host would not have let through without Orlop: foreign packets that
//! arrive on a device for which only Orlop has enabled IP forwarding, and foreign queries to the
//! cluster DNS.

mod encryption;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;

use formats::cidr::REPLICATION_PORT;
use hostnet::ipv4::{CLUSTER_MARK, MASQUERADE_MARK};
use hostnet::links::Link;
use hostnet::nfnetlink::{NetlinkError, Socket};
use hostnet::nftables::HeaderAddress::{self, Destination, Source};
use hostnet::nftables::{
    self, ElementValue, Field, Fingerprint, Hook, MapType, NftExpr, NftTransaction, REGISTER,
    address_bytes, load_address, match_established, match_mark, match_network, set_mark,
    table_family,
};
use hostnet::{IpFamily, IpNet, NetError, netns};
use pod_network_core::NetworkConfig;
use pod_network_core::peers::PodRoute;

use crate::LINK_PREFIX;
use crate::forwarding::ClosedLink;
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
/// Priorities of hooks: between conntrack and all usual firewalls; behind them; before the service
/// rules masquerade.
const PRIORITY_MARK: i32 = -190;
const PRIORITY_UNMARK: i32 = 1000;
const PRIORITY_SNAT: i32 = 99;
/// Conntrack status of a connection whose destination was translated (`IPS_DST_NAT`).
const STATUS_DNAT: u32 = 1 << 5;
/// Conntrack state of a connection without an answer.
const STATE_NEW: u32 = 8;

/// Everything that the rules depend on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FilterConfig {
    family: IpFamily,
    address: Option<IpAddr>,
    pods: IpNet,
    /// Without overlaps, which the kernel rejects in a set.
    services: Vec<IpNet>,
    dns: Option<IpAddr>,
    hosts: BTreeSet<IpAddr>,
    peer_pods: BTreeSet<IpNet>,
    /// Devices whose packets the host did not forward, each with whether it is a bridge.
    closed_links: Vec<(String, bool)>,
    /// `None` without WireGuard.
    encryption: Option<Encryption>,
    denies_egress: bool,
}

/// Tables in one network namespace.
pub struct ClusterFilter {
    socket: Arc<Socket>,
    /// Settings for which each table was written, and its fingerprint.
    current: BTreeMap<IpFamily, (FilterConfig, Option<Fingerprint>)>,
}

// === impl FilterConfig ===

impl FilterConfig {
    /// Returns the settings for a node with the devices `links`. With WireGuard, `routes` lead
    /// through the one with the index `trusted_link`. `None` without a pod CIDR or a service CIDR
    /// of `family`.
    pub fn new(
        family: IpFamily,
        config: &NetworkConfig,
        routes: &[PodRoute],
        closed_links: &BTreeSet<ClosedLink>,
        links: &[Link],
        trusted_link: Option<u32>,
    ) -> Option<FilterConfig> {
        let pods = family.first(&config.cluster_cidrs)?;
        let services = Vec::from_iter(
            config
                .service_cidrs
                .iter()
                .copied()
                .filter(|cidr| family.has(*cidr)),
        );
        if services.is_empty() {
            return None;
        }
        let hosts = routes
            .iter()
            .map(|route| route.via)
            .chain(config.api_servers.iter().map(|server| server.ip()));
        let is_bridge = |name: &String| {
            let link = links.iter().find(|link| link.name == *name);
            link.is_some_and(|link| links.iter().any(|port| port.bridge == Some(link.index)))
        };
        let overlay = config
            .overlay
            .as_ref()
            .and_then(|overlay| family.first(&overlay.cidrs));
        let trusted_link = links
            .iter()
            .find(|link| Some(link.index) == trusted_link)
            .map(|link| link.name.clone());
        let closed_links = closed_links.iter().filter(|(closed, _)| *closed == family);
        Some(FilterConfig {
            encryption: overlay.map(|cidr| Encryption { cidr, trusted_link }),
            denies_egress: config.denies_egress,
            address: family.first(&config.node_ips),
            family,
            pods,
            services: IpNet::aggregate(&services),
            dns: family.first(&config.cluster_dns),
            hosts: hosts.filter(|ip| family.has(*ip)).collect(),
            peer_pods: routes
                .iter()
                .map(|route| route.cidr)
                .filter(|cidr| family.has(*cidr))
                .collect(),
            closed_links: closed_links
                .map(|(_, name)| (name.clone(), is_bridge(name)))
                .collect(),
        })
    }

    /// Adds the sets of hosts, pod CIDRs and service CIDRs that the rules refer to.
    fn add_sets(&self, table: &mut NftTransaction) {
        table.add_set(HOSTS, &[Field::Address], MapType::Set);
        table.add_elements(
            HOSTS,
            self.hosts
                .iter()
                .map(|ip| (address_bytes(*ip), ElementValue::Nothing)),
        );

        let ranges: Vec<_> = self
            .peer_pods
            .iter()
            .map(|cidr| cidr.network()..=cidr.broadcast())
            .collect();
        table.add_range_set(PEER_PODS, &ranges);

        let ranges: Vec<_> = self
            .services
            .iter()
            .map(|cidr| cidr.network()..=cidr.broadcast())
            .collect();
        table.add_range_set(SERVICES, &ranges);
    }

    fn fill_table(&self, table: &mut NftTransaction) {
        self.add_sets(table);
        self.add_classification(table);
        if let Some(encryption) = &self.encryption {
            encryption.add_chains(table, self.pods);
        }
        if self.denies_egress {
            self.add_egress_limits(table);
        }

        let classify =
            |condition: [NftExpr; 3]| [&condition[..], &[NftExpr::Jump(CLASSIFY.into())]].concat();
        let from_pods = within(self.pods, Source);
        let to_pods = within(self.pods, Destination);
        let is_marked = [&match_mark(CLUSTER_MARK)[..], &[NftExpr::Accept]].concat();
        table.add_chain(
            "input",
            Some(Hook {
                kind: "filter",
                number: 1,
                priority: PRIORITY_MARK,
            }),
        );
        table.add_rule("input", &classify(from_pods.clone()));
        // Other nodes, and published ports, lead to hostNetwork pods too.
        let to_overlay = self
            .encryption
            .as_ref()
            .map(|encryption| within(encryption.cidr, Destination));
        if let Some(condition) = &to_overlay {
            table.add_rule("input", &classify(condition.clone()));
        }
        table.add_rule("input", &is_marked);
        table.add_rule(
            "input",
            &[&input_link(b"lo\0")[..], &[NftExpr::Accept]].concat(),
        );
        // Not the whole service CIDR: one of the host's own addresses may be in it.
        if let Some(dns) = self.dns {
            table.add_rule(
                "input",
                &[&within(dns.into(), Destination)[..], &[NftExpr::Drop]].concat(),
            );
        }

        table.add_chain(
            "forward",
            Some(Hook {
                kind: "filter",
                number: 2,
                priority: PRIORITY_MARK,
            }),
        );
        // Masqueraded connections have this node's address, and could displace its own handshakes
        // at another node.
        let to_node = to_overlay
            .clone()
            .map_or(in_set(self.family, HOSTS, Destination).to_vec(), Vec::from);
        let is_new = [
            NftExpr::ConntrackState { register: REGISTER },
            NftExpr::Equal {
                register: REGISTER,
                value: STATE_NEW.to_ne_bytes().to_vec(),
            },
        ];
        let to_port = nftables::match_ports(
            nix::libc::IPPROTO_TCP as u8,
            REPLICATION_PORT..=REPLICATION_PORT,
        );
        table.add_rule(
            "forward",
            &[&to_port[..], &to_node, &is_new, &[NftExpr::Drop]].concat(),
        );
        for condition in [&from_pods, &to_pods] {
            table.add_rule("forward", &classify(condition.clone()));
            table.add_rule("forward", &is_marked);
        }
        self.add_forwarding_limits(table);

        for (chain, number) in [("input-unmark", 1), ("forward-unmark", 2)] {
            table.add_chain(
                chain,
                Some(Hook {
                    kind: "filter",
                    number,
                    priority: PRIORITY_UNMARK,
                }),
            );
            for condition in [&from_pods, &to_pods].into_iter().chain(&to_overlay) {
                table.add_rule(
                    chain,
                    &[&condition[..], &set_mark(CLUSTER_MARK, false)].concat(),
                );
            }
        }
        self.add_source_translation(table);
    }

    fn add_classification(&self, table: &mut NftTransaction) {
        table.add_chain(CLASSIFY, None);
        let to_pods = within(self.pods, Destination);
        let conditions = [
            match_established().to_vec(),
            // The source filter has checked the address.
            input_link(LINK_PREFIX.as_bytes()).to_vec(),
            input_link(b"lo\0").to_vec(),
            [&in_set(self.family, PEER_PODS, Source)[..], &to_pods].concat(),
            Self::published(),
        ];
        let from_hosts = match &self.encryption {
            // Packets with these addresses from anywhere else were dropped before.
            Some(encryption) => {
                vec![
                    input_link(&encryption::device()).to_vec(),
                    within(encryption.cidr, Source).to_vec(),
                ]
            }
            None => vec![in_set(self.family, HOSTS, Source).to_vec()],
        };
        for condition in conditions.into_iter().chain(from_hosts) {
            table.add_rule(
                CLASSIFY,
                &[
                    &condition[..],
                    &set_mark(CLUSTER_MARK, true),
                    &[NftExpr::Return],
                ]
                .concat(),
            );
        }
    }

    /// Refuses the connections of pods to anything outside the cluster. The backend of a Service is
    /// known at this hook.
    fn add_egress_limits(&self, table: &mut NftTransaction) {
        table.add_chain(
            "egress",
            Some(Hook {
                kind: "filter",
                number: 2,
                priority: PRIORITY_MARK,
            }),
        );
        table.add_rule("egress", &nftables::accept_established());
        table.add_rule(
            "egress",
            &[
                &in_set(self.family, HOSTS, Destination)[..],
                &[NftExpr::Accept],
            ]
            .concat(),
        );

        for cidr in self
            .encryption
            .iter()
            .map(|encryption| encryption.cidr)
            .chain([self.pods])
        {
            table.add_rule(
                "egress",
                &[&within(cidr, Destination)[..], &[NftExpr::Accept]].concat(),
            );
        }
        table.add_rule(
            "egress",
            &[&within(self.pods, Source)[..], &[NftExpr::RejectIcmp]].concat(),
        );
    }

    fn add_forwarding_limits(&self, table: &mut NftTransaction) {
        if self.closed_links.is_empty() {
            return;
        }
        // Also for other programs that rely on IP forwarding by now, such as Docker.
        table.add_rule("forward", &nftables::accept_established());
        table.add_rule(
            "forward",
            &[Self::published(), vec![NftExpr::Accept]].concat(),
        );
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

    /// Gives the node's connections to other nodes its own address, by which these know it.
    /// Masquerading would select the first address of the device.
    fn add_source_translation(&self, table: &mut NftTransaction) {
        let Some(address) = self.address else { return };
        table.add_chain(
            "postrouting",
            Some(Hook {
                kind: "nat",
                number: 4,
                priority: PRIORITY_SNAT,
            }),
        );
        let translate = [
            NftExpr::Constant {
                register: REGISTER,
                value: address_bytes(address),
            },
            NftExpr::SourceNat { address: REGISTER },
        ];
        for condition in [
            match_network(self.pods, REGISTER, Source, false),
            match_mark(MASQUERADE_MARK),
        ] {
            let rule = [
                &in_set(self.family, PEER_PODS, Destination)[..],
                &condition,
                &translate,
            ]
            .concat();
            table.add_rule("postrouting", &rule);
        }
        if self.encryption.is_some() {
            table.add_rule(
                "postrouting",
                &[
                    &Encryption::has_foreign_source(self.pods, address)[..],
                    &translate,
                ]
                .concat(),
            );
        }
    }

    /// Matches connections to a node port, host port, external IP or load balancer: their
    /// destination was translated, and was no cluster IP.
    fn published() -> Vec<NftExpr> {
        let register = REGISTER;
        vec![
            NftExpr::ConntrackStatus { register },
            NftExpr::Bitwise {
                register,
                mask: STATUS_DNAT.to_ne_bytes(),
                xor: [0; 4],
            },
            NftExpr::NotEqual {
                register,
                value: vec![0; 4],
            },
            NftExpr::OriginalDestination { register },
            NftExpr::NotInSet {
                set: SERVICES,
                key: register,
            },
        ]
    }
}

fn within(network: IpNet, side: HeaderAddress) -> [NftExpr; 3] {
    match_network(network, REGISTER, side, true)
}

fn in_set(family: IpFamily, set: &str, side: HeaderAddress) -> [NftExpr; 2] {
    [
        load_address(family, REGISTER, side),
        NftExpr::Lookup {
            set: set.to_owned(),
            key: REGISTER,
            into: None,
        },
    ]
}

/// Matches the name of the incoming device. Without a final null byte, `name` is a prefix.
fn input_link(name: &[u8]) -> [NftExpr; 2] {
    [
        NftExpr::InputLink { register: REGISTER },
        NftExpr::Equal {
            register: REGISTER,
            value: name.to_vec(),
        },
    ]
}

/// Like [`input_link`], for the outgoing device.
fn output_link(name: &[u8]) -> [NftExpr; 2] {
    [
        NftExpr::OutputLink { register: REGISTER },
        NftExpr::Equal {
            register: REGISTER,
            value: name.to_vec(),
        },
    ]
}

fn other_output_link(name: Vec<u8>) -> [NftExpr; 2] {
    [
        NftExpr::OutputLink { register: REGISTER },
        NftExpr::NotEqual {
            register: REGISTER,
            value: name,
        },
    ]
}

fn fingerprint(socket: &Socket, family: IpFamily) -> Result<Option<Fingerprint>, NetlinkError> {
    Fingerprint::read(socket, table_family(family), TABLE, "input")
}

// === impl ClusterFilter ===

impl ClusterFilter {
    /// Opens a socket in the network namespace at `netns` (`None`: the current one).
    pub fn open(netns: Option<&Path>) -> Result<ClusterFilter, NetError> {
        let opened = netns::run_in(netns, Socket::open)
            .map_err(NetError::of("enter the network namespace"))?;
        let socket = opened.map_err(NetError::of("open a netfilter netlink socket"))?;
        Ok(ClusterFilter {
            socket: Arc::new(socket),
            current: BTreeMap::new(),
        })
    }

    /// Creates or replaces the table of one IP family, unless it has these settings.
    pub async fn set(&mut self, config: FilterConfig) -> Result<(), NetError> {
        if self
            .current
            .get(&config.family)
            .is_some_and(|(current, _)| *current == config)
        {
            return Ok(());
        }
        self.write(config).await
    }

    /// Writes the tables again that another program has removed or replaced.
    pub async fn restore(&mut self) -> Result<(), NetError> {
        for family in IpFamily::ALL {
            let Some((config, written)) = self.current.get(&family) else {
                continue;
            };
            let found = self
                .blocking(move |socket| fingerprint(socket, family))
                .await?;
            if found.is_none() || found != *written {
                self.write(config.clone()).await?;
            }
        }
        Ok(())
    }

    /// Removes the tables. Succeeds if they do not exist.
    pub async fn remove(&mut self) -> Result<(), NetError> {
        self.current.clear();
        self.blocking(|socket| {
            for family in IpFamily::ALL.map(table_family) {
                // The kernel may lack IPv6.
                nftables::remove_table_if_present(socket, family, TABLE)?;
            }
            Ok(())
        })
        .await
    }

    async fn write(&mut self, config: FilterConfig) -> Result<(), NetError> {
        let family = config.family;
        let replace = move |socket: &Socket| {
            nftables::replace_owned_table(socket, table_family(family), TABLE, |table| {
                config.fill_table(table)
            })?;
            Ok((config, fingerprint(socket, family)?))
        };
        let written = self.blocking(replace).await?;
        self.current.insert(family, written);
        Ok(())
    }

    async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Socket) -> Result<T, NetlinkError> + Send + 'static,
    ) -> Result<T, NetError> {
        let socket = Arc::clone(&self.socket);
        let outcome = tokio::task::spawn_blocking(move || work(&socket)).await;
        let failed = "filter the packets of other hosts";
        outcome
            .map_err(NetError::of(failed))?
            .map_err(NetError::of(failed))
    }
}
