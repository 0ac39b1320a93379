//! Registration of the commands that run a cluster, or a part of one, on this host.

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use agent_process::{doctor, kube_proxy, reset};
use clap::{Args, Command, Subcommand};
use config::config_file::ConfigFileArgs;
use config::logging::{self, LogFormat, LoggingArgs, SERVICE_FILTER};
use config::threads::{ProcessRole, ThreadArgs};
use config::{oom_score, resource_limits, restart};
use futures::TryFutureExt as _;
use futures::future::LocalBoxFuture;
use local::{demo, demo_server, sudo, up};
use server_process::standalone;

use crate::{container_init, memory};

/// Main task of a process. With a box, the runtime is compiled once for all commands.
type Task<T> = LocalBoxFuture<'static, anyhow::Result<T>>;

/// Commands that run clusters, in the order of `orlop --help`.
#[derive(Subcommand)]
pub enum ClusterCommand {
    /// Run a local cluster on this host
    Up(Box<Daemon<up::UpArgs>>),
    /// Run a control plane server and a node on this host. Without --join it creates a new cluster
    Server(Box<Configurable<server_process::ServerArgs>>),
    /// Run this host as a worker node (kubelet, container runtime, proxy)
    Agent(Box<Configurable<agent_process::AgentArgs>>),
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
    /// Processes of a pod that reads and writes the files of claims.
    #[command(subcommand)]
    Files(volume_files::program::FilesCommand),
    /// Process of `orlop doctor`.
    ProbeHost,
    /// DNS process of a node, which stands in for its agent.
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
    #[command(flatten)]
    threads: ThreadArgs,
}

/// Arguments of a daemon that also reads them from a configuration file.
#[derive(Args)]
pub struct Configurable<A: Args> {
    #[command(flatten)]
    file: ConfigFileArgs,
    #[command(flatten)]
    daemon: Daemon<A>,
}

/// Returns a command line with only the group of the command `name`, if that is a command of this file. The definitions of
/// all commands take megabytes, of which the allocator keeps a part as long as the process runs.
pub fn command_line(name: &str) -> Option<Command> {
    let cli = Command::new("orlop");
    if name == "internal" {
        let internal = Command::new("internal")
            .subcommand_required(true)
            .arg_required_else_help(true);
        Some(cli.subcommand(InternalCommand::augment_subcommands(internal)))
    } else if ClusterCommand::has_subcommand(name) {
        Some(ClusterCommand::augment_subcommands(cli))
    } else {
        ComponentCommand::has_subcommand(name).then(|| ComponentCommand::augment_subcommands(cli))
    }
}

// === impl ClusterCommand ===

impl ClusterCommand {
    /// Runs the command, and returns its exit status.
    pub fn run(self) -> anyhow::Result<ExitCode> {
        match &self {
            Self::Demo => sudo::continue_as_root(sudo::IfRefused::Continue)?,
            Self::Up(up) if up.arguments.needs_root() => {
                sudo::continue_as_root(sudo::IfRefused::Fail)?
            }
            _ => {}
        }
        let starts_containers = matches!(
            self,
            Self::Up(_) | Self::Demo | Self::Server(_) | Self::Agent(_)
        );
        if starts_containers && container_init::is_needed() {
            return container_init::run();
        }
        let host = match &self {
            Self::Server(command) => Some((
                command.daemon.arguments.data_dir.as_path(),
                upgrade::Role::Server,
            )),
            Self::Agent(command) => {
                Some((command.daemon.arguments.data_dir(), upgrade::Role::Agent))
            }
            _ => None,
        };
        if let Some((data_dir, role)) = host
            && let Some(code) = upgrade::before_start(data_dir, role)?
        {
            return Ok(code);
        }
        let data_dir = host.map(|(data_dir, _)| data_dir.to_owned());

        let outcome = match self {
            Self::Up(daemon) => daemon.run(up::run, ProcessRole::ControlPlane, "warn"),
            Self::Server(command) => command.daemon.run(
                server_process::run,
                ProcessRole::ControlPlane,
                SERVICE_FILTER,
            ),
            Self::Agent(command) => {
                command
                    .daemon
                    .run(agent_process::run, ProcessRole::Node, SERVICE_FILTER)
            }
            Self::Reset(arguments) => reset::run(&arguments).map(|()| ExitCode::SUCCESS),
            Self::Doctor(arguments) => Ok(doctor::run(&arguments)),
            Self::Demo => {
                let threads = ThreadArgs::from_environment()?;
                let format = LogFormat::from_environment()?;
                run_with_log(
                    demo::run(),
                    threads,
                    ProcessRole::ControlPlane,
                    "error",
                    format,
                )
            }
        };

        if let Some(data_dir) = data_dir
            && let Err(error) = agent_process::stop::release_disk_at_shutdown(&data_dir)
        {
            eprintln!("warning: cannot free the data disk, leaving that to systemd: {error:#}");
        }
        outcome
    }
}

// === impl ComponentCommand ===

impl ComponentCommand {
    /// Runs the component until it is told to stop.
    pub fn run(self) -> anyhow::Result<ExitCode> {
        match self {
            Self::Scheduler(daemon) => daemon.run(
                standalone::scheduler,
                ProcessRole::ControlPlane,
                SERVICE_FILTER,
            ),
            Self::ControllerManager(daemon) => daemon.run(
                standalone::controller,
                ProcessRole::ControlPlane,
                SERVICE_FILTER,
            ),
            Self::Proxy(daemon) => daemon.run(kube_proxy::run, ProcessRole::Node, SERVICE_FILTER),
        }
    }
}

// === impl InternalCommand ===

impl InternalCommand {
    /// Runs the process, and returns its exit status.
    pub fn run(self) -> anyhow::Result<ExitCode> {
        match self {
            Self::Server { file } => {
                let arguments = server_process::ServerArgs::read(&file)?;
                arguments.enter_netns()?;
                run_child(server_process::run(arguments), ProcessRole::ControlPlane)
            }
            Self::Agent { file } => run_child(agent_process::run_as_child(file), ProcessRole::Node),
            Self::ServerAgent => run_child(agent_process::run_for_server(), ProcessRole::Node),
            Self::Files(command) => Ok(command.run().map(|()| ExitCode::SUCCESS)?),
            Self::ProbeHost => Ok(doctor::probe_process::run()),
            Self::DnsSockets => {
                logging::start("warn", LogFormat::from_environment()?);
                agent_process::dns_process::run().map(|()| ExitCode::SUCCESS)
            }
            Self::Wireguard { argument } => {
                logging::start("warn", LogFormat::from_environment()?);
                agent_process::wireguard_process::run(argument).map(|()| ExitCode::SUCCESS)
            }
            Self::Gateway { argument } => {
                logging::start("warn", LogFormat::from_environment()?);
                gateway::serve(argument, memory::release)?;
                logging::flush();
                Ok(ExitCode::SUCCESS)
            }
            Self::Workload(arguments) => {
                let runtime = tokio::runtime::Builder::new_current_thread()
                    .enable_all()
                    .build()?;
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
        daemon: fn(A) -> Task<()>,
        role: ProcessRole,
        filter: &str,
    ) -> anyhow::Result<ExitCode> {
        let Daemon {
            arguments,
            logging,
            threads,
        } = self;
        let task = Box::pin(daemon(arguments).map_ok(|()| true));
        run_with_log(task, threads, role, filter, logging.logging_format)
    }
}

/// Runs a server or an agent whose parent passes the settings of log and threads in the environment.
fn run_child(daemon: Task<()>, role: ProcessRole) -> anyhow::Result<ExitCode> {
    let threads = ThreadArgs::from_environment()?;
    run_with_log(
        Box::pin(daemon.map_ok(|()| true)),
        threads,
        role,
        "warn",
        LogFormat::from_environment()?,
    )
}

/// Runs a task with a log on stderr. The task returns whether it succeeded. `filter` is the default of `ORLOP_LOG`.
fn run_with_log(
    task: Task<bool>,
    threads: ThreadArgs,
    role: ProcessRole,
    filter: &str,
    format: LogFormat,
) -> anyhow::Result<ExitCode> {
    let threads = threads.apply(role);
    // Agents keep the defaults: replication of volumes allocates megabytes for each message.
    if role == ProcessRole::ControlPlane {
        memory::set_glibc_thresholds();
    }

    logging::start(filter, format);
    resource_limits::raise();
    // A failure matters only on a host with pods, whose agent reports it.
    let _ = oom_score::lower();
    let runtime = memory::runtime_builder(threads).enable_all().build()?;
    let result = runtime.block_on(async {
        tokio::select! {
            result = task => result,
            never = memory::release_periodically() => match never {},
        }
    });
    // Do not wait longer for blocking threads, for example those that read stdin.
    runtime.shutdown_timeout(Duration::from_secs(1));
    logging::flush();
    if result
        .as_ref()
        .is_err_and(|error| error.is::<restart::Restart>())
    {
        return if upgrade::is_watched() {
            Ok(upgrade::RESTART_CODE.into())
        } else {
            Err(restart::exec())
        };
    }
    result.map(|succeeded| {
        if succeeded {
            ExitCode::SUCCESS
        } else {
            ExitCode::FAILURE
        }
    })
}

#[cfg(test)]
mod tests {
    use clap::FromArgMatches as _;

    use super::*;

    #[test]
    fn daemons_are_parsed_without_the_commands_of_clients() {
        for line in [
            "server --disable-agent",
            "up",
            "internal dns-sockets",
            "internal wireguard {}",
        ] {
            let words: Vec<&str> = line.split(' ').collect();
            let cli = command_line(words[0]).unwrap().no_binary_name(true);
            assert!(cli.find_subcommand("get").is_none());
            assert!(
                crate::Cli::from_arg_matches(&cli.try_get_matches_from(words).unwrap()).is_ok(),
                "{line}"
            );
        }
        assert!(
            command_line("kube-proxy")
                .unwrap()
                .find_subcommand("kube-proxy")
                .is_some()
        );
        assert!(command_line("get").is_none());
    }
}
