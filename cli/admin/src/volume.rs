//! `orlop volume`: moves local volumes between nodes.

use clap::{Args, Subcommand};
use kubectl::client_config::{CliSession, GlobalArgs};
use kubectl::error::Result;

use crate::{blocking, cluster_of};

/// Move local volumes between nodes
#[derive(Args, Debug)]
pub struct VolumeArgs {
    #[command(subcommand)]
    command: VolumeCommand,
    #[command(flatten)]
    connection: GlobalArgs,
}

#[derive(Subcommand, Debug)]
enum VolumeCommand {
    /// Move the volumes of claims to another node. Their pods are deleted, and start again when the data is copied
    Move(VolumeMoveArgs),
}

#[derive(Args, Clone, Debug)]
struct VolumeMoveArgs {
    /// Names of the PersistentVolumeClaims
    #[arg(required = true, value_name = "CLAIM")]
    claims: Vec<String>,
    /// Node to move the volumes to. To cancel an interrupted move, name the node that they come from
    #[arg(long, value_name = "NODE")]
    to_node: String,
    /// Replace an earlier copy of a volume on that node
    #[arg(long)]
    overwrite: bool,
}

/// Runs `orlop volume`.
pub async fn run(arguments: &VolumeArgs) -> Result<()> {
    let session = CliSession::open(&arguments.connection, "orlop").await?;
    let VolumeCommand::Move(arguments) = &arguments.command;
    let (cluster, namespace) = (cluster_of(&session), session.namespace.clone());
    blocking(arguments, move |it| {
        backup::move_volumes(&cluster, &namespace, &it.claims, &it.to_node, it.overwrite)
    })
    .await
}
