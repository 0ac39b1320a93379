//! `orlop node`: adds hosts to a cluster and removes them, through the system's `ssh` (ADR 049).
//!
//! `add`, `remove` and `exclude` have the steps. What they decide is in `add_plan`, `remove_plan`, `exposure`,
//! `host_config` and `kubeconfig`.

mod add;
mod add_plan;
mod auto_reboot;
mod binary;
mod cidrs;
mod cluster;
mod exclude;
mod exposure;
mod host;
mod host_config;
mod kubeconfig;
pub(crate) mod login;
mod probe;
mod reachability;
mod remove;
mod remove_plan;
mod ssh;
#[cfg(test)]
mod tests;

use clap::{Args, Subcommand};
use kubectl::RunningCommand;
use kubectl::client_config::GlobalArgs;
use kubectl::ssh_destination as destination;

pub(crate) use self::add::restored;
pub(crate) use self::kubeconfig::Credentials;
use crate::restored_cluster;

/// Add hosts to the cluster and remove them, through SSH
#[derive(Args, Debug)]
pub struct NodeArgs {
    #[command(subcommand)]
    command: NodeCommand,
}

#[derive(Subcommand, Debug)]
enum NodeCommand {
    /// Install Orlop on a host, and make it a node or a server. Without a kubeconfig, the host creates a cluster
    Add(Box<add::NodeAddArgs>),
    /// Drain a node, remove it from the cluster, and uninstall Orlop from its host
    Remove(Box<remove::NodeRemoveArgs>),
    /// End the access of a host that was broken into, replace the keys that it knew, and list the Secrets that it could read
    Exclude(Box<exclude::NodeExcludeArgs>),
    /// Let hosts reboot by themselves when their updates need that
    #[command(subcommand)]
    AutoReboot(auto_reboot::AutoRebootCommand),
    /// Let a restored cluster take over the surviving nodes of its original. They never go back
    TakeOver {
        #[command(flatten)]
        connection: Box<GlobalArgs>,
    },
}

/// Runs `orlop node`.
pub fn run(arguments: &NodeArgs) -> RunningCommand<'_> {
    Box::pin(async move {
        match &arguments.command {
            NodeCommand::Add(arguments) => add::run(arguments).await,
            NodeCommand::Remove(arguments) => remove::run(arguments).await,
            NodeCommand::Exclude(arguments) => exclude::run(arguments).await,
            NodeCommand::AutoReboot(command) => auto_reboot::run(command).await,
            NodeCommand::TakeOver { connection } => restored_cluster::take_over(connection).await,
        }
    })
}
