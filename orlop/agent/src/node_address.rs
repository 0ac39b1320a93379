//! Applies the flags and the current address of the host to the configuration of a node that has joined a cluster.

use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::time::Duration;

use anyhow::{Result, bail};
use config::host_address::{AddressHistory, AddressPolicy, AddressSelector};
use tracing::warn;

use crate::agent_config::{AgentConfig, NodeKind, OwnServer};
use crate::node_args::NodeArgs;
use crate::stop::StopMode;

/// Interval between checks of a host that has no address yet.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Updates the configuration at `path`. Waits until the host has an address. `join` is the value of `--join`.
///
/// Returns the configuration, and a future that ends when the address has changed again.
pub async fn update(
    path: &Path,
    flags: &NodeArgs,
    join: Option<&str>,
    own_server: Option<OwnServer>,
) -> Result<(AgentConfig, impl Future<Output = StopMode> + Send + use<>)> {
    let mut file = AgentConfig::read(path)?;
    let stored = serde_json::to_value(&file)?;
    let NodeKind::Embedded {
        name,
        address: previous,
        ..
    } = file.role.clone()
    else {
        bail!("not a node with containers")
    };
    if let Some(requested) = flags
        .node_name
        .as_ref()
        .filter(|requested| **requested != name)
    {
        warn!(
            "--node-name {requested} ignored: this host is node {name:?}. To rename it, drain and delete the Node, run `orlop reset` and join again"
        );
    }
    set_own_server(&mut file, own_server);
    if let Some(join) = join {
        file.addresses.join = Some(join.to_owned());
    }
    let history = file
        .addresses
        .history
        .clone()
        .unwrap_or_else(|| AddressHistory::of(previous));
    let mut selector = AddressSelector {
        policy: policy(&file, flags, previous)?,
        history,
    };
    // The node of a server that never had a network still runs pods.
    let fallback = (previous.is_loopback() && flags.node_ip.is_none()).then_some(previous);
    let address = wait_for_address(&mut selector, fallback).await;
    if address != previous && !previous.is_loopback() {
        warn!("the address of node {name} has changed from {previous} to {address}");
    }
    set_address(&mut file, address);
    file.addresses.history = Some(selector.history.clone());
    if serde_json::to_value(&file)? != stored {
        file.write(path)?;
    }
    selector.policy.previous = Some(address);
    Ok((file, async move {
        selector.changed(address).await;
        StopMode::Restart
    }))
}

fn policy(file: &AgentConfig, flags: &NodeArgs, previous: IpAddr) -> Result<AddressPolicy> {
    let servers = file
        .servers
        .iter()
        .filter_map(|server| server.parse::<SocketAddr>().ok());
    let own_server = file
        .addresses
        .own_server
        .map(|server| server.advertised.ip());
    Ok(AddressPolicy {
        configured: flags.node_ip,
        allows_external: false,
        preferred: own_server.filter(|ip| !ip.is_loopback()),
        peers: servers.map(|server| server.ip()).collect(),
        previous: Some(previous),
        excluded: file.networks.all_cidrs()?,
    })
}

async fn wait_for_address(selector: &mut AddressSelector, fallback: Option<IpAddr>) -> IpAddr {
    let mut is_reported = false;
    loop {
        if let Some(address) = selector.select().or(fallback) {
            return address;
        }
        if !std::mem::replace(&mut is_reported, true) {
            match selector.policy.configured {
                Some(address) => warn!(
                    "waiting until this host has the address {address} of --node-ip; if its address has changed, correct or remove the flag"
                ),
                None => warn!(
                    "waiting until this host has an address with a route to the servers; if it has one, set it with --node-ip"
                ),
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Replaces the server that runs this agent, also in the list of servers.
fn set_own_server(file: &mut AgentConfig, server: Option<OwnServer>) {
    let previous = std::mem::replace(&mut file.addresses.own_server, server);
    let Some(server) = server else { return };
    file.servers
        .retain(|known| previous.is_none_or(|previous| *known != previous.advertised.to_string()));
    file.servers.push(server.advertised.to_string());
    file.servers.sort_unstable();
    file.servers.dedup();
}

/// Sets the address of the node. A server at its previous address runs on this host, and so has the new one too.
fn set_address(file: &mut AgentConfig, new: IpAddr) {
    let NodeKind::Embedded { address, .. } = &mut file.role else {
        return;
    };
    let previous = std::mem::replace(address, new);
    if config::host_address::has_address(previous) {
        return;
    }
    for server in &mut file.servers {
        if let Some(on_this_host) = server
            .parse::<SocketAddr>()
            .ok()
            .filter(|server| server.ip() == previous)
        {
            *server = SocketAddr::new(new, on_this_host.port()).to_string();
        }
    }
}

#[cfg(test)]
mod tests {
    use config::cluster_network::ClusterNetwork;
    use serde_json::json;

    use super::*;

    /// Returns the file of a node at 192.0.2.1.
    fn node() -> AgentConfig {
        let role = json!({"name": "n", "address": "192.0.2.1", "cgroup_root": "", "state_dir": "", "images": ""});
        serde_json::from_value(json!({
            "servers": ["192.0.2.1:6443", "192.0.2.2:6443"], "ca_file": "", "certificate": "", "key": "",
            "networks": ClusterNetwork::default(), "role": {"Embedded": role},
        }))
        .unwrap()
    }

    #[test]
    fn server_on_the_same_host_moves_with_the_node() {
        let mut file = node();
        file.addresses.join = Some("cluster.example:6443".to_owned());
        set_address(&mut file, [192, 0, 2, 9].into());
        assert_eq!(
            file.urls(),
            [
                "https://192.0.2.9:6443",
                "https://192.0.2.2:6443",
                "https://cluster.example:6443"
            ]
        );
    }

    #[test]
    fn own_server_is_reached_once_and_through_loopback() {
        let mut file = node();
        for advertised in ["192.0.2.1:6443", "192.0.2.9:7443"] {
            let server = OwnServer {
                local: "127.0.0.1:7443".parse().unwrap(),
                advertised: advertised.parse().unwrap(),
                listens_on_all_addresses: true,
            };
            set_own_server(&mut file, Some(server));
            assert_eq!(
                file.server_addresses(),
                ["127.0.0.1:7443", "192.0.2.2:6443"]
            );
        }
        assert_eq!(file.servers, ["192.0.2.2:6443", "192.0.2.9:7443"]);
    }

    #[test]
    fn node_lists_its_overlay_address_first_and_its_public_one_as_external() {
        use clap::{Args as _, FromArgMatches as _};

        let check = |line: &[&str], host: [u8; 4], expected: &str| {
            let matches =
                NodeArgs::augment_args(clap::Command::new("agent")).get_matches_from(line);
            let flags = NodeArgs::from_arg_matches(&matches).unwrap();
            let mut file = node();
            set_address(&mut file, host.into());
            let overlay = Some(vec![[10, 243, 0, 1].into()]);
            let tunnels = tokio::sync::watch::channel(Vec::new()).1;
            let config = crate::kubelet_config(&file, &flags, overlay, tunnels).unwrap();
            let first = config.addresses;
            let further = config.further_addresses;
            let external = config.external_addresses;
            assert_eq!(format!("{first:?} {further:?} {external:?}"), expected);
        };
        check(
            &["agent"],
            [192, 168, 1, 2],
            "[10.243.0.1] [192.168.1.2] []",
        );
        check(
            &["agent"],
            [203, 0, 113, 2],
            "[10.243.0.1] [203.0.113.2] [203.0.113.2]",
        );
        let line = ["agent", "--node-external-ip", "203.0.113.5,2001:db8::5"];
        check(
            &line,
            [203, 0, 113, 2],
            "[10.243.0.1] [203.0.113.2] [203.0.113.5, 2001:db8::5]",
        );
    }
}
