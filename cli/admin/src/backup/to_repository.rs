//! `orlop backup create --repository`.

use anyhow::Context as _;
use backup::{Backup, CreateOptions, Mode, Repository};
use backup_core::condition::Outcome;
use backup_core::selection::EXCLUDE;
use jiff::Timestamp;
use kubectl::client_config::CliSession;
use kubectl::error::Result;

use super::repository::RepositoryArgs;
use super::{BackupCreateArgs, download, summary};
use crate::{blocking, cluster_of, local_error};

/// Creates a backup, records its result in the claims, and applies `--keep`.
pub(super) async fn create(session: &CliSession, arguments: &BackupCreateArgs) -> Result<()> {
    let location = arguments.repository.clone().context("--repository is missing").map_err(local_error)?;
    let target = RepositoryArgs { repository: location, key_file: arguments.key_file.clone() };
    let mode = if arguments.require_repository { Mode::Write } else { Mode::Create };
    // The objects are read after the wait for the lock, so that a later backup never has older ones.
    let repository = tokio::task::spawn_blocking(move || target.open(mode)).await.map_err(local_error)?;
    let time = Timestamp::now();
    let (summary, state) = match read_objects(session, arguments).await {
        Ok(objects) => objects,
        Err(error) => {
            // The drop waits until the lock is removed, and this thread drives the connection that does so.
            let _ = tokio::task::spawn_blocking(move || drop(repository)).await;
            return Err(error);
        }
    };
    let cluster = cluster_of(session);
    let options = CreateOptions { freeze_timeout: arguments.freeze_timeout, keep: arguments.keep };
    blocking(&options, move |options| {
        let record = |outcome: Outcome| {
            if let Err(error) = backup::set_conditions(&cluster, outcome) {
                kubectl::report!("warning: cannot record the result in the claims: {error:#}");
            }
        };
        let created = repository.and_then(|mut repository| {
            let identity = cluster.identity()?;
            let backup = backup::create(&cluster, &identity, &mut repository, (state.into(), time), options)?;
            Ok((repository, identity, backup))
        });
        let (mut repository, identity, backup) =
            created.inspect_err(|error| record(Outcome::Failed(&format!("{error:#}"))))?;
        record(Outcome::Created(&backup.id, &backup.manifest));
        kubectl::report!("backup {}: {} volumes, {summary}", backup.id, backup.manifest.volumes.len());
        let retained = options.keep.map_or(Ok(()), |keep| repository.apply_retention(&identity, keep));
        let retained = retained.with_context(|| format!("cannot apply --keep after backup {}", backup.id));
        match (require_complete(&backup), retained) {
            (Err(incomplete), Err(error)) => anyhow::bail!("{incomplete}; {error:#}"),
            (complete, retained) => complete.and(retained),
        }
    })
    .await
}

/// Returns a summary of the objects of the cluster, and a backup file with them.
async fn read_objects(session: &CliSession, arguments: &BackupCreateArgs) -> Result<(String, Vec<u8>)> {
    let file = tempfile::NamedTempFile::new()?;
    let summary = summary(&download(session, arguments, file.path(), &mut file.as_file()).await?);
    let state = std::fs::read(file.path())?;
    Ok((summary, state))
}

fn require_complete(Backup { id, manifest, .. }: &Backup) -> anyhow::Result<()> {
    let Some((volume, why)) = manifest.failed.first_key_value() else { return Ok(()) };
    anyhow::bail!(
        "could not back up {} volumes, such as {volume}: {why}. Backup {id} has all others. To leave out a volume, annotate its claim with {EXCLUDE}=true",
        manifest.failed.len()
    )
}

/// Fails unless `orlop backup create` would create its repository. One that exists has a key already.
pub(super) async fn require_new(arguments: &BackupCreateArgs) -> Result<()> {
    let Some(location) = &arguments.repository else { return Ok(()) };
    let key_file = arguments.key_file.display().to_string();
    let may_create = !arguments.require_repository;
    blocking(location, move |location| {
        anyhow::ensure!(
            !Repository::exists(&location)?,
            "key file {key_file} does not exist; use that of repository {location}"
        );
        anyhow::ensure!(
            may_create,
            "cannot open repository {location}: it does not exist; omit --require-repository to create it"
        );
        Ok(())
    })
    .await
}
