//! `orlop volume`: imports and exports files, moves and checks local volumes, and recovers replaced data.

use std::collections::BTreeSet;

use anyhow::Context as _;
use backup::{Cluster, Lags};
use backup_core::volume_file::Choice;
use clap::{Args, Subcommand};
use client::Client;
use explain_types::Verdict;
use explain_types::render::{fix_lines, printable};
use explain_types::replica::is_about_replica;
use explain_types::review::Question;
use jiff::Timestamp;
use kubectl::RunningCommand;
use kubectl::client_config::{CliSession, GlobalArgs};
use kubectl::confirmation::{confirm, has_terminal};
use kubectl::error::{Error, Result};
use kubectl::printers::print_line;
use volume_files::command::{export, import};

use crate::plan_output::PlanOutputArgs;
use crate::{blocking, cluster_of};

/// Maximum length of a finding in the output of `volume check`.
const MAX_FINDING_CHARS: usize = 2000;

/// Import, export, move and check volumes, and recover replaced data
#[derive(Args, Debug)]
pub struct VolumeArgs {
    #[command(subcommand)]
    command: VolumeCommand,
    #[command(flatten)]
    connection: GlobalArgs,
}

#[derive(Subcommand, Debug)]
enum VolumeCommand {
    Import(import::ImportArgs),
    Export(export::ExportArgs),
    /// Move the volumes of claims to another node. Their pods are deleted, and start again when the data is there
    Move(VolumeMoveArgs),
    /// Use the replicas of all volumes of a lost node. The writes since their last copy are lost
    Failover(VolumeFailoverArgs),
    /// Compare both copies of replicated volumes in full, and repair damage. Their pods keep running
    Check(VolumeCheckArgs),
    /// List the files of a volume that a restore, a move, a failover or a resynchronisation has
    /// replaced, use one of them again, or delete it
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
    /// Use the file that this node has of a volume, instead of copying the present one; or its
    /// replica, if the present one is lost or damaged
    #[arg(long, conflicts_with = "overwrite")]
    adopt: bool,
    /// Switch over without first checking the replicas for damage
    #[arg(long)]
    skip_check: bool,
    /// Only make the checks, and show what would be moved
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    plan_output: PlanOutputArgs,
}

#[derive(Args, Clone, Debug)]
struct VolumeFailoverArgs {
    /// Name of the node that is lost, or has lost its disk
    #[arg(value_name = "NODE")]
    node: String,
    /// Only make the checks, and show what would be moved and lost
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    plan_output: PlanOutputArgs,
}

#[derive(Args, Clone, Debug)]
struct VolumeCheckArgs {
    /// Names of the PersistentVolumeClaims
    #[arg(required = true, value_name = "CLAIM")]
    claims: Vec<String>,
    /// Overwrite the replica wherever no checksum tells which copy is right. This resumes a
    /// replication that has stopped
    #[arg(long)]
    trust_primary: bool,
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
    /// Only show what the use of the file would change
    #[arg(long, requires = "file", conflicts_with = "delete")]
    dry_run: bool,
    /// Use the file without asking. Without a terminal, the command never asks
    #[arg(short, long, requires = "file")]
    yes: bool,
    #[command(flatten)]
    plan_output: PlanOutputArgs,
}

/// Runs `orlop volume`.
pub fn run(arguments: &VolumeArgs) -> RunningCommand<'_> {
    Box::pin(async move {
        let session = CliSession::open(&arguments.connection, "orlop").await?;
        let cluster = cluster_of(&session);
        let namespace = session.namespace.clone();
        match &arguments.command {
            VolumeCommand::Import(arguments) => import::run(arguments, &session).await,
            VolumeCommand::Export(arguments) => export::run(arguments, &session).await,
            VolumeCommand::Move(arguments) => {
                let lags = if arguments.adopt {
                    lags(&session.client).await
                } else {
                    Lags::new()
                };
                blocking(arguments, move |arguments| {
                    move_volumes(&cluster, &namespace, arguments, &lags)
                })
                .await
            }
            VolumeCommand::Failover(arguments) => {
                let lags = lags(&session.client).await;
                blocking(arguments, move |arguments| {
                    fail_over(&cluster, &arguments, &lags)
                })
                .await
            }
            VolumeCommand::Check(arguments) => check(&session, arguments).await,
            VolumeCommand::Recover(arguments) => {
                if let Some(number) = arguments.file
                    && !arguments.delete
                {
                    if arguments.dry_run {
                        return print_recovery_plan(&session, arguments, number).await;
                    }
                    // The present file is kept, so a script needs no confirmation.
                    if !arguments.yes && has_terminal() {
                        print_recovery_plan(&session, arguments, number).await?;
                        confirm("Replace the data?", "nothing was changed").await?;
                    }
                }
                blocking(arguments, move |arguments| {
                    recover(&cluster, &namespace, arguments)
                })
                .await
            }
        }
    })
}

/// Asks how far the replicas are behind. A failover must also work without an answer: its plan then calls that unknown.
pub(crate) async fn lags(client: &Client) -> Lags {
    let question = Question {
        with_summary: true,
        without_logs: true,
        ..Question::default()
    };
    let Ok(answer) = kubectl::explanation::ask(client, &question).await else {
        return Lags::new();
    };
    let replicas = answer
        .summary
        .into_iter()
        .flat_map(|summary| summary.replicas);
    replicas
        .filter_map(|replica| {
            Some((
                format!("{}/{}", replica.namespace, replica.name),
                replica.lag_seconds?,
            ))
        })
        .collect()
}

fn move_volumes(
    cluster: &Cluster,
    namespace: &str,
    arguments: VolumeMoveArgs,
    lags: &Lags,
) -> anyhow::Result<()> {
    let VolumeMoveArgs {
        claims,
        to_node,
        overwrite,
        adopt,
        skip_check,
        dry_run,
        plan_output,
    } = arguments;
    if let Some(mut moves) =
        backup::check_replica_moves(cluster, namespace, &claims, &to_node, adopt, lags)?
    {
        moves.skips_check = skip_check;
        return if dry_run {
            Ok(plan_output.print(&moves.plan)?)
        } else {
            moves.execute(cluster)
        };
    }

    let checked = backup::check_move(
        cluster,
        namespace,
        &claims,
        &to_node,
        Choice { adopt, overwrite },
    )?;
    if dry_run {
        Ok(plan_output.print(&checked.plan())?)
    } else {
        checked.execute()
    }
}

fn fail_over(cluster: &Cluster, arguments: &VolumeFailoverArgs, lags: &Lags) -> anyhow::Result<()> {
    let moves = backup::check_failover(cluster, &arguments.node, lags)?;
    if arguments.dry_run {
        Ok(arguments.plan_output.print(&moves.plan)?)
    } else {
        moves.execute(cluster)
    }
}

/// Checks one claim after the other, so that the checks do not compete for the disks.
async fn check(session: &CliSession, arguments: &VolumeCheckArgs) -> Result<()> {
    let mut errors = Vec::new();
    for claim in &arguments.claims {
        let cluster = cluster_of(session);
        let namespace = session.namespace.clone();
        let trusts_primary = arguments.trust_primary;
        let result = blocking(claim, move |claim| {
            backup::check_volume(&cluster, &namespace, &claim, trusts_primary)
                .with_context(|| format!("{namespace}/{claim} has not passed the check"))
        })
        .await;

        print_findings(session, claim).await?;
        match result {
            Ok(()) => print_line(&format!(
                "{}/{claim} has passed the check",
                session.namespace
            ))?,
            Err(error) => errors.push(error),
        }
    }
    Error::all(errors)
}

/// Prints what `orlop why` says about the copies of a claim.
async fn print_findings(session: &CliSession, claim: &str) -> Result<()> {
    let question = Question {
        resource: "persistentvolumeclaims".to_owned(),
        name: claim.to_owned(),
        namespace: session.namespace.clone(),
        without_logs: true,
        ..Question::default()
    };
    let findings = match kubectl::explanation::ask(&session.client, &question).await {
        Ok(answer) => answer.findings,
        Err(error) => {
            kubectl::report!("warning: cannot list the findings about claim {claim}: {error}");
            return Ok(());
        }
    };

    for finding in &findings {
        if is_about_replica(finding) || finding.verdict == Verdict::Broken {
            let message = printable(&finding.message, MAX_FINDING_CHARS);
            print_line(&format!("{}/{claim} {message}", session.namespace))?;
            for line in finding.fixes.iter().flat_map(fix_lines) {
                print_line(&format!("  {line}"))?;
            }
        }
    }
    Ok(())
}

async fn print_recovery_plan(
    session: &CliSession,
    arguments: &VolumeRecoverArgs,
    number: u64,
) -> Result<()> {
    let cluster = cluster_of(session);
    let namespace = session.namespace.clone();
    blocking(arguments, move |arguments| {
        let claims = BTreeSet::from_iter(arguments.claims);
        let plan = backup::recovery_plan(&cluster, &namespace, &claims, number)?;
        Ok(arguments.plan_output.print(&plan)?)
    })
    .await
}

fn recover(cluster: &Cluster, namespace: &str, arguments: VolumeRecoverArgs) -> anyhow::Result<()> {
    let claims = BTreeSet::from_iter(arguments.claims);
    match arguments.file {
        Some(number) if arguments.delete => {
            backup::delete_kept_files(cluster, namespace, &claims, number)
        }
        Some(number) => backup::recover_volumes(cluster, namespace, &claims, number),
        None => claims
            .iter()
            .try_for_each(|claim| list_replaced(cluster, namespace, claim)),
    }
}

fn list_replaced(cluster: &Cluster, namespace: &str, claim: &str) -> anyhow::Result<()> {
    let files = backup::replaced_files(cluster, namespace, claim)?;
    anyhow::ensure!(
        !files.is_empty(),
        "no node has a replaced file of claim {namespace}/{claim}"
    );
    let mut text = "FILE\tNODE\tREPLACED\tCLAIM\tKEPT\n".to_owned();
    for file in files {
        let time = i64::try_from(file.number)
            .ok()
            .and_then(|seconds| Timestamp::from_second(seconds).ok());
        let kept = match &file.state {
            Some(state) => format!(
                "until {:.0} at most (state of {:.0})",
                state.expires, state.time
            ),
            None if file.is_kept => "until it is deleted".to_owned(),
            None => "for a day if space allows".to_owned(),
        };
        let time = match time {
            Some(time) if file.has_time() => time.to_string(),
            _ => "<unknown>".to_owned(),
        };
        text.push_str(&format!(
            "{}\t{}\t{time}\t{claim}\t{kept}\n",
            file.number, file.node
        ));
    }
    crate::print_table(&text)?;
    kubectl::report!("nothing was changed; use one of these files with --file");
    Ok(())
}

#[test]
fn failover_takes_a_node_and_has_a_plan() {
    let is_valid = |line: &str| {
        let command = VolumeArgs::augment_args(clap::Command::new("volume"));
        command.try_get_matches_from(line.split(' ')).is_ok()
    };
    assert!(is_valid("volume failover a") && is_valid("volume failover a --dry-run --output json"));
    assert!(!is_valid("volume failover") && !is_valid("volume failover a --output json"));
}
