//! `orlop backup enable` and `disable`. See `docs/adr/071-backup-settings.md` for the order of the steps.

use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use admin_types::leader_records::{BACKUP_CHECKS, BACKUPS, BackupChecks, KEY, NAMESPACE};
use admin_types::{MEMBERS, MemberInfo};
use anyhow::{Context as _, bail, ensure};
use api::cron::Schedule;
use api::flag_duration::parse_duration;
use atomic_file::{Access, AtomicFile, Durability};
use backup::{Location, Target};
use backup_core::retention::Retention;
use clap::Args;
use client::{Client, ClientError};
use futures::future::BoxFuture;
use jiff::Timestamp;
use jiff::tz::TimeZone;
use k8s_openapi::api::core::v1::{ConfigMap, Namespace};
use kubectl::client_config::{CliSession, GlobalArgs};
use kubectl::error::{Error, Result, message};
use kubectl::report;
use sha2::{Digest as _, Sha256};

use super::on_server;
use super::retention::RetentionArgs;
use super::settings::{
    ACTIVE, CANDIDATE, DEFAULT_SCHEDULE, Settings, StoredSettings, default_verify_interval,
};
use super::source::read_recovery_file;
use crate::{backup_key, local_error};

const DEFAULT_FREEZE_TIMEOUT: Duration = Duration::from_secs(30);
/// Time for a server to report its check. It includes the timeout of a silent storage.
const CHECK_TIMEOUT: Duration = Duration::from_secs(100);
/// Time for a server that the others do not reach.
const UNREACHABLE_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(500);
const UNCHANGED: &str = "the settings of the backups were not changed";

/// Arguments of `orlop backup enable`.
#[derive(Args, Clone, Debug, Default)]
pub struct EnableArgs {
    /// Repository, created if missing: a DIRECTORY that all servers have, sftp:USER@HOST:PATH or s3:ENDPOINT/BUCKET.
    /// Default: the present one, or that of the recovery file, which must exist
    #[arg(long, value_name = "LOCATION")]
    repository: Option<Location>,
    /// Times of the backups in UTC, like the schedule of a CronJob. Default: the present one, or "0 */6 * * *"
    #[arg(long, value_name = "CRON", value_parser = parse_schedule)]
    schedule: Option<String>,
    #[command(flatten)]
    retention: RetentionArgs,
    /// Maximum time for which writes to a volume wait. Default: the present one, or 30s
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    freeze_timeout: Option<Duration>,
    /// Time between two checks that the newest backup can be restored; 0 for none. Default: the present one, or 168h
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    verify_interval: Option<Duration>,
    /// File to write, with all that a restore needs. If it exists, it must be that of the repository. Default: a file in
    /// ~/.orlop
    #[arg(long, value_name = "FILE")]
    recovery_file: Option<PathBuf>,
    /// Key of a repository that exists. Default: the present one, that of the recovery file, or a new one
    #[arg(long, value_name = "FILE")]
    key_file: Option<PathBuf>,
    /// Private key without a passphrase for SFTP, which is copied to the cluster and to the recovery file. Default: the
    /// present one, or a new one that is installed with your own login
    #[arg(long, value_name = "FILE")]
    ssh_key: Option<PathBuf>,
    /// Install another key for SFTP, and read the host key again
    #[arg(long, conflicts_with = "ssh_key")]
    new_ssh_key: bool,
    #[command(flatten)]
    connection: GlobalArgs,
}

/// Recovery file that is written.
struct RecoveryFile {
    path: PathBuf,
    /// Its content; `None` if it does not exist.
    content: Option<Target>,
}

fn parse_schedule(text: &str) -> anyhow::Result<String> {
    Schedule::parse(text)?
        .next(Timestamp::now(), &TimeZone::UTC)
        .context("no time matches it")?;
    Ok(text.to_owned())
}

/// Returns the default name of a recovery file. A repeated command finds its key again, while another cluster or
/// repository gets another file.
fn recovery_file_name(cluster_id: &str, location: &Location) -> String {
    let hash = Sha256::digest(format!("{cluster_id}\n{location}"));
    format!("orlop-recovery-{}.txt", hex::encode(&hash[..6]))
}

/// Returns whether a cluster has scheduled backups.
pub fn is_enabled(client: &Client) -> BoxFuture<'_, Result<bool, ClientError>> {
    Box::pin(async move {
        Ok(client
            .get_opt::<ConfigMap>(Some(NAMESPACE), BACKUPS)
            .await?
            .is_some())
    })
}

/// Runs `orlop backup enable`.
pub(super) async fn enable(arguments: &EnableArgs) -> Result<()> {
    let session = CliSession::open(&arguments.connection, "orlop").await?;
    let (mut stored, previous) = StoredSettings::read(&session.client)
        .await
        .map_err(local_error)?;
    let present = previous
        .as_ref()
        .map(Settings::target)
        .transpose()
        .map_err(local_error)?;
    let path = arguments
        .recovery_path(&session.client, present.as_ref())
        .await
        .map_err(local_error)?;
    let mut file = RecoveryFile::read(&path).map_err(local_error)?;

    let choose = {
        let arguments = arguments.clone();
        let present = present.clone();
        let saved = file.content.clone();
        move || arguments.target(present.as_ref(), saved.as_ref(), &path)
    };
    let target = tokio::task::spawn_blocking(choose)
        .await
        .map_err(local_error)?
        .map_err(local_error)?;
    let settings = arguments.settings(&target, previous.as_ref());
    // A lost file is needed most when a server is down, and the checks fail.
    if present.as_ref() == Some(&target) {
        file.write(&target).map_err(local_error)?;
    }

    let prepared = async {
        // If its disk is not mounted, an empty repository must not take the place of the present one.
        if arguments.repository.is_none() {
            on_server::run(
                &session,
                &["check".to_owned()],
                Some(&settings),
                &mut |_| {},
            )
            .await?;
        }
        check_on_all_servers(&session, &mut stored, &settings).await?;
        file.write(&target).map_err(local_error)?;
        on_server::run(
            &session,
            &["check".to_owned(), "--create".to_owned()],
            Some(&settings),
            &mut |_| {},
        )
        .await
    };
    prepared
        .await
        .map_err(|error| Error::Many(vec![error, Error::Plain(UNCHANGED.to_owned())]))?;
    activate(&session, &mut stored, &settings, previous.as_ref()).await?;

    let retention = settings.retention.flags().join(" ");
    report!(
        "backups to {} are enabled: --schedule={:?} {retention}",
        target.location,
        settings.schedule
    );
    if target.location.is_directory() {
        report!(
            "if this directory is on a disk of a server, the backups are lost with that server"
        );
    }
    Ok(())
}

/// Lets one server mark the storage, and all of them try it.
async fn check_on_all_servers(
    session: &CliSession,
    stored: &mut StoredSettings,
    settings: &Settings,
) -> Result<()> {
    report!("trying the repository from each server");
    let mark = ["check".to_owned(), format!("--mark={}", settings.id)];
    on_server::run(session, &mark, Some(settings), &mut |_| {}).await?;

    stored
        .set(CANDIDATE, Some(settings))
        .await
        .map_err(local_error)?;
    let failures = failures_of_servers(&session.client, settings.id).await;
    stored.set(CANDIDATE, None).await.map_err(local_error)?;
    Error::all(failures?)
}

/// Waits for the results of the settings with this ID. Returns an error for each server that has failed or is silent.
async fn failures_of_servers(client: &Client, id: u64) -> Result<Vec<Error>> {
    let start = Instant::now();
    loop {
        let members: Vec<MemberInfo> = client.get_path(MEMBERS).await?;
        let map = client
            .get_opt::<ConfigMap>(Some(NAMESPACE), BACKUP_CHECKS)
            .await?;
        let text = map.and_then(|map| map.data?.remove(KEY));
        let checks: BackupChecks =
            serde_json::from_str(text.as_deref().unwrap_or("{}")).map_err(local_error)?;

        let mut failures = Vec::new();
        let mut is_waiting = false;
        for member in &members {
            let error = match checks
                .candidates
                .get(&member.id)
                .filter(|result| result.id == id)
            {
                Some(result) => result.error.as_deref(),
                None if member.applied_index.is_none() => {
                    is_waiting |= start.elapsed() < UNREACHABLE_TIMEOUT;
                    Some("it does not answer; start it, or remove it with `orlop node remove`")
                }
                None => {
                    is_waiting |= start.elapsed() < CHECK_TIMEOUT;
                    Some("timed out without a result; it may be of an earlier release")
                }
            };
            failures.extend(
                error.map(|error| Error::Message(format!("server {}: {error}", member.name))),
            );
        }

        if !is_waiting {
            return Ok(failures);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Stores the settings, and creates the first backup. In this order, a cluster that is restored from it has them.
async fn activate(
    session: &CliSession,
    stored: &mut StoredSettings,
    settings: &Settings,
    previous: Option<&Settings>,
) -> Result<()> {
    stored
        .set(ACTIVE, Some(settings))
        .await
        .map_err(local_error)?;

    // A backup that lacks a volume fails too, but would do so with any settings.
    let mut has_backup = false;
    let mut observe = |line: &str| has_backup |= line.starts_with("backup ");
    let Err(error) = on_server::run(session, &["create".to_owned()], None, &mut observe).await
    else {
        return Ok(());
    };

    let state = if has_backup {
        "backups are enabled, but the first one has the error above".to_owned()
    } else if let Err(error) = stored.set(ACTIVE, previous).await {
        format!("the new settings are in use, but have no backup yet: {error:#}")
    } else {
        UNCHANGED.to_owned()
    };
    Err(Error::Many(vec![error, Error::Plain(state)]))
}

/// Runs `orlop backup disable`. The key stays: the Secret may have its only copy.
pub(super) async fn disable(connection: &GlobalArgs) -> Result<()> {
    let session = CliSession::open(connection, "orlop").await?;
    let (mut stored, settings) = StoredSettings::read(&session.client)
        .await
        .map_err(local_error)?;
    match settings {
        Some(settings) => {
            stored
                .set(
                    ACTIVE,
                    Some(&Settings {
                        is_disabled: true,
                        ..settings
                    }),
                )
                .await
                .map_err(local_error)?;
            report!(
                "backups are disabled; the repository, its key and the settings stay for `orlop backup enable`"
            );
        }
        None if is_enabled(&session.client).await? => {
            return message(
                "the schedule is that of --backup-repository; remove the --backup flags from all servers",
            );
        }
        None => report!("backups are not enabled"),
    }
    Ok(())
}

// === impl EnableArgs ===

impl EnableArgs {
    /// Returns the path of the recovery file, given the repository in the cluster's settings.
    async fn recovery_path(
        &self,
        client: &Client,
        present: Option<&Target>,
    ) -> anyhow::Result<PathBuf> {
        if let Some(path) = &self.recovery_file {
            return Ok(path.clone());
        }

        // The UID of kube-system is the usual identity of a Kubernetes cluster.
        let namespace = client.get_opt::<Namespace>(None, NAMESPACE).await?;
        let cluster_id = namespace.and_then(|namespace| namespace.metadata.uid);
        let cluster_id =
            cluster_id.with_context(|| format!("the namespace {NAMESPACE} does not exist"))?;

        let name = recovery_file_name(&cluster_id, &self.location(present)?);
        Ok(backup_key::default_directory("--recovery-file")?.join(name))
    }

    /// Returns the location in `--repository`, or else the location of a known repository.
    fn location(&self, known: Option<&Target>) -> anyhow::Result<Location> {
        match (&self.repository, known) {
            (Some(given), _) => given.for_servers(),
            (None, Some(known)) => Ok(known.location.clone()),
            (None, None) => bail!("name the repository with --repository"),
        }
    }

    /// Returns the repository, given the one in the cluster's settings and the one in the recovery file at `path`.
    fn target(
        &self,
        present: Option<&Target>,
        saved: Option<&Target>,
        path: &Path,
    ) -> anyhow::Result<Target> {
        let location = self.location(present.or(saved))?;
        let known = present
            .into_iter()
            .chain(saved)
            .find(|target| target.location == location);
        let key = match (&self.key_file, known.or(present)) {
            (Some(file), _) => backup_key::read(file)?,
            (None, Some(known)) => known.key.clone(),
            (None, None) => hex::encode(rand::random::<[u8; 32]>()),
        };
        if let Some(saved) = saved {
            ensure!(
                saved.location == location && saved.key == key,
                "{} is the recovery file of another repository or key, at {}; choose another name with --recovery-file",
                path.display(),
                saved.location
            );
        }

        // The environment may have the user's own credentials for S3, which a change of the schedule must not copy.
        let known = match known {
            Some(target) if !self.new_ssh_key => target.credentials.clone(),
            _ => Default::default(),
        };
        if self.repository.is_none() && self.ssh_key.is_none() && !known.is_empty() {
            return Ok(Target {
                location,
                key,
                credentials: known,
                is_read_only: false,
            });
        }

        // The user logs in with the location as it was given, which may be an alias with settings of its own.
        let given = self.repository.as_ref().unwrap_or(&location);
        let credentials =
            given.credentials_for_servers(known, self.ssh_key.as_deref(), |line| {
                report!("{line}")
            })?;
        Ok(Target {
            credentials,
            ..Target::new(location, key)
        })
    }

    pub(super) fn settings(&self, target: &Target, previous: Option<&Settings>) -> Settings {
        let schedule = self
            .schedule
            .as_ref()
            .or(previous.map(|settings| &settings.schedule));
        let freeze_timeout = self
            .freeze_timeout
            .or(previous.map(|settings| settings.freeze_timeout));
        let verify_interval = self
            .verify_interval
            .or(previous.map(|settings| settings.verify_interval));
        Settings {
            id: rand::random(),
            recovery_file: target.recovery_file(),
            schedule: schedule.map_or(DEFAULT_SCHEDULE, String::as_str).to_owned(),
            retention: self
                .retention
                .applied_to(previous.map_or(Retention::DEFAULT, |settings| settings.retention)),
            freeze_timeout: freeze_timeout.unwrap_or(DEFAULT_FREEZE_TIMEOUT),
            verify_interval: verify_interval.unwrap_or_else(default_verify_interval),
            is_disabled: false,
        }
    }
}

// === impl RecoveryFile ===

impl RecoveryFile {
    fn read(path: &Path) -> anyhow::Result<Self> {
        let content = path.exists().then(|| read_recovery_file(path)).transpose();
        let content =
            content.context("the recovery file must be new, or one of `orlop backup enable`")?;
        Ok(Self {
            path: path.to_owned(),
            content,
        })
    }

    /// Creates the file, or updates its credentials.
    fn write(&mut self, target: &Target) -> anyhow::Result<()> {
        if self.content.as_ref() == Some(target) {
            return Ok(());
        }

        let write = || {
            atomic_file::remove_leftovers(&self.path);
            let mut file = AtomicFile::create(&self.path, Access::Owner)?;
            file.write_all(target.recovery_file().as_bytes())?;
            if self.content.is_some() {
                file.commit(Durability::Synced)
            } else {
                file.commit_new(Durability::Synced)
            }
        };
        write()
            .with_context(|| format!("cannot write the recovery file {}", self.path.display()))?;
        self.content = Some(target.clone());

        report!(
            "wrote the recovery file {}. Move it to a safe place, such as a password manager: a restore needs it, and it gives access to all data",
            self.path.display()
        );
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        enable: EnableArgs,
    }

    fn parse(flags: &str) -> Result<EnableArgs, clap::Error> {
        Ok(Line::try_parse_from(["enable"].into_iter().chain(flags.split_whitespace()))?.enable)
    }

    fn target(location: &str, key: &str) -> Target {
        Target::new(location.parse().unwrap(), key.to_owned())
    }

    #[test]
    fn each_cluster_and_repository_has_its_own_default_file() {
        let name = |cluster_id: &str, location: &str| {
            recovery_file_name(cluster_id, &location.parse().unwrap())
        };
        assert_eq!(parse("").unwrap().recovery_file, None);
        assert_ne!(name("staging", "/a"), name("production", "/a"));
        assert_ne!(name("staging", "/a"), name("staging", "/b"));
    }

    #[test]
    fn verify_interval_stays_until_it_is_changed() {
        let target = target("/a", "key");
        let settings = |flags: &str, previous: Option<&Settings>| {
            parse(flags).unwrap().settings(&target, previous)
        };
        assert_eq!(
            settings("", None).verify_interval,
            default_verify_interval()
        );
        let never = settings("--verify-interval 0", None);
        assert_eq!(settings("", Some(&never)).verify_interval, Duration::ZERO);
    }

    #[test]
    fn key_stays_and_another_recovery_file_is_refused() {
        let key = |flags: &str, present: Option<&Target>, saved: Option<&Target>| {
            parse(flags)
                .unwrap()
                .target(present, saved, Path::new("file"))
                .map(|it| it.key)
                .map_err(|it| it.to_string())
        };
        let present = target("/a", "present");
        assert_eq!(key("--repository /a", None, None).unwrap().len(), 64);
        assert_eq!(key("", Some(&present), None).unwrap(), "present");
        assert_eq!(
            key("--repository /b", Some(&present), None).unwrap(),
            "present"
        );
        assert_eq!(
            key("", None, Some(&target("/b", "saved"))).unwrap(),
            "saved"
        );
        assert_eq!(
            key(
                "--repository /b",
                Some(&present),
                Some(&target("/b", "saved"))
            )
            .unwrap(),
            "saved"
        );

        for saved in [target("/a", "saved"), target("/b", "present")] {
            assert!(
                key("", Some(&present), Some(&saved))
                    .unwrap_err()
                    .contains("of another repository")
            );
        }
        assert!(
            key("--repository backups", None, None)
                .unwrap_err()
                .contains("relative path")
        );
        assert!(
            key("--repository /a --ssh-key id", None, None)
                .unwrap_err()
                .contains("SFTP")
        );
    }

    #[test]
    fn credentials_stay_unless_new_ones_are_asked_for() {
        let mut present = target("/a", "present");
        present
            .credentials
            .insert("ssh-key".to_owned(), "secret".to_owned());

        assert!(
            parse("")
                .unwrap()
                .target(Some(&present), None, Path::new("file"))
                .unwrap()
                == present
        );
        assert!(
            parse("--new-ssh-key")
                .unwrap()
                .target(Some(&present), None, Path::new("file"))
                .unwrap()
                .credentials
                .is_empty()
        );
    }

    #[test]
    fn settings_without_a_flag_stay() {
        let target = target("/a", "key");
        let first = parse("--schedule @daily --freeze-timeout 5s")
            .unwrap()
            .settings(&target, None);
        let second = parse("--keep-daily 9")
            .unwrap()
            .settings(&target, Some(&first));
        assert_eq!(
            (second.schedule.as_str(), second.freeze_timeout.as_secs()),
            ("@daily", 5)
        );
        assert_eq!(
            second.retention,
            Retention {
                daily: 9,
                ..Retention::DEFAULT
            }
        );

        assert!(parse("--schedule @noon").is_err() && parse_schedule("0 0 30 2 *").is_err());
    }
}
