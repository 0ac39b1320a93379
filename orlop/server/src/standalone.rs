//! Components as separate processes: `orlop kube-scheduler` and `orlop kube-controller-manager`.
//!
//! Each has only the permissions of the user in its kubeconfig (see `orlop kubeconfig`). Several schedulers or
//! controller managers can run at the same time; leader election makes one of them active.

mod controller_clients;

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};

use admin_types::leader_records::{CONTROLLER_LEASE, SCHEDULER_LEASE};
use anyhow::{Context, Result, bail};
use clap::Args;
use client::Client;
use client::core::leader_election::LeaderTerm;
use controller::ControllerSettings;
use futures::future::LocalBoxFuture;
use rand::RngCore;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::informers::shared_informers;
use crate::leader_components;
use crate::leader_election::{ElectedRunner, ElectionExit};
use crate::node_lifecycle_args::NodeLifecycleArgs;
use crate::scheduling_args::SchedulingArgs;
use crate::service_args::LoadBalancerArgs;
use config::cluster_network::ClusterNetwork;
use config::component::{connect, stop_on_signal};
use config::host;
use controller_clients::ControllerClients;

/// Arguments of `orlop kube-scheduler`. The servers must run with `--disable-scheduler`.
#[derive(Args, Clone, Debug)]
pub struct SchedulerArgs {
    /// Kubeconfig of the scheduler (`orlop kubeconfig --client-name system:kube-scheduler`)
    #[arg(long, value_name = "FILE", env = "KUBECONFIG")]
    kubeconfig: PathBuf,
    /// IP address on which /metrics and /healthz are served
    #[arg(long, value_name = "IP", default_value_t = IpAddr::V4(Ipv4Addr::UNSPECIFIED))]
    bind_address: IpAddr,
    /// HTTPS port for /metrics and /healthz; 0: none
    #[arg(long, value_name = "PORT", default_value_t = 10259)]
    secure_port: u16,
    #[command(flatten)]
    scheduling: SchedulingArgs,
}

/// Arguments of `orlop kube-controller-manager`. The servers must run with `--disable-controller`.
#[derive(Args, Clone, Debug)]
pub struct ControllerManagerArgs {
    /// Kubeconfig of the controllers (`orlop kubeconfig --client-name system:kube-controller-manager`)
    #[arg(long, value_name = "FILE", env = "KUBECONFIG")]
    kubeconfig: PathBuf,
    /// Pod CIDRs of the cluster, one for each IP family, separated by a comma
    #[arg(long, value_name = "CIDR")]
    cluster_cidr: Option<String>,
    #[command(flatten)]
    load_balancer: LoadBalancerArgs,
    /// IP address on which /metrics and /healthz are served
    #[arg(long, value_name = "IP", default_value_t = IpAddr::V4(Ipv4Addr::UNSPECIFIED))]
    bind_address: IpAddr,
    /// HTTPS port for /metrics and /healthz; 0: none
    #[arg(long, value_name = "PORT", default_value_t = 10257)]
    secure_port: u16,
    #[command(flatten)]
    node_lifecycle: NodeLifecycleArgs,
}

/// Runs `orlop kube-scheduler`.
pub fn scheduler(arguments: SchedulerArgs) -> LocalBoxFuture<'static, Result<()>> {
    Box::pin(async move {
        let client = connect(&arguments.kubeconfig).await?;
        start_serving(
            "kube-scheduler",
            &client,
            (arguments.bind_address, arguments.secure_port).into(),
        );
        let informers = shared_informers(client.clone());
        let start = |term: &LeaderTerm, shutdown: &CancellationToken| {
            let mut running = JoinSet::new();
            leader_components::spawn_scheduler(
                &mut running,
                arguments.scheduling,
                &client.with_fencing(term),
                informers.clone(),
                shutdown,
            );
            Ok(running)
        };
        run_elected("scheduler", client.clone(), SCHEDULER_LEASE, start).await
    })
}

/// Runs `orlop kube-controller-manager`.
pub fn controller(arguments: ControllerManagerArgs) -> LocalBoxFuture<'static, Result<()>> {
    Box::pin(run_controller_manager(arguments))
}

async fn run_controller_manager(arguments: ControllerManagerArgs) -> Result<()> {
    let mut networks = ClusterNetwork::default();
    if let Some(pods) = &arguments.cluster_cidr {
        networks.cluster_cidr.clone_from(pods);
    }
    networks.validate_pod_cidrs().context("--cluster-cidr")?;
    let settings = ControllerSettings {
        cluster_cidrs: leader_components::node_cidr_sets(&networks)?,
        load_balancer: arguments.load_balancer.options(&networks)?,
        node_lifecycle: arguments.node_lifecycle.options(),
        root_ca: ca_bundle(&arguments.kubeconfig)?,
        awaits_nodes: true,
        ..ControllerSettings::default()
    };
    let client = connect(&arguments.kubeconfig)
        .await?
        .with_user_agent("kube-controller-manager");
    start_serving(
        "kube-controller-manager",
        &client,
        (arguments.bind_address, arguments.secure_port).into(),
    );
    let names = leader_components::controller_roles()
        .into_iter()
        .map(|role| role.service_account);
    let clients = ControllerClients::create(&client, names).await?;
    let token_renewal = tokio::spawn(clients.clone().renew_tokens(client.clone()));
    let start = |term: &LeaderTerm, shutdown: &CancellationToken| {
        let mut running = JoinSet::new();
        let clients = clients.clone();
        let term = term.clone();
        let service_account_client = move |name: &str| clients.client(name).with_fencing(&term);
        leader_components::spawn_controllers(
            &mut running,
            settings.clone(),
            false,
            service_account_client,
            shared_informers(client.clone()),
            shutdown,
        );
        Ok(running)
    };
    let result = run_elected("controllers", client.clone(), CONTROLLER_LEASE, start).await;
    token_renewal.abort();
    result
}

/// Serves the metrics of this process, unless the port is 0, and logs its start.
fn start_serving(component: &str, client: &Client, address: SocketAddr) {
    let address = (address.port() != 0).then_some(address);
    if let Some(address) = address {
        tokio::spawn(secure_serving::component::serve_secure(
            address,
            client.clone(),
        ));
    }
    let version = env!("CARGO_PKG_VERSION");
    let server = client.server_url();
    let metrics = address.map(tracing::field::display);
    tracing::info!(target: "orlop::process", version, server, metrics, "{component} started");
}

/// Takes part in the leader election, and runs the components while elected, until SIGINT or SIGTERM.
async fn run_elected(
    component: &str,
    client: Client,
    lease: &'static str,
    start: impl Fn(&LeaderTerm, &CancellationToken) -> Result<JoinSet<()>>,
) -> Result<()> {
    let stopping = CancellationToken::new();
    stop_on_signal(stopping.clone())?;
    // A restarted process must not continue the leader term of its predecessor, so each start has its own identity.
    let identity = format!("{}_{:016x}", host::hostname()?, rand::rng().next_u64());
    let candidate = ElectedRunner {
        client,
        lease,
        identity,
        raft_leader: None,
        outdated: None,
    };
    match candidate.run(stopping, start).await? {
        ElectionExit::Stopped => Ok(()),
        ElectionExit::Failed => bail!("{component} exited unexpectedly; see the log"),
    }
}

/// Returns the CA bundle (PEM) of a kubeconfig. It is published in every namespace (`kube-root-ca.crt`).
fn ca_bundle(kubeconfig: &Path) -> Result<String> {
    let config = client::kube::config::Kubeconfig::read_from(kubeconfig)
        .with_context(|| format!("reading {}", kubeconfig.display()))?;
    let current = config.current_context.as_deref();
    let context = config
        .contexts
        .iter()
        .find(|context| Some(context.name.as_str()) == current);
    let cluster = context
        .and_then(|context| context.context.as_ref())
        .map(|context| &context.cluster);
    let cluster = config
        .clusters
        .iter()
        .find(|one| Some(&one.name) == cluster);
    let Some(cluster) = cluster.and_then(|cluster| cluster.cluster.as_ref()) else {
        bail!(
            "{} has no current context, or its context has no cluster",
            kubeconfig.display()
        );
    };
    let pem = match (
        &cluster.certificate_authority_data,
        &cluster.certificate_authority,
    ) {
        (Some(data), _) => {
            use base64::Engine as _;
            base64::engine::general_purpose::STANDARD
                .decode(data)
                .context("certificate-authority-data is not base64")?
        }
        (None, Some(path)) => std::fs::read(path).with_context(|| format!("reading {path}"))?,
        (None, None) => bail!("no certificate authority in {}", kubeconfig.display()),
    };
    String::from_utf8(pem).context("the certificate authority is not in PEM format")
}
