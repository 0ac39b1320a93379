//! Registration of the commands that run a cluster, or a part of one, on this host.

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use agent::{doctor, kube_proxy, reset};
use clap::{Args, Subcommand};
use config::config_file::ConfigFileArgs;
use config::logging::{self, LogFormat, LoggingArgs, SERVICE_FILTER};
use config::{oom_score, resource_limits, restart};
use local::{demo, demo_server, sudo, up};
use server::standalone;

use crate::{container_init, memory};

/// Number of tokio worker threads. More threads need more memory, without being faster on small hosts.
const WORKER_THREADS: usize = 2;

/// Commands that run clusters, in the order of `orlop --help`.
#[derive(Subcommand)]
pub enum ClusterCommand {
    /// Run a local cluster on this host
    Up(Box<Daemon<up::UpArgs>>),
    /// Run a control plane server and a node on this host. Without --join it creates a new cluster
    Server(Box<Configurable<server::ServerArgs>>),
    /// Run this host as a worker node (kubelet, container runtime, proxy)
    Agent(Box<Configurable<agent::AgentArgs>>),
    /// Remove this host from its cluster: containers, mounts, network rules. Images and volumes are kept
    Reset(reset::ResetArgs),
    /// Check the host's requirements (preflight checks)
    Doctor(doctor::DoctorArgs),
    /// Run a guided demo on a temporary cluster. Takes about a minute, and uses sudo if needed
    Demo,
}

/// Components that can run as separate processes.
#[derive(Subcommand)]
pub enum ComponentCommand {
    /// Run the scheduler as a separate process
    #[command(name = "kube-scheduler")]
    Scheduler(Daemon<standalone::SchedulerArgs>),
    /// Run the controllers as a separate process
    #[command(name = "kube-controller-manager")]
    ControllerManager(Daemon<standalone::ControllerManagerArgs>),
    /// Run the service proxy and cluster DNS as a separate process
    #[command(name = "kube-proxy")]
    Proxy(Daemon<kube_proxy::ProxyArgs>),
}

/// Processes that Orlop starts itself.
#[derive(Subcommand)]
pub enum InternalCommand {
    /// Server of `orlop up`.
    Server {
        /// File with its arguments.
        file: PathBuf,
    },
    /// Agent of `orlop up`.
    Agent {
        /// File with its configuration.
        file: PathBuf,
    },
    /// Agent of `orlop server`.
    ServerAgent,
    /// Demo workload.
    Workload(demo_server::DemoServerArgs),
    /// Process of `orlop doctor`.
    ProbeHost,
    /// Process that keeps the DNS port of a node open.
    DnsSockets,
    /// WireGuard process of a node.
    Wireguard {
        /// Settings from the agent.
        argument: String,
    },
    /// Gateway of a node.
    Gateway {
        /// Settings from the agent.
        argument: String,
    },
}

/// Arguments of a command that runs until it is stopped, and has a log.
#[derive(Args)]
pub struct Daemon<A: Args> {
    #[command(flatten)]
    arguments: A,
    #[command(flatten)]
    logging: LoggingArgs,
}

/// Arguments of a daemon that also reads them from a configuration file.
#[derive(Args)]
pub struct Configurable<A: Args> {
    #[command(flatten)]
    file: ConfigFileArgs,
    #[command(flatten)]
    daemon: Daemon<A>,
}

// === impl ClusterCommand ===

impl ClusterCommand {
    /// Runs the command, and returns its exit status.
    pub fn run(self) -> anyhow::Result<ExitCode> {
        if matches!(&self, Self::Demo) || matches!(&self, Self::Up(daemon) if daemon.arguments.needs_root()) {
            sudo::continue_as_root()?;
        }
        let starts_containers = matches!(self, Self::Up(_) | Self::Demo | Self::Server(_) | Self::Agent(_));
        if starts_containers && container_init::is_needed() {
            return container_init::run();
        }
        let host = match &self {
            Self::Server(command) => {
                Some((command.daemon.arguments.data_dir.as_path(), upgrade::Role::Server))
            }
            Self::Agent(command) => Some((command.daemon.arguments.data_dir(), upgrade::Role::Agent)),
            _ => None,
        };
        if let Some((data_dir, role)) = host
            && let Some(code) = upgrade::before_start(data_dir, role)?
        {
            return Ok(code);
        }
        match self {
            Self::Up(daemon) => daemon.run(up::run, "warn"),
            Self::Server(command) => command.daemon.run(server::run, SERVICE_FILTER),
            Self::Agent(command) => command.daemon.run(agent::run, SERVICE_FILTER),
            Self::Reset(arguments) => reset::run(&arguments).map(|()| ExitCode::SUCCESS),
            Self::Doctor(arguments) => Ok(doctor::run(&arguments)),
            Self::Demo => run_with_log(demo::run(), "error", LogFormat::from_environment()?),
        }
    }
}

// === impl ComponentCommand ===

impl ComponentCommand {
    /// Runs the component until it is told to stop.
    pub fn run(self) -> anyhow::Result<ExitCode> {
        match self {
            Self::Scheduler(daemon) => daemon.run(standalone::scheduler, SERVICE_FILTER),
            Self::ControllerManager(daemon) => daemon.run(standalone::controller, SERVICE_FILTER),
            Self::Proxy(daemon) => daemon.run(kube_proxy::run, SERVICE_FILTER),
        }
    }
}

// === impl InternalCommand ===

impl InternalCommand {
    /// Runs the process, and returns its exit status.
    pub fn run(self) -> anyhow::Result<ExitCode> {
        match self {
            Self::Server { file } => {
                let arguments = server::ServerArgs::read(&file)?;
                arguments.enter_netns()?;
                run_child(server::run(arguments))
            }
            Self::Agent { file } => run_child(agent::run_as_child(file)),
            Self::ServerAgent => run_child(agent::run_for_server()),
            Self::ProbeHost => Ok(doctor::probe_process::run()),
            Self::DnsSockets => {
                Ok(agent::dns_sockets::hold().map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS))
            }
            Self::Wireguard { argument } => {
                logging::start("warn", LogFormat::from_environment()?);
                agent::wireguard_process::run(argument).map(|()| ExitCode::SUCCESS)
            }
            Self::Gateway { argument } => {
                logging::start("warn", LogFormat::from_environment()?);
                gateway::serve(argument, memory::release)?;
                logging::flush();
                Ok(ExitCode::SUCCESS)
            }
            Self::Workload(arguments) => {
                let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
                runtime.block_on(demo_server::run(arguments))?;
                Ok(ExitCode::SUCCESS)
            }
        }
    }
}

// === impl Daemon ===

impl<A: Args> Daemon<A> {
    /// Runs the daemon, with its log on stderr. `filter` is the default of `ORLOP_LOG`.
    fn run(
        self,
        daemon: impl AsyncFnOnce(A) -> anyhow::Result<()>,
        filter: &str,
    ) -> anyhow::Result<ExitCode> {
        let Daemon { arguments, logging } = self;
        run_with_log(async { daemon(arguments).await.map(|()| true) }, filter, logging.logging_format)
    }
}

/// Runs a server or an agent whose parent passes the settings of the log in the environment.
fn run_child(daemon: impl Future<Output = anyhow::Result<()>>) -> anyhow::Result<ExitCode> {
    run_with_log(async { daemon.await.map(|()| true) }, "warn", LogFormat::from_environment()?)
}

/// Runs a task with a log on stderr. The task returns whether it succeeded. `filter` is the default of `ORLOP_LOG`.
fn run_with_log(
    task: impl Future<Output = anyhow::Result<bool>>,
    filter: &str,
    format: LogFormat,
) -> anyhow::Result<ExitCode> {
    logging::start(filter, format);
    resource_limits::raise();
    // A failure matters only on a host with pods, whose agent reports it.
    let _ = oom_score::lower();
    let runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(WORKER_THREADS).enable_all().build()?;
    let result = runtime.block_on(task);
    // Do not wait longer for blocking threads, for example those that read stdin.
    runtime.shutdown_timeout(Duration::from_secs(1));
    logging::flush();
    if result.as_ref().is_err_and(|error| error.is::<restart::Restart>()) {
        return if upgrade::is_watched() { Ok(upgrade::RESTART_CODE.into()) } else { Err(restart::exec()) };
    }
    result.map(|succeeded| if succeeded { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}
