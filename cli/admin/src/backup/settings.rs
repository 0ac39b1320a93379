//! Settings of the backups of a cluster, and the Secret that has them. See `docs/adr/071-backup-settings.md`.

use std::time::Duration;

use admin_types::backup_command::SECRET;
use admin_types::leader_records::NAMESPACE;
use anyhow::{Context as _, Result, anyhow, ensure};
use backup::Target;
use backup_core::retention::Retention;
use client::Client;
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use serde::{Deserialize, Serialize};

/// Key in the Secret with the settings that are in use.
pub const ACTIVE: &str = "settings";
/// Key in the Secret with the settings that all servers try while `orlop backup enable` runs.
pub const CANDIDATE: &str = "candidate";
/// Default times of the backups.
pub const DEFAULT_SCHEDULE: &str = "0 */6 * * *";

/// Settings of the backups, which are JSON in the Secret. They have no `Debug`, so that no log shows them.
#[derive(Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Settings {
    /// Random number of the `orlop backup enable` that has written them.
    pub id: u64,
    /// Text of the recovery file.
    pub recovery_file: String,
    /// Cron schedule, in UTC.
    pub schedule: String,
    /// Backups to keep.
    pub retention: Retention,
    /// Maximum time for which writes to a volume wait.
    pub freeze_timeout: Duration,
    /// Time between two verifications of the newest backup; zero for none.
    #[serde(default = "default_verify_interval")]
    pub verify_interval: Duration,
    /// Whether `orlop backup disable` has stopped the schedule.
    pub is_disabled: bool,
}

/// The Secret as this process has last seen it. A write fails if it has changed since.
pub(super) struct StoredSettings {
    client: Client,
    secret: Option<Secret>,
}

/// Returns the default time between two verifications.
pub fn default_verify_interval() -> Duration {
    Duration::from_secs(7 * 24 * 3600)
}

/// Returns the value of [`ACTIVE`] or [`CANDIDATE`].
pub fn value_of(secret: &Secret, key: &str) -> Option<Vec<u8>> {
    Some(secret.data.as_ref()?.get(key)?.0.clone())
}

// === impl Settings ===

impl Settings {
    /// Decodes a value of the Secret.
    ///
    /// # Errors
    /// When it is invalid. The error lacks the cause, which could quote the key.
    pub fn decode(value: &[u8]) -> Result<Self> {
        serde_json::from_slice(value).map_err(|_| {
            anyhow!(
                "the Secret {SECRET} in {NAMESPACE} is invalid; delete it, and repeat `orlop backup enable`"
            )
        })
    }

    /// Returns the repository.
    ///
    /// # Errors
    /// When it is invalid, or would be used with the credentials and the `ssh` configuration of a server.
    pub fn target(&self) -> Result<Target> {
        let target: Target = self.recovery_file.parse()?;
        ensure!(
            target.location.is_covered_by(&target.credentials),
            "there are no credentials for {}",
            target.location
        );
        Ok(target)
    }
}

// === impl StoredSettings ===

impl StoredSettings {
    /// Reads the Secret, and returns it with the settings that are in use.
    pub async fn read(client: &Client) -> Result<(Self, Option<Settings>)> {
        let secret = client.get_opt::<Secret>(Some(NAMESPACE), SECRET).await?;
        let value = secret.as_ref().and_then(|secret| value_of(secret, ACTIVE));
        let settings = value.as_deref().map(Settings::decode).transpose()?;
        Ok((
            Self {
                client: client.clone(),
                secret,
            },
            settings,
        ))
    }

    /// Sets or removes a key.
    pub async fn set(&mut self, key: &str, settings: Option<&Settings>) -> Result<()> {
        let mut secret = self.secret.clone().unwrap_or_default();
        secret.metadata.namespace = Some(NAMESPACE.to_owned());
        secret.metadata.name = Some(SECRET.to_owned());
        let data = secret.data.get_or_insert_default();
        match settings {
            Some(settings) => {
                data.insert(key.to_owned(), ByteString(serde_json::to_vec(settings)?))
            }
            None => data.remove(key),
        };

        let written = if self.secret.is_some() {
            self.client.replace(&secret).await
        } else {
            self.client.create(&secret).await
        };
        self.secret = Some(
            written.with_context(|| format!("cannot write the Secret {SECRET} in {NAMESPACE}"))?,
        );
        Ok(())
    }
}
