//! Configuration of alerts: the keys of a Secret (docs/guides/alerts.md).

use std::time::Duration;

use k8s_openapi::api::core::v1::Secret;
use url::Url;

use super::silence::{self, Silence};

/// Maximum number of receivers, and of reported errors.
const MAX_RECEIVERS: usize = 8;
/// Maximum length of the name of a receiver or of the cluster.
const MAX_NAME_BYTES: usize = 63;

/// Receivers and settings. It has no `Debug`, because URLs contain credentials.
#[derive(Clone)]
pub struct Config {
    /// Valid receivers.
    pub receivers: Vec<Receiver>,
    /// Name of the cluster in messages.
    pub cluster_name: String,
    /// Time for which a root cause must last, or be gone, before a message is sent.
    pub delay: Duration,
    /// Whether messages have evidence, which can quote logs.
    pub includes_logs: bool,
    /// Further trusted CAs as PEM; may be empty.
    pub ca_pem: String,
    /// Silences, including those that have ended.
    pub silences: Vec<Silence>,
    /// Invalid keys, which are ignored. The texts never contain a value.
    pub errors: Vec<String>,
}

/// URL that gets messages or heartbeats.
#[derive(Clone)]
pub struct Receiver {
    /// Key in the Secret: the format, optionally followed by a dot and any name.
    pub name: String,
    /// Format of the requests.
    pub format: Format,
    /// URL of the requests.
    pub url: Url,
}

/// Format of the requests to a receiver.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    /// Orlop's own JSON.
    Webhook,
    /// Text for a topic of ntfy.
    Ntfy,
    /// Incoming webhook of Slack.
    Slack,
    /// Version 2 of the API of Alertmanager.
    Alertmanager,
    /// No messages, but a GET every minute.
    Heartbeat,
}

/// Reason why a key of the Secret is invalid. The text continues "the key K of the Secret S".
#[derive(Debug, thiserror::Error)]
enum KeyError {
    #[error("must have 1 to 63 bytes")]
    NameLength,
    #[error("must be a number of seconds")]
    NotSeconds,
    #[error("must be true or false")]
    NotBoolean,
    #[error("is unknown; receivers are webhook, ntfy, slack, alertmanager and heartbeat")]
    Unknown,
    #[error("must be a URL that starts with https:// or http://")]
    NotHttpUrl,
    #[error("exceeds the limit of 8 receivers with names of 63 characters")]
    ReceiverLimit,
}

// === impl Config ===

impl Config {
    /// Reads a Secret. An invalid key does not disable the valid ones.
    pub fn of(secret: &Secret) -> Self {
        let mut config = Self {
            receivers: Vec::new(),
            cluster_name: "orlop".to_owned(),
            delay: Duration::from_secs(120),
            includes_logs: false,
            ca_pem: String::new(),
            silences: Vec::new(),
            errors: Vec::new(),
        };
        for (key, value) in secret.data.iter().flatten() {
            if let Err(error) = config.set(key, String::from_utf8_lossy(&value.0).trim()) {
                config.errors.push(format!(
                    "the key {key} of the Secret {} {error}",
                    super::NAME
                ));
            }
        }
        match Silence::list(secret) {
            Ok(silences) => config.silences = silences,
            Err(_) => config.errors.push(format!(
                "the annotation {} of the Secret {} is invalid",
                silence::ANNOTATION,
                super::NAME
            )),
        }

        config.errors.truncate(MAX_RECEIVERS);
        if config.receivers.is_empty() {
            config
                .errors
                .push(format!("the Secret {} has no receiver", super::NAME));
        }
        config
    }

    /// Returns all receivers except heartbeat receivers.
    pub fn message_receivers(&self) -> impl Iterator<Item = &Receiver> {
        self.receivers
            .iter()
            .filter(|receiver| receiver.format != Format::Heartbeat)
    }

    fn set(&mut self, key: &str, value: &str) -> Result<(), KeyError> {
        match key {
            "cluster-name" if value.is_empty() || value.len() > MAX_NAME_BYTES => {
                return Err(KeyError::NameLength);
            }
            "cluster-name" => self.cluster_name = crate::render::printable(value, MAX_NAME_BYTES),
            "delay-seconds" => {
                self.delay = Duration::from_secs(value.parse().map_err(|_| KeyError::NotSeconds)?);
            }
            "include-logs" => {
                self.includes_logs = value.parse().map_err(|_| KeyError::NotBoolean)?
            }
            "ca.crt" => self.ca_pem = value.to_owned(),
            _ => self.add_receiver(key, value)?,
        }
        Ok(())
    }

    fn add_receiver(&mut self, key: &str, value: &str) -> Result<(), KeyError> {
        let format = match key.split_once('.').map_or(key, |(format, _)| format) {
            "webhook" => Format::Webhook,
            "ntfy" => Format::Ntfy,
            "slack" => Format::Slack,
            "alertmanager" => Format::Alertmanager,
            "heartbeat" => Format::Heartbeat,
            _ => return Err(KeyError::Unknown),
        };
        let url = Url::parse(value)
            .ok()
            .filter(|url| ["http", "https"].contains(&url.scheme()));
        let mut url = url.ok_or(KeyError::NotHttpUrl)?;
        if self.receivers.len() == MAX_RECEIVERS || key.len() > MAX_NAME_BYTES {
            return Err(KeyError::ReceiverLimit);
        }
        let path = url.path().trim_end_matches('/').to_owned();
        if format == Format::Alertmanager && !path.ends_with("/api/v2/alerts") {
            url.set_path(&format!("{path}/api/v2/alerts"));
        }
        self.receivers.push(Receiver {
            name: key.to_owned(),
            format,
            url,
        });
        Ok(())
    }
}
