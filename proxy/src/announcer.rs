//! Announces addresses of the pool by ARP or NDP, as [`Announcer`] decides.
//!
//! An announced address is an address of the node's network device. So the kernel answers requests
//! for it, and delivers packets that no rule translates to the sockets of the gateway.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use client::event_recorder::EventRecorder;
use client_core::event_correlator::EventType;
use formats::cidr::IpFamily;
use hostnet::NetError;
use hostnet::links::{EthernetLink, Netlink};
use k8s_openapi::api::core::v1::Service;
use proxy_core::announcer::{ADDRESS_LIFETIME, Action, Announcer, Claim};
use tokio::sync::watch;
use tokio::time::{Instant, MissedTickBehavior};
use tracing::{debug, warn};

use crate::NeighbourSocket;

/// Delay before the network device is opened again after a failure.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Interval of the check that the network device is connected.
const LINK_CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Addresses that a node may announce.
#[derive(Clone, Debug, Default)]
pub struct Candidates {
    /// Addresses of the node. Announcements use the first Ethernet device with such an address.
    pub node_addresses: Vec<IpAddr>,
    /// Services by address. Several Services can share an address.
    pub services: BTreeMap<IpAddr, Vec<Arc<Service>>>,
}

/// Task that announces the addresses of one family. It opens no socket while there are none.
pub struct AnnouncerTask {
    /// Family of all candidates.
    pub family: IpFamily,
    /// Name of the node.
    pub node_name: String,
    /// Network namespace of the node. `None` means the namespace of this process.
    pub netns: Option<PathBuf>,
    /// Recorder of events about Services.
    pub events: EventRecorder,
    /// Current candidates.
    pub candidates: watch::Receiver<Candidates>,
}

/// Network device with the address of the node.
struct Uplink {
    node_address: IpAddr,
    index: u32,
    links: Netlink,
    socket: NeighbourSocket,
}

// === impl AnnouncerTask ===

impl AnnouncerTask {
    /// Runs until the sender of the candidates is dropped. The addresses then expire.
    pub async fn run(mut self) {
        let mut last_logged_error = String::new();
        loop {
            let has_work = |candidates: &Candidates| {
                !candidates.node_addresses.is_empty() && !candidates.services.is_empty()
            };
            let node_addresses = match self.candidates.wait_for(has_work).await {
                Ok(candidates) => candidates.node_addresses.clone(),
                // The proxy has stopped.
                Err(_) => return,
            };

            let Err(error) = self.announce(&node_addresses).await else {
                continue;
            };
            if error.to_string() != last_logged_error {
                warn!(%error, "cannot announce the addresses of load balancers, will retry");
                last_logged_error = error.to_string();
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    /// Announces addresses until none is left, or the addresses of the node change.
    async fn announce(&self, node_addresses: &[IpAddr]) -> Result<(), NetError> {
        let uplink = Uplink::open(self.netns.clone(), self.family, node_addresses).await?;
        let mut link = uplink.read_link().await?;
        let mut link_check = tokio::time::interval(LINK_CHECK_INTERVAL);
        link_check.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut announcer = Announcer::new(&self.node_name);
        let start = Instant::now();
        let mut changes = self.candidates.clone();

        loop {
            let is_needed = {
                let candidates = changes.borrow_and_update();
                let is_needed =
                    candidates.node_addresses == node_addresses && !candidates.services.is_empty();
                // A disconnected node would take all addresses, and compete for them when it
                // returns.
                if is_needed && link.has_carrier {
                    announcer.set_addresses(candidates.services.keys().copied(), start.elapsed());
                } else {
                    announcer.set_addresses(std::iter::empty(), start.elapsed());
                }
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
                _ = link_check.tick() => link = uplink.read_link().await?,
                Ok(()) = changes.changed() => {}
                claim = uplink.next_claim(&self.candidates) => {
                    announcer.handle_claim(claim?, link.mac, start.elapsed());
                }
                () = tokio::time::sleep_until(start + due.unwrap_or_default()),
                    if due.is_some() => {}
            }
        }
    }

    async fn execute(
        &self,
        uplink: &Uplink,
        link: EthernetLink,
        address: IpAddr,
        action: Action,
    ) -> Result<(), NetError> {
        // A failed send counts as a lost packet: the packet is repeated, and the next link check
        // notices a lost carrier.
        let log_failure = |sent: std::io::Result<()>| {
            if let Err(error) = sent {
                debug!(%error, %address, "cannot send a probe or an announcement");
            }
        };

        match action {
            Action::Probe => log_failure(uplink.socket.probe(link.mac, address)),
            Action::Announce => {
                uplink
                    .links
                    .set_floating_address(uplink.index, address, ADDRESS_LIFETIME.as_secs() as u32)
                    .await?;
                log_failure(uplink.socket.announce(link.mac, address));
            }
            Action::Withdraw => uplink.links.delete_address(uplink.index, address).await?,
            Action::ReportTakeover => {
                let message = format!("Node {} announces {address}", self.node_name);
                self.record_event(address, EventType::Normal, "Announcing", &message);
            }
            Action::ReportConflict(mac) => {
                let mac = mac.map(|byte| format!("{byte:02x}")).join(":");
                let message = format!(
                    "Cannot announce {address}: the host with the MAC address {mac} has it; \
                     remove it from that host or from --load-balancer-pool"
                );
                self.record_event(address, EventType::Warning, "AddressInUse", &message);
            }
        }
        Ok(())
    }

    /// Records an event for each Service that uses `address`.
    fn record_event(&self, address: IpAddr, kind: EventType, reason: &str, message: &str) {
        if let Some(services) = self.candidates.borrow().services.get(&address) {
            for service in services {
                self.events
                    .event(service.as_ref(), kind, reason, message.to_owned());
            }
        }
    }
}

// === impl Uplink ===

impl Uplink {
    async fn open(
        netns: Option<PathBuf>,
        family: IpFamily,
        addresses: &[IpAddr],
    ) -> Result<Uplink, NetError> {
        let links = Netlink::open(netns.as_deref())?;
        // Use the first node address that is on an Ethernet device.
        for &node_address in addresses {
            if let Some(index) = links.link_with_address(node_address).await?
                && links.ethernet_link(index).await?.is_some()
            {
                let socket = NeighbourSocket::open(netns.as_deref(), index, family)
                    .map_err(NetError::of("open a packet socket"))?;
                return Ok(Uplink {
                    node_address,
                    index,
                    links,
                    socket,
                });
            }
        }
        Err(NetError::new(
            "find the network device",
            format!("no Ethernet device has one of {addresses:?}"),
        ))
    }

    async fn read_link(&self) -> Result<EthernetLink, NetError> {
        let detail = || {
            format!(
                "the network device of {} is not an Ethernet device",
                self.node_address
            )
        };
        self.links
            .ethernet_link(self.index)
            .await?
            .ok_or_else(|| NetError::new("announce addresses", detail()))
    }

    /// Waits for a packet of another host that has the address of a candidate.
    async fn next_claim(
        &self,
        candidates: &watch::Receiver<Candidates>,
    ) -> Result<Claim, NetError> {
        loop {
            let claim = self
                .socket
                .receive()
                .await
                .map_err(NetError::of("receive an ARP or NDP packet"))?;
            if candidates.borrow().services.contains_key(&claim.address) {
                return Ok(claim);
            }
        }
    }
}
