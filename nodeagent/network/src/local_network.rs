//! Local network of `orlop up`: a bridge on the host, and for each node a network namespace
//! connected to it.
//!
//! The state file is written before anything is created, so that the leftovers of a killed process
//! can be removed.

mod host_settings;

use std::fs::{self, File};
use std::net::Ipv4Addr;
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};

use atomic_file::{Access, Durability};
use futures::future::BoxFuture;
use nix::sched::CloneFlags;
use serde::{Deserialize, Serialize};

use formats::cidr::overlap;
use hostnet::firewall::{AcceptRule, FilterHook, FirewallExceptions, Match, Transport};
use hostnet::links::{Netlink, VethEnd};
use hostnet::{IpNet, Ipv4Net, NetError, netns};

/// Blocks from which the subnet of a bridge is selected, in order of preference. They contain no
/// default pod or service CIDR of Kubernetes distributions. The last two are not private networks,
/// but no host on the Internet has an address there: carrier-grade NAT (RFC 6598) and benchmarks
/// (RFC 2544).
const SUBNET_BLOCKS: [&str; 6] = [
    "10.89.0.0/16",
    "10.64.0.0/11",
    "172.16.0.0/12",
    "192.168.0.0/16",
    "100.64.0.0/10",
    "198.18.0.0/15",
];

/// Prefix length of a bridge's subnet.
const SUBNET_PREFIX: u8 = 24;

/// Shortest prefix of a route that makes its destination unavailable, first and second choice. VPNs
/// split the default route into parts, which are shorter than the first. Some VPNs have routes to
/// all private networks; then a subnet in such a large network is used, because its own route is
/// more specific.
const USED_PREFIXES: [u8; 2] = [pod_network_core::host_networks::MIN_PREFIX, 17];

/// Metric of the unreachable route for the service CIDR. It is high, so that any other route wins.
pub const UNREACHABLE_METRIC: u32 = 4096;

/// Maximum number of nodes.
pub const MAX_NODES: usize = 240;

/// Prefix of the names of bridges.
const BRIDGE_PREFIX: &str = "orlop";

const STATE_FILE: &str = "fabric.json";

/// Runtime state of all local clusters on this host.
const RUN_DIR: &str = "/run/orlop";

/// IP forwarding of the calling thread's network namespace.
const IP_FORWARD: &str = "/proc/sys/net/ipv4/ip_forward";

/// Configuration of a local network.
#[derive(Clone, Debug)]
pub struct LocalNetworkConfig {
    /// Name of the cluster, and of its directory below `/run/orlop`.
    pub cluster: String,
    /// Names of the nodes.
    pub nodes: Vec<String>,
    /// Service CIDR.
    pub service_cidr: IpNet,
    /// Directory of the state file.
    pub state_dir: PathBuf,
}

/// Bridge and node namespaces of a local cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LocalNetwork {
    /// Name of the cluster.
    pub cluster: String,
    /// Name of the bridge.
    pub bridge: String,
    /// IP address of the host on the bridge.
    pub bridge_ip: Ipv4Addr,
    /// Prefix length of the subnet.
    pub prefix: u8,
    /// Nodes of the cluster.
    pub nodes: Vec<NodeNetns>,
    /// Directory of the state file.
    state_dir: PathBuf,
}

/// Network namespace and IP address of a local node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeNetns {
    /// Name of the node.
    pub name: String,
    /// Path of the network namespace.
    pub netns: PathBuf,
    /// IP address on the bridge.
    pub ip: Ipv4Addr,
    /// Name of the host's end of the veth pair.
    link: String,
}

/// Error of creating or removing a local network.
#[derive(Debug, Clone, thiserror::Error)]
pub enum LocalNetworkError {
    /// Too many nodes for one subnet.
    #[error("a local cluster can have at most {MAX_NODES} nodes, but {0} were requested")]
    TooMany(usize),
    /// All candidate subnets are in use.
    #[error("no free network for the nodes: all of {blocks} is in use; stop another cluster", blocks = SUBNET_BLOCKS.join(", "))]
    SubnetsInUse,
    /// A network request failed.
    #[error(transparent)]
    Network(#[from] NetError),
}

/// Creates the bridge and the nodes' network namespaces. On failure, removes everything again.
pub fn up(config: &LocalNetworkConfig) -> BoxFuture<'_, Result<LocalNetwork, LocalNetworkError>> {
    Box::pin(create_network(config))
}

async fn create_network(config: &LocalNetworkConfig) -> Result<LocalNetwork, LocalNetworkError> {
    if config.nodes.len() > MAX_NODES {
        return Err(LocalNetworkError::TooMany(config.nodes.len()));
    }
    cleanup_leftovers(&config.state_dir).await?;
    let host = Netlink::open(None)?;

    // Clusters that start at the same time must not select the same subnet.
    let lock = host_settings::lock().await?;
    let (bridge, subnet) = select_subnet(&host, config.service_cidr).await?;
    let network = plan(config, bridge, subnet)?;
    save(&network)?;
    let bridge = create_bridge(&host, &network).await;
    drop(lock);

    let created = async { create(&host, &network, bridge?, config.service_cidr).await };
    if let Err(error) = created.await {
        if let Err(second) = down(&network).await {
            tracing::warn!(error = %second, "cannot clean up after the failed creation of the local network");
        }
        return Err(error.into());
    }

    Ok(network)
}

/// Removes the local network.
pub fn down(network: &LocalNetwork) -> BoxFuture<'_, Result<(), LocalNetworkError>> {
    Box::pin(remove_network(network))
}

async fn remove_network(network: &LocalNetwork) -> Result<(), LocalNetworkError> {
    let host = Netlink::open(None)?;

    // Attempt every removal, and return the first error.
    let mut outcome = Ok(());

    for node in &network.nodes {
        outcome = outcome.and(host.delete_link(&node.link).await);
        let what = format!("remove the network namespace of node {}", node.name);
        outcome = outcome.and(netns::remove_pin(&node.netns).map_err(NetError::of(what)));
    }

    outcome = outcome.and(host.delete_link(&network.bridge).await);
    let exceptions = FirewallExceptions::new(None, &network.bridge, Vec::new());
    let removed = tokio::task::spawn_blocking(move || exceptions.remove()).await;
    outcome = outcome.and(
        removed
            .map_err(NetError::of("remove accept rules"))
            .flatten(),
    );
    outcome = outcome.and(host_settings::remove_cluster(&host, &network.cluster).await);

    for dir in [
        run_dir(&network.cluster).join("netns"),
        run_dir(&network.cluster),
        PathBuf::from(RUN_DIR),
    ] {
        // Fails if other clusters still use the directory.
        let _ = fs::remove_dir(dir);
    }

    if outcome.is_ok() {
        let path = network.state_dir.join(STATE_FILE);
        if let Err(error) = atomic_file::ignore_not_found(fs::remove_file(&path)) {
            tracing::warn!(?path, %error, "cannot remove the network's state file; leaving it");
        }
    }
    Ok(outcome?)
}

/// Returns the accept rules that other firewalls of the host need for a local network: its traffic
/// is forwarded, and its nodes reach the API server at `api_port`. [`down`] removes them.
pub fn firewall_exceptions(network: &LocalNetwork, api_port: u16) -> FirewallExceptions {
    let bridge = || network.bridge.clone();
    let api_server = vec![
        Match::InputLink(bridge()),
        Match::Destination(Ipv4Net::from(network.bridge_ip).into()),
        Match::Port(Transport::Tcp, api_port),
    ];

    let rules = vec![
        // With the module `br_netfilter`, frames between the nodes pass these chains too.
        AcceptRule {
            hook: FilterHook::Forward,
            matches: vec![Match::InputLink(bridge())],
        },
        AcceptRule {
            hook: FilterHook::Forward,
            matches: vec![Match::OutputLink(bridge())],
        },
        AcceptRule {
            hook: FilterHook::Input,
            matches: api_server,
        },
    ];

    FirewallExceptions::new(None, &network.bridge, rules)
}

/// Connects a node to the local network or disconnects it.
pub fn set_link(node: &NodeNetns, up: bool) -> BoxFuture<'_, Result<(), LocalNetworkError>> {
    Box::pin(async move {
        let host = Netlink::open(None)?;
        let index = host.index_of(&node.link).await?.unwrap_or(0);
        let set = if up {
            host.up(index).await
        } else {
            host.down(index).await
        };
        Ok(set?)
    })
}

/// Removes the local network that an earlier process with the same state directory has left.
pub async fn cleanup_leftovers(state_dir: &Path) -> Result<(), LocalNetworkError> {
    let path = state_dir.join(STATE_FILE);
    let bytes = atomic_file::if_exists(fs::read(&path))
        .map_err(NetError::of(format!("read {}", path.display())))?;
    let Some(bytes) = bytes else { return Ok(()) };
    match serde_json::from_slice::<LocalNetwork>(&bytes) {
        Ok(network) => down(&network).await,
        // The file is written atomically, so an invalid one is not ours.
        Err(error) => {
            tracing::debug!(?path, %error, "the network's state file is invalid; removing it");
            Ok(fs::remove_file(&path)
                .map_err(NetError::of(format!("remove {}", path.display())))?)
        }
    }
}

fn run_dir(cluster: &str) -> PathBuf {
    Path::new(RUN_DIR).join(cluster)
}

/// Selects the first unused bridge name and subnet.
async fn select_subnet(
    host: &Netlink,
    service: IpNet,
) -> Result<(String, Ipv4Net), LocalNetworkError> {
    let links = host.links().await?;
    let mut used: Vec<Ipv4Net> = Vec::new();
    let networks = host
        .addresses()
        .await?
        .into_iter()
        .map(|(_, network)| network);
    for network in networks
        .chain(host.route_destinations().await?)
        .chain([service])
    {
        if let IpNet::V4(network) = network {
            used.push(network);
        }
    }

    let names = (0u32..).map(|number| format!("{BRIDGE_PREFIX}{number}"));
    let free_name = names
        .into_iter()
        .find(|name| !links.iter().any(|link| link.name == *name));
    free_name
        .zip(free_subnet(&used))
        .ok_or(LocalNetworkError::SubnetsInUse)
}

/// Returns the first subnet without common addresses with the `used` networks.
fn free_subnet(used: &[Ipv4Net]) -> Option<Ipv4Net> {
    USED_PREFIXES.into_iter().find_map(|shortest| {
        let used: Vec<Ipv4Net> = used
            .iter()
            .copied()
            .filter(|used| used.prefix_len() >= shortest)
            .collect();
        let blocks = SUBNET_BLOCKS
            .iter()
            .filter_map(|block| block.parse::<Ipv4Net>().ok());
        let mut subnets =
            blocks.flat_map(|block| block.subnets(SUBNET_PREFIX).into_iter().flatten());
        subnets.find(|subnet| !used.iter().any(|used| overlap(*used, *subnet)))
    })
}

fn plan(
    config: &LocalNetworkConfig,
    bridge: String,
    subnet: Ipv4Net,
) -> Result<LocalNetwork, LocalNetworkError> {
    let address = |number: usize| {
        subnet
            .hosts()
            .nth(number - 1)
            .ok_or(LocalNetworkError::TooMany(config.nodes.len()))
    };
    let bridge_number = bridge.trim_start_matches(BRIDGE_PREFIX).to_owned();

    let mut nodes = Vec::new();
    for (index, name) in config.nodes.iter().enumerate() {
        nodes.push(NodeNetns {
            name: name.clone(),
            netns: run_dir(&config.cluster).join("netns").join(name),
            ip: address(11 + index)?,
            link: format!("orl{bridge_number}n{}", index + 1),
        });
    }

    Ok(LocalNetwork {
        cluster: config.cluster.clone(),
        bridge_ip: address(1)?,
        prefix: subnet.prefix_len(),
        bridge,
        nodes,
        state_dir: config.state_dir.clone(),
    })
}

fn save(network: &LocalNetwork) -> Result<(), NetError> {
    let failed = || "save the state of the local network".to_owned();
    fs::create_dir_all(&network.state_dir).map_err(NetError::of(failed()))?;
    let path = network.state_dir.join(STATE_FILE);
    let bytes = serde_json::to_vec(network).map_err(NetError::of(failed()))?;
    atomic_file::write(&path, &bytes, Access::Umask, Durability::Unsynced)
        .map_err(NetError::of(failed()))
}

/// Creates the bridge with its address. Returns its index.
async fn create_bridge(host: &Netlink, network: &LocalNetwork) -> Result<u32, NetError> {
    let [a, b, c, d] = network.bridge_ip.octets();
    let bridge = host
        .add_bridge(&network.bridge, [0x0a, 0x58, a, b, c, d])
        .await?;
    host.add_address(bridge, network.bridge_ip, network.prefix)
        .await?;
    Ok(bridge)
}

async fn create(
    host: &Netlink,
    network: &LocalNetwork,
    bridge: u32,
    service: IpNet,
) -> Result<(), NetError> {
    host_settings::add_cluster(host, &network.cluster, service).await?;
    let dir = run_dir(&network.cluster).join("netns");
    fs::create_dir_all(&dir).map_err(NetError::of(format!("create {}", dir.display())))?;
    let runtime = tokio::runtime::Handle::current();

    for node in &network.nodes {
        netns::remove_pin(&node.netns).map_err(NetError::of(format!(
            "remove the old network namespace of node {}",
            node.name
        )))?;
        let inside = netns::create(&[(CloneFlags::CLONE_NEWNET, &node.netns)], || {
            // Nodes forward packets between their pods and the other nodes.
            fs::write(IP_FORWARD, "1")?;
            Netlink::in_current_namespace(&runtime)
        })
        .map_err(NetError::of(format!(
            "create the network namespace of node {}",
            node.name
        )))?;

        let file = File::open(&node.netns).map_err(NetError::of(format!(
            "open the network namespace of node {}",
            node.name
        )))?;
        let link = VethEnd {
            name: &node.link,
            mac: None,
        };
        host.add_veth(
            link,
            Some(bridge),
            VethEnd {
                name: "eth0",
                mac: None,
            },
            file.as_raw_fd(),
        )
        .await?;

        let eth0 = inside.index_of("eth0").await?.unwrap_or(0);
        inside.up(1).await?;
        inside.add_address(eth0, node.ip, network.prefix).await?;
        inside.up(eth0).await?;
        inside.add_default_route(network.bridge_ip).await?;
        inside
            .add_unreachable_route(service, UNREACHABLE_METRIC)
            .await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check(used: &[&str], expected: &str) {
        let used: Vec<Ipv4Net> = used
            .iter()
            .map(|network| network.parse().unwrap())
            .collect();
        assert_eq!(free_subnet(&used).unwrap().to_string(), expected);
    }

    #[test]
    fn subnet_avoids_addresses_and_routes() {
        check(&[], "10.89.0.0/24");
        check(
            &["10.89.0.0/24", "10.89.1.128/25", "10.89.2.7/32"],
            "10.89.3.0/24",
        );
        check(&["10.89.0.0/16", "10.64.0.0/12"], "10.80.0.0/24");
        check(&["10.0.0.0/8"], "172.16.0.0/24");
    }

    #[test]
    fn subnet_is_found_with_any_vpn() {
        // OpenVPN replaces the default route by two halves.
        check(&["0.0.0.0/1", "128.0.0.0/1"], "10.89.0.0/24");
        let private = ["10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16"];
        check(&private, "100.64.0.0/24");
        let all = [
            &private[..],
            &["100.64.0.0/10", "198.18.0.0/15", "10.89.0.0/24"],
        ]
        .concat();
        check(&all, "10.89.1.0/24");
    }
}
