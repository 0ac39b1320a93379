//! The `orlop` binary: servers, node agents, local clusters and the commands of kubectl.
//!
//! Most components consist of two crates: a core that makes all decisions without I/O, and the crate around it. To find
//! your way, begin with `docs/architecture.md`, or with the crate that you know from Kubernetes:
//!
//! | Kubernetes | Crates |
//! |---|---|
//! | kube-apiserver | `apiserver`, with the core `apiserver_core`; `api` has all kinds |
//! | etcd | `store`, with the core `store_core` |
//! | kube-scheduler | `scheduler`, with the core `scheduler_core` |
//! | kube-controller-manager | `controller`, with the core `controller_core` |
//! | kubelet, containerd | `nodeagent`, with the core `nodeagent_core` |
//! | kube-proxy, CoreDNS | `proxy`, with the core `proxy_core` |
//! | client-go | `client`, with the core `client_core` |
//! | kubectl | `kubectl` |
//!
//! The crates `server_process`, `agent_process` and `local` start them. They need Linux and the
//! feature `cluster`. Without either, this binary has only the commands of clients.

mod admin;
#[cfg(all(runs_clusters, feature = "jemalloc"))]
mod allocator;
mod app_commands;
#[cfg(runs_clusters)]
mod cluster_commands;
mod completion;
#[cfg(runs_clusters)]
mod container_init;
mod help;
mod images;
#[cfg(runs_clusters)]
mod memory;
#[cfg(target_os = "linux")]
mod shared_features;

use std::ffi::OsString;
use std::process::ExitCode;

use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};
use kubectl::KubectlCommand;

/// Kubernetes-compatible cluster in a single binary
#[derive(Parser)]
#[command(name = "orlop", version)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    #[cfg(runs_clusters)]
    #[command(flatten)]
    Cluster(cluster_commands::ClusterCommand),
    #[command(flatten)]
    Apps(app_commands::AppCommand),
    #[command(flatten)]
    Images(images::ImagesCommand),
    #[command(flatten)]
    Admin(admin::AdminCommand),
    #[command(flatten)]
    Kubectl(KubectlCommand),
    #[cfg(runs_clusters)]
    #[command(flatten)]
    Component(cluster_commands::ComponentCommand),
    /// Processes that Orlop starts itself.
    #[cfg(runs_clusters)]
    #[command(hide = true, subcommand)]
    Internal(cluster_commands::InternalCommand),
}

fn main() -> ExitCode {
    // Must come first: the shim of a container must never have a second thread.
    #[cfg(runs_clusters)]
    if let Some(code) = runtime::shim::dispatch().or_else(agent_process::run_cni_plugin) {
        return code;
    }
    kubectl::version::BUILD.get_or_init(|| kubectl::version::Build {
        profile: env!("ORLOP_PROFILE"),
        is_optimised: env!("ORLOP_OPT_LEVEL") != "0",
        commit: env!("ORLOP_COMMIT"),
    });
    if std::env::args_os()
        .nth(1)
        .is_some_and(|word| word == completion::CANDIDATES_COMMAND)
    {
        return completion::print_candidates();
    }
    let cli = command_line();
    let arguments = kubectl::reorder_global_flags(std::env::args_os());
    if let Some(code) = kubectl::plugin::dispatch(&cli, &arguments) {
        return code;
    }
    let arguments = kubectl::boolean_flags::normalize(&cli, arguments);
    let command = parse(cli, arguments).command;
    // A process that runs for long never needs the definitions of the commands again.
    #[cfg(runs_clusters)]
    memory::release();
    match run(command) {
        Ok(code) => code,
        Err(error) => {
            #[cfg(runs_clusters)]
            config::logging::report_exit(error);
            #[cfg(not(runs_clusters))]
            eprintln!("error: {error:#}");
            ExitCode::FAILURE
        }
    }
}

/// Returns the definitions of the commands that the arguments of this process need.
fn command_line() -> clap::Command {
    #[cfg(runs_clusters)]
    if let Some(cli) = std::env::args_os()
        .nth(1)
        .and_then(|name| cluster_commands::command_line(name.to_str()?))
    {
        return cli;
    }
    help::group_commands(Cli::command())
}

/// Parses the command line and the configuration file. Prints errors and help texts, and exits.
fn parse(cli: clap::Command, arguments: Vec<OsString>) -> Cli {
    #[cfg(runs_clusters)]
    let matches = {
        use config::config_file;
        let parsed = config_file::parse(cli, arguments, config_file::DEFAULT_FILE.as_ref());
        let parsed = parsed.unwrap_or_else(|error| error.exit());
        for warning in parsed.warnings {
            eprintln!("warning: {warning}");
        }
        parsed.matches
    };
    #[cfg(not(runs_clusters))]
    let matches = cli.get_matches_from(arguments);
    Cli::from_arg_matches(&matches).unwrap_or_else(|error| error.exit())
}

fn run(command: Command) -> anyhow::Result<ExitCode> {
    match command {
        #[cfg(runs_clusters)]
        Command::Cluster(command) => command.run(),
        Command::Apps(command) => Ok(command.run()),
        Command::Images(command) => Ok(command.run()),
        Command::Admin(command) => Ok(command.run()),
        Command::Kubectl(command) => Ok(command.run()),
        #[cfg(runs_clusters)]
        Command::Component(command) => command.run(),
        #[cfg(runs_clusters)]
        Command::Internal(command) => command.run(),
    }
}

#[cfg(test)]
mod tests;
