//! `orlop backup`: creates, inspects and restores encrypted backups of a cluster.

mod contents;
mod maintenance;
mod repository;
mod to_repository;

use std::collections::BTreeMap;
use std::io::Write;
use std::num::NonZeroUsize;
use std::path::{Path, PathBuf};
use std::time::Duration;

use api::flag_duration::parse_duration;
use api_admin::{BACKUP, BackupRequest};
use api_typed::size::human_size;
use backup::{Backup, Location, Mode, Repository};
use backup_core::catalog::Wanted;
use clap::{Args, Subcommand};
use client::Client;
use hostfile::{Access, AtomicFile, Durability};
use http::Method;
use http_body_util::BodyExt as _;
use rand::Rng as _;
use store_core::membership::Member;

pub use self::contents::BackupContents;
use self::maintenance::DeleteArgs;
use self::repository::restore_data::{self, RestoreDataArgs};
use self::repository::{RepositoryArgs, RestoreNamespaceArgs, RestoreVolumesArgs};
use crate::backup_key;
use crate::{blocking, local_error};
use kubectl::client_config::{CliSession, GlobalArgs};
use kubectl::error::{Error, Result};
use kubectl::{RunningCommand, tabwriter};

/// Subcommands of `orlop backup` that need no data directory.
#[derive(Subcommand, Debug)]
pub enum BackupCommand {
    /// Create an encrypted backup of the running cluster
    Create(BackupCreateArgs),
    /// List the backups in a repository
    List(RepositoryArgs),
    /// Read all backups in a repository, and name those that are damaged
    Verify(RepositoryArgs),
    /// Delete backups from a repository, and free their space
    Delete(DeleteArgs),
    /// Verify a backup and show its contents
    Inspect(SourceArgs),
    /// Restore the data of local volumes and images after `backup restore`, or the volumes of a lost node on another one
    RestoreVolumes(RestoreVolumesArgs),
    /// Restore a namespace, its volumes and its images into the running cluster. Objects that exist are not changed
    RestoreNamespace(RestoreNamespaceArgs),
    /// Give claims or an App the data of a backup, and keep the present data. Or copy them to another claim or namespace
    RestoreData(RestoreDataArgs),
}

/// Arguments of `orlop backup create`.
#[derive(Args, Debug)]
pub struct BackupCreateArgs {
    /// File to write. It contains all objects, but not the data of volumes and images
    #[arg(required_unless_present = "repository", conflicts_with_all = ["repository", "keep", "freeze_timeout"])]
    file: Option<PathBuf>,
    /// Repository for objects, local volumes and images, created if missing: DIRECTORY, sftp:USER@HOST:PATH or
    /// s3:ENDPOINT/BUCKET
    #[arg(long, value_name = "LOCATION")]
    repository: Option<Location>,
    /// Fail instead of creating the repository, for example if its disk is not mounted
    #[arg(long, conflicts_with = "file")]
    require_repository: bool,
    /// Encryption key file, created if missing. Store it separately: backups cannot be read without it
    #[arg(long, value_name = "FILE")]
    key_file: PathBuf,
    /// Number of backups of this cluster to keep; older ones are deleted unless they have the last data of a volume.
    /// Default: all
    #[arg(long, value_name = "N")]
    keep: Option<NonZeroUsize>,
    /// Maximum time for which writes to a volume wait
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = parse_duration)]
    freeze_timeout: Duration,
    /// Backup format version. Use the previous version before a downgrade
    #[arg(long, value_name = "VERSION")]
    format_version: Option<u32>,
    #[command(flatten)]
    connection: GlobalArgs,
}

/// Flags that select a backup.
#[derive(Args, Clone, Debug)]
pub struct SourceArgs {
    /// Backup file
    #[arg(required_unless_present = "repository", conflicts_with_all = ["repository", "backup"])]
    file: Option<PathBuf>,
    /// Repository with backups: DIRECTORY, sftp:USER@HOST:PATH or s3:ENDPOINT/BUCKET
    #[arg(long, value_name = "LOCATION")]
    pub repository: Option<Location>,
    /// ID of a backup in the repository. Default: the newest one, if all are of one cluster
    #[arg(long, value_name = "ID")]
    backup: Option<String>,
    /// Encryption key file
    #[arg(long, value_name = "FILE")]
    pub key_file: PathBuf,
}

/// Runs `orlop backup`.
pub fn run(command: &BackupCommand) -> RunningCommand<'_> {
    Box::pin(async move {
        match command {
            BackupCommand::Create(arguments) => create(arguments).await,
            BackupCommand::List(arguments) => blocking(arguments, maintenance::list).await,
            BackupCommand::Verify(arguments) => blocking(arguments, maintenance::verify).await,
            BackupCommand::Delete(arguments) => blocking(arguments, maintenance::delete).await,
            BackupCommand::Inspect(arguments) => blocking(arguments, inspect).await,
            BackupCommand::RestoreVolumes(arguments) => repository::restore_volumes(arguments).await,
            BackupCommand::RestoreNamespace(arguments) => repository::restore_namespace(arguments).await,
            BackupCommand::RestoreData(arguments) => restore_data::run(arguments).await,
        }
    })
}

/// Runs `orlop backup create FILE`.
pub(crate) async fn create_file(file: PathBuf, key_file: PathBuf, connection: &GlobalArgs) -> Result<()> {
    let arguments = BackupCreateArgs {
        file: Some(file),
        repository: None,
        require_repository: false,
        key_file,
        keep: None,
        freeze_timeout: Duration::ZERO,
        format_version: None,
        connection: connection.clone(),
    };
    create(&arguments).await
}

async fn create(arguments: &BackupCreateArgs) -> Result<()> {
    let session = CliSession::open(&arguments.connection, "orlop").await?;
    if let Some(file) = arguments.file.as_ref().filter(|file| file.exists()) {
        return Err(Error::Message(format!("{} already exists", file.display())));
    }
    if !arguments.key_file.exists() {
        to_repository::require_new(arguments).await?;
        let key: [u8; 32] = rand::rng().random();
        backup_key::write(&arguments.key_file, key).map_err(local_error)?;
        kubectl::report!(
            "created key file {}. Store it separately: backups cannot be read without it",
            arguments.key_file.display()
        );
    }
    let Some(file) = &arguments.file else { return to_repository::create(&session, arguments).await };
    hostfile::remove_leftovers(file);
    let mut partial = AtomicFile::create(file, Access::Umask)?;
    let path = partial.temporary_path().to_owned();
    let contents = download(&session, arguments, &path, &mut partial).await?;
    partial.commit(Durability::Synced)?;
    kubectl::report!("{}: {}", file.display(), summary(&contents));
    contents.warn_about_images();
    Ok(())
}

/// Writes a backup to `file`, which is open at `path`, and verifies it.
async fn download(
    session: &CliSession,
    arguments: &BackupCreateArgs,
    path: &Path,
    file: &mut impl Write,
) -> Result<BackupContents> {
    let key = hex::encode(backup_key::read(&arguments.key_file).map_err(local_error)?);
    let body =
        serde_json::to_vec(&BackupRequest { key, format: arguments.format_version }).map_err(local_error)?;
    let request = Client::new_request_with_body(Method::POST, BACKUP, "application/json", body)?;
    let response =
        session.client.stream(request).await.map_err(|error| session.connection_error(error.into()))?;
    let mut body = response.into_body();
    while let Some(frame) = body.frame().await {
        let frame = frame.map_err(|error| Error::Message(format!("the backup was interrupted: {error}")))?;
        if let Ok(data) = frame.into_data() {
            file.write_all(&data)?;
        }
    }
    contents::open(path, &arguments.key_file).map_err(local_error)
}

/// Reads a backup. For one in a repository, also returns both.
///
/// # Errors
/// When it cannot be read, the key is wrong, or it is damaged.
pub fn open(source: &SourceArgs) -> anyhow::Result<(BackupContents, Option<(Repository, Backup)>)> {
    let Some(location) = source.repository.clone() else {
        let contents = contents::open(&source.file.clone().unwrap_or_default(), &source.key_file)?;
        contents.warn_about_images();
        return Ok((contents, None));
    };
    let arguments = RepositoryArgs { repository: location, key_file: source.key_file.clone() };
    let repository = arguments.open(Mode::Read)?;
    let backup = repository.find(source.backup.as_deref(), Wanted::default())?;
    Ok((arguments.read_state(&repository, &backup)?, Some((repository, backup))))
}

/// Returns the size, revision and time of a backup, for a message.
pub fn summary(contents: &BackupContents) -> String {
    let snapshot = &contents.state.snapshot;
    format!(
        "{} objects, {}, revision {}, created {}",
        snapshot.len(),
        human_size(snapshot.data_bytes()),
        snapshot.revision(),
        contents.metadata.created
    )
}

fn inspect(arguments: SourceArgs) -> anyhow::Result<()> {
    let (contents, stored) = open(&arguments)?;
    let mut counts: BTreeMap<String, usize> = BTreeMap::new();
    for (key, _) in contents.state.snapshot.prefix(b"/") {
        let key = String::from_utf8_lossy(key);
        let kind: Vec<&str> = key.split('/').skip(1).take(2).collect();
        *counts.entry(kind.join("/")).or_default() += 1;
    }
    let mut text = "RESOURCE\tOBJECTS\n".to_owned();
    for (kind, count) in counts {
        text.push_str(&format!("{kind}\t{count}\n"));
    }
    let mut name = arguments.file.unwrap_or_default().display().to_string();
    if let Some((repository, backup)) = stored {
        if let Some(damage) = repository.verify()?.iter().find(|it| it.backup == backup.id) {
            anyhow::bail!("{damage}; `orlop backup verify` shows all backups");
        }
        text.push_str(&repository::volume_table(&backup));
        text.push_str(&repository::image_table(&backup));
        name = format!("backup {}", backup.id);
    }
    kubectl::report!("{name}: valid; {}", summary(&contents));
    // The previous backup format has no names.
    let name = |(id, member): (u64, &Member)| match member.name.is_empty() {
        true => id.to_string(),
        false => member.name.clone(),
    };
    let members: Vec<String> = contents.state.members.iter().map(name).collect();
    kubectl::report!("servers: {}", members.join(", "));
    std::io::stdout().lock().write_all(tabwriter::align(&text, tabwriter::TABLE).as_bytes())?;
    Ok(())
}
