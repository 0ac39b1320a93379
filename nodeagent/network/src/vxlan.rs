//! VXLAN tunnel to the nodes that are not neighbours. [`network_core::routes`] selects them.
//!
//! The route to the pods of such a node leads through the device `orlop-vxlan`, which sends each packet to that node in
//! a UDP datagram. MAC addresses are derived from the addresses of the nodes, so nodes exchange nothing for this. The
//! device exists only while there are such nodes.
//!
//! VXLAN has no authentication. The table `orlop-vxlan` accepts datagrams only from these nodes, and prevents that
//! pods send any to them: masquerading would give those the address of the node.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use hostnet::firewall::{AcceptRule, FilterHook, FirewallExceptions, Match, Transport};
use hostnet::links::Netlink;
use hostnet::nfnetlink::{NetlinkError, Socket};
use hostnet::nftables::{
    self, ElementValue, FAMILY_IPV4, Field, Fingerprint, Hook, MapType, NftExpr, NftTransaction, REGISTER,
    match_network, match_ports,
};
use hostnet::{Ipv4Net, NetError, netns};
use network_core::routes::VxlanPlan;

use crate::ipv4::{self, Ipv4Route};
use crate::{NetworkError, ROUTE_PROTOCOL, mac};

/// Name of the network device.
pub const DEVICE: &str = "orlop-vxlan";
const TABLE: &str = "orlop-vxlan";
const PEERS: &str = "peers";
/// Owner of the accept rule in other firewalls.
const FIREWALL_OWNER: &str = "vxlan";
/// UDP port: the default of Linux, which Flannel and Cilium use too.
const PORT: u16 = 8472;
/// VXLAN network identifier.
const VNI: u32 = 79;
const UDP: u8 = 17;
/// Offsets in the IPv4 header.
const SOURCE: u32 = 12;
const DESTINATION: u32 = 16;

/// Settings of a node's tunnel.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TunnelConfig {
    /// IP address of this node.
    address: Ipv4Addr,
    /// Pod CIDR of this node.
    cidr: Ipv4Net,
    /// Routes through the tunnel.
    routes: BTreeSet<Ipv4Route>,
    /// Size in bytes of the largest packet that reaches all peers in one datagram.
    mtu: u32,
}

/// Device and rules of the tunnel in one network namespace.
pub struct Tunnel {
    netns: Option<PathBuf>,
    socket: Arc<Socket>,
    /// Settings for which the rules were written, and the accept rule in other firewalls.
    current: Option<(TunnelConfig, FirewallExceptions)>,
    /// Fingerprint of the table with these rules.
    fingerprint: Option<Fingerprint>,
}

// === impl TunnelConfig ===

impl TunnelConfig {
    /// Returns the settings of the node with the IP address `address` and the pod CIDR `cidr`.
    pub fn new(address: Ipv4Addr, cidr: Ipv4Net, plan: &VxlanPlan) -> Result<TunnelConfig, NetworkError> {
        let routes = plan.routes.iter().map(|route| ipv4::route(*route)).collect::<Result<_, _>>()?;
        Ok(TunnelConfig { address, cidr, routes, mtu: plan.mtu })
    }

    fn fill_table(&self, table: &mut NftTransaction) {
        let address = |offset| NftExpr::NetworkHeader { register: REGISTER, offset, length: 4 };
        let is_peer = || NftExpr::Lookup { set: PEERS.to_owned(), key: REGISTER, into: None };
        let vxlan = |rest: &[NftExpr]| [&match_ports(UDP, PORT..=PORT), rest].concat();
        table.add_set(PEERS, &[Field::Address], MapType::Set);
        let peers = self.routes.iter().map(|route| (route.via.octets().to_vec(), ElementValue::Nothing));
        table.add_elements(PEERS, peers);

        table.add_chain("input", Some(Hook { kind: "filter", number: 1, priority: 0 }));
        let is_own = NftExpr::Equal { register: REGISTER, value: self.address.octets().to_vec() };
        table.add_rule(
            "input",
            &vxlan(&[address(DESTINATION), is_own, address(SOURCE), is_peer(), NftExpr::Accept]),
        );
        table.add_rule("input", &vxlan(&[NftExpr::Drop]));

        table.add_chain("forward", Some(Hook { kind: "filter", number: 2, priority: 0 }));
        let from_pod = match_network(self.cidr, REGISTER, SOURCE, true);
        table.add_rule(
            "forward",
            &vxlan(&[&from_pod[..], &[address(DESTINATION), is_peer(), NftExpr::Drop]].concat()),
        );

        // Responses to other addresses would not return through the tunnel, and routers drop packets from pod IPs.
        table.add_chain("postrouting", Some(Hook { kind: "nat", number: 4, priority: 100 }));
        let into_tunnel = [
            NftExpr::OutputLink { register: REGISTER },
            NftExpr::Equal { register: REGISTER, value: [DEVICE.as_bytes(), &[0]].concat() },
        ];
        let from_others = match_network(self.cidr, REGISTER, SOURCE, false);
        table.add_rule("postrouting", &[&into_tunnel[..], &from_others, &[NftExpr::Masquerade]].concat());
    }
}

// === impl Tunnel ===

impl Tunnel {
    /// Opens a socket in the network namespace at `netns` (`None`: the current one).
    pub fn open(netns: Option<&Path>) -> Result<Tunnel, NetError> {
        let opened =
            netns::run_in(netns, Socket::open).map_err(NetError::of("enter the network namespace"))?;
        let socket = opened.map_err(NetError::of("open a netfilter netlink socket"))?;
        Ok(Tunnel {
            netns: netns.map(Path::to_owned),
            socket: Arc::new(socket),
            current: None,
            fingerprint: None,
        })
    }

    /// Returns the MTU in bytes, if there is a tunnel.
    pub fn mtu(&self) -> Option<u32> {
        self.current.as_ref().map(|(config, _)| config.mtu)
    }

    /// Creates, updates or (`None`) removes the tunnel, and sets its routes. Idempotent.
    pub async fn set(&mut self, netlink: &Netlink, config: Option<TunnelConfig>) -> Result<(), NetError> {
        let Some(config) = config else {
            let exists = self.current.is_some() || self.has_table().await?;
            return if exists { self.remove(netlink).await } else { Ok(()) };
        };
        let previous = self.current.as_ref().map(|(previous, _)| previous.clone());
        // The rules come first: the device must not receive a single datagram without them.
        if previous.as_ref() != Some(&config) {
            self.fingerprint = self.write_table(config.clone()).await?;
            let matches = vec![Match::Port(Transport::Udp, PORT)];
            let firewall = self.firewall(vec![AcceptRule { hook: FilterHook::Input, matches }]);
            firewall.restore().await;
            self.current = Some((config.clone(), firewall));
        }
        let device = ensure_device(netlink, &config).await?;
        let mut outcome = Ok(());
        for route in previous.iter().flat_map(|previous| previous.routes.difference(&config.routes)) {
            outcome = outcome.and(netlink.delete_vxlan_peer(device, route.via, mac(route.via)).await);
        }
        for route in &config.routes {
            outcome = outcome.and(netlink.set_vxlan_peer(device, route.via, mac(route.via)).await);
            outcome =
                outcome.and(netlink.set_onlink_route(device, route.cidr, route.via, ROUTE_PROTOCOL).await);
        }
        outcome
    }

    /// Restores the rules that other programs have removed or replaced.
    pub async fn restore(&mut self) -> Result<(), NetError> {
        let Some((config, firewall)) = &self.current else { return Ok(()) };
        let found = self.blocking(fingerprint).await?;
        if found.is_none() || found != self.fingerprint {
            self.fingerprint = self.write_table(config.clone()).await?;
        }
        firewall.restore().await;
        Ok(())
    }

    /// Removes the device with its routes, and all rules. Succeeds if there are none.
    pub async fn remove(&mut self, netlink: &Netlink) -> Result<(), NetError> {
        self.current = None;
        netlink.delete_link(DEVICE).await?;
        self.firewall(Vec::new()).restore().await;
        if self.has_table().await? {
            self.blocking(|socket| nftables::remove_table(socket, FAMILY_IPV4, TABLE)).await?;
        }
        Ok(())
    }

    fn firewall(&self, rules: Vec<AcceptRule>) -> FirewallExceptions {
        FirewallExceptions::new(self.netns.as_deref(), FIREWALL_OWNER, rules)
    }

    async fn has_table(&self) -> Result<bool, NetError> {
        self.blocking(|socket| nftables::has_table(socket, FAMILY_IPV4, TABLE)).await
    }

    async fn write_table(&self, config: TunnelConfig) -> Result<Option<Fingerprint>, NetError> {
        self.blocking(move |socket| {
            nftables::replace_owned_table(socket, FAMILY_IPV4, TABLE, |table| config.fill_table(table))?;
            fingerprint(socket)
        })
        .await
    }

    async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Socket) -> Result<T, NetlinkError> + Send + 'static,
    ) -> Result<T, NetError> {
        let socket = Arc::clone(&self.socket);
        let outcome = tokio::task::spawn_blocking(move || work(&socket)).await;
        let failed = "filter the packets of the VXLAN tunnel";
        outcome.map_err(NetError::of(failed))?.map_err(NetError::of(failed))
    }
}

fn fingerprint(socket: &Socket) -> Result<Option<Fingerprint>, NetlinkError> {
    Fingerprint::read(socket, FAMILY_IPV4, TABLE, "input")
}

/// Creates or updates the device, and returns its index.
async fn ensure_device(netlink: &Netlink, config: &TunnelConfig) -> Result<u32, NetError> {
    let own_mac = mac(config.address);
    // With another MAC address, the device was created for a former address of this node.
    let links = netlink.links().await?;
    let device = match links.iter().find(|link| link.name == DEVICE && link.mac == Some(own_mac)) {
        Some(link) => link.index,
        None => {
            netlink.delete_link(DEVICE).await?;
            netlink.add_vxlan(DEVICE, VNI, (config.address, PORT), own_mac).await?
        }
    };
    netlink.set_mtu(device, config.mtu).await?;
    netlink.up(device).await?;
    // The source of the node's own connections through the tunnel, as on the devices of its pods.
    if let Ok(node_ip) = ipv4::node_address(config.cidr) {
        netlink.set_only_address(device, node_ip, 32).await?;
    }
    Ok(device)
}
