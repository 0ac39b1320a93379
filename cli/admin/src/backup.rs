//! `orlop backup`: creates, inspects and restores encrypted backups of a cluster.

mod contents;
mod description;
mod enable;
mod maintenance;
mod on_server;
mod record;
pub mod remote;
mod repository;
mod restore_cluster;
mod retention;
pub mod settings;
mod source;
mod to_repository;
mod verify;

use std::collections::BTreeMap;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::time::Duration;

use admin_types::{BACKUP, BackupRequest};
use api::flag_duration::parse_duration;
use api_typed::size::human_size;
use atomic_file::{Access, AtomicFile, Durability};
use backup::{Backup, Mode, Repository};
use backup_core::catalog::Wanted;
use clap::{Args, Subcommand};
use client::Client;
use http::Method;
use http_body_util::BodyExt as _;
use rand::Rng as _;
use store_core::membership::Member;

pub use self::contents::BackupContents;
use self::enable::EnableArgs;
pub use self::enable::is_enabled;
use self::maintenance::{CheckArgs, DeleteArgs, ListArgs};
pub use self::on_server::{PIPE_VARIABLE, ServerCommand};
use self::repository::restore_data::{self, RestoreDataArgs};
use self::repository::{RestoreNamespaceArgs, RestoreVolumesArgs};
use self::restore_cluster::RestoreClusterArgs;
use self::retention::RetentionArgs;
pub use self::source::{READ_ONLY_VARIABLE, RepositoryArgs};
use self::verify::VerifyArgs;
use crate::backup_key;
pub use crate::backup_key::TARGET_VARIABLE;
pub use crate::restored_cluster::RestoreModeArgs;
use crate::{blocking, local_error};
use kubectl::RunningCommand;
use kubectl::client_config::{CliSession, GlobalArgs};
use kubectl::error::{Error, Result};

/// Subcommands of `orlop backup` that need no data directory.
#[derive(Subcommand, Debug)]
pub enum BackupCommand {
    /// Turn scheduled backups on, or change their settings. Creates a backup, and writes the recovery file
    ///
    /// Each server tries the repository first. Backups of the last 24 hours stay, and one for each of 7 days, 4 weeks and
    /// 6 months. A --keep-* flag changes only its own number; --keep sets the numbers without a flag to 0.
    Enable(EnableArgs),
    /// Turn scheduled backups off. The repository and its key stay
    Disable(GlobalArgs),
    /// Create an encrypted backup of the running cluster
    Create(BackupCreateArgs),
    /// List the backups in a repository
    List(ListArgs),
    /// Check that a repository opens with its key, and that files can be written, read and deleted there
    Check(CheckArgs),
    /// Read all backups in a repository, and name those that are damaged
    Verify(VerifyArgs),
    /// Delete backups from a repository, and free their space
    Delete(DeleteArgs),
    /// Verify a backup and show its contents
    Inspect(InspectArgs),
    /// Bring a lost cluster back on new hosts, through SSH
    ///
    /// Installs Orlop, restores the objects, images and volumes, deletes the Nodes of the lost hosts, and waits until the
    /// applications are ready. If it is interrupted, repeat it.
    RestoreCluster(Box<RestoreClusterArgs>),
    /// Restore the data of local volumes and images after `backup restore`, or the volumes of a lost node on another one
    RestoreVolumes(RestoreVolumesArgs),
    /// Restore a namespace, its volumes and its images into the running cluster. Objects that exist stay, and so does the
    /// data of their claims without --overwrite
    RestoreNamespace(RestoreNamespaceArgs),
    /// Give claims or an App the data of a backup, and keep the present data. Or copy them to another claim or namespace
    RestoreData(RestoreDataArgs),
}

/// Arguments of `orlop backup create`.
#[derive(Args, Debug, Default)]
pub struct BackupCreateArgs {
    /// File to write, instead of a repository. It contains all objects, but not the data of volumes and images
    #[arg(requires = "key", conflicts_with_all = ["repository", "RetentionArgs", "freeze_timeout"])]
    file: Option<PathBuf>,
    #[command(flatten)]
    source: RepositoryArgs,
    /// Fail instead of creating the repository that --repository names, for example if its disk is not mounted
    #[arg(long, conflicts_with = "file")]
    require_repository: bool,
    #[command(flatten)]
    retention: RetentionArgs,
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
    #[arg(requires = "key", conflicts_with_all = ["repository", "backup"])]
    file: Option<PathBuf>,
    /// Flags that select the repository, or the key of the file.
    #[command(flatten)]
    pub repository: RepositoryArgs,
    /// ID of a backup in the repository. Default: the newest one, if all are of one cluster
    #[arg(long, value_name = "ID")]
    backup: Option<String>,
}

/// Arguments of `orlop backup inspect`.
#[derive(Args, Clone, Debug)]
pub struct InspectArgs {
    #[command(flatten)]
    source: SourceArgs,
    /// Print what `orlop backup restore-cluster` needs to know, as JSON
    #[arg(long, hide = true)]
    describe: bool,
    #[command(flatten)]
    connection: GlobalArgs,
}

impl BackupCommand {
    /// Returns the flags of the connection if a server runs the command: it is one of these, and names no repository.
    fn for_server(&self) -> Option<&GlobalArgs> {
        let (source, connection) = match self {
            Self::Enable(_) | Self::Disable(_) | Self::RestoreCluster(_) => return None,
            Self::Create(arguments) => (&arguments.source, &arguments.connection),
            Self::List(arguments) => (&arguments.source, &arguments.connection),
            Self::Verify(arguments) => (&arguments.common.source, &arguments.common.connection),
            Self::Check(arguments) => (&arguments.source, &arguments.connection),
            Self::Delete(arguments) => (&arguments.source, &arguments.connection),
            Self::Inspect(arguments) => (&arguments.source.repository, &arguments.connection),
            Self::RestoreData(arguments) => {
                (&arguments.common.source, &arguments.common.connection)
            }
            Self::RestoreVolumes(arguments) => {
                (&arguments.common.source, &arguments.common.connection)
            }
            Self::RestoreNamespace(arguments) => {
                (&arguments.common.source, &arguments.common.connection)
            }
        };
        (!source.is_given()).then_some(connection)
    }

    /// Returns whether it changes nothing, or only adds a backup.
    fn only_reads_or_backs_up(&self) -> bool {
        matches!(self, Self::List(_) | Self::Verify(_) | Self::Inspect(_))
            || matches!(self, Self::Create(arguments) if arguments.retention.retention().is_none())
    }
}

/// Runs `orlop backup`.
pub fn run(command: &BackupCommand) -> RunningCommand<'_> {
    on_server::exit_with_server();
    Box::pin(async move {
        if let Some(connection) = command.for_server()
            && !on_server::is_on_server()
        {
            return on_server::forward(connection).await;
        }
        match command {
            BackupCommand::Enable(arguments) => enable::enable(arguments).await,
            BackupCommand::Disable(connection) => enable::disable(connection).await,
            BackupCommand::Create(arguments) => create(arguments).await,
            BackupCommand::List(arguments) => blocking(arguments, maintenance::list).await,
            BackupCommand::Check(arguments) => blocking(arguments, maintenance::check).await,
            BackupCommand::Verify(arguments) => verify::run(arguments).await,
            BackupCommand::Delete(arguments) => blocking(arguments, maintenance::delete).await,
            BackupCommand::RestoreCluster(arguments) => {
                Box::pin(restore_cluster::run(arguments)).await
            }
            BackupCommand::Inspect(arguments) if arguments.describe => {
                blocking(&arguments.source, description::print).await
            }
            BackupCommand::Inspect(arguments) => blocking(&arguments.source, inspect).await,
            BackupCommand::RestoreVolumes(arguments) => {
                repository::restore_volumes(arguments).await
            }
            BackupCommand::RestoreNamespace(arguments) => {
                repository::restore_namespace(arguments).await
            }
            BackupCommand::RestoreData(arguments) => restore_data::run(arguments).await,
        }
    })
}

/// Runs `orlop backup create FILE`.
pub(crate) async fn create_file(
    file: PathBuf,
    key_file: PathBuf,
    connection: &GlobalArgs,
) -> Result<()> {
    let arguments = BackupCreateArgs {
        file: Some(file),
        source: RepositoryArgs {
            key_file: Some(key_file),
            ..RepositoryArgs::default()
        },
        connection: connection.clone(),
        ..BackupCreateArgs::default()
    };
    create(&arguments).await
}

async fn create(arguments: &BackupCreateArgs) -> Result<()> {
    let session = CliSession::open(&arguments.connection, "orlop").await?;
    if let Some(file) = arguments.file.as_ref().filter(|file| file.exists()) {
        return Err(Error::Message(format!("{} already exists", file.display())));
    }
    if let Some(key_file) = arguments
        .source
        .key_file
        .as_ref()
        .filter(|file| !file.exists())
    {
        to_repository::require_new(arguments, key_file).await?;
        let key: [u8; 32] = rand::rng().random();
        backup_key::write(key_file, key).map_err(local_error)?;
        kubectl::report!(
            "created key file {}. Store it separately: backups cannot be read without it",
            key_file.display()
        );
    }
    let Some(file) = &arguments.file else {
        return to_repository::create(&session, arguments).await;
    };
    atomic_file::remove_leftovers(file);
    let mut partial = AtomicFile::create(file, Access::Umask)?;
    let path = partial.temporary_path().to_owned();
    let key = arguments.source.key().map_err(local_error)?;
    let contents = download(&session, arguments, &key, &path, &mut partial).await?;
    partial.commit(Durability::Synced)?;
    kubectl::report!("{}: {}", file.display(), summary(&contents));
    contents.warn_about_images();
    Ok(())
}

/// Writes a backup to `file`, which is open at `path`, and verifies it.
async fn download(
    session: &CliSession,
    arguments: &BackupCreateArgs,
    key: &str,
    path: &Path,
    file: &mut impl Write,
) -> Result<BackupContents> {
    let options = BackupRequest {
        key: key.to_owned(),
        format: arguments.format_version,
    };
    let body = serde_json::to_vec(&options).map_err(local_error)?;
    let request = Client::new_request_with_body(Method::POST, BACKUP, "application/json", body)?;
    let response = session
        .client
        .stream(request)
        .await
        .map_err(|error| session.connection_error(error.into()))?;
    let mut body = response.into_body();
    while let Some(frame) = body.frame().await {
        let frame = frame
            .map_err(|error| Error::Message(format!("the backup was interrupted: {error}")))?;
        if let Ok(data) = frame.into_data() {
            file.write_all(&data)?;
        }
    }
    contents::open(path, key).map_err(local_error)
}

/// Reads a backup. For one in a repository, also returns both.
///
/// # Errors
/// When it cannot be read, the key is wrong, or it is damaged.
pub fn open(
    source: &SourceArgs,
    mode: Mode,
) -> anyhow::Result<(BackupContents, Option<(Repository, Backup)>)> {
    if let Some(file) = &source.file {
        let contents = contents::open(file, &source.repository.key()?)?;
        contents.warn_about_images();
        return Ok((contents, None));
    }
    let repository = source.repository.open(mode)?;
    let backup = repository.find(source.backup.as_deref(), Wanted::default())?;
    Ok((
        contents::read(&repository, &backup)?,
        Some((repository, backup)),
    ))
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
    let (contents, stored) = open(&arguments, Mode::Read)?;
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
        if let Some(damage) = repository
            .verify()?
            .iter()
            .find(|damage| damage.backup == backup.id)
        {
            anyhow::bail!("{damage}; `orlop backup verify` shows all backups");
        }
        text.push_str(&repository::volume_table(&backup));
        text.push_str(&repository::image_table(&backup));
        name = format!("backup {}", backup.id);
    }
    kubectl::report!("{name}: valid; {}", summary(&contents));
    // The previous backup format has no names.
    let name = |(id, member): (u64, &Member)| {
        if member.name.is_empty() {
            id.to_string()
        } else {
            member.name.clone()
        }
    };
    let members: Vec<String> = contents.state.members.iter().map(name).collect();
    kubectl::report!("servers: {}", members.join(", "));
    Ok(crate::print_table(&text)?)
}
