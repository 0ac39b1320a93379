//! Probes other nodes over the pod network, and lets the kernel answer theirs.
//! [`pod_network_core::probes`] evaluates them.
//!
//! A probe is an ICMP echo request from the node's own address in its pod CIDR to the probe address
//! of the peer, so it takes the route or tunnel of pod traffic. Both addresses are on the device
//! `orlop-probe`, which outlives the agent.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::Path;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Wake, Waker};
use std::thread::Thread;
use std::time::Duration;

use hostnet::icmp::EchoSocket;
use hostnet::links::{Mac, Netlink};
use hostnet::{IpNet, NetError};
use pod_network_core::ipam::node_address;
use pod_network_core::probes::{
    IDLE_PAUSE, Peer, ProbeReport, Prober, ROUND_INTERVAL, probe_address,
};
use tokio::sync::watch;

use crate::NetworkError;

/// Name of the device. It is a bridge without ports, like the service device.
pub const DEVICE: &str = "orlop-probe";
/// MAC address of the device, which no packet ever carries.
const MAC: Mac = [0x0a, 0x58, 0, 0, 0, 2];

/// Waker that unparks a thread.
struct Unparker(Thread);

impl Wake for Unparker {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}

/// Creates the device with the source address of probes, and with `answers` also the probe address.
/// Keeps a probe address that an earlier agent has added. Idempotent.
pub async fn ensure_device(
    netlink: &Netlink,
    cidr: IpNet,
    answers: bool,
) -> Result<(), NetworkError> {
    let source = node_address(cidr)?;
    let target = probe_address(cidr);
    let device = match netlink.index_of(DEVICE).await? {
        Some(device) => device,
        None => netlink.add_bridge(DEVICE, MAC).await?,
    };
    let addresses = netlink.addresses().await?;
    let has = |ip: IpAddr| addresses.contains(&(device, IpNet::from(ip)));
    if !has(source) {
        // Also removes the addresses of a former pod CIDR.
        netlink
            .set_only_address(device, source, cidr.max_prefix_len())
            .await?;
    }
    if answers && !has(target) {
        netlink
            .add_address(device, target, cidr.max_prefix_len())
            .await?;
    }
    Ok(())
}

/// Starts a thread that probes `peers`, until their sender is dropped. Returns its results.
///
/// It has a thread of its own, because the workers of the async runtime can be blocked by the disk.
pub fn start(
    netns: Option<&Path>,
    cidr: IpNet,
    peers: watch::Receiver<BTreeMap<String, Peer>>,
) -> Result<watch::Receiver<ProbeReport>, NetworkError> {
    let source = node_address(cidr)?;
    let socket =
        EchoSocket::open(netns, source).map_err(NetError::of("open a socket for probes"))?;
    let (report, results) = watch::channel(ProbeReport::default());
    let thread = std::thread::Builder::new().name("node-probes".to_owned());
    thread
        .spawn(move || run(socket, source, peers, &report))
        .map_err(NetError::of("start the probes"))?;
    Ok(results)
}

fn run(
    mut socket: EchoSocket,
    source: IpAddr,
    mut peers: watch::Receiver<BTreeMap<String, Peer>>,
    report: &watch::Sender<ProbeReport>,
) {
    let mut prober = Prober::default();
    peers.mark_changed();
    while let Ok(has_changed) = peers.has_changed() {
        if has_changed {
            prober.set_peers(&peers.borrow_and_update());
        }
        // The node itself comes last: if the send buffer is full, that probe fails too, and the
        // round does not count.
        for address in prober.addresses().chain([source]) {
            if let Err(error) = socket.send(address) {
                tracing::debug!(%address, %error, "cannot send a probe; counting it as lost");
            }
        }
        std::thread::sleep(ROUND_INTERVAL);
        prober.handle_round(source, &socket.take_replies());
        let current = prober.report();
        if *report.borrow() != current {
            report.send_replace(current);
        }
        if prober.is_idle() {
            wait_for_peers(peers.clone(), IDLE_PAUSE);
        }
    }
}

/// Blocks until there are peers or their sender is dropped, for at most `timeout`. Can return
/// earlier.
fn wait_for_peers(mut peers: watch::Receiver<BTreeMap<String, Peer>>, timeout: Duration) {
    let waker = Waker::from(Arc::new(Unparker(std::thread::current())));
    let mut has_peers = pin!(peers.wait_for(|peers| !peers.is_empty()));
    if has_peers
        .as_mut()
        .poll(&mut Context::from_waker(&waker))
        .is_pending()
    {
        std::thread::park_timeout(timeout);
    }
}

#[cfg(test)]
mod tests {
    use preconditions::timeouts::default_timeout;

    use super::*;

    #[test]
    fn first_peer_ends_the_pause() {
        let (sender, peers) = watch::channel(BTreeMap::new());
        let started_at = std::time::Instant::now();
        let timeout = default_timeout();
        let prober = std::thread::spawn(move || wait_for_peers(peers, timeout));
        std::thread::sleep(Duration::from_millis(10));
        sender.send_replace(
            [(
                "b".to_owned(),
                Peer {
                    address: [10, 0, 1, 0].into(),
                    is_ready: true,
                },
            )]
            .into(),
        );
        prober.join().unwrap();
        assert!(started_at.elapsed() < timeout);
    }
}
