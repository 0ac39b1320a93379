//! `orlop backup restore-cluster`: installs new hosts, and restores all of a backup on them.
//! See `docs/adr/072-restored-clusters.md`.

use std::path::PathBuf;
use std::time::Duration;

use admin_types::leader_records::NAMESPACE;
use admin_types::restored_cluster::UNFINISHED;
use backup::{Location, Target};
use clap::Args;
use client::Client;
use client::params::DeleteOptions;
use explain_types::Verdict;
use explain_types::replica::is_about_replica;
use explain_types::review::Question;
use k8s_openapi::api::core::v1::{ConfigMap, Node};
use kubectl::client_config::CliSession;
use kubectl::error::{Error, Result, message};
use kubectl::printers::print_line;
use kubectl::report;
use tokio::time::Instant;

use super::enable::EnableArgs;
use super::on_server;
use super::repository::SKIPPED_DAMAGE;
use super::settings::{ACTIVE, StoredSettings};
use super::source::read_recovery_file;
use crate::node::restored::{self, HostsArgs, Installed, Source};
use crate::restored_cluster::{self, Description, RestoreModeArgs};
use crate::{local_error, why};

/// Kinds that must work. Routes are not among them, because they may wait for the DNS records.
const WORKLOADS: [&str; 7] = [
    "App",
    "DaemonSet",
    "Deployment",
    "PersistentVolumeClaim",
    "Pod",
    "ReplicaSet",
    "StatefulSet",
];
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Arguments of `orlop backup restore-cluster`.
#[derive(Args, Debug)]
pub struct RestoreClusterArgs {
    /// File of `orlop backup enable`, with the location, key and credentials of the repository
    #[arg(long, value_name = "FILE")]
    recovery_file: PathBuf,
    /// Location of the repository for the new hosts, also for further backups. Default: that of the recovery file
    #[arg(long, value_name = "LOCATION")]
    repository: Option<Location>,
    /// ID of the backup. An unfinished restore of another backup starts over. Default: the backup
    /// of an interrupted run, or else the newest backup
    #[arg(long, value_name = "ID")]
    backup: Option<String>,
    /// Go on without the data of this claim. Can be repeated
    #[arg(long, value_name = "[NAMESPACE/]CLAIM")]
    skip_data: Vec<String>,
    /// Restore the intact files of a damaged backup, and leave out the others. The exit status is 3
    /// if any file is damaged
    #[arg(long)]
    skip_damaged: bool,
    /// Only check the hosts and the backup, and show what would be lost
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    mode: RestoreModeArgs,
    #[command(flatten)]
    hosts: HostsArgs,
}

/// Runs `orlop backup restore-cluster`.
pub(super) async fn run(arguments: &RestoreClusterArgs) -> Result<()> {
    let mut target = read_recovery_file(&arguments.recovery_file).map_err(local_error)?;
    if let Some(location) = &arguments.repository {
        target.location = location.for_servers().map_err(local_error)?;
    }
    let source = Source {
        target: &target,
        backup: arguments.backup.as_deref(),
        mode: &arguments.mode,
    };
    let installed = restored::install(&arguments.hosts, &source, arguments.dry_run).await?;
    let Some(Installed {
        client,
        backup,
        addresses,
    }) = installed
    else {
        return Ok(());
    };

    let session = CliSession::with_client(client, "default");
    let mut is_complete = true;
    if restored_cluster::is_unfinished(&session).await? {
        let advice = Error::Plain(
            "the restore has not finished, so the cluster makes no backups; repeat the command, \
             or start over from another backup by adding --backup ID"
                .to_owned(),
        );
        is_complete = restore_data(&session, arguments, &target, &backup)
            .await
            .map_err(|error| Error::Many(vec![error, advice]))?;
    }

    report!("waiting until the applications are ready");
    let mut errors = Vec::from_iter(
        wait_for_workloads(&session.client, &backup, arguments.hosts.deadline())
            .await
            .err(),
    );
    let (_, settings) = StoredSettings::read(&session.client)
        .await
        .map_err(local_error)?;
    if !arguments.mode.test && settings.is_some_and(|settings| !settings.is_disabled) {
        report!("creating the first backup of the restored cluster");
        errors.extend(
            on_server::run(&session, &["create".to_owned()], None, &mut |_| {})
                .await
                .err(),
        );
    }

    backup.report();
    if !arguments.mode.test {
        for hostname in &backup.hostnames {
            print_line(&format!(
                "change the DNS record: {hostname} -> {}",
                addresses.join(", ")
            ))?;
        }
    }
    Error::all(errors)?;
    if !is_complete {
        report!(
            "error: backup {} is restored without the damaged files that are named above",
            backup.id
        );
        return Err(Error::Exit(SKIPPED_DAMAGE));
    }
    print_line(&format!(
        "backup {} is restored on {}",
        backup.id,
        addresses.join(", ")
    ))
}

/// Restores the volumes, the images and the pods without a controller, and then allows backups.
/// Returns `false` if damaged files were left out.
async fn restore_data(
    session: &CliSession,
    arguments: &RestoreClusterArgs,
    target: &Target,
    backup: &Description,
) -> Result<bool> {
    // The settings in the backup may have another location, or credentials that were replaced since.
    let (mut stored, previous) = StoredSettings::read(&session.client)
        .await
        .map_err(local_error)?;
    let mut settings = EnableArgs::default().settings(target, previous.as_ref());
    settings.is_disabled = previous.is_some_and(|settings| settings.is_disabled);
    stored
        .set(ACTIVE, Some(&settings))
        .await
        .map_err(local_error)?;

    let mut command = vec![
        "restore-volumes".to_owned(),
        "--replace-nodes".to_owned(),
        format!("--backup={}", backup.id),
    ];
    command.extend(
        arguments
            .skip_data
            .iter()
            .map(|claim| format!("--skip-data={claim}")),
    );
    if arguments.skip_damaged {
        command.push("--skip-damaged".to_owned());
    }
    let is_complete = match on_server::run(session, &command, None, &mut |_| {}).await {
        Ok(()) => true,
        Err(Error::Exit(SKIPPED_DAMAGE)) => false,
        Err(error) => return Err(error),
    };

    for pod in &backup.pods {
        if let Err(error) = session.client.create(pod).await
            && !error.is_already_exists()
        {
            return Err(error.into());
        }
    }
    session
        .client
        .delete::<ConfigMap>(Some(NAMESPACE), UNFINISHED, &DeleteOptions::default())
        .await?;
    Ok(is_complete)
}

/// Waits until `orlop why` has nothing to say against any workload. Does not wait for a host that the cluster lacks.
async fn wait_for_workloads(
    client: &Client,
    backup: &Description,
    deadline: Instant,
) -> Result<()> {
    let mut missing = None;
    for host in &backup.required_hosts {
        if client.get_opt::<Node>(None, host).await?.is_none() {
            missing = Some(host);
        }
    }

    let question = Question {
        with_summary: true,
        without_logs: true,
        ..Question::default()
    };
    loop {
        // The status of a workload follows the deletion of its pods with a delay.
        tokio::time::sleep(POLL_INTERVAL).await;
        let answer = why::ask(client, &question).await?;
        let findings = answer.summary.iter().flat_map(|summary| &summary.findings);
        let problems = findings.filter(|finding| {
            finding.verdict != Verdict::Notice && WORKLOADS.contains(&finding.object.kind.as_str())
        });
        // The new cluster may have too few hosts for replicas.
        let (unprotected, waiting): (Vec<_>, Vec<_>) =
            problems.partition(|finding| is_about_replica(finding));

        let Some(finding) = waiting.first() else {
            unprotected
                .iter()
                .for_each(|finding| report!("warning: {} {}", finding.object, finding.message));
            return Ok(());
        };
        if let Some(host) = missing {
            return message(format!(
                "the data is restored, but pods need a host named {host}; add one or change their workloads, which `orlop why` names, and repeat the command"
            ));
        }
        if Instant::now() >= deadline {
            let object = &finding.object;
            return message(format!(
                "the data is restored, but {object} {}; see `orlop why {}`",
                finding.message,
                object.arguments()
            ));
        }
    }
}
