//! Connects to any server of an Orlop cluster, and keeps its entry in the kubeconfig up to date (ADR 075).

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use admin_types::MemberInfo;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use client::{Client, Route};
use futures::future::{BoxFuture, select_ok};
use http::{Method, Uri};
use kube::config::Kubeconfig;
use overlay::status::NetworkStatus;
use parking_lot::Mutex;
use serde_json::Value;
use tokio::task::JoinHandle;

use super::cluster_entry::{ClusterEntry, REFRESH_INTERVAL};
use super::known_servers::{Endpoint, KnownServers, endpoints_of, port_of};
use super::login_renewal::{read_ca_bundle, renew_if_due};
use super::{CliSession, GlobalArgs, ssh_tunnel};
use crate::error::{Error, Result};
use crate::ssh_destination::{ANNOTATION, Destination};

/// Time for which only the address in `server` is tried.
const DIRECT_DELAY: Duration = Duration::from_millis(500);
/// Time before each SSH destination is tried.
const SSH_DELAY: Duration = Duration::from_secs(2);
/// The same for the destination of the last connection. A direct connection still wins once the port is open.
const LAST_TUNNEL_DELAY: Duration = Duration::from_millis(100);
/// Timeout for other addresses than that in `server`. Most of them are in networks that this machine is not in.
const DIRECT_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout for a connection through SSH.
const SSH_TIMEOUT: Duration = Duration::from_secs(15);
/// Maximum time for which a command that is done waits for a refresh.
const EXIT_TIMEOUT: Duration = Duration::from_secs(2);

/// Latest refresh that this process has started in the background.
static REFRESH: Mutex<Option<JoinHandle<Result<()>>>> = Mutex::new(None);
/// Servers of the latest connection of this process.
static CONNECTED: Mutex<Option<Arc<Servers>>> = Mutex::new(None);

/// Servers of the cluster of a session.
pub(super) struct Servers {
    connection: GlobalArgs,
    config: kube::Config,
    entry: ClusterEntry,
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

/// Moves the kubeconfig to a server that is ready, if the one of a failed command is not. A server that is cut off from
/// the others still accepts connections, so the routes would choose it again.
pub(crate) async fn leave_unready_server() {
    let Some(servers) = CONNECTED.lock().take() else {
        return;
    };
    let known = servers.known.lock().clone();
    let direct = known
        .endpoints()
        .into_iter()
        .filter(|endpoint| endpoint.ssh.is_empty());
    let mut checks =
        Vec::from_iter(direct.map(|endpoint| check_ready(servers.config.clone(), endpoint)));
    if checks.len() < 2 || !known.tunnel.is_empty() || checks.remove(0).await.is_ok() {
        return;
    }

    if let Ok((endpoint, _)) = select_ok(checks).await {
        servers.update(&|known| known.prefer(&endpoint));
    }
}

/// Returns a direct endpoint if its server is ready, which it is only with a quorum.
fn check_ready(
    mut config: kube::Config,
    endpoint: Endpoint,
) -> BoxFuture<'static, Result<Endpoint>> {
    Box::pin(async move {
        config.cluster_url = url_of(endpoint.clone(), false).await?;
        let client = Client::from_config(config)?.with_request_timeout(DIRECT_TIMEOUT);
        let request = Client::new_request(Method::GET, "/readyz")?;
        client.request_text(request).await?;
        Ok(endpoint)
    })
}

/// Updates the servers and CAs in the kubeconfig now, and records the `HOST:PORT` and the SSH destination of a server
/// that the user has `added`. Returns whether the kubeconfig follows the servers. A failure is only a warning.
pub fn refresh_servers<'a>(
    connection: &'a GlobalArgs,
    added: Option<(&'a str, &'a Destination)>,
) -> BoxFuture<'a, bool> {
    let refreshing = async move {
        let Some(servers) = CliSession::open(connection, "orlop").await?.servers else {
            return Ok(false);
        };
        if let Some((address, destination)) = added {
            servers.update(&|known| {
                known.give(Endpoint::through(destination, port_of(address)));
                known.give(Endpoint::direct(address));
            });
        }
        *servers.checked_at.lock() = Some(Instant::now());
        servers.refresh().await.map(|()| true)
    };
    Box::pin(async move {
        let warn = |error: &Error| {
            report!("warning: cannot update the servers in the kubeconfig: {error}")
        };
        refreshing.await.inspect_err(warn).unwrap_or(false)
    })
}

/// Asks the cluster for the endpoints of all servers.
async fn read_endpoints(client: &Client) -> Result<Vec<Endpoint>> {
    let members: Vec<MemberInfo> = client.get_path(admin_types::MEMBERS).await?;
    let network: NetworkStatus =
        client::unless_missing(client.get_path(overlay::status::PATH).await)?.unwrap_or_default();

    let mut endpoints = Vec::new();
    for member in &members {
        let host = network
            .hosts
            .iter()
            .find(|host| host.server.as_ref() == Some(&member.name));
        let path = format!(
            "/api/v1/nodes/{}",
            host.map_or(&member.name, |host| &host.name)
        );
        let node = client::unless_missing(client.get_path(&path).await)?.unwrap_or(Value::Null);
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
    format!("https://{address}")
        .parse()
        .map_err(io::Error::other)
}

// === impl Servers ===

impl Servers {
    /// Returns `None` unless Orlop maintains the selected entry, and no option overrides its server or the verification.
    pub fn new(
        connection: &GlobalArgs,
        kubeconfig: &Kubeconfig,
        config: &kube::Config,
    ) -> Option<Arc<Self>> {
        let is_overridden =
            connection.server.is_some() || connection.certificate_authority.is_some();
        if is_overridden || connection.tls_server_name.is_some() || config.accept_invalid_certs {
            return None;
        }

        let entry = ClusterEntry::selected(connection, kubeconfig)?;
        let known = Mutex::new(entry.read(kubeconfig)?);
        Some(Arc::new(Self {
            connection: connection.clone(),
            config: config.clone(),
            entry,
            known,
            checked_at: Mutex::new(None),
        }))
    }

    /// Returns a client whose connections go to a server that answers.
    pub fn client(self: Arc<Self>) -> Result<Client> {
        let config = self.config.clone();
        Ok(Client::with_routes(
            config,
            Some(Arc::new(move || self.routes())),
        )?)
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
            let is_given = known.given.contains(&endpoint);
            let url = Box::pin(url_of(endpoint.clone(), is_given));
            let servers = self.clone();
            Route {
                name: format!("{} {}", endpoint.ssh, endpoint.address),
                delay,
                timeout,
                url,
                on_use: Box::new(move || servers.connected(&endpoint)),
            }
        };
        known
            .endpoints()
            .into_iter()
            .enumerate()
            .map(route)
            .collect()
    }

    /// Notes the endpoint of a new connection, and starts a refresh if one is due.
    fn connected(self: Arc<Self>, endpoint: &Endpoint) {
        self.update(&|known| known.prefer(endpoint));
        *CONNECTED.lock() = Some(self.clone());

        let mut checked_at = self.checked_at.lock();
        if checked_at.is_some_and(|time| time.elapsed() < REFRESH_INTERVAL) {
            return;
        }
        *checked_at = Some(Instant::now());

        let known = self.known.lock().clone();
        if self.entry.start_refresh(&known) {
            // Its result is ignored: the command does not depend on it, and not every user may list the servers.
            *REFRESH.lock() = Some(tokio::spawn(self.clone().refresh()));
        }
    }

    /// Applies a change to this process and to the kubeconfig.
    fn update(&self, change: &dyn Fn(&mut KnownServers)) {
        let mut known = self.known.lock();
        let before = known.clone();
        change(&mut known);
        if *known == before {
            return;
        }
        if known.address != before.address {
            report!(
                "server {} is not available; using {}",
                before.address,
                known.address
            );
        }

        // A kubeconfig that cannot be written is no error: each command then finds a server by itself.
        let _ = self.entry.update(&|saved| {
            // Meanwhile, the entry may have been changed to refer to another cluster.
            if saved.ca == before.ca && saved.address == before.address {
                change(saved);
            }
        });
    }

    /// Learns the CAs and the servers, from a server that the present CAs verify. Renews a login that needs it.
    fn refresh(self: Arc<Self>) -> BoxFuture<'static, Result<()>> {
        Box::pin(async move {
            let client = self.clone().client()?;
            let (now, pem) = read_ca_bundle(&client).await?;
            client::parse_ca_certificates(&pem)?;
            let ca = STANDARD.encode(&pem);
            self.update(&|known| known.ca.clone_from(&ca));
            renew_if_due(&self.connection, &client, &pem, now).await;

            let endpoints = read_endpoints(&client).await?;
            self.update(&|known| known.learn(&endpoints));
            Ok(())
        })
    }
}
