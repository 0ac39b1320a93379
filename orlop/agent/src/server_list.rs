//! Updates an agent's list of API servers from the endpoints of `default/kubernetes`, and searches for the servers
//! while none is available.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use admin_types::restored_cluster::OTHER_CLUSTER;
use client::{Client, ClientError, SharedInformer};
use config::server_discovery::{self, SEARCH_INTERVAL};
use http::Method;
use ipnet::IpNet;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use nodeagent::TunnelConfig;
use nodeagent_core::api_servers;
use proxy_core::changes::{BY_SERVICE, service_of};
use tokio::sync::watch;
use tracing::{debug, warn};
use wireguard::control::ServerStatus;

use crate::agent_config::{AgentConfig, NodeKind};
use crate::wireguard_process::WireGuard;

/// Time for a possible server to respond.
const CHECK_TIMEOUT: Duration = Duration::from_secs(3);
/// Time without a server after which the agent logs what the user can do.
const ADVICE_DELAY: Duration = Duration::from_secs(20);

/// Returns one tunnel configuration per server.
pub fn tunnels(file: &AgentConfig) -> Vec<TunnelConfig> {
    let server_name = hostfs::blocking::run(|| file.server_name());
    let tunnel = |server: &String| TunnelConfig {
        address: server.clone(),
        server_name: server_name.clone(),
        ca_file: file.ca_file.clone(),
        certificate: file.certificate.clone(),
        key: file.key.clone(),
    };
    file.server_addresses().iter().map(tunnel).collect()
}

/// Watches the endpoints of `default/kubernetes` until the informer stops. Requests and tunnels use the new list, which
/// is also saved in the agent's configuration file at `path` for the next start.
pub async fn follow(
    path: PathBuf,
    mut file: AgentConfig,
    client: Client,
    slices: SharedInformer<EndpointSlice>,
    tunnels: watch::Sender<Vec<TunnelConfig>>,
    mut wireguard: Option<WireGuard>,
) {
    slices.add_index(BY_SERVICE, service_of);
    let mut changes = slices.subscribe();
    tokio::spawn(check_join(file.clone(), client.clone()));
    let initial = file.servers.clone();
    let mut endpoints = Vec::new();
    loop {
        let searched = tokio::select! {
            change = changes.next() => if change.is_some() { None } else { return },
            Some(()) = async { wireguard.as_mut()?.status.changed().await.ok() } => None,
            found = search(&file, &initial, &client) => Some([found, file.servers.clone()].concat()),
        };
        let found = if let Some(found) = searched {
            found
        } else {
            while changes.try_next().is_some() {}
            // The disk cache may be older than the saved list of servers.
            let Some(listed) = slices.listed_store() else {
                continue;
            };
            let mut current =
                api_servers::addresses(listed.by_index(BY_SERVICE, "default/kubernetes"));
            if let Some(wireguard) = &wireguard {
                let servers = &wireguard.status.borrow().servers;
                // A deleted node keeps its direct addresses: it must see that its pods are deleted.
                if file
                    .networks
                    .overlay_cidrs()
                    .is_ok_and(|cidrs| is_cut_off(&current, servers, &cidrs))
                {
                    continue;
                }

                // The endpoints have only addresses of the primary family.
                let is_left_out = |address: &String| {
                    address.parse::<SocketAddr>().is_ok_and(|address| {
                        address.is_ipv4() != file.networks.cluster_dns.is_ipv4()
                    })
                };
                current.extend(
                    servers
                        .iter()
                        .map(|server| server.announced.clone())
                        .filter(is_left_out),
                );
                current
                    .iter_mut()
                    .for_each(|endpoint| use_reached_address(endpoint, servers));
                let mut seen = BTreeSet::new();
                current.retain(|endpoint| seen.insert(endpoint.clone()));
            }
            // Unchanged endpoints must not replace the result of a search: they may be outdated.
            if std::mem::replace(&mut endpoints, current) == endpoints {
                continue;
            }
            endpoints.clone()
        };
        if found.is_empty() || found == file.servers {
            continue;
        }
        file.servers = found;
        if let Err(error) = client.set_servers(&file.urls()) {
            warn!(%error, "cannot use the API server list");
            continue;
        }
        tunnels.send_replace(self::tunnels(&file));
        if let Some(wireguard) = &wireguard {
            wireguard.servers.send_replace(file.all_server_addresses());
        }
        if let Err(error) = hostfs::blocking::run(|| file.write(&path)) {
            warn!("cannot save the API server list: {error:#}");
        }
    }
}

/// Returns whether there are endpoints in the overlay network, but WireGuard knows no server in it.
fn is_cut_off(endpoints: &[String], servers: &[ServerStatus], overlay_cidrs: &[IpNet]) -> bool {
    let mut addresses = endpoints
        .iter()
        .flat_map(|endpoint| endpoint.parse::<SocketAddr>());
    servers
        .iter()
        .all(|server| server.addresses.overlay.is_none())
        && addresses.any(|address| {
            overlay_cidrs
                .iter()
                .any(|cidr| cidr.contains(&address.ip()))
        })
}

/// Replaces an endpoint by the address at which this host has reached that server. An endpoint is usually an overlay
/// address, but the agent should depend on WireGuard only for a server behind NAT.
fn use_reached_address(endpoint: &mut String, servers: &[ServerStatus]) {
    let with_overlay = servers
        .iter()
        .find(|server| server.addresses.overlay.as_ref() == Some(endpoint));
    let Some(server) =
        with_overlay.or_else(|| servers.iter().find(|server| server.announced == *endpoint))
    else {
        return;
    };
    // `AgentConfig::server_addresses` recognises the agent's own server by its announced address.
    if let Some(address) = if server.is_own {
        Some(&server.announced)
    } else {
        server.reached_at.as_ref()
    } {
        endpoint.clone_from(address);
    }
}

/// Waits until no server is available, and then until further ones are found. `initial` are the servers at the start.
async fn search(file: &AgentConfig, initial: &[String], client: &Client) -> Vec<String> {
    let NodeKind::Embedded {
        address,
        netns: None,
        ..
    } = &file.role
    else {
        return std::future::pending().await;
    };
    // A test restore would find the servers of its original.
    if file.networks.is_test() {
        return std::future::pending().await;
    }

    let ports: BTreeSet<u16> = file
        .servers
        .iter()
        .filter_map(|server| server.rsplit_once(':')?.1.parse().ok())
        .collect();
    loop {
        client.servers_unavailable().await;
        let mut advise_at = file
            .addresses
            .own_server
            .is_none()
            .then(|| Instant::now() + ADVICE_DELAY);
        let mut refused = BTreeSet::new();
        while client.servers_are_unavailable() {
            let answers = server_discovery::search(*address, &ports).await;
            let mut candidates: BTreeSet<String> = answers
                .iter()
                .map(SocketAddr::to_string)
                .chain(initial.to_vec())
                .collect();
            candidates.retain(|candidate| !file.servers.contains(candidate));
            let checks =
                futures::future::join_all(candidates.iter().map(|server| check(file, server)))
                    .await;

            let mut found = Vec::new();
            for (server, outcome) in candidates.into_iter().zip(checks) {
                match outcome {
                    Some(Ok(_)) => found.push(server),
                    Some(Err(error))
                        if error.reason() == Some(OTHER_CLUSTER)
                            && refused.insert(server.clone()) =>
                    {
                        warn!("not using the server at {server}: {error}");
                    }
                    _ => {}
                }
            }
            if !found.is_empty() {
                tracing::info!(target: "orlop::process", servers = ?found, "servers found at other addresses");
                return found;
            }
            if advise_at.take_if(|at| *at <= Instant::now()).is_some() {
                warn!(
                    "no server responds at {}. If their addresses have changed, restart the agent with --join HOST:PORT; it needs no token",
                    file.urls().join(", ")
                );
            }
            tokio::time::sleep(SEARCH_INTERVAL).await;
        }
    }
}

/// Warns if no address of `--join` is a server of this node's cluster, although others are available.
async fn check_join(file: AgentConfig, client: Client) {
    let Some(join) = &file.addresses.join else {
        return;
    };
    let further = file.further_join_addresses();
    if further.len() < join.split(',').count() {
        return;
    }
    let answers =
        futures::future::join_all(further.iter().map(|address| check(&file, address))).await;
    if !answers.iter().flatten().any(Result::is_ok) && matches!(read_ca(&client).await, Some(Ok(_)))
    {
        warn!(
            "--join {join} is not used: no server of this node's cluster responds there. To join another cluster, stop the agent and run `orlop reset` first"
        );
    }
}

/// Sends a request that succeeds only if `address` is the address of a server of this node's
/// cluster, or of one that takes it over. Returns `None` if it cannot be sent, or times out.
async fn check(file: &AgentConfig, address: &str) -> Option<Result<String, ClientError>> {
    let Ok(client) = file.connect_to(address) else {
        // The error is left out, because it could quote the private key.
        debug!(address, "cannot create a client; skipping this address");
        return None;
    };
    read_ca(&client).await
}

async fn read_ca(client: &Client) -> Option<Result<String, ClientError>> {
    let request = Client::new_request(Method::GET, admin_types::CA).ok()?;
    let Ok(result) = tokio::time::timeout(CHECK_TIMEOUT, client.request_text(request)).await else {
        debug!(url = ?client.server_url(), "checking a server timed out; skipping it");
        return None;
    };
    Some(result)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_is_cut_off_if_wireguard_knows_no_server_behind_the_endpoints() {
        let check = |endpoint: &str, overlay: Option<&str>| {
            let mut server = ServerStatus::default();
            server.addresses.overlay = overlay.map(str::to_owned);
            is_cut_off(
                &[endpoint.to_owned()],
                &[server],
                &["10.243.0.0/16".parse().unwrap()],
            )
        };
        assert!(check("10.243.0.1:6443", None));
        assert!(!check("10.243.0.1:6443", Some("10.243.0.1:6443")));
        assert!(!check("203.0.113.2:6443", None));
    }
}
