//! The `orlop` binary: servers, node agents, local clusters and the commands of kubectl.
//!
//! Most components consist of two crates: a core that makes all decisions without I/O, and the crate around it. To find
//! your way, begin with `docs/architecture.md`, or with the crate that you know from Kubernetes:
//!
//! | Kubernetes | Crates |
//! |---|---|
//! | kube-apiserver | [`apiserver`], with the core `apiserver_core`; [`api`] has all kinds |
//! | etcd | [`store`], with the core [`store_core`] |
//! | kube-scheduler | [`scheduler`], with the core `scheduler_core` |
//! | kube-controller-manager | [`controller`], with the core `controller_core` |
//! | kubelet, containerd | [`nodeagent`], with the core [`nodeagent_core`] |
//! | kube-proxy, CoreDNS | [`proxy`], with the core `proxy_core` |
//! | client-go | [`client`], with the core [`client_core`] |
//! | kubectl | [`kubectl`] |
//!
//! This crate starts them: `up` a whole cluster on one host, `server` a control plane, `agent` a node.

mod admin;
mod agent;
#[cfg(feature = "jemalloc")]
mod allocator;
mod audit;
mod backup_key;
mod cluster_network;
mod container_init;
mod control_plane;
mod data_dir;
mod demo;
mod demo_server;
mod doctor;
mod gateway_process;
mod help;
mod host_dns;
mod image;
mod join;
mod leader_components;
mod leader_election;
mod lock_file;
mod manifests;
mod oidc;
mod pod_routes;
mod reset;
mod resource_limits;
mod restore;
mod scheduled_backups;
mod server;
mod service_args;
mod standalone;
mod stop_signals;
mod timeouts;
mod up;

use std::ffi::OsString;
use std::io::IsTerminal;
use std::process::ExitCode;
use std::time::Duration;

use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};
use kubectl::KubectlCommand;
use tracing_subscriber::EnvFilter;

/// Number of tokio worker threads. More threads need more memory, without being faster on small hosts.
const WORKER_THREADS: usize = 2;

/// Kubernetes-compatible cluster in a single binary
#[derive(Parser)]
#[command(name = "orlop", version)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    #[command(flatten)]
    Cluster(ClusterCommand),
    #[command(flatten)]
    Admin(admin::AdminCommand),
    #[command(flatten)]
    Kubectl(KubectlCommand),
    #[command(flatten)]
    Component(ComponentCommand),
    /// Processes that Orlop starts itself.
    #[command(hide = true, subcommand)]
    Internal(InternalCommand),
}

/// Commands that run clusters, in the order of `orlop --help`.
#[derive(Subcommand)]
enum ClusterCommand {
    /// Run a local cluster on this host
    Up(Box<up::UpArgs>),
    /// Run a control plane server on this host. Without --join it creates a new cluster
    Server(Box<server::ServerArgs>),
    /// Run this host as a worker node (kubelet, container runtime, proxy)
    Agent(Box<agent::AgentArgs>),
    /// Remove this host from its cluster: containers, mounts, network rules. Images and volumes are kept
    Reset(reset::ResetArgs),
    /// Check the host's requirements (preflight checks)
    Doctor(doctor::DoctorArgs),
    /// Manage the container images of local nodes
    #[command(subcommand)]
    Image(image::ImageCommand),
    /// Run a guided demo on a temporary cluster. Needs root, takes about a minute
    Demo,
}

/// Components that can run as separate processes.
#[derive(Subcommand)]
enum ComponentCommand {
    /// Run the scheduler as a separate process
    #[command(name = "kube-scheduler")]
    Scheduler(standalone::SchedulerArgs),
    /// Run the controllers as a separate process
    #[command(name = "kube-controller-manager")]
    ControllerManager(standalone::ControllerManagerArgs),
    /// Run the service proxy and cluster DNS as a separate process
    #[command(name = "kube-proxy")]
    Proxy(standalone::ProxyArgs),
}

#[derive(Subcommand)]
enum InternalCommand {
    /// Demo workload.
    Workload(demo_server::DemoServerArgs),
    /// Process of `orlop doctor`.
    ProbeHost,
    /// Gateway of a node.
    Gateway {
        /// Settings from the agent.
        argument: String,
    },
}

fn main() -> ExitCode {
    // Must come first: the shim of a container must never have a second thread.
    if let Some(code) = runtime::shim::dispatch() {
        return code;
    }
    match run(parse(kubectl::reorder_global_flags(std::env::args_os())).command) {
        Ok(code) => code,
        Err(error) => {
            eprintln!("error: {error:#}");
            ExitCode::FAILURE
        }
    }
}

/// Parses the command line. Prints errors and help texts, and exits.
fn parse(arguments: Vec<OsString>) -> Cli {
    let matches = help::group_commands(Cli::command()).get_matches_from(arguments);
    Cli::from_arg_matches(&matches).unwrap_or_else(|error| error.exit())
}

fn run(command: Command) -> anyhow::Result<ExitCode> {
    match command {
        Command::Cluster(command) => run_cluster_command(command),
        Command::Admin(command) => Ok(command.run()),
        Command::Kubectl(command) => Ok(command.run()),
        Command::Component(ComponentCommand::Scheduler(arguments)) => {
            run_daemon(standalone::scheduler(arguments))
        }
        Command::Component(ComponentCommand::ControllerManager(arguments)) => {
            run_daemon(standalone::controller(arguments))
        }
        Command::Component(ComponentCommand::Proxy(arguments)) => run_daemon(standalone::proxy(arguments)),
        Command::Internal(InternalCommand::ProbeHost) => Ok(doctor::probe_process::run()),
        Command::Internal(InternalCommand::Gateway { argument }) => {
            start_log("warn");
            gateway_process::run(argument).map(|()| ExitCode::SUCCESS)
        }
        Command::Internal(InternalCommand::Workload(arguments)) => {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
            runtime.block_on(demo_server::run(arguments))?;
            Ok(ExitCode::SUCCESS)
        }
    }
}

fn run_cluster_command(command: ClusterCommand) -> anyhow::Result<ExitCode> {
    let starts_containers =
        matches!(command, ClusterCommand::Up(_) | ClusterCommand::Demo | ClusterCommand::Agent(_));
    if starts_containers && container_init::is_needed() {
        return container_init::run();
    }
    match command {
        ClusterCommand::Up(arguments) => run_daemon(up::run(*arguments)),
        ClusterCommand::Server(arguments) => {
            arguments.enter_netns()?;
            run_daemon(server::run(*arguments))
        }
        ClusterCommand::Agent(arguments) => run_daemon(agent::run(*arguments)),
        ClusterCommand::Reset(arguments) => reset::run(&arguments).map(|()| ExitCode::SUCCESS),
        ClusterCommand::Doctor(arguments) => Ok(doctor::run(&arguments)),
        ClusterCommand::Image(command) => image::run(&command).map(|()| ExitCode::SUCCESS),
        ClusterCommand::Demo => run_with_log(demo::run(), "error"),
    }
}

/// Runs a daemon, with its log on stderr.
fn run_daemon(daemon: impl Future<Output = anyhow::Result<()>>) -> anyhow::Result<ExitCode> {
    run_with_log(async { daemon.await.map(|()| true) }, "warn")
}

/// Starts the log on stderr. `level` is the default log level.
fn start_log(level: &str) {
    // kube-client also logs errors that it returns, so they would be reported twice.
    let default = || EnvFilter::new(format!("{level},kube_client=off"));
    let filter = EnvFilter::try_from_env("ORLOP_LOG").unwrap_or_else(|_| default());
    tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_ansi(std::io::stderr().is_terminal())
        .with_writer(std::io::stderr)
        // Reports errors of stderr on stderr, which panics when the terminal was closed.
        .log_internal_errors(false)
        .init();
}

/// Runs a task with a log on stderr. The task returns whether it succeeded. `level` is the default log level.
fn run_with_log(task: impl Future<Output = anyhow::Result<bool>>, level: &str) -> anyhow::Result<ExitCode> {
    start_log(level);
    resource_limits::raise();
    let runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(WORKER_THREADS).enable_all().build()?;
    let result = runtime.block_on(task);
    // Do not wait longer for blocking threads, for example those that read stdin.
    runtime.shutdown_timeout(Duration::from_secs(1));
    result.map(|succeeded| if succeeded { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}
