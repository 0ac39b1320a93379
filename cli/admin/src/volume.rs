//! `orlop volume`: moves local volumes between nodes, and recovers their replaced files.

use std::collections::BTreeSet;
use std::io::Write as _;

use backup::Cluster;
use backup_core::volume_file::Choice;
use clap::{Args, Subcommand};
use jiff::Timestamp;
use kubectl::client_config::{CliSession, GlobalArgs};
use kubectl::{RunningCommand, tabwriter};

use crate::plan_output::PlanOutputArgs;
use crate::{blocking, cluster_of};

/// Move local volumes between nodes, and recover replaced data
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
    /// List the files of a volume that a restore or a move has replaced, use one of them again, or delete it
    Recover(VolumeRecoverArgs),
}

#[derive(Args, Clone, Debug)]
struct VolumeMoveArgs {
    /// Names of the PersistentVolumeClaims
    #[arg(required = true, value_name = "CLAIM")]
    claims: Vec<String>,
    /// Node to move the volumes to. To cancel an interrupted move, name the node that they come from
    #[arg(long, value_name = "NODE")]
    to_node: String,
    /// Replace the file that this node has of a volume. It stays for a day if space allows
    #[arg(long)]
    overwrite: bool,
    /// Use the file that this node has of a volume, instead of copying the present one
    #[arg(long, conflicts_with = "overwrite")]
    adopt: bool,
    /// Only make the checks, and show what would be moved
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    plan_output: PlanOutputArgs,
}

#[derive(Args, Clone, Debug)]
struct VolumeRecoverArgs {
    /// Names of the PersistentVolumeClaims. All of them get their files together
    #[arg(required = true, value_name = "CLAIM")]
    claims: Vec<String>,
    /// Replaced file to use. The present one becomes a replaced file. For a file that is kept until it is deleted, the pods
    /// are stopped and start again. Default: only list the files
    #[arg(long, value_name = "NUMBER")]
    file: Option<u64>,
    /// Delete the file that --file names, instead of using it
    #[arg(long, requires = "file")]
    delete: bool,
}

/// Runs `orlop volume`.
pub fn run(arguments: &VolumeArgs) -> RunningCommand<'_> {
    Box::pin(async move {
        let session = CliSession::open(&arguments.connection, "orlop").await?;
        let cluster = cluster_of(&session);
        let namespace = session.namespace.clone();
        match &arguments.command {
            VolumeCommand::Move(arguments) => {
                blocking(arguments, move |arguments| move_volumes(&cluster, &namespace, arguments)).await
            }
            VolumeCommand::Recover(arguments) => {
                blocking(arguments, move |arguments| recover(&cluster, &namespace, arguments)).await
            }
        }
    })
}

fn move_volumes(cluster: &Cluster, namespace: &str, arguments: VolumeMoveArgs) -> anyhow::Result<()> {
    let VolumeMoveArgs { claims, to_node, overwrite, adopt, dry_run, plan_output } = arguments;
    let choice = Choice { adopt, overwrite };
    if dry_run {
        Ok(plan_output.print(&backup::plan_move(cluster, namespace, &claims, &to_node, choice)?)?)
    } else {
        backup::move_volumes(cluster, namespace, &claims, &to_node, choice)
    }
}

fn recover(cluster: &Cluster, namespace: &str, arguments: VolumeRecoverArgs) -> anyhow::Result<()> {
    let claims = BTreeSet::from_iter(arguments.claims);
    match arguments.file {
        Some(number) if arguments.delete => backup::delete_kept_files(cluster, namespace, &claims, number),
        Some(number) => backup::recover_volumes(cluster, namespace, &claims, number),
        None => claims.iter().try_for_each(|claim| list_replaced(cluster, namespace, claim)),
    }
}

fn list_replaced(cluster: &Cluster, namespace: &str, claim: &str) -> anyhow::Result<()> {
    let files = backup::replaced_files(cluster, namespace, claim)?;
    anyhow::ensure!(!files.is_empty(), "no node has a replaced file of claim {namespace}/{claim}");
    let mut text = "FILE\tNODE\tREPLACED\tCLAIM\tKEPT\n".to_owned();
    for file in files {
        let time = i64::try_from(file.number).ok().and_then(|it| Timestamp::from_second(it).ok());
        let kept = if file.is_kept { "until it is deleted" } else { "for a day if space allows" };
        text.push_str(&format!(
            "{}\t{}\t{}\t{claim}\t{kept}\n",
            file.number,
            file.node,
            time.unwrap_or_default()
        ));
    }
    std::io::stdout().lock().write_all(tabwriter::align(&text, tabwriter::TABLE).as_bytes())?;
    kubectl::report!("nothing was changed; use one of these files with --file");
    Ok(())
}
