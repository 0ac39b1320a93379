//! `orlop backup verify`. See `docs/adr/026-volume-backups.md` for what the check of one backup proves.

use admin_types::leader_records::BackupRecord;
use backup::{Mode, Repository};
use backup_core::catalog::Wanted;
use backup_core::manifest::ClusterId;
use clap::Args;
use jiff::Timestamp;
use kubectl::client_config::CliSession;
use kubectl::error::Result;

use super::maintenance::{self, ListArgs};
use super::{contents, record};
use crate::{blocking, cluster_of, local_error, restored_cluster};

/// Arguments of `orlop backup verify`.
#[derive(Args, Clone, Debug)]
pub struct VerifyArgs {
    /// Read only the newest backup of the running cluster, and record the result for `orlop status`
    #[arg(long)]
    latest: bool,
    #[command(flatten)]
    pub(super) common: ListArgs,
}

/// Runs `orlop backup verify`.
pub(super) async fn run(VerifyArgs { latest, common }: &VerifyArgs) -> Result<()> {
    if !latest {
        return blocking(common, maintenance::verify).await;
    }

    let session = CliSession::open(&common.connection, "orlop").await?;
    let mode = if restored_cluster::is_test(&session).await? {
        Mode::ReadUnlocked
    } else {
        Mode::Read
    };
    let location = common
        .source
        .target()
        .map_err(local_error)?
        .location
        .to_string();
    let cluster = cluster_of(&session);
    let source = common.source.clone();

    // Only the inner result is recorded: a wrong key of this user says nothing about the backups.
    let read = move || anyhow::Ok(read_latest(&source.open(mode)?, &cluster.known_identity()?));
    let result = tokio::task::spawn_blocking(read)
        .await
        .map_err(local_error)?
        .map_err(local_error)?;

    let error = result.as_ref().err().map(|error| format!("{error:#}"));
    let change = |mut record: BackupRecord| {
        record.set_verified(&location, error.as_deref(), Timestamp::now());
        Some(record)
    };
    record::update(&session.client, &change).await;
    result.map_err(local_error)
}

fn read_latest(repository: &Repository, cluster: &ClusterId) -> anyhow::Result<()> {
    let backup = repository.find(
        None,
        Wanted {
            cluster: Some(cluster),
            namespace: None,
        },
    )?;
    let problems = Vec::from_iter(
        repository
            .verify_backup(&backup)?
            .into_iter()
            .map(|damage| damage.problem),
    );
    anyhow::ensure!(
        problems.is_empty(),
        "backup {} cannot be restored: {}",
        backup.id,
        problems.join("; ")
    );
    contents::read(repository, &backup)?;

    kubectl::report!("backup {} is intact", backup.id);
    Ok(())
}
