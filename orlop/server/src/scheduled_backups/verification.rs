//! Verifies the newest backup when the [`BackupRecord`] says that this is due.

use std::time::Duration;

use admin_commands::backup::settings::ACTIVE;
use admin_types::leader_records::{BACKUPS, BackupRecord, KEY, NAMESPACE};
use api_typed::object::ObjectKey;
use client::InformerFactory;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::ConfigMap;

use super::{MAX_DURATION, ScheduledBackups};
use crate::backup_commands::{SecretKey, Source, scope_of};
use crate::record_writer;

/// Interval at which the cached record is compared with the wall clock, while backups are enabled.
const POLL_INTERVAL: Duration = Duration::from_secs(5);

/// Returns the cached record, if it is about the repository of `source`.
pub(super) async fn read_record(
    informers: &InformerFactory,
    source: &Source,
) -> Option<BackupRecord> {
    let informer = informers.get::<ConfigMap>(scope_of(BACKUPS));
    informer.synced().await;
    let map = informer.find(&ObjectKey::new(NAMESPACE, BACKUPS))?;

    match serde_json::from_str::<BackupRecord>(map.data.as_ref()?.get(KEY)?) {
        Ok(record) if record.repository == source.repository => Some(record),
        Ok(_) => None,
        Err(error) => {
            tracing::warn!(%error, "ignoring invalid ConfigMap {BACKUPS} until the next backup");
            None
        }
    }
}

impl ScheduledBackups {
    /// Never returns. A verification that has started is completed, so that it leaves no lock behind.
    pub(super) async fn verify_when_due(&self, informers: &InformerFactory) {
        let mut stored = SecretKey::new(informers, ACTIVE);
        loop {
            let value = stored.value().await;
            match self.commands.source(value.as_deref()) {
                Ok(Some(source)) if !source.settings.is_disabled => {
                    let record = read_record(informers, &source).await;
                    if record.is_some_and(|record| record.is_verification_due(Timestamp::now())) {
                        self.verify(&source).await;
                    }
                    tokio::time::sleep(POLL_INTERVAL).await;
                }
                // The check of each server reports invalid settings.
                _ => stored.changed(value.as_deref()).await,
            }
        }
    }

    /// Verifies the newest backup, and records the result.
    async fn verify(&self, source: &Source) {
        let start = Some(Timestamp::now());
        self.change_record(&|record| {
            record.verification.first_start = record.verification.first_start.or(start)
        })
        .await;

        // The command cannot record its result if it is killed, or cannot open the repository.
        let arguments = ["verify".to_owned(), "--latest".to_owned()];
        let result = self.commands.run(source, &arguments, MAX_DURATION).await;
        let error = result.err().map(|error| format!("{error:#}"));
        if let Some(error) = &error {
            tracing::error!("the verification of the newest backup has failed: {error}");
        }

        let now = Timestamp::now();
        self.change_record(&|record| {
            record.set_verified(&source.repository, error.as_deref(), now)
        })
        .await;
    }

    /// Changes the record if it exists. Tries until that succeeds: otherwise the backup would be read again at once.
    async fn change_record(&self, change: &(dyn Fn(&mut BackupRecord) + Sync)) {
        let next = |mut record: Option<BackupRecord>| {
            change(record.as_mut()?);
            record
        };
        while !record_writer::update(&self.client, BACKUPS, &next).await {}
    }
}
