//! One macvlan interface of a pod: its link, its addresses, and the routes between it and the node.

use std::fs::File;
use std::net::{IpAddr, Ipv4Addr};
use std::os::fd::AsRawFd;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use cni_core::{Attachment, format_mac};
use hostnet::arp::{ArpPacket, ArpSocket};
use hostnet::links::{MAIN_TABLE, Mac, MacVlanMode, Netlink, Route};
use hostnet::{IpFamily, IpNet, Ipv4Net, NetError};
use tokio::sync::Mutex;

use super::lease::LeaseKeeper;
use crate::source_filter::SourceFilter;
use crate::{ExistingPod, GATEWAY_V4, GATEWAY_V6, IPV6_MIN_MTU, link_name, mac};

/// Time between two checks of a working interface, and for which a pod without a lease waits for a
/// DHCP server.
const INTERVAL: Duration = Duration::from_secs(10);
/// Time in which a DHCP server can refuse a saved lease before it is used.
const CONFIRMATION: Duration = Duration::from_secs(1);
/// Number of ARP probes, and the time to wait for an answer to each.
const PROBES: (u32, Duration) = (3, Duration::from_millis(300));
/// Routing table of the pod's link with the index 0.
const FIRST_TABLE: u32 = 1000;
/// Multicast and broadcast addresses. They have no receivers behind eth0.
const GROUPS: [Ipv4Net; 2] = [
    Ipv4Net::new_assert(Ipv4Addr::new(224, 0, 0, 0), 4),
    Ipv4Net::new_assert(Ipv4Addr::BROADCAST, 32),
];

/// Interface, with all that is needed to set it up.
pub(super) struct Interface {
    pub(super) config: Attachment,
    pub(super) pod: ExistingPod,
    /// Network namespace of the pod.
    pub(super) netns: PathBuf,
    pub(super) node: Netlink,
    pub(super) inside: Netlink,
    pub(super) filter: Arc<Mutex<SourceFilter>>,
    pub(super) dhcp: Option<LeaseKeeper>,
    /// Addresses that the link may have.
    pub(super) addresses: Vec<IpNet>,
}

impl Interface {
    /// Tells the source filter about the addresses that an earlier agent has given to the link.
    ///
    /// [`Interface::sync`] does so too, but may first wait for a DHCP server. A filter that is
    /// replaced meanwhile would drop the pod's answers to its node.
    pub(super) async fn adopt_addresses(&self) -> Result<(), NetError> {
        for ip in self.addresses.iter().map(IpNet::addr) {
            let has_pod_ip = IpFamily::of(ip).first(&self.pod.ips).is_some();
            let is_assigned = self.inside.link_with_address(ip).await?.is_some();
            if has_pod_ip && is_assigned && self.may_route(ip).await? {
                self.filter
                    .lock()
                    .await
                    .add_secondary((link_name(&self.pod.sandbox), ip))
                    .await?;
            }
        }
        Ok(())
    }

    /// Sets up what is missing. If the interface `is_working`, it first waits for the next check or
    /// a change of the lease.
    pub(super) async fn sync(&mut self, is_working: bool) -> Result<(), NetError> {
        // The kernel removes the link with its parent.
        let found = self.inside.index_of(&self.config.interface).await?;
        let link = if let Some(link) = found {
            link
        } else {
            self.create_link().await?
        };
        let is_working = is_working && found.is_some();
        if !is_working {
            self.inside.up_with_mac(link, self.config.mac).await?;
        }

        let mut gateways = self.config.gateways.clone();
        let (addresses, seconds) = match &mut self.dhcp {
            None => {
                tokio::time::sleep(if is_working { INTERVAL } else { Duration::ZERO }).await;
                (self.config.addresses.clone(), u32::MAX)
            }
            Some(dhcp) => {
                let had_lease = dhcp.client.lease().is_some();
                let limit = if had_lease && !is_working {
                    CONFIRMATION
                } else {
                    INTERVAL
                };
                dhcp.run(&self.netns, link, limit)
                    .await
                    .map_err(NetError::of("ask for a DHCP lease"))?;
                let Some(lease) = dhcp.client.lease() else {
                    self.keep_only(link, Vec::new()).await?;
                    return Err(no_lease(had_lease, &self.config.parent));
                };
                gateways.extend(lease.router.map(IpAddr::V4));
                let seconds = u32::try_from(dhcp.remaining(lease).as_secs()).unwrap_or(u32::MAX);
                (vec![IpNet::V4(lease.address)], seconds.max(1))
            }
        };

        self.keep_only(link, addresses.clone()).await?;
        for address in addresses {
            if self.inside.link_with_address(address.addr()).await? != Some(link) {
                self.claim(link, address.addr()).await?;
            }
            self.inside.lease_address(link, address, seconds).await?;
            if address.addr().is_ipv6() && self.inside.is_duplicate(address).await? {
                // The kernel checks an address again only if it is added again.
                self.keep_only(
                    link,
                    self.addresses
                        .iter()
                        .copied()
                        .filter(|assigned| *assigned != address)
                        .collect(),
                )
                .await?;
                return Err(conflict(
                    address.addr(),
                    "another host; change the address of one of them",
                ));
            }
            self.set_routes(link, address, IpFamily::of(address).first(&gateways))
                .await?;
        }
        Ok(())
    }

    /// Returns the index of the parent.
    async fn parent(&self) -> Result<u32, NetError> {
        let name = &self.config.parent;
        let found = if name.is_empty() {
            self.node.default_link().await?
        } else {
            self.node.index_of(name).await?
        };
        let advice = "the node has no such interface; set master in the definition to one that `ip link` shows";
        found.ok_or_else(|| NetError::new(format!("find the parent {name:?}"), advice))
    }

    /// Creates the link, and returns its index.
    async fn create_link(&self) -> Result<u32, NetError> {
        let Attachment {
            interface,
            mode,
            mtu,
            sysctls,
            ..
        } = &self.config;
        let parent = self.parent().await?;
        let mode = MacVlanMode::from(*mode as u32);
        let file =
            File::open(&self.netns).map_err(NetError::of("open the pod's network namespace"))?;
        let link = self
            .node
            .add_macvlan(
                parent,
                (interface.as_str(), mode, *mtu),
                (file.as_raw_fd(), &self.inside),
            )
            .await?;

        // A router of the LAN must not replace the default route of the pod network.
        let own = IpFamily::V6
            .first(&self.pod.ips)
            .map(|_| ("net.ipv6.conf.IFNAME.accept_ra_defrtr", "0"));
        for (name, value) in sysctls
            .iter()
            .map(|(name, value)| (name.as_str(), value.as_str()))
            .chain(own)
        {
            let path = format!(
                "/proc/sys/{}",
                name.replace('.', "/").replace("IFNAME", interface)
            );
            let written =
                hostnet::netns::run_in(Some(self.netns.as_path()), || std::fs::write(&path, value));
            written
                .flatten()
                .map_err(NetError::of(format!("set the sysctl {name}")))?;
        }
        Ok(link)
    }

    /// Removes the addresses that are not `wanted`, with the node's routes to them.
    async fn keep_only(&mut self, link: u32, wanted: Vec<IpNet>) -> Result<(), NetError> {
        let veth = link_name(&self.pod.sandbox);
        let mut unwanted = self.addresses.clone();
        unwanted.retain(|address| !wanted.contains(address));
        for address in unwanted {
            self.inside.delete_address(link, address).await?;
            self.node
                .delete_link_route(index_of(&self.node, &veth).await?, address.addr())
                .await?;
            self.filter
                .lock()
                .await
                .delete(&(veth.clone(), address.addr()))
                .await?;
        }
        self.addresses = wanted;
        Ok(())
    }

    /// Checks that no other host has an IPv4 address, and announces it (RFC 5227). For IPv6, the
    /// kernel does the check.
    async fn claim(&mut self, link: u32, ip: IpAddr) -> Result<(), NetError> {
        let conflict = |holder: &str| conflict(ip, holder);
        // The node does not hear its own macvlan interfaces.
        if self.node.link_with_address(ip).await?.is_some() {
            return Err(conflict("the node; choose another one"));
        }
        if !self
            .inside
            .ethernet_link(link)
            .await?
            .is_some_and(|link| link.has_carrier)
        {
            return Err(NetError::new(
                "reach the LAN",
                "the parent interface is down, or has no carrier",
            ));
        }
        let IpAddr::V4(ip) = ip else { return Ok(()) };

        // A macvlan interface drops broadcasts from its own MAC address, so a copy of this pod
        // would not answer those.
        let mut sender_mac: Mac = rand::random();
        sender_mac[0] = 0x02;
        self.inside.up_with_mac(link, sender_mac).await?;
        let failed = || NetError::of::<std::io::Error>("send an ARP request");
        let socket = ArpSocket::open(Some(self.netns.as_path()), link).map_err(failed())?;
        let probe = ArpPacket {
            sender_mac,
            sender_ip: Ipv4Addr::UNSPECIFIED,
            target_ip: ip,
        };
        let holder = find_holder(&socket, probe).await.map_err(failed())?;

        if holder == Some(self.config.mac) {
            return Err(conflict(
                "a host with the same MAC address, such as a previous pod that still runs; stop it",
            ));
        }
        self.inside.up_with_mac(link, self.config.mac).await?;
        if let Some(holder) = holder {
            let declined = self
                .dhcp
                .as_mut()
                .map_or(Ok(()), |dhcp| dhcp.decline(&self.netns, link));
            declined.map_err(NetError::of("decline the DHCP lease"))?;
            return Err(conflict(&format!(
                "{}; change the address of one of them",
                format_mac(holder)
            )));
        }
        socket
            .broadcast(&ArpPacket {
                sender_mac: self.config.mac,
                sender_ip: ip,
                ..probe
            })
            .map_err(failed())
    }

    /// Returns whether an address is in a network of the parent. With a route to any other one, a
    /// DHCP server or the annotation of a pod could take the node's packets for another pod, or for
    /// any host.
    async fn may_route(&self, ip: IpAddr) -> Result<bool, NetError> {
        let parent = self.parent().await?;
        Ok(self
            .node
            .addresses()
            .await?
            .iter()
            .any(|(link, network)| *link == parent && network.contains(&ip)))
    }

    /// Sets the routes for one address. Each link has a table for the packets from its addresses,
    /// so that an answer leaves through the link of its request.
    async fn set_routes(
        &self,
        link: u32,
        address: IpNet,
        router: Option<IpAddr>,
    ) -> Result<(), NetError> {
        let family = IpFamily::of(address);
        let everything = IpNet::new_assert(family.unspecified(), 0);
        let route = |link, to, gateway| Route {
            to,
            gateway,
            link: Some(link),
            mtu: None,
        };
        let mut routes = Vec::from_iter(GROUPS.map(|to| route(link, IpNet::V4(to), None)));
        routes.extend(
            self.config
                .routes
                .iter()
                .map(|configured| route(link, configured.dst.trunc(), configured.gw.or(router))),
        );
        routes.retain(|route| family.has(route.to));

        if let Some(pod_ip) = family.first(&self.pod.ips) {
            let eth0 = index_of(&self.inside, "eth0").await?;
            let gateway = Some(if pod_ip.is_ipv4() {
                GATEWAY_V4
            } else {
                GATEWAY_V6
            });
            let to_node = |to| Route {
                mtu: pod_ip.is_ipv6().then_some(IPV6_MIN_MTU),
                ..route(eth0, to, gateway)
            };
            self.inside
                .set_route(to_node(everything), FIRST_TABLE + eth0)
                .await?;
            self.inside
                .add_source_rule(pod_ip, FIRST_TABLE + eth0)
                .await?;

            // Frames between a macvlan interface and its parent are dropped, so the node and the
            // pod use the veth pair.
            if self.may_route(address.addr()).await? {
                let name = link_name(&self.pod.sandbox);
                let veth = index_of(&self.node, &name).await?;
                self.filter
                    .lock()
                    .await
                    .add_secondary((name, address.addr()))
                    .await?;
                self.node
                    .set_neighbour(veth, address.addr(), mac(&self.pod.ips))
                    .await?;
                self.node
                    .set_route(route(veth, address.addr().into(), None), MAIN_TABLE)
                    .await?;

                let own = self
                    .node
                    .host_addresses()
                    .await?
                    .into_iter()
                    .filter(|ip| family.has(*ip));
                routes.extend(own.map(|ip| to_node(IpNet::from(ip))));
            }
        }

        for route in &routes {
            self.inside.set_route(*route, MAIN_TABLE).await?;
        }
        routes.push(route(link, address.trunc(), None));
        routes.extend(router.map(|_| route(link, everything, router)));
        for route in routes {
            self.inside.set_route(route, FIRST_TABLE + link).await?;
        }
        self.inside
            .add_source_rule(address.addr(), FIRST_TABLE + link)
            .await
    }
}

async fn index_of(netlink: &Netlink, name: &str) -> Result<u32, NetError> {
    netlink
        .index_of(name)
        .await?
        .ok_or_else(|| NetError::new(format!("find {name}"), "it was removed"))
}

fn conflict(ip: IpAddr, holder: &str) -> NetError {
    NetError::new(
        format!("use the address {ip}"),
        format!("it is in use by {holder}"),
    )
}

fn no_lease(had_lease: bool, parent: &str) -> NetError {
    let parent = if parent.is_empty() {
        "the node's default route"
    } else {
        parent
    };
    let silent = format!(
        "no DHCP server has answered; check that one runs in the network of {parent}. Wi-Fi and most clouds and \
         hypervisors drop the frames of further MAC addresses"
    );
    let reason = if had_lease {
        "the previous one has expired or was refused".to_owned()
    } else {
        silent
    };
    NetError::new("get a DHCP lease", reason)
}

/// Returns the MAC address of a host that has the address of a probe, or probes for it too.
async fn find_holder(socket: &ArpSocket, probe: ArpPacket) -> std::io::Result<Option<Mac>> {
    let (count, wait) = PROBES;
    for _ in 0..count {
        socket.broadcast(&probe)?;
        let deadline = tokio::time::Instant::now() + wait;
        while let Ok(packet) = tokio::time::timeout_at(deadline, socket.receive()).await {
            let ArpPacket {
                sender_mac,
                sender_ip,
                target_ip,
            } = packet?;
            let claimed = if sender_ip.is_unspecified() {
                target_ip
            } else {
                sender_ip
            };
            if claimed == probe.target_ip && sender_mac != probe.sender_mac {
                return Ok(Some(sender_mac));
            }
        }
    }
    Ok(None)
}
