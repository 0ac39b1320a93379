//! `orlop server`: runs a control plane server on this host, as the first server of a new cluster or by joining one.
//!
//! Also here: the commands that work on a server's data directory ([`restore`], [`kubeconfig`]), and scheduler and
//! controllers as separate processes ([`standalone`]).

pub mod audit;
mod auto_reboot;
mod backup_checks;
pub mod backup_commands;
mod backup_metrics;
pub mod control_plane;
pub mod control_plane_args;
mod informers;
pub mod kubeconfig;
pub mod leader_components;
mod leader_election;
pub mod node_lifecycle_args;
pub mod oidc;
pub mod own_node;
pub mod peer_discovery;
mod quorum_alert;
mod record_writer;
pub mod restore;
pub mod scheduled_backups;
pub mod scheduling_args;
mod server_address;
pub mod server_config;
pub mod service_args;
pub mod standalone;
pub mod toleration_args;
mod upgrades;

use admin_client::{BootstrapClient, JoinToken};
use admin_types::restored_cluster::server_name;
use admin_types::{JOIN_SERVER, JoinServerRequest};
use apiserver::keys::JoinServerResponse;
use futures::future::LocalBoxFuture;

use std::fs;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::{Path, PathBuf};

use agent_process::server_agent::{HostNode, ServerAgent, parent_exit};
use agent_process::{NodeArgs, OwnServer};
use anyhow::{Context, Result, bail, ensure};
use apiserver::node_names::server_node_user;
use apiserver::pki::CertificateAuthority;
use clap::Args;
use config::component::TerminationSignals;
use config::host::{hostname, own_address_towards, parse_servers};
use config::restart::Restart;
use serde::{Deserialize, Serialize};
use serde_with::{As, DisplayFromStr};
use store::InitialCluster;
use tokio_util::sync::CancellationToken;

use crate::control_plane::{ControlPlane, MemberAddresses};
use crate::control_plane_args::ControlPlaneArgs;
use crate::leader_components::DisabledComponents;
use crate::own_node::{OwnNode, OwnNodeArgs};
use crate::peer_discovery::PeerDiscovery;
use crate::server_address::AddressFlags;
use crate::server_config::ServerConfig;
use config::cluster_network::ClusterNetwork;
use config::data_dir::{self, DataDir};
use config::lock_file;

/// Arguments of `orlop server`. `orlop up` passes them to its servers as JSON.
#[derive(Args, Clone, Debug, Serialize, Deserialize)]
pub struct ServerArgs {
    /// Data directory. Starting again with the same directory resumes the server
    #[arg(long, value_name = "DIR", env = data_dir::DATA_DIR_VARIABLE, default_value = data_dir::DATA_DIR)]
    pub data_dir: PathBuf,
    /// Server name, unique in the cluster. Only set at the first start. Default: host name
    #[arg(long, value_name = "NAME")]
    pub name: Option<String>,
    /// IP address to listen on. 0.0.0.0 includes IPv6
    #[arg(long, value_name = "IP", default_value_t = IpAddr::V4(Ipv4Addr::UNSPECIFIED))]
    pub bind_address: IpAddr,
    /// API server port
    #[arg(long, default_value_t = 6443)]
    pub port: u16,
    /// IP address announced to other hosts. Default: the previous one while the host has it, otherwise detected
    #[arg(long, value_name = "IP")]
    pub advertise_address: Option<IpAddr>,
    /// Additional IP address or DNS name for the server's certificate, such as that of a load balancer. Can be repeated
    #[arg(long, value_name = "NAME", value_parser = parse_tls_name, value_delimiter = ',')]
    pub tls_san: Vec<String>,
    /// Addresses of existing servers to join, separated by commas. Without it a new cluster is created
    #[arg(long, value_name = "HOST:PORT", value_parser = parse_servers)]
    pub join: Option<String>,
    /// Join token from `orlop token create --for-server`
    #[arg(long, env = "ORLOP_TOKEN", hide_env_values = true)]
    #[serde(with = "As::<Option<DisplayFromStr>>")]
    pub token: Option<JoinToken>,
    /// Pod CIDR: IPv4, IPv6, or for dual stack both, separated by a comma and the primary one first, as in
    /// 10.244.0.0/16,fd00:10:244::/56. Each node gets a /24 or a /64, so these have room for 256 nodes. Can only be
    /// set when the cluster is created
    #[arg(long, value_name = "CIDR")]
    pub cluster_cidr: Option<String>,
    /// Service CIDR, with the IP families of --cluster-cidr in the same order, as in 10.96.0.0/16,fd00:10:96::/112.
    /// Can only be set when the cluster is created
    #[arg(long, value_name = "CIDR")]
    pub service_cidr: Option<String>,
    /// CIDR of the nodes' addresses in the encrypted overlay network, at most one for each IP family. Can only be set
    /// when the cluster is created
    #[arg(long, value_name = "CIDR")]
    pub overlay_cidr: Option<String>,
    /// Flags for whether this server runs pods.
    #[command(flatten)]
    pub own_node: OwnNodeArgs,
    /// Components that run as separate processes.
    #[command(flatten)]
    pub disabled: DisabledComponents,
    /// Network namespace to run in; set by `orlop up`.
    #[arg(skip)]
    pub netns: Option<PathBuf>,
    /// Directory with manifests to apply, instead of the one in the data directory; set by `orlop up`.
    #[arg(skip)]
    pub manifests: Option<PathBuf>,
    /// Flags of the control plane.
    #[command(flatten)]
    pub plane: ControlPlaneArgs,
    /// Flags of the node on this host.
    #[command(flatten)]
    pub node: NodeArgs,
}

/// Parses a subject alternative name. A DNS name may begin with a wildcard.
fn parse_tls_name(text: &str) -> Result<String> {
    let name = text.trim_end_matches('.').to_ascii_lowercase();
    let domain = name.strip_prefix("*.").unwrap_or(&name);
    // A name that ends with a number is a mistyped IP address.
    let is_numeric = domain
        .rsplit('.')
        .next()
        .is_some_and(|last| last.bytes().all(|byte| byte.is_ascii_digit()));
    if name.parse::<IpAddr>().is_err() && (is_numeric || !api::names::is_dns1123_subdomain(domain))
    {
        bail!("expected an IP address or a DNS name, without a scheme or a port");
    }
    Ok(name)
}

/// Signals that stop a server.
struct StopSignals {
    signals: TerminationSignals,
    /// Whether `orlop up` has started this server. It then also stops when that process has exited.
    has_parent: bool,
}

// === impl StopSignals ===

impl StopSignals {
    fn new(arguments: &ServerArgs) -> Result<StopSignals> {
        Ok(StopSignals {
            signals: TerminationSignals::new()?,
            has_parent: arguments.netns.is_some(),
        })
    }

    async fn next(&mut self) {
        tokio::select! {
            () = self.signals.recv() => {}
            () = parent_exit(), if self.has_parent => {}
        }
    }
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
        let Some(path) = &self.netns else {
            return Ok(());
        };
        let entered = fs::File::open(path).and_then(|namespace| {
            Ok(nix::sched::setns(
                namespace,
                nix::sched::CloneFlags::CLONE_NEWNET,
            )?)
        });
        entered.with_context(|| format!("entering the network namespace {}", path.display()))
    }

    /// Returns the address at which processes of this host reach the server.
    fn local_address(&self) -> SocketAddr {
        let ip = if self.bind_address.is_unspecified() {
            Ipv4Addr::LOCALHOST.into()
        } else {
            self.bind_address
        };
        SocketAddr::new(ip, self.port)
    }

    /// Returns the address to listen on. As in Go, the unspecified address of IPv4 includes IPv6 if the host has that.
    fn listen_address(&self) -> SocketAddr {
        let has_ipv6 = || {
            std::net::UdpSocket::bind((Ipv6Addr::UNSPECIFIED, 0))
                .inspect_err(|error| tracing::debug!(%error, "cannot use IPv6; not adding it"))
                .is_ok()
        };
        let is_dual = self.bind_address.is_unspecified() && has_ipv6();
        SocketAddr::new(
            if is_dual {
                Ipv6Addr::UNSPECIFIED.into()
            } else {
                self.bind_address
            },
            self.port,
        )
    }

    fn address_flags(&self) -> AddressFlags {
        let bound = Some(self.bind_address).filter(|address| !address.is_unspecified());
        let implied = bound.or(self.node.node_ip);
        AddressFlags {
            advertise: self.advertise_address,
            implied,
            port: self.port,
        }
    }
}

/// Runs `orlop server`.
pub fn run(arguments: ServerArgs) -> LocalBoxFuture<'static, Result<()>> {
    Box::pin(run_server(arguments))
}

async fn run_server(mut arguments: ServerArgs) -> Result<()> {
    arguments.node.validate()?;
    let mut signals = StopSignals::new(&arguments)?;
    let layout = DataDir::prepare(&arguments.data_dir)?;
    let Some(_lock) = lock_file::take(&layout.lock())? else {
        bail!(
            "{} is locked by another process; stop it first, or choose another directory with --data-dir",
            layout.root().display()
        );
    };
    upgrade::check_data_dir(layout.root())?;
    let mut file = tokio::select! {
        loaded = load_or_join(&mut arguments, &layout) => loaded?,
        () = signals.next() => return Ok(()),
    };
    if file.networks.is_test() && arguments.disabled.disable_controller {
        bail!(
            "a separate controller manager would order certificates for this test restore; remove --disable-controller"
        );
    }
    for warning in ignored_flags(&arguments, &file) {
        tracing::warn!("{warning}");
    }
    let selector = server_address::update(&layout, &mut file, arguments.address_flags())?;
    let (node, member_addresses) = start_node(&arguments, &layout, &file)?.unzip();
    let mut plane = None;
    let serving = async {
        let plane = plane.insert(start(&arguments, layout.clone(), &file, member_addresses).await?);
        report_ready(&arguments, &layout, &file);
        if let Some(node) = &node {
            node.set_client(plane.client(server_node_user(&file.name)));
        }
        tokio::select! {
            () = plane.failed() => {}
            () = upgrades::follow(plane, &layout, &file.name, node.is_some()), if arguments.netns.is_none() => return Err(Restart.into()),
        }
        Err::<(), _>(anyhow::anyhow!(
            "a control plane component exited unexpectedly; see the log"
        ))
    };
    let outcome = tokio::select! {
        failed = serving => failed,
        () = signals.next() => Ok(()),
        // A server that listens on one address could not start again without it.
        _ = selector.changed(file.address.ip()), if arguments.bind_address.is_unspecified() => Err(Restart.into()),
    };
    if plane.is_some() {
        tracing::info!(target: "orlop::process", "server stopping");
    }
    let killing = CancellationToken::new();
    let signalled = signals.next();
    let stopping = async {
        // When the host shuts down, the agent needs the API server while it stops its pods.
        if let Some(node) = node {
            node.stop(killing.cancelled()).await;
        }
        if let Some(plane) = plane {
            plane.stop().await;
        }
    };
    tokio::pin!(stopping);
    tokio::select! {
        () = &mut stopping => return outcome,
        () = signalled => killing.cancel(),
    }
    stopping.await;
    // A server that was told to stop meanwhile does not restart.
    outcome.or_else(|error| {
        if error.is::<Restart>() {
            Ok(())
        } else {
            Err(error)
        }
    })
}

/// Starts the node of this server, if it has one. Also returns the addresses at which that node reaches other members.
fn start_node(
    arguments: &ServerArgs,
    layout: &DataDir,
    file: &ServerConfig,
) -> Result<Option<(OwnNode, MemberAddresses)>> {
    let local = arguments.local_address();
    let listens_on_all_addresses = arguments.bind_address.is_unspecified();
    let agent = ServerAgent {
        data_dir: layout.root().to_owned(),
        server_name: file.name.clone(),
        server: OwnServer {
            local,
            advertised: file.address,
            listens_on_all_addresses,
        },
        join: if file.joined {
            arguments.join.clone()
        } else {
            None
        },
        flags: arguments.node.clone(),
        restored: file.networks.restored.clone(),
    };
    let Some(node) = OwnNode::start(arguments.own_node, agent.clone()) else {
        return Ok(None);
    };
    // Behind NAT, this server gets its first snapshot only through WireGuard. So its node joins at another server.
    if let Some(servers) = &agent.join
        && matches!(agent.host_node(), Ok(HostNode::None))
    {
        let ca = CertificateAuthority::load_or_create(&layout.pki())?
            .with_restored(agent.restored.clone());
        let user = server_node_user(&file.name);
        let issued = ca.issue_in_memory(&user.name, apiserver::MASTERS)?;
        let urls = Vec::from_iter(servers.split(',').map(|server| format!("https://{server}")));
        node.set_client(client::Client::from_identity(
            &urls,
            &server_name(ca.cluster()),
            &ca.ca_pem(),
            &issued.cert_pem,
            &issued.key_pem,
        )?);
    }
    Ok(Some((node, Box::new(agent.follow_member_addresses()))))
}

fn report_ready(arguments: &ServerArgs, layout: &DataDir, file: &ServerConfig) {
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
}

async fn start(
    arguments: &ServerArgs,
    layout: DataDir,
    file: &ServerConfig,
    member_addresses: Option<MemberAddresses>,
) -> Result<ControlPlane> {
    let name = file.name.clone();
    let address = file.address.to_string();
    ControlPlane::start(control_plane::ControlPlaneConfig {
        manifests: arguments
            .manifests
            .clone()
            .unwrap_or_else(|| layout.manifests()),
        layout,
        member: file.member,
        start: if file.joined {
            InitialCluster::Join { name, address }
        } else {
            InitialCluster::New { name, address }
        },
        listen: vec![arguments.listen_address()],
        member_addresses,
        advertise: vec![file.address],
        discovery: (arguments.netns.is_none() && !file.networks.is_test()).then(|| PeerDiscovery {
            address: file.address,
            bind_address: arguments.bind_address,
            join: arguments.join.clone(),
        }),
        url: arguments.local_address(),
        tls_names: arguments.tls_san.clone(),
        networks: file.networks.clone(),
        disabled: arguments.disabled,
        flags: arguments.plane.clone(),
    })
    .await
}

/// Returns the configuration of this server: the stored one, or a new one after joining or creating a cluster. After
/// joining, the address that has answered is the first one of `--join`.
async fn load_or_join(arguments: &mut ServerArgs, layout: &DataDir) -> Result<ServerConfig> {
    if let Some(file) = ServerConfig::read(layout)? {
        // A restore was interrupted after its last write. The marker would let a later one delete this store.
        if layout.restore_marker().exists() {
            fs::remove_file(layout.restore_marker())
                .context("cannot remove the marker of a restore")?;
        }
        if arguments.join.is_some() && !file.joined {
            tracing::warn!(
                "--join ignored: this server already has its own cluster. To join another one, stop the server and rename {} first, which may have local volumes",
                layout.root().display()
            );
        } else if let Some(token) = &arguments.token
            && !token.is_for(&fs::read_to_string(layout.pki().join("ca.crt")).unwrap_or_default())
        {
            tracing::warn!(
                "--token ignored: this server has a cluster, and the token is for another one or outdated"
            );
        }
        return Ok(file);
    }
    ensure!(
        !layout.restore_marker().exists(),
        "the restore into {} was interrupted; run `orlop backup restore` again",
        layout.root().display()
    );
    ensure!(
        !layout.holds_store()?,
        "{} contains data of a server, but server.json is missing; restore that file, or choose another directory with --data-dir",
        layout.root().display()
    );
    let name = arguments.name.clone().map_or_else(hostname, Ok)?;
    let file = match join_target(arguments)? {
        Some((servers, token)) => {
            let (file, answered) = join(arguments, layout, name, servers, token).await?;
            let mut servers = Vec::from_iter(servers.split(','));
            servers.sort_by_key(|server| *server != answered);
            arguments.join = Some(servers.join(","));
            file
        }
        None => {
            let file = init_cluster(arguments, name)?;
            agent_process::host_networks::check_for_new_cluster(&file.networks).await?;
            file
        }
    };
    own_node::enable_by_default(layout)?;
    file.write(layout)?;
    Ok(file)
}

/// Returns a warning for each flag that differs from what was fixed when the server or its cluster was created.
fn ignored_flags(arguments: &ServerArgs, file: &ServerConfig) -> Vec<String> {
    let cidr = |text: &str| config::cluster_network::parse_cidrs(text).ok();
    let mut warnings = Vec::new();
    if let Some(name) = arguments.name.as_ref().filter(|name| **name != file.name) {
        warnings.push(format!(
            "--name {name} ignored: this server is {:?}. To rename it, remove it from the cluster and join it again, or restore a backup",
            file.name
        ));
    }
    for (flag, given, actual) in [
        (
            "--cluster-cidr",
            &arguments.cluster_cidr,
            &file.networks.cluster_cidr,
        ),
        (
            "--service-cidr",
            &arguments.service_cidr,
            &file.networks.service_cidr,
        ),
        (
            "--overlay-cidr",
            &arguments.overlay_cidr,
            &file.networks.overlay_cidr,
        ),
    ] {
        if let Some(given) = given.as_deref().filter(|given| cidr(given) != cidr(actual)) {
            warnings.push(format!(
                "{flag} {given} ignored: the cluster was created with {actual}, which cannot be changed; correct or remove the flag"
            ));
        }
    }
    warnings
}

/// Returns the server to join and the join token, or `None` to create a new cluster. A token without a server is an
/// error: it is most likely a mistake, and would create a second cluster.
fn join_target(arguments: &ServerArgs) -> Result<Option<(&str, &JoinToken)>> {
    match (&arguments.join, &arguments.token) {
        (Some(server), Some(token)) => Ok(Some((server.as_str(), token))),
        (None, Some(_)) => bail!(
            "--token needs a server to join (--join HOST:PORT). Remove the token (also from ORLOP_TOKEN) to create a new cluster"
        ),
        (Some(_), None) => {
            bail!(
                "--join needs a --token at the first start; `orlop token create --for-server` prints one"
            )
        }
        (None, None) => Ok(None),
    }
}

/// Returns the configuration for the first server of a new cluster.
fn init_cluster(arguments: &ServerArgs, name: String) -> Result<ServerConfig> {
    let mut networks = ClusterNetwork::default();
    if let Some(pods) = &arguments.cluster_cidr {
        networks.cluster_cidr = pods.clone();
    }
    if let Some(services) = &arguments.service_cidr {
        networks
            .set_service_cidr(services)
            .context("--service-cidr")?;
    }
    if let Some(overlay) = &arguments.overlay_cidr {
        networks.overlay_cidr = overlay.clone();
    }
    networks.validate()?;
    networks.validate_overlay()?;
    // Without the flag, `server_address::update` selects the address.
    let address = arguments
        .advertise_address
        .unwrap_or(Ipv4Addr::LOCALHOST.into());
    Ok(ServerConfig {
        name,
        member: 1,
        address: SocketAddr::new(address, arguments.port),
        joined: false,
        networks,
    })
}

/// Joins the cluster of `servers`, and installs its keys. Also returns the address that has answered.
async fn join(
    arguments: &ServerArgs,
    layout: &DataDir,
    name: String,
    servers: &str,
    token: &JoinToken,
) -> Result<(ServerConfig, String)> {
    let listen = SocketAddr::new(arguments.bind_address, arguments.port);
    // Check this before the cluster counts this server as a member.
    std::net::TcpListener::bind(listen).with_context(|| {
        format!("cannot listen on {listen}; choose another address with --bind-address or --port")
    })?;
    let bootstrap = BootstrapClient::connect(servers, token).await?;
    let server = &bootstrap.server;
    let address = match arguments.advertise_address.or(arguments.address_flags().implied) {
        Some(address) => address,
        None => own_address_towards(server).await.with_context(|| {
            format!("cannot detect the address at which {server} reaches this host; set it with --advertise-address")
        })?,
    };
    let address = SocketAddr::new(address, arguments.port);
    let request = JoinServerRequest {
        name: name.clone(),
        address: address.to_string(),
    };
    let response: JoinServerResponse = bootstrap
        .post(JOIN_SERVER, &request)
        .await
        .with_context(|| format!("joining the cluster of {server}"))?;
    let networks =
        serde_json::from_value(response.cluster).context("invalid response from the server")?;
    CertificateAuthority::install(&layout.pki(), &response.keyring)?;
    Ok((
        ServerConfig {
            name,
            member: response.member,
            address,
            joined: true,
            networks,
        },
        bootstrap.server,
    ))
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
        check(&["--join", "a:6443"], Err("needs a --token"));
    }

    #[test]
    fn tls_names_are_addresses_or_dns_names() {
        let parse = |names: &str| {
            Line::try_parse_from(["server", "--tls-san", names]).map(|line| line.server.tls_san)
        };
        assert_eq!(
            parse("10.0.0.1,::1,API.example.,*.example").unwrap(),
            ["10.0.0.1", "::1", "api.example", "*.example"]
        );
        for invalid in ["", "https://example", "example:6443", "10.0.0.256", "a b"] {
            assert!(parse(invalid).is_err(), "{invalid}");
        }
    }

    #[test]
    fn overlay_cidr_must_be_large_enough_and_apart_from_the_others() {
        let create = |cidr| {
            init_cluster(
                &Line::parse_from(["server", "--overlay-cidr", cidr]).server,
                "a".to_owned(),
            )
        };
        assert_eq!(
            create("172.30.0.0/24").unwrap().networks.overlay_cidr,
            "172.30.0.0/24"
        );
        for (cidr, expected) in [
            ("172.30.0.0/25", "too small"),
            ("10.96.1.0/24", "overlaps"),
            ("fd00::/64", "no IPv6 pod CIDR"),
        ] {
            assert!(
                create(cidr).unwrap_err().to_string().contains(expected),
                "{cidr}"
            );
        }
    }

    #[test]
    fn flags_that_cannot_change_are_reported() {
        let created = Line::parse_from(["server"]).server;
        let file = init_cluster(&created, "a".to_owned()).unwrap();
        let ignored =
            |flags: &str| ignored_flags(&Line::parse_from(flags.split(' ')).server, &file).len();
        assert_eq!(
            ignored("server --name=a --cluster-cidr=10.244.0.1/16 --service-cidr=10.96.0.0/16"),
            0
        );
        assert_eq!(
            ignored("server --name=b --cluster-cidr=10.42.0.0/16 --service-cidr=none"),
            3
        );
        assert_eq!(ignored("server --cluster-cidr=10.244.0.0/16,fd01::/56"), 1);
    }
}
