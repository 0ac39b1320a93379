//! Other machines can neither read the traffic of pods, nor add packets to it.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, SocketAddrV4, UdpSocket};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::netns;
use e2e::wait::eventually;
use formats::cidr::IpFamily;
use nix::sys::socket::{
    AddressFamily, SockFlag, SockProtocol, SockType, setsockopt, socket, sockopt,
};
use parking_lot::Mutex;
use preconditions::timeouts::default_timeout;

use super::cluster::{Cluster, Plan, pairs};
use super::topologies;
use super::traffic::{self, PORT, Pods, Receiver, Repeater, SECRET, contains, dns_query};

const FORGED_PACKETS: usize = 10_000;
/// Name in the DNS query that is the payload of forged packets. A response repeats it.
const FORGED_NAME: &str = "forged";
/// Number of genuine datagrams whose ciphertext is replayed.
const GENUINE_DATAGRAMS: u8 = 50;
/// Length of the headers of IPv4 and UDP, and of a WireGuard data message.
const HEADERS: usize = 28;
const DATA_HEADER: usize = 16;

/// Records the IP packets on all interfaces of a machine.
struct Capture {
    packets: Arc<Mutex<Vec<Vec<u8>>>>,
    netns: std::path::PathBuf,
    _thread: Repeater,
}

// === impl Capture ===

impl Capture {
    fn start(cluster: &Cluster, machine: &str) -> Result<Capture> {
        let netns = cluster.lab.netns(machine)?;
        let socket = open(
            &netns,
            AddressFamily::Packet,
            SockType::Datagram,
            SockProtocol::EthAll,
        )?;
        setsockopt(&socket, sockopt::RcvBufForce, &(32 << 20))?;
        socket.set_read_timeout(Some(Duration::from_millis(200)))?;
        let packets = Arc::new(Mutex::new(Vec::new()));
        let kept = packets.clone();
        let mut buffer = vec![0; 1 << 16];
        let thread = Repeater::start(move || {
            if let Ok(length) = socket.recv(&mut buffer) {
                kept.lock().push(buffer[..length].to_vec());
            }
            Ok(())
        });
        Ok(Capture {
            packets,
            netns,
            _thread: thread,
        })
    }

    /// Returns all packets up to now.
    fn finish(self) -> Result<Vec<Vec<u8>>> {
        const END: &[u8] = b"end of the capture";
        let socket = traffic::udp_socket(&self.netns, 0, default_timeout())?;
        eventually("the capture is complete", || {
            socket.send_to(END, socket.local_addr()?)?;
            let mut packets = self.packets.lock();
            ensure!(
                packets.iter().any(|packet| packet.ends_with(END)),
                "the last packet is missing"
            );
            Ok(std::mem::take(&mut *packets))
        })
    }
}

// === tests ===

pub fn neighbour() -> Result<()> {
    topologies::SEGMENT.measure(|cluster| check_forgery(cluster, &cluster.pods()?, "outsider"))
}

pub fn trusted_networks() -> Result<()> {
    let segment = Plan::new("a,b=public c=public", &["b", "c"]);
    let segment = Plan {
        flags: "--trusted-network 203.0.113.16/28",
        plain: &[["a", "b"]],
        ..segment
    };
    segment.run(|cluster| {
        let pods = cluster.pods()?;
        ensure!(
            sees_clear_text(cluster, &pods, "a-router")?,
            "the trusted network has no clear text"
        );
        check_no_clear_text(cluster, &pods, "internet")
    })?;
    // The network drops packets with the addresses of pods, so the probes for plain routes fail.
    Plan {
        flags: "--trusted-network 172.31.0.0/24",
        ..topologies::VPC
    }
    .run(|cluster| {
        std::thread::sleep(Duration::from_secs(15));
        cluster.wait_for_paths()?;
        check_no_clear_text(cluster, &cluster.pods()?, "a-router")
    })
}

/// Checks that `machine` cannot read what pods send to each other.
pub fn check_no_clear_text(cluster: &Cluster, pods: &Pods, machine: &str) -> Result<()> {
    ensure!(
        !sees_clear_text(cluster, pods, machine)?,
        "{machine} sees clear text"
    );
    ensure!(
        sees_clear_text(cluster, pods, "a")?,
        "the capture misses the clear text inside a node"
    );
    Ok(())
}

fn sees_clear_text(cluster: &Cluster, pods: &Pods, machine: &str) -> Result<bool> {
    let capture = Capture::start(cluster, machine)?;
    for (from, to) in pairs(&cluster.plan.nodes()) {
        traffic::echo(&traffic::connect(
            &pods.on(from)?.netns,
            pods.on(to)?.address,
            default_timeout(),
        )?)?;
    }
    Ok(capture
        .finish()?
        .iter()
        .any(|packet| contains(packet, SECRET)))
}

/// Sends forged and replayed packets to node `a` from a machine on its link, and checks that none has an effect.
pub fn check_forgery(cluster: &Cluster, pods: &Pods, neighbour: &str) -> Result<()> {
    let lab = &cluster.lab;
    let pod = pods.on("a")?;
    let peer = pods.on("b")?;
    let address = |host| lab.location(host)?.public.context("no IPv4 address");
    let node = address("a")?;
    let peer_node = address("b")?;
    let targets = [
        (ipv4(pod.address)?, PORT),
        (ipv4(pods.service)?, PORT),
        (ipv4(pods.dns)?, 53),
    ];
    let peer_address = ipv4(peer.address)?;
    let forge = |from, (to, port)| {
        udp_packet(
            SocketAddrV4::new(from, PORT),
            SocketAddrV4::new(to, port),
            &dns_query(FORGED_NAME, IpFamily::V4),
        )
    };
    let own = Receiver::start(&lab.netns(neighbour)?)?;
    let received = || -> Vec<_> {
        pods.all
            .iter()
            .flat_map(|it| it.receiver.take())
            .chain(own.take())
            .collect()
    };

    // The same packets are noticed if a pod sends them.
    for target in targets {
        send(&peer.netns, &[forge(peer_address, target)], 1)?;
        eventually(&format!("a packet to {target:?} is noticed"), || {
            received().pop().context("none")
        })?;
    }

    let messages = genuine_messages(cluster, pods, peer_node, node)?;
    let own_address = {
        let socket = traffic::udp_socket(&lab.netns(neighbour)?, 0, default_timeout())?;
        socket.connect((node, PORT))?;
        ipv4(socket.local_addr()?.ip())?
    };
    let overlay_addresses = cluster
        .status()?
        .hosts
        .into_iter()
        .flat_map(|host| host.addresses);
    let mut sources = vec![own_address, peer_node, peer_address, ipv4(pod.address)?];
    sources.extend(
        overlay_addresses.filter_map(|address| address.to_string().parse::<Ipv4Addr>().ok()),
    );
    let plain: Vec<_> = sources
        .iter()
        .flat_map(|from| targets.map(|to| forge(*from, to)))
        .collect();
    let inner = forge(peer_address, targets[0]);
    let tunnelled = forged_messages(&messages, &inner, [peer_node, own_address], node);

    let routes = |verb| {
        targets
            .map(|(to, _)| format!("ip route {verb} {to} via {node}"))
            .join("; ")
    };
    let flows = pods.flows(&[("b", "a")])?;
    let arrivals = Capture::start(cluster, "a")?;
    lab.run(neighbour, &routes("add"))?;
    send(&lab.netns(neighbour)?, &plain, FORGED_PACKETS / 2)?;
    send(&lab.netns(neighbour)?, &tunnelled, FORGED_PACKETS / 2)?;
    cluster.record(
        "longest gap during forgery",
        traffic::longest_gap(&flows)?,
        1,
    );
    // The name server has handled all earlier queries when it responds.
    pods.request(pod)?;
    lab.run(neighbour, &routes("del"))?;

    let accepted = received();
    ensure!(
        accepted.is_empty(),
        "{} packets were accepted, such as {:?}",
        accepted.len(),
        accepted[0]
    );
    let sent: BTreeSet<_> = plain
        .iter()
        .chain(&tunnelled)
        .map(|packet| &packet[12..])
        .collect();
    let arrivals = arrivals.finish()?;
    let arrived = arrivals
        .iter()
        .filter(|it| it.get(12..).is_some_and(|rest| sent.contains(rest)))
        .count();
    ensure!(
        arrived >= FORGED_PACKETS * 9 / 10,
        "only {arrived} packets have reached the node"
    );
    Ok(())
}

fn ipv4(address: IpAddr) -> Result<Ipv4Addr> {
    match address.to_canonical() {
        IpAddr::V4(address) => Ok(address),
        IpAddr::V6(address) => anyhow::bail!("{address} is no IPv4 address"),
    }
}

/// Sends datagrams from the pod of `b` to that of `a`, and returns the WireGuard data messages between the hosts.
fn genuine_messages(
    cluster: &Cluster,
    pods: &Pods,
    from: Ipv4Addr,
    to: Ipv4Addr,
) -> Result<Vec<Vec<u8>>> {
    let capture = Capture::start(cluster, "internet")?;
    let pod = pods.on("a")?;
    let socket = traffic::udp_socket(&pods.on("b")?.netns, 0, default_timeout())?;
    for number in 1..=GENUINE_DATAGRAMS {
        // Messages of increasing length are not merged by segmentation offload.
        socket.send_to(&vec![number; 16 * usize::from(number)], (pod.address, PORT))?;
    }
    let mut count = 0;
    eventually("the genuine datagrams arrive", || {
        count += pod.receiver.take().len();
        ensure!(
            count == usize::from(GENUINE_DATAGRAMS),
            "{count} have arrived"
        );
        Ok(())
    })?;
    let is_data = |packet: &&Vec<u8>| {
        packet.len() > HEADERS + DATA_HEADER
            && (packet[0], packet[9], packet[HEADERS]) == (0x45, 17, 4)
            && packet[12..20] == [from.octets(), to.octets()].concat()
    };
    let messages: BTreeSet<_> = capture
        .finish()?
        .iter()
        .filter(is_data)
        .map(|it| it[HEADERS..].to_vec())
        .collect();
    ensure!(
        messages.len() >= count,
        "only {} messages were captured",
        messages.len()
    );
    Ok(messages.into_iter().collect())
}

/// Returns packets with each message unchanged, with an unused counter, and with `inner` instead of its ciphertext.
fn forged_messages(
    messages: &[Vec<u8>],
    inner: &[u8],
    sources: [Ipv4Addr; 2],
    to: Ipv4Addr,
) -> Vec<Vec<u8>> {
    let endpoint = |address| SocketAddrV4::new(address, overlay::DEFAULT_PORT);
    let mut packets = Vec::new();
    for message in messages {
        let mut later = message.clone();
        later[DATA_HEADER - 4] = 1;
        let unencrypted = [&later[..DATA_HEADER], inner, &[0; 16]].concat();
        for payload in [message, &later, &unencrypted] {
            packets.extend(sources.map(|from| udp_packet(endpoint(from), endpoint(to), payload)));
        }
    }
    packets
}

/// Returns an IPv4 packet. The kernel sets the checksum of its header, and that of UDP is optional.
fn udp_packet(from: SocketAddrV4, to: SocketAddrV4, payload: &[u8]) -> Vec<u8> {
    let length = (HEADERS + payload.len()) as u16;
    let ip = [0x4500, length, 0, 0, 0x4011, 0]
        .map(u16::to_be_bytes)
        .concat();
    let udp = [from.port(), to.port(), length - 20, 0]
        .map(u16::to_be_bytes)
        .concat();
    [
        &ip[..],
        &from.ip().octets(),
        &to.ip().octets(),
        &udp,
        payload,
    ]
    .concat()
}

/// Sends `count` of the packets in rotation, slowly enough that no queue drops them.
fn send(netns: &Path, packets: &[Vec<u8>], count: usize) -> Result<()> {
    let socket = open(netns, AddressFamily::Inet, SockType::Raw, SockProtocol::Raw)?;
    for (index, packet) in packets.iter().cycle().take(count).enumerate() {
        socket.send_to(
            packet,
            (Ipv4Addr::from(<[u8; 4]>::try_from(&packet[16..20])?), 0),
        )?;
        if index % 20 == 0 {
            std::thread::sleep(Duration::from_millis(2));
        }
    }
    Ok(())
}

/// Opens a socket for whole packets. The methods of [`UdpSocket`] work for it.
fn open(
    netns: &Path,
    family: AddressFamily,
    kind: SockType,
    protocol: SockProtocol,
) -> Result<UdpSocket> {
    netns::within(netns, move || {
        Ok(socket(family, kind, SockFlag::SOCK_CLOEXEC, protocol)?.into())
    })
}
