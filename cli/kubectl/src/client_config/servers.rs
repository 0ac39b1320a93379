//! Connects to any server of an Orlop cluster, and keeps its entry in the kubeconfig up to date (ADR 075).

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use api_admin::MemberInfo;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use client::{Client, Route};
use futures::future::BoxFuture;
use http::{Method, Uri};
use kube::config::Kubeconfig;
use overlay::status::NetworkStatus;
use parking_lot::Mutex;
use serde_json::Value;
use tokio::task::JoinHandle;

use super::cluster_entry::{ClusterEntry, REFRESH_INTERVAL};
use super::known_servers::{Endpoint, KnownServers, endpoints_of, port_of};
use super::{GlobalArgs, ssh_tunnel};
use crate::error::Result;
use crate::ssh_destination::{ANNOTATION, Destination};

/// Time for which only the address in `server` is tried.
const DIRECT_DELAY: Duration = Duration::from_millis(500);
/// Time before each SSH destination is tried.
const SSH_DELAY: Duration = Duration::from_secs(2);
/// The same for the destination of the last connection. A direct connection still wins once the port is open.
const LAST_TUNNEL_DELAY: Duration = Duration::from_millis(100);
/// Timeout for other addresses than that in `server`. Most of them are in networks that this machine is not in.
const DIRECT_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout for a connection through SSH, and for each request of a refresh.
const SSH_TIMEOUT: Duration = Duration::from_secs(15);
/// Maximum time for which a command that is done waits for a refresh.
const EXIT_TIMEOUT: Duration = Duration::from_secs(2);

/// Latest refresh that this process has started in the background.
static REFRESH: Mutex<Option<JoinHandle<()>>> = Mutex::new(None);

/// Servers of the cluster of a session.
pub(super) struct Servers {
    config: kube::Config,
    /// Where changes are saved. `None` if they are not.
    entry: Option<ClusterEntry>,
    known: Mutex<KnownServers>,
    /// When it was last checked whether a refresh is due.
    checked_at: Mutex<Option<Instant>>,
}

/// Waits briefly for the refresh that runs in the background, if one does.
pub(crate) async fn finish_refresh() {
    let running = REFRESH.lock().take();
    if let Some(running) = running {
        // A later command tries again.
        let _ = tokio::time::timeout(EXIT_TIMEOUT, running).await;
    }
}

/// Updates the servers and CAs in the kubeconfig, for a command that has changed them. A failure is only a warning.
pub fn refresh_servers(connection: &GlobalArgs) -> BoxFuture<'_, ()> {
    Box::pin(async move {
        if let Err(error) = Servers::refreshed(connection).await {
            report!("warning: cannot update the servers in the kubeconfig: {error}");
        }
    })
}

/// Records the `HOST:PORT` and the SSH destination with which the user has added the server with the ID `member`.
pub fn remember_server(
    connection: &GlobalArgs,
    member: u64,
    address: &str,
    destination: &Destination,
) -> Result<()> {
    let entry = connection.read()?.and_then(|config| ClusterEntry::selected(connection, &config));
    let Some(entry) = entry else { return Ok(()) };

    let member = member.to_string();
    // A read-only kubeconfig is no error: the server is added, and the cluster knows its destination.
    let _ = entry.update(&|known| {
        known.give(Endpoint::through(&member, destination, port_of(address)));
        known.give(Endpoint::direct(&member, address));
    });
    Ok(())
}

/// Returns a client that does not use the server with the ID `member`. Returns `None` if no other server answers, or if
/// the kubeconfig does not follow the servers.
pub fn connect_without(connection: &GlobalArgs, member: u64) -> BoxFuture<'_, Result<Option<Client>>> {
    Box::pin(async move {
        let Some(servers) = Servers::refreshed(connection).await? else { return Ok(None) };
        let others = servers.known.lock().without(&member.to_string());
        let Some(others) = others else { return Ok(None) };

        let client = Servers::new(servers.config.clone(), None, others).client()?;
        Ok(is_ready(&client).await.then_some(client))
    })
}

/// Returns the entry that the options select and what it knows, unless they override its server or how that is verified.
pub(super) fn followed_entry(
    connection: &GlobalArgs,
    config: Option<&Kubeconfig>,
) -> Option<(ClusterEntry, KnownServers)> {
    let is_overridden = connection.server.is_some()
        || connection.certificate_authority.is_some()
        || connection.tls_server_name.is_some()
        || connection.insecure_skip_tls_verify == Some(true);
    let config = config.filter(|_| !is_overridden)?;

    let entry = ClusterEntry::selected(connection, config)?;
    let known = entry.read(config)?;
    Some((entry, known))
}

async fn is_ready(client: &Client) -> bool {
    get_text(&client.with_request_timeout(SSH_TIMEOUT), "/readyz").await.is_ok()
}

async fn get_text(client: &Client, path: &str) -> Result<String> {
    let request = Client::new_request(Method::GET, path)?;
    Ok(client.request_text(request).await?)
}

/// Asks the cluster for the endpoints of all servers.
async fn read_endpoints(client: &Client) -> Result<Vec<Endpoint>> {
    let mut members: Vec<MemberInfo> = client.get_path(api_admin::MEMBERS).await?;
    members.sort_by_key(|member| member.id);
    let network: NetworkStatus = match client.get_path(overlay::status::PATH).await {
        Err(error) if error.is_not_found() => NetworkStatus::default(),
        network => network?,
    };

    let mut endpoints = Vec::new();
    for member in &members {
        let host = network.hosts.iter().find(|host| host.server.as_ref() == Some(&member.name));
        let path = format!("/api/v1/nodes/{}", host.map_or(&member.name, |host| &host.name));
        let node: Value = match client.get_path(&path).await {
            Err(error) if error.is_not_found() => Value::Null,
            node => node?,
        };
        let annotation = node["metadata"]["annotations"][ANNOTATION].as_str();
        // Error ignored: the server is still reached at its addresses.
        let destination = annotation.and_then(|text| text.parse::<Destination>().ok());
        endpoints.extend(endpoints_of(member, &network, destination.as_ref()));
    }
    Ok(endpoints)
}

async fn url_of(endpoint: Endpoint, is_given: bool) -> io::Result<Uri> {
    let address = if endpoint.ssh.is_empty() {
        endpoint.address
    } else {
        ssh_tunnel::open(&endpoint, is_given).await?.to_string()
    };
    format!("https://{address}").parse().map_err(io::Error::other)
}

// === impl Servers ===

impl Servers {
    pub fn new(config: kube::Config, entry: Option<ClusterEntry>, known: KnownServers) -> Arc<Self> {
        Arc::new(Self { config, entry, known: Mutex::new(known), checked_at: Mutex::new(None) })
    }

    /// Returns the servers of the kubeconfig after a refresh, or `None` if it does not follow them.
    async fn refreshed(connection: &GlobalArgs) -> Result<Option<Arc<Self>>> {
        let kubeconfig = connection.read()?;
        let Some((entry, known)) = followed_entry(connection, kubeconfig.as_ref()) else { return Ok(None) };
        let servers = Self::new(connection.config_from(kubeconfig).await?, Some(entry), known);

        *servers.checked_at.lock() = Some(Instant::now());
        servers.clone().refresh().await?;
        Ok(Some(servers))
    }

    /// Returns a client whose connections go to a server that answers.
    pub fn client(self: Arc<Self>) -> Result<Client> {
        let config = self.config.clone();
        Ok(Client::with_routes(config, Some(Arc::new(move || self.routes())))?)
    }

    fn routes(self: &Arc<Self>) -> Vec<Route> {
        let known = self.known.lock().clone();
        let route = |(index, endpoint): (usize, Endpoint)| {
            let (delay, timeout) = match index {
                0 => (Duration::ZERO, Duration::MAX),
                _ if endpoint.ssh == known.tunnel && !known.tunnel.is_empty() => {
                    (LAST_TUNNEL_DELAY, SSH_TIMEOUT)
                }
                _ if !endpoint.ssh.is_empty() => (SSH_DELAY, SSH_TIMEOUT),
                1 if known.tunnel.is_empty() => (DIRECT_DELAY, DIRECT_TIMEOUT),
                _ => (Duration::ZERO, DIRECT_TIMEOUT),
            };
            let is_given = known.given.iter().any(|given| given.is_same_route(&endpoint));
            let url = Box::pin(url_of(endpoint.clone(), is_given));
            let servers = self.clone();
            Route { delay, timeout, url, on_use: Box::new(move || servers.connected(&endpoint)) }
        };
        known.endpoints().into_iter().enumerate().map(route).collect()
    }

    /// Notes the endpoint of a new connection, and starts a refresh if one is due.
    fn connected(self: Arc<Self>, endpoint: &Endpoint) {
        let Some(entry) = &self.entry else {
            self.known.lock().prefer(endpoint);
            return;
        };
        self.update(&|known| known.prefer(endpoint));

        let mut checked_at = self.checked_at.lock();
        if checked_at.is_some_and(|time| time.elapsed() < REFRESH_INTERVAL) {
            return;
        }
        *checked_at = Some(Instant::now());

        let known = self.known.lock().clone();
        if entry.start_refresh(&known) {
            let refresh = self.clone().refresh();
            *REFRESH.lock() = Some(tokio::spawn(async move {
                // The command does not depend on it, and not every user may list the servers.
                let _ = refresh.await;
            }));
        }
    }

    /// Applies a change to this process and to the kubeconfig.
    fn update(&self, change: &dyn Fn(&mut KnownServers)) {
        let mut known = self.known.lock();
        let before = known.clone();
        change(&mut known);
        let Some(entry) = self.entry.as_ref().filter(|_| *known != before) else { return };
        if known.address != before.address {
            report!("server {} is not available; using {}", before.address, known.address);
        }

        // A kubeconfig that cannot be written is no error: each command then finds a server by itself.
        let _ = entry.update(&|saved| {
            // Meanwhile, the entry may have become that of another cluster.
            if saved.ca == before.ca && saved.address == before.address {
                change(saved);
            }
        });
    }

    /// Learns the CAs and the servers, from a server that the present CAs verify.
    fn refresh(self: Arc<Self>) -> BoxFuture<'static, Result<()>> {
        Box::pin(async move {
            let mut client = self.clone().client()?;
            // A server without a quorum accepts connections, but serves no writes, and its state may be outdated.
            if let Err(error) = get_text(&client.with_request_timeout(SSH_TIMEOUT), "/readyz").await {
                let Some(other) = self.move_to_ready_server().await else { return Err(error) };
                client = other;
            }
            let client = client.with_request_timeout(SSH_TIMEOUT);

            let pem = get_text(&client, api_admin::CA).await?;
            client::parse_ca_certificates(&pem)?;
            let ca = STANDARD.encode(pem);
            self.update(&|known| known.ca.clone_from(&ca));

            let endpoints = read_endpoints(&client).await?;
            self.update(&|known| known.learn(&endpoints));
            Ok(())
        })
    }

    /// Prefers the first address at which a server is ready, and returns a client for it.
    async fn move_to_ready_server(&self) -> Option<Client> {
        let endpoints = self.known.lock().endpoints();
        let mut probes: Vec<BoxFuture<'static, Result<(Endpoint, Client)>>> = Vec::new();
        for endpoint in endpoints {
            if !endpoint.ssh.is_empty() {
                break;
            }
            let mut config = self.config.clone();
            probes.push(Box::pin(async move {
                config.cluster_url = url_of(endpoint.clone(), false).await?;
                let client = Client::from_config(config)?.with_request_timeout(DIRECT_TIMEOUT);
                get_text(&client, "/readyz").await?;
                Ok((endpoint, client))
            }));
        }

        // There is always the address in `server`. Error ignored: the caller returns that of the first server.
        let ((endpoint, client), _) = futures::future::select_ok(probes).await.ok()?;
        self.update(&|known| known.prefer(&endpoint));
        Some(client)
    }
}
