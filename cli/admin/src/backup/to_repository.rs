//! `orlop backup create` with a repository.

use std::path::Path;

use admin_types::leader_records::{BackupRecord, NAMESPACE};
use admin_types::restored_cluster::UNFINISHED;
use anyhow::Context as _;
use backup::{Backup, CreateOptions, Mode, Repository};
use backup_core::condition::Outcome;
use backup_core::image::Selected;
use backup_core::selection::EXCLUDE;
use jiff::Timestamp;
use kubectl::client_config::CliSession;
use kubectl::error::{Result, message};

use super::{BackupCreateArgs, download, summary};
use crate::{blocking, cluster_of, local_error, restored_cluster};

/// Creates a backup, records its result in the claims, and applies `--keep`.
pub(super) async fn create(session: &CliSession, arguments: &BackupCreateArgs) -> Result<()> {
    if restored_cluster::is_test(session).await? {
        return message(
            "this cluster is a test restore, which writes to no repository; back up its original",
        );
    }
    if restored_cluster::is_unfinished(session).await? {
        return message(format!(
            "the restore of this cluster has not finished; repeat `orlop backup restore-cluster`, or give it up with `orlop delete configmap {UNFINISHED} -n {NAMESPACE}`"
        ));
    }

    let target = arguments.source.target().map_err(local_error)?;
    let location_text = target.location.to_string();
    let key = target.key.clone();
    let may_create = arguments.source.repository.is_some() && !arguments.require_repository;
    let mode = if may_create {
        Mode::Create
    } else {
        Mode::Write
    };
    // The objects are read after the wait for the lock, so that a later backup never has older ones.
    let open = move || Repository::open(&target, mode, |line| kubectl::report!("{line}"));
    let repository = tokio::task::spawn_blocking(open)
        .await
        .map_err(local_error)?;
    let time = Timestamp::now();
    let (summary, state, images) = match read_objects(session, arguments, &key).await {
        Ok(objects) => objects,
        Err(error) => {
            // The drop waits until the lock is removed, and this thread drives the connection that does so.
            let _ = tokio::task::spawn_blocking(move || drop(repository)).await;
            return Err(error);
        }
    };
    let cluster = cluster_of(session);
    let options = CreateOptions {
        freeze_timeout: arguments.freeze_timeout,
        keep: arguments.retention.retention(),
    };
    blocking(&options, move |options| {
        let record = |outcome: Outcome| {
            if let Err(error) = backup::set_conditions(&cluster, outcome) {
                kubectl::report!("warning: cannot record the result in the claims: {error:#}");
            }
        };
        let created = repository.and_then(|mut repository| {
            let identity = cluster.identity()?;
            let backup = backup::create(
                &cluster,
                &identity,
                &mut repository,
                (state.into(), &images, time),
                options,
            )?;
            Ok((repository, identity, backup))
        });
        let (mut repository, identity, backup) =
            created.inspect_err(|error| record(Outcome::Failed(&format!("{error:#}"))))?;
        record(Outcome::Created(&backup.id, &backup.manifest));
        let images = if images.is_empty() {
            String::new()
        } else {
            format!("{} images, ", backup.manifest.images.len())
        };
        let volumes = backup.manifest.volumes.len();
        kubectl::report!("backup {}: {volumes} volumes, {images}{summary}", backup.id);
        let retained = options
            .keep
            .map_or(Ok(()), |keep| repository.apply_retention(&identity, keep));
        let retained =
            retained.with_context(|| format!("cannot apply --keep after backup {}", backup.id));
        match (require_complete(&backup), retained) {
            (Err(incomplete), Err(error)) => anyhow::bail!("{incomplete}; {error:#}"),
            (complete, retained) => complete.and(retained),
        }
    })
    .await?;

    let key_file = arguments
        .source
        .key_file
        .clone()
        .unwrap_or_default()
        .display()
        .to_string();
    let change = |record: BackupRecord| {
        record.after_manual_backup(&location_text, &key_file, Timestamp::now())
    };
    super::record::update(&session.client, &change).await;
    Ok(())
}

/// Returns a summary of the objects of the cluster, a backup file with them, and the images among them.
async fn read_objects(
    session: &CliSession,
    arguments: &BackupCreateArgs,
    key: &str,
) -> Result<(String, Vec<u8>, Vec<Selected>)> {
    let file = tempfile::NamedTempFile::new()?;
    let contents = download(session, arguments, key, file.path(), &mut file.as_file()).await?;
    let summary = summary(&contents);
    let images = contents.images().map_err(local_error)?;
    drop(contents);
    let state = std::fs::read(file.path())?;
    Ok((summary, state, images))
}

fn require_complete(Backup { id, manifest, .. }: &Backup) -> anyhow::Result<()> {
    let volumes = manifest.failed.first_key_value().map(|(volume, why)| {
        format!(
            "could not back up {} volumes, such as {volume}: {why}. Backup {id} has all others. To leave out a volume, annotate its claim with {EXCLUDE}=true",
            manifest.failed.len()
        )
    });
    let images = manifest.failed_images.first_key_value().map(|(image, why)| {
        format!(
            "could not back up {} images, such as {image}: {why}. Backup {id} has all others. If the image was deleted meanwhile, try again; otherwise `orlop image ls` shows what is unavailable",
            manifest.failed_images.len()
        )
    });
    let problems = Vec::from_iter(volumes.into_iter().chain(images));
    anyhow::ensure!(problems.is_empty(), problems.join("; "));
    Ok(())
}

/// Fails unless `orlop backup create` would create its repository. One that exists has a key already.
pub(super) async fn require_new(arguments: &BackupCreateArgs, key_file: &Path) -> Result<()> {
    let Some(location) = &arguments.source.repository else {
        return if arguments.file.is_some() {
            Ok(())
        } else {
            message("--key-file needs --repository, or a backup file")
        };
    };
    let key_file = key_file.display().to_string();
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
