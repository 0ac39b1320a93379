//! Announces addresses of the pool by ARP, as [`Announcer`] decides.
//!
//! An announced address is an address of the node's network device. So the kernel answers ARP requests, and delivers
//! packets that no rule translates to the sockets of the gateway.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use client::event_recorder::EventRecorder;
use client_core::event_correlator::EventType;
use hostnet::NetError;
use hostnet::arp::{ArpPacket, ArpSocket};
use hostnet::links::{EthernetLink, Netlink};
use k8s_openapi::api::core::v1::Service;
use proxy_core::announcer::{ADDRESS_LIFETIME, Action, Announcer, Claim};
use tokio::sync::watch;
use tokio::time::{Instant, MissedTickBehavior};
use tracing::{debug, warn};

/// Delay before the network device is opened again after a failure.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Interval of the check that the network device is connected.
const LINK_CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// What a node may announce.
#[derive(Clone, Debug, Default)]
pub struct Candidates {
    /// Address of the node. Its network device is used.
    pub node_address: Option<Ipv4Addr>,
    /// Addresses with their Services. Several can share one.
    pub services: BTreeMap<Ipv4Addr, Vec<Arc<Service>>>,
}

/// Task that announces addresses. It opens no socket while there are none.
pub struct AnnouncerTask {
    /// Name of the node.
    pub node_name: String,
    /// Network namespace of the node. `None`: that of this process.
    pub netns: Option<PathBuf>,
    /// Recorder of events about Services.
    pub events: EventRecorder,
    /// Current candidates.
    pub candidates: watch::Receiver<Candidates>,
}

/// Network device with the address of the node.
struct Uplink {
    node_address: Ipv4Addr,
    index: u32,
    links: Netlink,
    socket: ArpSocket,
}

// === impl AnnouncerTask ===

impl AnnouncerTask {
    /// Runs until the sender of the candidates is dropped. The addresses then expire.
    pub async fn run(mut self) {
        let mut reported = String::new();
        loop {
            let has_work = |candidates: &Candidates| {
                candidates.node_address.is_some() && !candidates.services.is_empty()
            };
            let waited = self.candidates.wait_for(has_work).await.map(|candidates| candidates.node_address);
            let Ok(Some(node_address)) = waited else { return };
            let Err(error) = self.announce(node_address).await else { continue };
            if error.to_string() != reported {
                warn!(%error, "cannot announce the addresses of load balancers, will retry");
                reported = error.to_string();
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    /// Announces addresses until none is left, or the address of the node changes.
    async fn announce(&self, node_address: Ipv4Addr) -> Result<(), NetError> {
        let uplink = Uplink::open(self.netns.clone(), node_address).await?;
        let mut link = uplink.state().await?;
        let mut link_check = tokio::time::interval(LINK_CHECK_INTERVAL);
        link_check.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let (mut announcer, start) = (Announcer::new(&self.node_name), Instant::now());
        let mut changes = self.candidates.clone();
        loop {
            let is_needed = {
                let candidates = changes.borrow_and_update();
                let is_needed =
                    candidates.node_address == Some(node_address) && !candidates.services.is_empty();
                // A disconnected node would take all addresses, and compete for them when it returns.
                let addresses = candidates.services.keys().copied().filter(|_| is_needed && link.has_carrier);
                announcer.set_addresses(addresses, start.elapsed());
                is_needed
            };
            for (address, action) in announcer.poll_actions(start.elapsed()) {
                self.execute(&uplink, link, address, action).await?;
            }
            if !is_needed {
                return Ok(());
            }
            let due = announcer.poll_timeout();
            tokio::select! {
                // Packets that have arrived count before a timeout does.
                biased;
                _ = link_check.tick() => link = uplink.state().await?,
                Ok(()) = changes.changed() => {}
                claim = uplink.next_claim(&self.candidates) => announcer.handle_claim(claim?, link.mac, start.elapsed()),
                () = tokio::time::sleep_until(start + due.unwrap_or_default()), if due.is_some() => {}
            }
        }
    }

    async fn execute(
        &self,
        uplink: &Uplink,
        link: EthernetLink,
        address: Ipv4Addr,
        action: Action,
    ) -> Result<(), NetError> {
        let request = |sender_ip| {
            let packet = ArpPacket { sender_mac: link.mac, sender_ip, target_ip: address };
            // Like a lost packet: it is repeated, and a lost carrier is noticed by the next check.
            if let Err(error) = uplink.socket.broadcast(&packet) {
                debug!(%error, "cannot send an ARP packet");
            }
        };
        let event = |kind, reason, message: String| {
            for service in self.candidates.borrow().services.get(&address).into_iter().flatten() {
                self.events.event(&**service, kind, reason, message.clone());
            }
        };
        match action {
            Action::Probe => request(Ipv4Addr::UNSPECIFIED),
            Action::Announce => {
                uplink
                    .links
                    .set_floating_address(uplink.index, address, ADDRESS_LIFETIME.as_secs() as u32)
                    .await?;
                request(address);
            }
            Action::Withdraw => uplink.links.delete_floating_address(uplink.index, address).await?,
            Action::ReportTakeover => {
                event(
                    EventType::Normal,
                    "Announcing",
                    format!("Node {} announces {address}", self.node_name),
                );
            }
            Action::ReportConflict(mac) => {
                let mac = mac.map(|byte| format!("{byte:02x}")).join(":");
                let message = format!(
                    "Cannot announce {address}: the host with the MAC address {mac} has it; remove it from that host or from --load-balancer-pool"
                );
                event(EventType::Warning, "AddressInUse", message);
            }
        }
        Ok(())
    }
}

// === impl Uplink ===

impl Uplink {
    async fn open(netns: Option<PathBuf>, node_address: Ipv4Addr) -> Result<Uplink, NetError> {
        let links = Netlink::open(netns.as_deref())?;
        let missing =
            || NetError::new("find the network device", format!("none has the address {node_address}"));
        let index = links.link_with_address(node_address).await?.ok_or_else(missing)?;
        let socket =
            ArpSocket::open(netns.as_deref(), index).map_err(NetError::of("open a socket for ARP"))?;
        Ok(Uplink { node_address, index, links, socket })
    }

    async fn state(&self) -> Result<EthernetLink, NetError> {
        let detail = || format!("the network device of {} is not an Ethernet device", self.node_address);
        self.links.ethernet_link(self.index).await?.ok_or_else(|| NetError::new("use ARP", detail()))
    }

    /// Waits for a packet of another host that has the address of a candidate.
    async fn next_claim(&self, candidates: &watch::Receiver<Candidates>) -> Result<Claim, NetError> {
        loop {
            let packet = self.socket.receive().await.map_err(NetError::of("receive an ARP packet"))?;
            let ArpPacket { sender_mac: sender, sender_ip: address, target_ip } = packet;
            if candidates.borrow().services.contains_key(&address) {
                return Ok(Claim { address, sender, is_announcement: target_ip == address });
            }
        }
    }
}
