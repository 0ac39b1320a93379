//! Starts, restarts and stops the servers of a local cluster. Each is an `orlop server` process in its own network
//! namespace.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use admin_client::{JoinToken, SERVER_NAME};
use anyhow::{Context, Result, bail, ensure};
use apiserver::pki::CertificateAuthority;
use client::Client;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use pod_network::local_network::NodeNetns;
use tokio::process::Child;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tracing::warn;

use super::nodes::internal_command;
use super::{UpArgs, load_balancer};
use crate::timeouts;
use admin_commands::token;
use atomic_file::{Access, Durability};
use config::data_dir::DataDir;
use server_process::ServerArgs;
use server_process::control_plane;
use server_process::control_plane_args::ControlPlaneArgs;
use server_process::leader_components::DisabledComponents;
use server_process::own_node::OwnNodeArgs;

/// API server port of each server, in its own network namespace.
const PORT: u16 = 6443;
/// Delay before a server that exited is restarted.
const RESTART_DELAY: Duration = Duration::from_secs(1);
/// Time that a server has to stop before it is killed.
const STOP_TIMEOUT: Duration = Duration::from_secs(20);
/// Time to wait until a server responds.
const READY_TIMEOUT: Duration = Duration::from_secs(60);
/// Interval between requests to a server that does not respond yet.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How often the keys are checked for changes.
const KEYS_POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Lifetime of the token with which the other servers join the first.
const TOKEN_TTL: Duration = Duration::from_secs(600);

/// Supervisor of all server processes.
pub struct ServerSupervisor {
    servers: Vec<Arc<ServerProcess>>,
    ca: Arc<CertificateAuthority>,
    supervisors: JoinSet<()>,
    stopping: CancellationToken,
}

/// Server process.
struct ServerProcess {
    name: String,
    dir: PathBuf,
    address: SocketAddr,
    arguments: ServerArgs,
}

// === impl ServerSupervisor ===

impl ServerSupervisor {
    /// Starts the servers; new ones join the first. A load balancer on the port in `cluster` forwards connections to
    /// them.
    pub async fn start(
        layout: &DataDir,
        namespaces: &[NodeNetns],
        cluster: &UpArgs,
    ) -> Result<ServerSupervisor> {
        let port = cluster.port;
        let servers: Vec<Arc<ServerProcess>> = namespaces
            .iter()
            .map(|netns| Arc::new(ServerProcess::new(layout, netns, cluster)))
            .collect();
        let Some(first) = servers.first() else {
            bail!("a cluster needs a server")
        };
        let stopping = CancellationToken::new();
        let guard = stopping.clone().drop_guard();
        let mut supervisors = JoinSet::new();
        // Start all existing servers at once, because they may need each other for a quorum. New servers need that
        // quorum to join.
        let (existing, new): (Vec<_>, Vec<_>) = servers
            .iter()
            .cloned()
            .partition(|server| server.exists() || Arc::ptr_eq(server, first));
        for server in existing {
            supervisors.spawn(supervise(server, None, stopping.clone()));
        }
        let pki = DataDir::new(&first.dir).pki();
        let ca = Arc::new(first.wait_for_ca(&pki).await?);
        let administrator = administrator(&ca, &[first.address.to_string()])?;
        wait_until_ready(&administrator).await?;
        for server in new {
            let token = token::create_token(&administrator, true, TOKEN_TTL).await?;
            let join = (first.address.to_string(), token);
            supervisors.spawn(supervise(server.clone(), Some(join), stopping.clone()));
            wait_until_ready(&self::administrator(&ca, &[server.address.to_string()])?).await?;
        }
        let url = format!(
            "https://{}",
            SocketAddr::new(Ipv4Addr::LOCALHOST.into(), port)
        );
        control_plane::write_kubeconfig(layout, &url, &ca)?;
        supervisors.spawn(control_plane::update_kubeconfig(
            layout.clone(),
            url,
            ca.clone(),
            stopping.clone(),
        ));
        supervisors.spawn(reload_keys(ca.clone(), stopping.clone()));
        let addresses = servers.iter().map(|server| server.address).collect();
        let listener = load_balancer::listen(port).await?;
        supervisors.spawn(load_balancer::serve(listener, addresses, stopping.clone()));
        guard.disarm();
        Ok(ServerSupervisor {
            servers,
            ca,
            supervisors,
            stopping,
        })
    }

    /// Returns the cluster CA.
    pub fn ca(&self) -> &Arc<CertificateAuthority> {
        &self.ca
    }

    /// Returns `HOST:PORT` of each server.
    pub fn addresses(&self) -> Vec<String> {
        self.servers
            .iter()
            .map(|server| server.address.to_string())
            .collect()
    }

    /// Returns a client with administrator rights.
    pub fn administrator(&self) -> Result<Client> {
        administrator(&self.ca, &self.addresses())
    }

    /// Stops all servers.
    pub async fn stop(mut self) {
        self.stopping.cancel();
        while self.supervisors.join_next().await.is_some() {}
    }
}

// === impl ServerProcess ===

impl ServerProcess {
    fn new(layout: &DataDir, netns: &NodeNetns, cluster: &UpArgs) -> ServerProcess {
        let name = netns.name.clone();
        let dir = layout.server_dir(&netns.name);
        let address = SocketAddr::new(netns.ip.into(), PORT);
        let arguments = ServerArgs {
            data_dir: dir.clone(),
            name: Some(name.clone()),
            bind_address: Ipv4Addr::UNSPECIFIED.into(),
            port: PORT,
            advertise_address: Some(address.ip()),
            tls_san: Vec::new(),
            join: None,
            token: None,
            cluster_cidr: None,
            overlay_cidr: None,
            service_cidr: None,
            own_node: OwnNodeArgs {
                disable_agent: true,
                enable_agent: false,
            },
            node: agent_process::NodeArgs::default(),
            disabled: DisabledComponents::default(),
            netns: Some(netns.netns.clone()),
            manifests: Some(layout.manifests()),
            plane: ControlPlaneArgs {
                audit: cluster.plane.audit.for_server(&name),
                ..cluster.plane.clone()
            },
        };
        ServerProcess {
            name,
            dir,
            address,
            arguments,
        }
    }

    /// Whether the server is already part of the cluster.
    fn exists(&self) -> bool {
        DataDir::new(&self.dir).server().exists()
    }

    /// Waits until the first server has created the cluster CA, and loads it.
    async fn wait_for_ca(&self, pki: &std::path::Path) -> Result<CertificateAuthority> {
        let created = async {
            while !CertificateAuthority::is_complete(pki) {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        let timeout = timeouts::scaled(READY_TIMEOUT);
        let has_started = tokio::time::timeout(timeout, created).await.is_ok();
        ensure!(
            has_started,
            "server {} did not start within {} s",
            self.name,
            timeout.as_secs()
        );
        Ok(CertificateAuthority::load_or_create(pki)?)
    }

    fn spawn(&self, join: Option<&(String, JoinToken)>) -> Result<Child> {
        let (join, token) = match join {
            Some((address, token)) if !self.exists() => {
                (Some(address.clone()), Some(token.clone()))
            }
            _ => (None, None),
        };
        let arguments = ServerArgs {
            join,
            token,
            ..self.arguments.clone()
        };
        let file = DataDir::prepare(&self.dir)?.server_arguments();
        atomic_file::write(
            &file,
            &serde_json::to_vec_pretty(&arguments)?,
            Access::Owner,
            Durability::Unsynced,
        )
        .with_context(|| format!("cannot write {}", file.display()))?;
        internal_command("server", &file)
            .spawn()
            .with_context(|| format!("starting server {}", self.name))
    }
}

/// Reloads the keys from the files of the first server.
async fn reload_keys(ca: Arc<CertificateAuthority>, stopping: CancellationToken) {
    while stopping
        .run_until_cancelled(tokio::time::sleep(KEYS_POLL_INTERVAL))
        .await
        .is_some()
    {
        if let Err(error) = ca.reload() {
            warn!(
                error = &error as &dyn std::error::Error,
                "cannot read the keys of the cluster"
            );
        }
    }
}

/// Runs a server process, and restarts it when it exits, until `stopping` is cancelled. `join` is the address of the
/// server to join and the join token, for a new server.
async fn supervise(
    server: Arc<ServerProcess>,
    join: Option<(String, JoinToken)>,
    stopping: CancellationToken,
) {
    while !stopping.is_cancelled() {
        match server.spawn(join.as_ref()) {
            Ok(mut process) => {
                // `wait` would close stdin, and end of input tells the server to stop.
                let _input = process.stdin.take();
                tokio::select! {
                    status = process.wait() => warn!(?status, server = server.name, "server exited, restarting it"),
                    () = stopping.cancelled() => return stop(process).await,
                }
            }
            Err(error) => warn!("{error:#}"),
        }
        stopping
            .run_until_cancelled(tokio::time::sleep(RESTART_DELAY))
            .await;
    }
}

async fn stop(mut process: Child) {
    if let Some(pid) = process.id().and_then(|pid| i32::try_from(pid).ok()) {
        // An error means that the server has already exited.
        let _ = kill(Pid::from_raw(pid), Signal::SIGTERM);
    }
    if tokio::time::timeout(STOP_TIMEOUT, process.wait())
        .await
        .is_err()
    {
        warn!("server did not stop in time, killing it");
        process.kill().await.ok();
    }
}

fn administrator(ca: &CertificateAuthority, servers: &[String]) -> Result<Client> {
    let issued = ca.issue_in_memory("kubernetes-admin", "system:masters")?;
    let urls: Vec<String> = servers
        .iter()
        .map(|server| format!("https://{server}"))
        .collect();
    Ok(Client::from_identity(
        &urls,
        SERVER_NAME,
        &ca.ca_pem(),
        &issued.cert_pem,
        &issued.key_pem,
    )?)
}

/// Waits until the server responds to a request that needs the cluster state.
async fn wait_until_ready(client: &Client) -> Result<()> {
    let ready = async {
        while client
            .get_path::<serde_json::Value>("/api/v1/namespaces/default")
            .await
            .is_err()
        {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    match tokio::time::timeout(timeouts::scaled(READY_TIMEOUT), ready).await {
        Ok(()) => Ok(()),
        Err(_) => bail!(
            "{} did not respond within {} s",
            client.server_url().unwrap_or_default(),
            timeouts::scaled(READY_TIMEOUT).as_secs()
        ),
    }
}
