//! Two nodes in different networks, with a router between them that knows no pod IPs.

use std::io::{Read, Write};
use std::net::{Ipv4Addr, TcpListener, TcpStream, UdpSocket};
use std::path::{Path, PathBuf};
use std::time::Duration;

use hostnet::{Ipv4Net, netns};
use network::{PodNetlink, PodNetwork};
use network_core::routes::PodRoute;
use nix::sched::CloneFlags;
use preconditions::harness::Failed;
use tempfile::TempDir;

use crate::Test;
use crate::nodes::{check_probes, check_saved_ruleset, fetch, only_ipv4, serve, shell};

pub const TESTS: &[Test] = &[
    ("pods_reach_other_networks_through_vxlan", transfer),
    ("only_nodes_can_send_through_vxlan", forged_datagrams),
    ("vxlan_exists_only_while_it_is_needed", lifecycle),
];

const TIMEOUT: Duration = Duration::from_secs(30);

/// Node N has the address 10.N.0.2 and the pod CIDR 10.244.N.0/24. Its link to the router has an MTU of 1400.
struct RoutedNodes {
    networks: Vec<PodNetwork>,
    runtime: tokio::runtime::Runtime,
    dir: TempDir,
}

fn address(node: u8) -> Ipv4Addr {
    Ipv4Addr::new(10, node, 0, 2)
}

fn route_to(node: u8) -> PodRoute {
    PodRoute {
        cidr: Ipv4Net::new_assert(Ipv4Addr::new(10, 244, node, 0), 24).into(),
        via: address(node).into(),
    }
}

impl RoutedNodes {
    /// Creates the nodes 0 and 1, without routes to each other's pods.
    fn create() -> Result<RoutedNodes, Failed> {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
        let mut nodes = RoutedNodes { networks: Vec::new(), runtime, dir: tempfile::tempdir()? };
        let router = nodes.path("router");
        netns::create(&[(CloneFlags::CLONE_NEWNET, &router)], || {
            std::fs::write("/proc/sys/net/ipv4/ip_forward", "1")
        })?;
        for node in 0..2 {
            let path = nodes.node(node);
            netns::create(&[(CloneFlags::CLONE_NEWNET, &path)], || Ok(()))?;
            let connect_router = format!(
                "ip link add to{node} mtu 1400 up type veth peer name eth0 mtu 1400 netns {}
                 ip address add 10.{node}.0.1/24 dev to{node}",
                path.display()
            );
            shell(&router, &connect_router)?;
            let connect_node = format!(
                "ip link set lo up; ip link set eth0 up; ip address add 10.{node}.0.2/24 dev eth0
                 ip route add default via 10.{node}.0.1"
            );
            shell(&path, &connect_node)?;
            let network = nodes.runtime.block_on(PodNetwork::open(Some(&path), Vec::new()))?;
            nodes.runtime.block_on(network.set_pod_cidrs(&[route_to(node).cidr]))?;
            nodes.networks.push(network);
        }
        Ok(nodes)
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn node(&self, node: u8) -> PathBuf {
        self.path(&format!("node-{node}"))
    }

    fn set_routes(&self, node: u8, routes: &[PodRoute]) -> Result<(), Failed> {
        Ok(self
            .runtime
            .block_on(self.networks[usize::from(node)].set_routes(&[address(node).into()], routes))?)
    }

    fn connect(&self) -> Result<(), Failed> {
        (0..2).try_for_each(|node| self.set_routes(node, &[route_to(1 - node)]))
    }

    /// Returns network namespace and address of a new pod.
    fn start_pod(&self, node: u8, number: u8) -> Result<(PathBuf, Ipv4Addr), Failed> {
        let sandbox = format!("{number:012x}");
        let pin = self.path(&sandbox);
        let inside =
            netns::create(&[(CloneFlags::CLONE_NEWNET, &pin)], || PodNetlink::open(self.runtime.handle()))?;
        let network = &self.networks[usize::from(node)];
        let ips = self.runtime.block_on(network.allocate_ips(&sandbox, &Default::default()))?;
        self.runtime.block_on(network.add_pod(&sandbox, &pin, &inside, &ips))?;
        Ok((pin, only_ipv4(&ips)?))
    }
}

impl Drop for RoutedNodes {
    fn drop(&mut self) {
        for pin in std::fs::read_dir(self.dir.path()).unwrap() {
            netns::remove_pin(&pin.unwrap().path()).unwrap();
        }
    }
}

/// Sends more than fits into a packet. Returns the source address that the receiver sees.
fn send_stream(from: &Path, (to, ip): &(PathBuf, Ipv4Addr)) -> Result<Ipv4Addr, Failed> {
    const DATA: [u8; 8000] = [7; 8000];
    let listener = netns::run_in(Some(to), || TcpListener::bind((*ip, 0)))??;
    let server = listener.local_addr()?;
    let mut client = netns::run_in(Some(from), || TcpStream::connect_timeout(&server, TIMEOUT))??;
    client.write_all(&DATA)?;
    let (mut stream, source) = listener.accept()?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.read_exact(&mut [0; DATA.len()])?;
    Ok(source.ip().to_string().parse()?)
}

fn transfer() -> Result<(), Failed> {
    let nodes = RoutedNodes::create()?;
    let early = [nodes.start_pod(0, 0)?, nodes.start_pod(1, 1)?];
    nodes.connect()?;
    let late = [nodes.start_pod(0, 2)?, nodes.start_pod(1, 3)?];
    assert!(shell(&late[0].0, "ip link show eth0")?.contains("mtu 1350"));
    for (from, to) in
        [(&late[0], &late[1]), (&early[0], &early[1]), (&early[1], &late[0]), (&early[0], &late[0])]
    {
        assert_eq!(send_stream(&from.0, to)?, from.1);
    }
    check_saved_ruleset(&nodes.node(0))?;
    nodes.runtime.block_on(check_probes(&nodes.networks[0], &nodes.networks[1]))?;
    let node_ip = Ipv4Addr::new(10, 244, 0, 1);
    assert_eq!(send_stream(&nodes.node(0), &late[1])?, node_ip);
    // Connections of a node to Services have its own address as their source.
    shell(&nodes.node(0), "ip route add 10.244.1.3 via 10.1.0.2 dev orlop-vxlan onlink src 10.0.0.2")?;
    assert_eq!(send_stream(&nodes.node(0), &late[1])?, node_ip);
    Ok(())
}

/// Returns a VXLAN datagram for node 1, with a UDP datagram to port 9000 of a pod.
fn vxlan_datagram(pod: Ipv4Addr) -> Vec<u8> {
    let mut ip = [&[0x45, 0, 0, 29, 0, 0, 0, 0, 64, 17, 0, 0, 10, 244, 0, 99][..], &pod.octets()].concat();
    let sum: u32 = ip.chunks(2).map(|word| u32::from(u16::from_be_bytes([word[0], word[1]]))).sum();
    ip[10..12].copy_from_slice(&(!((sum & 0xffff) + (sum >> 16)) as u16).to_be_bytes());
    let vxlan = [8, 0, 0, 0, 0, 0, 79, 0];
    let ethernet = [0x0a, 0x58, 10, 1, 0, 2, 0x0a, 0x58, 10, 0, 0, 2, 8, 0];
    [&vxlan[..], &ethernet, &ip, &[0x23, 0x28, 0x23, 0x28, 0, 9, 0, 0, 1]].concat()
}

fn forged_datagrams() -> Result<(), Failed> {
    let nodes = RoutedNodes::create()?;
    nodes.connect()?;
    let ((remote_pod, _), (pod, ip), (local_pod, _)) =
        (nodes.start_pod(0, 0)?, nodes.start_pod(1, 1)?, nodes.start_pod(1, 2)?);
    let masquerade =
        "table ip nat { chain out { type nat hook postrouting priority 100; oifname eth0 masquerade; }; }";
    shell(&nodes.node(0), &format!("nft '{masquerade}'"))?;
    let receiver = netns::run_in(Some(&pod), || UdpSocket::bind((ip, 9000)))??;
    for (sender, is_node) in
        [(nodes.node(0), true), (nodes.path("router"), false), (remote_pod, false), (local_pod, false)]
    {
        let socket = netns::run_in(Some(&sender), || UdpSocket::bind("0.0.0.0:0"))??;
        socket.send_to(&vxlan_datagram(ip), (address(1), 8472))?;
        receiver.set_read_timeout(Some(if is_node { TIMEOUT } else { Duration::from_millis(200) }))?;
        assert_eq!(receiver.recv(&mut [0]).is_ok(), is_node, "{}", sender.display());
    }
    Ok(())
}

fn lifecycle() -> Result<(), Failed> {
    let mut nodes = RoutedNodes::create()?;
    let node = nodes.node(0);
    let state = || shell(&node, "ip link; ip route; ip neighbour; bridge fdb; nft list tables");
    let neighbour = PodRoute { via: Ipv4Addr::new(10, 0, 0, 3).into(), ..route_to(3) };
    nodes.set_routes(0, &[neighbour])?;
    assert!(!state()?.contains("orlop-vxlan"));

    nodes.set_routes(0, &[neighbour, route_to(1), route_to(2)])?;
    assert!(state()?.contains("10.244.3.0/24 via 10.0.0.3 dev eth0") && state()?.contains("dst 10.2.0.2"));
    nodes.connect()?;
    assert!(!state()?.contains("10.2.0.2") && !state()?.contains("10.244.3.0"), "{}", state()?);

    shell(&node, "ip route add 10.244.2.0/24 via 10.0.0.9")?;
    nodes.set_routes(0, &[route_to(1), route_to(2)])?;
    assert!(state()?.contains("10.244.2.0/24 via 10.0.0.9"), "the route of another program was replaced");

    // The tunnel works without an agent, and with the next one.
    let (pod, ip) = nodes.start_pod(1, 0)?;
    serve(Some(&pod), ip, 8080, "pod")?;
    drop(nodes.networks.remove(0));
    assert_eq!(fetch(&node, ip, 8080, TIMEOUT)?, "pod");
    nodes.networks.insert(0, nodes.runtime.block_on(PodNetwork::open(Some(&node), Vec::new()))?);
    nodes.runtime.block_on(nodes.networks[0].set_pod_cidrs(&[route_to(0).cidr]))?;
    nodes.connect()?;
    assert_eq!(fetch(&node, ip, 8080, TIMEOUT)?, "pod");

    nodes.set_routes(0, &[neighbour])?;
    assert!(!state()?.contains("orlop-vxlan"), "{}", state()?);
    Ok(())
}
