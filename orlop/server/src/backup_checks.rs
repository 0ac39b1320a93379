//! Tries the repository of the backups on each server, and reports the results in the [`BackupChecks`].
//!
//! Any server can be elected and must then create the backups, so a mistake on one is shown before that.

use std::time::Duration;

use admin_commands::backup::settings::{ACTIVE, CANDIDATE, Settings};
use admin_types::leader_records::{
    BACKUP_CHECKS, BACKUPS, BackupChecks, CandidateResult, MAX_MESSAGE_CHARS,
};
use anyhow::Result;
use client::{Client, InformerFactory};
use k8s_openapi::api::core::v1::ConfigMap;

use crate::backup_commands::{BackupCommands, SecretKey, scope_of};
use crate::record_writer;

/// Time limit of a check. Requests to the storage time out earlier, but a key file can be on a mount that hangs.
const MAX_DURATION: Duration = Duration::from_secs(180);
/// Delay after the first failure. It doubles, because SSH servers block clients whose logins fail often.
const FIRST_RETRY_DELAY: Duration = Duration::from_secs(10);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(300);

struct Checker {
    commands: BackupCommands,
    informers: InformerFactory,
}

/// Checks the settings now and whenever they change. Never returns.
pub async fn run(commands: BackupCommands, client: Client) {
    let checker = Checker {
        commands,
        informers: InformerFactory::new(client),
    };
    // A storage that hangs must not delay the check of its replacement.
    tokio::join!(checker.follow(ACTIVE), checker.follow(CANDIDATE));
}

impl Checker {
    async fn follow(&self, key: &'static str) {
        let mut stored = SecretKey::new(&self.informers, key);
        loop {
            let value = stored.value().await;
            let check = async {
                if key == ACTIVE {
                    self.check_until_usable(value.as_deref()).await;
                } else {
                    self.check_candidate(value.as_deref()).await;
                }
                std::future::pending::<()>().await;
            };
            tokio::select! {
                () = stored.changed(value.as_deref()) => {}
                () = check => {}
            }
        }
    }

    async fn check_until_usable(&self, value: Option<&[u8]>) {
        let mut delay = FIRST_RETRY_DELAY;
        let mut records = None;
        loop {
            let error = error_of(self.check(value, &["check".to_owned()]).await);
            let change = |checks: &mut BackupChecks| {
                checks.failures.remove(&self.commands.member);
                checks
                    .failures
                    .extend(error.clone().map(|error| (self.commands.member, error)));
            };
            if self.report(&change).await && error.is_none() {
                return;
            }

            // A backup changes its record, and may show that the cause is gone.
            let changes = records.get_or_insert_with(|| {
                self.informers
                    .get::<ConfigMap>(scope_of(BACKUPS))
                    .subscribe()
            });
            tokio::select! {
                Some(_) = changes.next() => {}
                () = tokio::time::sleep(delay) => delay = MAX_RETRY_DELAY.min(delay * 2),
            }
            while changes.try_next().is_some() {}
        }
    }

    async fn check_candidate(&self, value: Option<&[u8]>) {
        // No command waits for the result of a value that is invalid.
        let result = match value.map(Settings::decode) {
            Some(Ok(Settings { id, .. })) => {
                let arguments = ["check".to_owned(), format!("--expect-mark={id}")];
                Some(CandidateResult {
                    id,
                    error: error_of(self.check(value, &arguments).await),
                })
            }
            Some(Err(_)) => {
                // The error is left out, because it could quote credentials.
                tracing::debug!("cannot decode the proposed backup settings; skipping their check");
                None
            }
            None => None,
        };

        let change = |checks: &mut BackupChecks| {
            checks.candidates.remove(&self.commands.member);
            checks
                .candidates
                .extend(result.clone().map(|result| (self.commands.member, result)));
        };
        while !self.report(&change).await {
            tokio::time::sleep(FIRST_RETRY_DELAY).await;
        }
    }

    async fn check(&self, value: Option<&[u8]>, arguments: &[String]) -> Result<()> {
        match self.commands.source(value)? {
            Some(source) if !source.settings.is_disabled => self
                .commands
                .run(&source, arguments, MAX_DURATION)
                .await
                .map(drop),
            _ => Ok(()),
        }
    }

    /// Changes the record, which exists only while it has an entry. Returns whether that has succeeded.
    async fn report(&self, change: &(dyn Fn(&mut BackupChecks) + Sync)) -> bool {
        let next = |previous: Option<BackupChecks>| {
            let mut checks = previous.unwrap_or_default();
            change(&mut checks);
            (checks != BackupChecks::default()).then_some(checks)
        };
        record_writer::update(self.informers.client(), BACKUP_CHECKS, next).await
    }
}

fn error_of(result: Result<()>) -> Option<String> {
    result.err().map(|error| {
        format!("{error:#}")
            .chars()
            .take(MAX_MESSAGE_CHARS)
            .collect()
    })
}
