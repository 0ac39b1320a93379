//! Registration of the commands that run a cluster, or a part of one, on this host.

use std::process::ExitCode;
use std::time::Duration;

use agent::{doctor, image, kube_proxy, reset};
use clap::Subcommand;
use config::{logging, resource_limits};
use local::{demo, demo_server, up};
use server::standalone;

use crate::{container_init, memory};

/// Number of tokio worker threads. More threads need more memory, without being faster on small hosts.
const WORKER_THREADS: usize = 2;

/// Commands that run clusters, in the order of `orlop --help`.
#[derive(Subcommand)]
pub enum ClusterCommand {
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
pub enum ComponentCommand {
    /// Run the scheduler as a separate process
    #[command(name = "kube-scheduler")]
    Scheduler(standalone::SchedulerArgs),
    /// Run the controllers as a separate process
    #[command(name = "kube-controller-manager")]
    ControllerManager(standalone::ControllerManagerArgs),
    /// Run the service proxy and cluster DNS as a separate process
    #[command(name = "kube-proxy")]
    Proxy(kube_proxy::ProxyArgs),
}

/// Processes that Orlop starts itself.
#[derive(Subcommand)]
pub enum InternalCommand {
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

// === impl ClusterCommand ===

impl ClusterCommand {
    /// Runs the command, and returns its exit status.
    pub fn run(self) -> anyhow::Result<ExitCode> {
        let starts_containers = matches!(self, Self::Up(_) | Self::Demo | Self::Agent(_));
        if starts_containers && container_init::is_needed() {
            return container_init::run();
        }
        match self {
            Self::Up(arguments) => run_daemon(up::run(*arguments)),
            Self::Server(arguments) => {
                arguments.enter_netns()?;
                run_daemon(server::run(*arguments))
            }
            Self::Agent(arguments) => run_daemon(agent::run(*arguments)),
            Self::Reset(arguments) => reset::run(&arguments).map(|()| ExitCode::SUCCESS),
            Self::Doctor(arguments) => Ok(doctor::run(&arguments)),
            Self::Image(command) => image::run(&command).map(|()| ExitCode::SUCCESS),
            Self::Demo => run_with_log(demo::run(), "error"),
        }
    }
}

// === impl ComponentCommand ===

impl ComponentCommand {
    /// Runs the component until it is told to stop.
    pub fn run(self) -> anyhow::Result<ExitCode> {
        match self {
            Self::Scheduler(arguments) => run_daemon(standalone::scheduler(arguments)),
            Self::ControllerManager(arguments) => run_daemon(standalone::controller(arguments)),
            Self::Proxy(arguments) => run_daemon(kube_proxy::run(arguments)),
        }
    }
}

// === impl InternalCommand ===

impl InternalCommand {
    /// Runs the process, and returns its exit status.
    pub fn run(self) -> anyhow::Result<ExitCode> {
        match self {
            Self::ProbeHost => Ok(doctor::probe_process::run()),
            Self::Gateway { argument } => {
                logging::start("warn");
                gateway::serve(argument, memory::release)?;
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

/// Runs a daemon, with its log on stderr.
fn run_daemon(daemon: impl Future<Output = anyhow::Result<()>>) -> anyhow::Result<ExitCode> {
    run_with_log(async { daemon.await.map(|()| true) }, "warn")
}

/// Runs a task with a log on stderr. The task returns whether it succeeded. `level` is the default log level.
fn run_with_log(task: impl Future<Output = anyhow::Result<bool>>, level: &str) -> anyhow::Result<ExitCode> {
    logging::start(level);
    resource_limits::raise();
    let runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(WORKER_THREADS).enable_all().build()?;
    let result = runtime.block_on(task);
    // Do not wait longer for blocking threads, for example those that read stdin.
    runtime.shutdown_timeout(Duration::from_secs(1));
    result.map(|succeeded| if succeeded { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}
