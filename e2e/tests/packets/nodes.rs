//! Two nodes with three pods and their Services.

use std::collections::BTreeMap;
use std::io::{self, Read, Write};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use hostnet::links::Netlink;
use hostnet::{Ipv4Net, netns};
use nix::sched::CloneFlags;
use pod_network::local_network::{self, LocalNetwork, LocalNetworkConfig};
use pod_network::{ExistingPod, PodNetwork};
use pod_network_core::NetworkConfig;
use pod_network_core::peers::PodRoute;
use pod_network_core::probes::{NetworkHealth, Peer, probe_address};
use preconditions::harness::Failed;
use proxy::{ClusterCidrs, Proxier};
use proxy_core::services::{Backend, BackendPool, Frontend, Protocol, ServiceRules};
use tempfile::TempDir;

/// Address of the DNS server on each node.
pub const DNS: Ipv4Addr = Ipv4Addr::new(10, 96, 0, 10);
/// Cluster IP of the first pod in an additional ServiceCIDR, which begins right after the primary one.
pub const ADDITIONAL_IP: Ipv4Addr = Ipv4Addr::new(10, 97, 0, 7);
const SERVICE_CIDR: Ipv4Net = Ipv4Net::new_assert(Ipv4Addr::new(10, 96, 0, 0), 16);
/// Network namespace of this program's threads.
const HOST: &str = "/proc/thread-self/ns/net";

/// Pod with a server on port 8080, and a Service of its own.
pub struct TestPod {
    /// Response of the server.
    pub name: String,
    /// Network namespace.
    pub netns: PathBuf,
    /// Pod IP.
    pub ip: Ipv4Addr,
    /// Cluster IP of the Service.
    pub service: Ipv4Addr,
    /// Node port of the Service.
    pub node_port: u16,
}

/// Nodes and pods. They are removed when this is dropped.
pub struct TestNodes {
    runtime: tokio::runtime::Runtime,
    network: LocalNetwork,
    pod_networks: Vec<PodNetwork>,
    pods: Vec<TestPod>,
    /// Port of the API server on the host.
    api_port: u16,
    _dir: TempDir,
}

pub fn pod_cidr(node: usize) -> Ipv4Net {
    Ipv4Net::new_assert(Ipv4Addr::new(10, 244, node as u8, 0), 24)
}

/// Returns the address of a pod that has exactly one, of IPv4.
pub fn only_ipv4(ips: &[IpAddr]) -> Result<Ipv4Addr, Failed> {
    match ips {
        [IpAddr::V4(ip)] => Ok(*ip),
        _ => Err(format!("expected one IPv4 address, but got {ips:?}").into()),
    }
}

/// Returns the sandbox id of a pod.
fn sandbox(number: usize) -> String {
    format!("{number:012x}")
}

fn cidrs() -> ClusterCidrs {
    ClusterCidrs {
        pods: Ipv4Net::new_assert(Ipv4Addr::new(10, 244, 0, 0), 16).into(),
        services: SERVICE_CIDR.into(),
        dns: DNS.into(),
    }
}

// === impl TestNodes ===

impl TestNodes {
    /// Creates everything except exceptions in other firewalls.
    pub fn create() -> Result<TestNodes, Failed> {
        let dir = tempfile::tempdir()?;
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()?;
        let config = LocalNetworkConfig {
            cluster: format!("packets-{}", std::process::id()),
            nodes: vec!["node-1".to_owned(), "node-2".to_owned()],
            service_cidr: SERVICE_CIDR.into(),
            state_dir: dir.path().to_owned(),
        };
        let network = runtime.block_on(local_network::up(&config))?;
        // The servers of earlier tests still run, so the port must be a free one.
        let api_port = serve(None, network.bridge_ip, 0, "host")?;
        let pod_networks = Vec::new();
        let pods = Vec::new();
        let mut nodes = TestNodes {
            runtime,
            network,
            pod_networks,
            pods,
            api_port,
            _dir: dir,
        };
        for node in 0..2 {
            nodes.start_node(node)?;
        }
        for (number, node) in [0, 0, 1].into_iter().enumerate() {
            let pod = nodes.start_pod(number, node)?;
            nodes.pods.push(pod);
        }
        for node in 0..2 {
            nodes.apply_services(node)?;
            serve(
                Some(nodes.netns(node)),
                DNS,
                proxy::dns::DNS_LISTEN_PORT,
                "dns",
            )?;
        }
        Ok(nodes)
    }

    fn start_node(&mut self, node: usize) -> Result<(), Failed> {
        let other = 1 - node;
        let route = PodRoute {
            cidr: pod_cidr(other).into(),
            via: self.address(other).into(),
        };
        let pod_network = self.runtime.block_on(async {
            let pod_network = PodNetwork::open(Some(self.netns(node)), Vec::new()).await?;
            pod_network.set_pod_cidrs(&[pod_cidr(node).into()]).await?;
            pod_network.set_routes(&[route]).await?;
            Ok::<_, pod_network::NetworkError>(pod_network)
        })?;
        self.pod_networks.push(pod_network);
        Ok(())
    }

    fn start_pod(&self, number: usize, node: usize) -> Result<TestPod, Failed> {
        let pin = self.netns(node).with_file_name(format!("pod-{number}"));
        let handle = self.runtime.handle();
        let inside = netns::create(&[(CloneFlags::CLONE_NEWNET, &pin)], || {
            Netlink::in_current_namespace(handle)
        })?;
        let sandbox = sandbox(number);
        let pod_network = &self.pod_networks[node];
        let ips = self.runtime.block_on(async {
            let ips = pod_network
                .allocate_ips(&sandbox, &Default::default())
                .await?;
            pod_network
                .add_pod(&sandbox, &format!("pod-{number}"), &pin, &inside, &ips)
                .await?;
            Ok::<_, pod_network::NetworkError>(ips)
        })?;
        let ip = only_ipv4(&ips)?;
        let name = format!("pod-{number}");
        serve(Some(&pin), Ipv4Addr::UNSPECIFIED, 8080, &name)?;
        let service = Ipv4Addr::new(10, 96, 1, number as u8);
        Ok(TestPod {
            name,
            netns: pin,
            ip,
            service,
            node_port: 30080 + number as u16,
        })
    }

    fn apply_services(&self, node: usize) -> Result<(), Failed> {
        let mut rules: ServiceRules = BTreeMap::new();
        for pod in &self.pods {
            let pool = |masquerade| BackendPool {
                backends: vec![Backend {
                    address: pod.ip.into(),
                    port: 8080,
                    is_local: pod_cidr(node).contains(&pod.ip),
                }],
                masquerade,
                exclusive: true,
                ..BackendPool::default()
            };
            let frontend = |address: Ipv4Addr, port| Frontend {
                address: address.into(),
                protocol: Protocol::Tcp,
                port,
            };
            rules.insert(frontend(pod.service, 80), pool(false));
            rules
                .entry(frontend(ADDITIONAL_IP, 80))
                .or_insert_with(|| pool(false));
            rules.insert(frontend(Ipv4Addr::UNSPECIFIED, pod.node_port), pool(true));
        }
        let space = self.netns(node);
        let address = self.address(node);
        self.runtime.block_on(async {
            proxy::create_service_device(space, cidrs().services, DNS.into(), Some(address.into()))
                .await
                .map_err(|error| format!("{error:?}"))?;
            let mut proxier = Proxier::open(Some(space), cidrs())?;
            proxier
                .apply(vec![("default/pods".to_owned(), rules)])
                .await?;
            Ok(())
        })
    }

    /// Returns the runtime of all asynchronous functions.
    pub fn runtime(&self) -> &tokio::runtime::Runtime {
        &self.runtime
    }

    /// Returns two pods of the first node and one of the second.
    pub fn pods(&self) -> [&TestPod; 3] {
        [&self.pods[0], &self.pods[1], &self.pods[2]]
    }

    /// Returns the network namespace of a node.
    pub fn netns(&self, node: usize) -> &Path {
        &self.network.nodes[node].netns
    }

    /// Returns the network namespace with the bridge of the nodes.
    pub fn host_netns(&self) -> &Path {
        Path::new(HOST)
    }

    /// Returns the IP address of a node.
    pub fn address(&self, node: usize) -> Ipv4Addr {
        self.network.nodes[node].ip
    }

    /// Returns the address and port at which nodes reach the API server on the host.
    pub fn api_server(&self) -> (Ipv4Addr, u16) {
        (self.network.bridge_ip, self.api_port)
    }

    /// Adds the exceptions in other firewalls. The nodes forward no foreign packets from `closed_links`.
    pub fn open_firewalls(&self, closed_links: &[&str]) {
        let closed_links = closed_links
            .iter()
            .map(|link| (hostnet::IpFamily::V4, link.to_string()))
            .collect();
        self.runtime.block_on(async {
            for (node, pod_network) in self.pod_networks.iter().enumerate() {
                let config = NetworkConfig {
                    node_ips: vec![self.address(node).into()],
                    cluster_cidrs: vec![cidrs().pods],
                    service_cidrs: vec![
                        cidrs().services,
                        Ipv4Net::new_assert(ADDITIONAL_IP, 24).trunc().into(),
                    ],
                    cluster_dns: vec![DNS.into()],
                    ..NetworkConfig::default()
                };
                let route = PodRoute {
                    cidr: pod_cidr(1 - node).into(),
                    via: self.address(1 - node).into(),
                };
                pod_network
                    .set_firewall(&config, &[route], &closed_links)
                    .await
                    .unwrap();
            }
            local_network::firewall_exceptions(&self.network, self.api_port)
                .restore()
                .await;
        });
    }

    /// Waits until the second node answers the probes of the first.
    pub fn check_probes(&self) -> Result<(), Failed> {
        self.runtime
            .block_on(check_probes(&self.pod_networks[0], &self.pod_networks[1]))
    }

    /// Restores the exceptions, like the agents and `orlop up` after a change.
    pub fn restore(&self) {
        self.runtime.block_on(async {
            for pod_network in &self.pod_networks {
                pod_network.restore().await.unwrap();
            }
            local_network::firewall_exceptions(&self.network, self.api_port)
                .restore()
                .await;
        });
    }

    /// Removes the exceptions.
    pub fn close_firewalls(&self) -> Result<(), Failed> {
        self.runtime.block_on(async {
            for pod_network in &self.pod_networks {
                pod_network
                    .set_firewall(&NetworkConfig::default(), &[], &Default::default())
                    .await
                    .unwrap();
            }
        });
        Ok(local_network::firewall_exceptions(&self.network, self.api_port).remove()?)
    }

    /// Sets the access of the first pod, whose UID is its name.
    pub fn set_access(&self, access: cri::fence::PodAccess) -> Result<(), Failed> {
        let fence = self.pod_networks[0].fence();
        fence.check()?;
        Ok(fence.set(&BTreeMap::from([(self.pods[0].name.clone(), access)]))?)
    }

    /// Restarts the agent of the first node.
    pub fn restart_agent(&mut self) -> Result<(), Failed> {
        let existing = self.pods[..2]
            .iter()
            .enumerate()
            .map(|(number, pod)| ExistingPod {
                sandbox: sandbox(number),
                uid: pod.name.clone(),
                ips: vec![pod.ip.into()],
            });
        self.pod_networks[0] = self
            .runtime
            .block_on(PodNetwork::open(Some(self.netns(0)), existing.collect()))?;
        Ok(self
            .runtime
            .block_on(self.pod_networks[0].set_pod_cidrs(&[pod_cidr(0).into()]))?)
    }

    /// Gives a pod another address, without the node's consent.
    pub fn add_address(&self, pod: &TestPod, ip: Ipv4Addr) -> Result<(), Failed> {
        self.runtime.block_on(async {
            let links = Netlink::open(Some(&pod.netns))?;
            let eth0 = links.index_of("eth0").await?.unwrap_or(0);
            Ok(links.add_address(eth0, ip, 32).await?)
        })
    }
}

impl Drop for TestNodes {
    fn drop(&mut self) {
        for pod in &self.pods {
            netns::remove_pin(&pod.netns).unwrap();
        }
        self.runtime
            .block_on(local_network::down(&self.network))
            .unwrap();
    }
}

/// Starts a TCP server that responds to each connection with `response`, and returns its port. It runs until this
/// program exits.
pub fn serve(
    space: Option<&Path>,
    address: Ipv4Addr,
    port: u16,
    response: &str,
) -> Result<u16, Failed> {
    let listener = netns::run_in(space, || TcpListener::bind((address, port)))??;
    let port = listener.local_addr()?.port();
    let response = response.to_owned();
    std::thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            // If the client has disconnected, its own test fails.
            let _ = (&stream).write_all(response.as_bytes());
        }
    });
    Ok(port)
}

/// Runs shell commands in a network namespace, and returns their output.
pub fn shell(space: &Path, commands: &str) -> Result<String, Failed> {
    let output = netns::run_in(Some(space), || {
        Command::new("sh").args(["-ec", commands]).output()
    })??;
    if output.status.success() {
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    } else {
        Err(format!("{commands}: {}", String::from_utf8_lossy(&output.stderr)).into())
    }
}

/// Waits until `second`, which has the pod CIDR 10.244.1.0/24, answers the probes of `first`.
pub async fn check_probes(first: &PodNetwork, second: &PodNetwork) -> Result<(), Failed> {
    second.answer_probes().await?;
    let peer = Peer {
        address: probe_address(pod_cidr(1).into()),
        is_ready: true,
    };
    let peers = tokio::sync::watch::Sender::new([("second".to_owned(), peer)].into());
    let mut report = first.start_probes(peers.subscribe()).await?;
    let health = report
        .wait_for(|report| report.health != NetworkHealth::Pending)
        .await?
        .health
        .clone();
    assert_eq!(health, NetworkHealth::Healthy);
    Ok(())
}

/// Checks that `nft` can load what it lists in a network namespace, as it does when a host boots.
pub fn check_saved_ruleset(space: &Path) -> Result<(), Failed> {
    shell(
        space,
        r#"rules=$(nft list ruleset); echo "$rules" | unshare --net nft --file -"#,
    )
    .map(drop)
}

/// Connects from a network namespace and returns the response.
pub fn fetch(space: &Path, address: Ipv4Addr, port: u16, timeout: Duration) -> io::Result<String> {
    netns::run_in(Some(space), || {
        let mut stream = TcpStream::connect_timeout(&SocketAddr::from((address, port)), timeout)?;
        stream.set_read_timeout(Some(timeout))?;
        let mut response = String::new();
        stream.read_to_string(&mut response)?;
        Ok(response)
    })?
}

/// Sends a datagram from the address `source` of one pod to another. Returns whether it arrives in time.
pub fn exchange(
    from: &TestPod,
    source: Ipv4Addr,
    to: &TestPod,
    timeout: Duration,
) -> io::Result<bool> {
    let receiver = netns::run_in(Some(&to.netns), || UdpSocket::bind((to.ip, 9999)))??;
    let sender = netns::run_in(Some(&from.netns), || UdpSocket::bind((source, 0)))??;
    sender.send_to(b"datagram", (to.ip, 9999))?;
    receiver.set_read_timeout(Some(timeout))?;
    Ok(receiver.recv_from(&mut [0; 16]).is_ok())
}
