//! `orlop server`: runs a control plane server on this host, as the first server of a new cluster or by joining one.
//!
//! Also here: the commands that work on a server's data directory ([`restore`], [`kubeconfig`]), and scheduler and
//! controllers as separate processes ([`standalone`]).

pub mod audit;
pub mod control_plane;
pub mod kubeconfig;
pub mod leader_components;
mod leader_election;
pub mod oidc;
pub mod restore;
pub mod scheduled_backups;
pub mod server_config;
pub mod service_args;
pub mod standalone;
pub mod toleration_args;

use shared_features as _;

use std::fs;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};
use apiserver::join::{JOIN_SERVER, JoinServerRequest, JoinServerResponse};
use apiserver::pki::CertificateAuthority;
use clap::Args;
use config::host::{advertise_address, hostname, own_address_towards};
use controller::NodeLifecycleOptions;
use serde::{Deserialize, Serialize};
use serde_with::{As, DisplayFromStr};
use store::InitialCluster;
use tokio::io::AsyncReadExt;
use tokio::net::unix::pipe;
use tokio::signal::unix::{SignalKind, signal};

use crate::audit::AuditArgs;
use crate::control_plane::ControlPlane;
use crate::leader_components::DisabledComponents;
use crate::oidc::OidcArgs;
use crate::scheduled_backups::ScheduledBackupArgs;
use crate::server_config::ServerConfig;
use crate::service_args::ServiceArgs;
use crate::toleration_args::TolerationArgs;
use admin::join::{BootstrapClient, JoinToken};
use config::cluster_network::ClusterNetwork;
use config::data_dir::{self, DataDir};
use config::lock_file;

/// Arguments of `orlop server`. `orlop up` passes them to its servers as JSON.
#[derive(Args, Clone, Debug, Serialize, Deserialize)]
pub struct ServerArgs {
    /// Data directory. Starting again with the same directory resumes the server
    #[arg(long, value_name = "DIR", env = data_dir::DATA_DIR_VARIABLE, default_value = data_dir::DATA_DIR)]
    pub data_dir: PathBuf,
    /// Server name, unique in the cluster. Default: host name
    #[arg(long, value_name = "NAME")]
    pub name: Option<String>,
    /// IP address to listen on
    #[arg(long, value_name = "IP", default_value_t = IpAddr::V4(Ipv4Addr::UNSPECIFIED))]
    pub bind_address: IpAddr,
    /// API server port
    #[arg(long, default_value_t = 6443)]
    pub port: u16,
    /// IP address announced to other hosts. Default: detected automatically
    #[arg(long, value_name = "IP")]
    pub advertise_address: Option<IpAddr>,
    /// Existing server to join (HOST:PORT). Without it a new cluster is created
    #[arg(long, value_name = "HOST:PORT", requires = "token")]
    pub join: Option<String>,
    /// Join token from `orlop token create --for-server`
    #[arg(long, env = "ORLOP_TOKEN", hide_env_values = true)]
    #[serde(with = "As::<Option<DisplayFromStr>>")]
    pub token: Option<JoinToken>,
    /// Pod CIDR. Can only be set when the cluster is created
    #[arg(long, value_name = "CIDR")]
    pub cluster_cidr: Option<String>,
    /// Service CIDR. Can only be set when the cluster is created
    #[arg(long, value_name = "CIDR")]
    pub service_cidr: Option<String>,
    /// Components that run as separate processes.
    #[command(flatten)]
    pub disabled: DisabledComponents,
    /// Network namespace to run in; set by `orlop up`.
    #[arg(skip)]
    pub netns: Option<PathBuf>,
    /// Directory with manifests to apply, instead of the one in the data directory; set by `orlop up`.
    #[arg(skip)]
    pub manifests: Option<PathBuf>,
    /// Flags for Services.
    #[command(flatten)]
    pub services: ServiceArgs,
    /// OpenID Connect flags.
    #[command(flatten)]
    pub oidc: OidcArgs,
    /// Flags for the default tolerations of pods.
    #[command(flatten)]
    pub tolerations: TolerationArgs,
    /// Audit log flags.
    #[command(flatten)]
    pub audit: AuditArgs,
    /// Flags for scheduled backups.
    #[command(flatten)]
    pub backups: ScheduledBackupArgs,
}

// === impl ServerArgs ===

impl ServerArgs {
    /// Reads the arguments that `orlop up` has written for one of its servers.
    ///
    /// # Errors
    /// When the file cannot be read or parsed.
    pub fn read(path: &Path) -> Result<ServerArgs> {
        let read = || anyhow::Ok(serde_json::from_slice(&fs::read(path)?)?);
        read().with_context(|| format!("cannot read {}", path.display()))
    }

    /// Moves the process into its network namespace, if it has one. Must be called while the process has only one thread.
    ///
    /// # Errors
    /// When the network namespace cannot be entered.
    pub fn enter_netns(&self) -> Result<()> {
        let Some(path) = &self.netns else { return Ok(()) };
        let entered = fs::File::open(path)
            .and_then(|namespace| Ok(nix::sched::setns(namespace, nix::sched::CloneFlags::CLONE_NEWNET)?));
        entered.with_context(|| format!("entering the network namespace {}", path.display()))
    }
}

/// Runs `orlop server`.
pub async fn run(arguments: ServerArgs) -> Result<()> {
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let layout = DataDir::prepare(&arguments.data_dir)?;
    let Some(_lock) = lock_file::take(&layout.lock())? else {
        bail!(
            "{} is locked by another process; stop it first, or choose another directory with --data-dir",
            layout.root().display()
        );
    };
    let starting = async {
        let file = load_or_join(&arguments, &layout).await?;
        let plane = start(&arguments, layout.clone(), &file).await?;
        anyhow::Ok((file, plane))
    };
    let (file, plane) = tokio::select! {
        started = starting => started?,
        _ = interrupt.recv() => return Ok(()),
        _ = terminate.recv() => return Ok(()),
        () = wait_for_parent_exit(&arguments) => return Ok(()),
    };
    tracing::info!(
        target: "orlop::process",
        version = env!("CARGO_PKG_VERSION"),
        name = file.name,
        address = %file.address,
        listen = %SocketAddr::new(arguments.bind_address, arguments.port),
        "server started"
    );
    println!(
        "server {} is ready at {}; use it with: export KUBECONFIG={}",
        file.name,
        file.address,
        layout.kubeconfig().display()
    );
    let failed = tokio::select! {
        _ = interrupt.recv() => false,
        _ = terminate.recv() => false,
        () = wait_for_parent_exit(&arguments) => false,
        () = plane.failed() => true,
    };
    tracing::info!(target: "orlop::process", "server stopping");
    plane.stop().await;
    if failed {
        bail!("a control plane component exited unexpectedly; see the log");
    }
    Ok(())
}

/// Waits until `orlop up`, which started this server and holds its stdin, has exited. Never returns for other servers.
async fn wait_for_parent_exit(arguments: &ServerArgs) {
    if arguments.netns.is_none() {
        return std::future::pending().await;
    }
    // Do not use `tokio::io::stdin`: its blocking thread would delay the exit of this process.
    let input = std::io::stdin().as_fd().try_clone_to_owned().and_then(pipe::Receiver::from_owned_fd);
    let Ok(mut input) = input else { return };
    let mut byte = [0];
    // Nothing is ever written to the pipe: it only ends.
    while matches!(input.read(&mut byte).await, Ok(1..)) {}
}

async fn start(arguments: &ServerArgs, layout: DataDir, file: &ServerConfig) -> Result<ControlPlane> {
    let (name, address) = (file.name.clone(), file.address.to_string());
    let listen = SocketAddr::new(arguments.bind_address, arguments.port);
    let url = if arguments.bind_address.is_unspecified() {
        SocketAddr::new(Ipv4Addr::LOCALHOST.into(), arguments.port)
    } else {
        listen
    };
    ControlPlane::start(control_plane::ControlPlaneConfig {
        manifests: arguments.manifests.clone().unwrap_or_else(|| layout.manifests()),
        layout,
        member: file.member,
        start: if file.joined {
            InitialCluster::Join { name, address }
        } else {
            InitialCluster::New { name, address }
        },
        listen: vec![listen],
        advertise: vec![file.address],
        url,
        networks: file.networks.clone(),
        services: arguments.services.clone(),
        tolerations: arguments.tolerations,
        issuers: arguments.oidc.issuers()?,
        audit: arguments.audit.options()?,
        node_lifecycle: NodeLifecycleOptions::default(),
        disabled: arguments.disabled,
        backups: arguments.backups.clone(),
    })
    .await
}

/// Returns the configuration of this server: the stored one, or a new one after joining or creating a cluster.
async fn load_or_join(arguments: &ServerArgs, layout: &DataDir) -> Result<ServerConfig> {
    if let Some(mut file) = ServerConfig::read(layout)? {
        if arguments.join.is_some() && !file.joined {
            tracing::warn!(
                "--join ignored: this server already has its own cluster. To join another one, stop the server and delete {} first",
                layout.root().display()
            );
        }
        if let Some(advertise) = arguments.advertise_address {
            file.address = SocketAddr::new(advertise, arguments.port);
        }
        file.address.set_port(arguments.port);
        return Ok(file);
    }
    if layout.holds_store()? {
        bail!(
            "{} contains data of a server, but server.json is missing; restore that file, or choose another directory with --data-dir",
            layout.root().display()
        );
    }
    let name = match &arguments.name {
        Some(name) => name.clone(),
        None => hostname()?,
    };
    let file = match join_target(arguments)? {
        Some((server, token)) => join(arguments, layout, name, server, token).await?,
        None => init_cluster(arguments, name)?,
    };
    file.write(layout)?;
    Ok(file)
}

/// Returns the server to join and the join token, or `None` to create a new cluster. A token without a server is an
/// error: it is most likely a mistake, and would create a second cluster.
fn join_target(arguments: &ServerArgs) -> Result<Option<(&str, &JoinToken)>> {
    match (&arguments.join, &arguments.token) {
        (Some(server), Some(token)) => Ok(Some((server.as_str(), token))),
        (None, Some(_)) => bail!(
            "--token needs a server to join (--join HOST:PORT). Remove the token (also from ORLOP_TOKEN) to create a new cluster"
        ),
        _ => Ok(None),
    }
}

/// Returns the configuration for the first server of a new cluster.
fn init_cluster(arguments: &ServerArgs, name: String) -> Result<ServerConfig> {
    let mut networks = ClusterNetwork::default();
    if let Some(pods) = &arguments.cluster_cidr {
        networks.cluster_cidr = pods.clone();
    }
    if let Some(services) = &arguments.service_cidr {
        networks.set_service_cidr(services).context("--service-cidr")?;
    }
    networks.validate()?;
    let address = advertise_address(arguments.advertise_address);
    Ok(ServerConfig {
        name,
        member: 1,
        address: SocketAddr::new(address, arguments.port),
        joined: false,
        networks,
    })
}

/// Joins the cluster of `server`, and installs its keys.
async fn join(
    arguments: &ServerArgs,
    layout: &DataDir,
    name: String,
    server: &str,
    token: &JoinToken,
) -> Result<ServerConfig> {
    let listen = SocketAddr::new(arguments.bind_address, arguments.port);
    // Check this before the cluster counts this server as a member.
    std::net::TcpListener::bind(listen).with_context(|| {
        format!("cannot listen on {listen}; choose another address with --bind-address or --port")
    })?;
    let bootstrap = BootstrapClient::connect(server, token).await?;
    let address = match arguments.advertise_address {
        Some(address) => address,
        None => own_address_towards(server).await.with_context(|| {
            format!("cannot detect the address at which {server} reaches this host; set it with --advertise-address")
        })?,
    };
    let address = SocketAddr::new(address, arguments.port);
    let request = JoinServerRequest { name: name.clone(), address: address.to_string() };
    let response: JoinServerResponse = bootstrap
        .post(JOIN_SERVER, &request)
        .await
        .with_context(|| format!("joining the cluster of {server}"))?;
    let networks = serde_json::from_value(response.cluster).context("invalid response from the server")?;
    CertificateAuthority::install(&layout.pki(), &response.keyring)?;
    Ok(ServerConfig { name, member: response.member, address, joined: true, networks })
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        server: ServerArgs,
    }

    #[test]
    fn token_without_a_server_to_join_is_an_error() {
        let token = format!("abcdef.0123456789abcdef.{}", "ab".repeat(32));
        let check = |flags: &[&str], expected: Result<Option<&str>, &str>| {
            let line = Line::parse_from([&["server"][..], flags].concat());
            let target = join_target(&line.server).map(|target| target.map(|(server, _)| server));
            match expected {
                Ok(server) => assert_eq!(target.unwrap(), server, "{flags:?}"),
                Err(part) => assert!(target.unwrap_err().to_string().contains(part), "{flags:?}"),
            }
        };
        check(&[], Ok(None));
        check(&["--join", "a:6443", "--token", &token], Ok(Some("a:6443")));
        check(&["--token", &token], Err("--join HOST:PORT"));
    }
}
