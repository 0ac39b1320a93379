//! Creates and verifies backups on a schedule, on the server that is the leader.

mod verification;

use std::num::NonZeroUsize;
use std::path::PathBuf;
use std::time::Duration;

use admin_commands::backup::settings::{
    ACTIVE, DEFAULT_SCHEDULE, Settings, default_verify_interval,
};
use admin_types::leader_records::{self, BackupRecord, MAX_MESSAGE_CHARS};
use api::cron::Schedule;
use api::flag_duration::parse_duration;
use backup::Location;
use clap::Args;
use client::core::clock::StepDetector;
use client::core::event_correlator::{EventInfo, EventType};
use client::event_recorder::EventRecorder;
use client::{Client, InformerFactory};
use jiff::Timestamp;
use jiff::tz::TimeZone;
use k8s_openapi::api::core::v1::ObjectReference;
use serde::{Deserialize, Serialize};
use serde_with::{As, DisplayFromStr};
use tokio_util::sync::CancellationToken;

use crate::backup_commands::{BackupCommands, SecretKey, Source};
use crate::{backup_metrics, record_writer};

/// Interval at which the wall clock is read: timers do not follow it when it is set, or while the host is suspended.
const CLOCK_INTERVAL: Duration = Duration::from_secs(1);
/// Time limit of a backup or a verification, so that one that hangs does not silently prevent all later ones.
const MAX_DURATION: Duration = Duration::from_secs(24 * 3600);

/// Flags for scheduled backups.
#[derive(Args, Clone, Debug, Default, Serialize, Deserialize)]
#[command(next_help_heading = "Scheduled backups")]
pub struct ScheduledBackupArgs {
    /// Repository for backups of objects, local volumes and images: DIRECTORY, sftp:USER@HOST:PATH or s3:ENDPOINT/BUCKET.
    /// The settings of `orlop backup enable` take precedence
    #[arg(long, value_name = "LOCATION", requires = "backup_key_file")]
    #[serde(with = "As::<Option<DisplayFromStr>>")]
    backup_repository: Option<Location>,
    /// Encryption key file, as created by `orlop backup create`
    #[arg(long, value_name = "FILE", requires = "backup_repository")]
    backup_key_file: Option<PathBuf>,
    /// Times of the backups in UTC, like the schedule of a CronJob
    #[arg(long, value_name = "CRON", default_value = DEFAULT_SCHEDULE, requires = "backup_repository")]
    backup_schedule: String,
    /// Number of backups to keep
    #[arg(
        long,
        value_name = "N",
        default_value = "28",
        requires = "backup_repository"
    )]
    backup_keep: Option<NonZeroUsize>,
    /// Maximum time for which writes to a volume wait
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = parse_duration, requires = "backup_repository")]
    backup_freeze_timeout: Duration,
    /// Time between two checks that the newest backup can be restored; 0 for none. Default: 168h
    #[arg(long, value_name = "DURATION", value_parser = parse_duration, requires = "backup_repository")]
    backup_verify_interval: Option<Duration>,
}

/// Schedule of the elected server.
pub(crate) struct ScheduledBackups {
    /// Starts the backups.
    pub commands: BackupCommands,
    /// Client for the record and the events.
    pub client: Client,
    /// Holder identity of this server.
    pub identity: String,
}

/// Waits for the next time of a schedule. After a step forward of the clock, one backup is due for all missed times.
async fn next_time(schedule: &str) {
    // An invalid schedule is never due, which `orlop status` reports.
    let schedule = match Schedule::parse(schedule) {
        Ok(schedule) => schedule,
        Err(error) => {
            tracing::warn!(%error, schedule, "invalid schedule; creating no scheduled backups");
            return std::future::pending().await;
        }
    };

    let next = || {
        schedule
            .next(Timestamp::now(), &TimeZone::UTC)
            .unwrap_or(Timestamp::MAX)
    };
    let mut due = next();
    let mut detector = StepDetector::default();
    while Timestamp::now() < due {
        if detector
            .observe(client::clock::now())
            .is_some_and(|step| step.size.is_negative())
        {
            due = next();
        }
        tokio::time::sleep(CLOCK_INTERVAL).await;
    }
}

/// Returns the warnings among the messages of a command as one text, if there are any.
fn warnings_in(messages: &str) -> Option<String> {
    let warnings = Vec::from_iter(
        messages
            .lines()
            .filter_map(|line| line.strip_prefix("warning: ")),
    );
    (!warnings.is_empty()).then(|| {
        warnings
            .join("; ")
            .chars()
            .take(MAX_MESSAGE_CHARS)
            .collect()
    })
}

// === impl ScheduledBackupArgs ===

impl ScheduledBackupArgs {
    /// Returns what starts the backup commands of a server. It reads no file, so that nothing keeps the server from
    /// starting.
    pub(crate) fn commands(
        &self,
        server: &str,
        member: u64,
        kubeconfig: PathBuf,
    ) -> BackupCommands {
        BackupCommands {
            server: server.to_owned(),
            member,
            kubeconfig,
            flags: self.source(),
            is_read_only: false,
        }
    }

    fn source(&self) -> Option<Source> {
        let settings = Settings {
            id: 0,
            recovery_file: String::new(),
            schedule: self.backup_schedule.clone(),
            retention: self.backup_keep?.into(),
            freeze_timeout: self.backup_freeze_timeout,
            verify_interval: self
                .backup_verify_interval
                .unwrap_or_else(default_verify_interval),
            is_disabled: false,
        };
        let key_file = Some(self.backup_key_file.as_ref()?.display().to_string());
        Some(Source {
            settings,
            repository: self.backup_repository.as_ref()?.to_string(),
            key_file,
        })
    }
}

// === impl ScheduledBackups ===

impl ScheduledBackups {
    /// Creates backups until `shutdown`, and records an event in the namespace `kube-system` for each. The
    /// [`BackupRecord`] has the last result.
    pub async fn run(self, informers: InformerFactory, shutdown: CancellationToken) {
        // A long verification must not delay a backup.
        let both = futures::future::join(
            self.follow_settings(&informers),
            self.verify_when_due(&informers),
        );
        shutdown.run_until_cancelled(both).await;
        backup_metrics::clear_schedule();
    }

    async fn follow_settings(&self, informers: &InformerFactory) {
        let mut stored = SecretKey::new(informers, ACTIVE);
        loop {
            let value = stored.value().await;
            match self.commands.source(value.as_deref()) {
                Ok(Some(source)) if !source.settings.is_disabled => {
                    self.follow_schedule(informers, &source, &mut stored, value.as_deref())
                        .await;
                    backup_metrics::clear_schedule();
                }
                Ok(disabled) => {
                    let change = |record: Option<BackupRecord>| {
                        if disabled.is_some() {
                            return None;
                        }
                        record?.without_schedule(&self.identity)
                    };
                    record_writer::update(&self.client, leader_records::BACKUPS, change).await;
                }
                // The check of each server reports the error.
                Err(_) => tracing::debug!("cannot use the backup settings; waiting for a change"),
            }
            stored.changed(value.as_deref()).await;
        }
    }

    /// Creates backups until the Secret no longer has `value`. A backup that has started is completed.
    async fn follow_schedule(
        &self,
        informers: &InformerFactory,
        source: &Source,
        stored: &mut SecretKey,
        value: Option<&[u8]>,
    ) {
        let recorder = EventRecorder::new(&self.client, "backup", None);
        self.update_record(source, |_| {}).await;
        loop {
            tokio::select! {
                biased;
                () = stored.changed(value) => return,
                () = next_time(&source.settings.schedule) => recorder.record(self.create(informers, source).await),
            }
        }
    }

    /// Creates a backup, records its result, and returns its event.
    async fn create(&self, informers: &InformerFactory, source: &Source) -> EventInfo {
        self.update_record(source, |record| {
            record.running_since = Some(Timestamp::now())
        })
        .await;

        // While the newest backup may be damaged, older ones may have the only intact data.
        let mut arguments = vec!["create".to_owned()];
        if verification::read_record(informers, source)
            .await
            .is_none_or(|record| record.verification.error.is_none())
        {
            arguments.extend(source.settings.retention.flags());
        }

        let result = self.commands.run(source, &arguments, MAX_DURATION).await;
        let warning = result.iter().find_map(|messages| warnings_in(messages));
        self.update_record(source, |record| {
            record.warning.clone_from(&warning);
            record.error = result.as_ref().err().map(|error| format!("{error:#}"));
            if result.is_ok() {
                record.last_success = Some(Timestamp::now());
            }
        })
        .await;

        let (kind, reason, message) = match result {
            Ok(messages) => {
                let summary = messages
                    .lines()
                    .rev()
                    .find(|line| line.starts_with("backup "))
                    .unwrap_or_default();
                if let Some(warning) = warning {
                    tracing::warn!("the scheduled backup has warnings: {warning}");
                    (
                        EventType::Warning,
                        "BackupCreated",
                        format!("{summary}; warning: {warning}"),
                    )
                } else {
                    (EventType::Normal, "BackupCreated", summary.to_owned())
                }
            }
            Err(error) => {
                tracing::error!("the scheduled backup has failed: {error:#}");
                (EventType::Warning, "BackupFailed", format!("{error:#}"))
            }
        };
        let regarding = ObjectReference {
            api_version: Some("v1".to_owned()),
            kind: Some("Namespace".to_owned()),
            name: Some("kube-system".to_owned()),
            namespace: Some("kube-system".to_owned()),
            ..ObjectReference::default()
        };
        EventInfo {
            regarding,
            kind,
            reason: reason.to_owned(),
            action: String::new(),
            message,
        }
    }

    /// Writes the record with this server's schedule, no backup in progress, and then `change`.
    async fn update_record(&self, source: &Source, change: impl Fn(&mut BackupRecord)) {
        let next = |previous: Option<BackupRecord>| {
            // The results with another repository say nothing about this one.
            let previous = previous.filter(|record| {
                record.repository.is_empty() || record.repository == source.repository
            });
            let schedule = &source.settings.schedule;
            let mut record =
                BackupRecord::resumed(previous, &self.identity, schedule, Timestamp::now());
            record.repository.clone_from(&source.repository);
            record.key_file = source.key_file.clone().unwrap_or_default();
            record.verification.interval_seconds = source.settings.verify_interval.as_secs();
            change(&mut record);
            backup_metrics::set_schedule(&record);
            Some(record)
        };
        record_writer::update(&self.client, leader_records::BACKUPS, next).await;
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        scheduled: ScheduledBackupArgs,
    }

    fn commands() -> BackupCommands {
        let line = Line::parse_from([
            "up",
            "--backup-repository=/backups",
            "--backup-key-file=/missing",
            "--backup-schedule=5 4 * * *",
            "--backup-keep=3",
            "--backup-freeze-timeout=2s",
            "--backup-verify-interval=1h",
        ]);
        line.scheduled.commands("a", 1, "admin".into())
    }

    /// Returns the arguments of the process for a scheduled backup.
    fn arguments(source: &Source) -> String {
        let given = [vec!["create".to_owned()], source.settings.retention.flags()].concat();
        let command = commands().command(source, &given);
        Vec::from_iter(command.as_std().get_args().map(|it| it.to_string_lossy())).join(" ")
    }

    #[test]
    fn flags_give_the_schedule_and_the_command() {
        let source = commands().source(None).unwrap().unwrap();
        assert_eq!(source.settings.schedule, "5 4 * * *");
        assert_eq!(source.settings.verify_interval.as_secs(), 3600);
        assert_eq!(
            arguments(&source),
            "backup create --repository=/backups --key-file=/missing --require-repository --freeze-timeout=2000ms --keep=3"
        );
    }

    #[test]
    fn secret_replaces_the_flags_and_never_uses_the_credentials_of_the_server() {
        let source = |recovery_file: &str| {
            let settings = commands().flags.unwrap().settings;
            let settings = Settings {
                recovery_file: recovery_file.to_owned(),
                ..settings
            };
            commands().source(Some(&serde_json::to_vec(&settings).unwrap()))
        };
        let stored = source("repository: sftp:me@host:/a\nkey: secret\nssh-key: secret")
            .unwrap()
            .unwrap();
        assert_eq!(stored.repository, "sftp:me@host:/a");
        assert_eq!(
            arguments(&stored),
            "backup create --require-repository --freeze-timeout=2000ms --keep=3"
        );

        assert!(source("repository: sftp:me@host:/a\nkey: secret").is_err());
        assert!(commands().source(Some(b"{}")).is_err());
    }
}
