//! `orlop alerts`: sets up receivers, lets the elected server test them, and silences alerts (docs/guides/alerts.md).

pub mod silence;

use std::time::Duration;

use clap::{Args, Subcommand};
use client::core::writes::PatchType;
use client::params::{DeleteOptions, Patch};
use client::{Client, ClientError};
use explain_types::alerts::config::Config;
use explain_types::alerts::{KEY, NAME, NAMESPACE, Record, TEST_ANNOTATION};
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::{ConfigMap, Secret};
use kubectl::RunningCommand;
use kubectl::client_config::{CliSession, GlobalArgs};
use kubectl::error::{Result, message};
use kubectl::printers::print_line;
use serde_json::json;
use tokio::time::Instant;

/// Time to wait for the result of a test. A round in progress can wait for a receiver that does not respond.
const TIMEOUT: Duration = Duration::from_secs(90);
/// Error of a command that needs a receiver.
const NO_RECEIVER: &str = "no receiver is configured; add one with: orlop alerts add ntfy URL";
/// Interval at which the result is read.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Set up, test and silence alerts
#[derive(Args, Debug)]
pub struct AlertsArgs {
    #[command(subcommand)]
    command: AlertsCommand,
    #[command(flatten)]
    connection: GlobalArgs,
}

#[derive(Subcommand, Debug)]
enum AlertsCommand {
    /// Add a receiver, or replace its URL, and send it a test message. A receiver that fails the test is not kept
    Add {
        /// Format: ntfy, slack, alertmanager, webhook or heartbeat. For several of one format, add a name: slack.ops
        receiver: String,
        /// URL that gets the messages
        url: String,
    },
    /// Remove a receiver
    Remove {
        /// Name with which it was added
        receiver: String,
    },
    /// Let the server send a test message to each receiver in the Secret kube-system/orlop-alerts
    Test,
    /// Send no new alert about an object for a time. A cause that still exists then sends its alert
    Silence(silence::SilenceArgs),
}

/// Runs `orlop alerts`.
pub fn run(arguments: &AlertsArgs) -> RunningCommand<'_> {
    Box::pin(async move {
        let session = CliSession::open(&arguments.connection, "orlop").await?;
        let client = &session.client;
        match &arguments.command {
            AlertsCommand::Add { receiver, url } => add(client, receiver, url).await,
            AlertsCommand::Remove { receiver } => remove(client, receiver).await,
            AlertsCommand::Test => print_test(request_test(client, TIMEOUT).await?),
            AlertsCommand::Silence(arguments) => silence::run(&session, arguments).await,
        }
    })
}

async fn add(client: &Client, name: &str, url: &str) -> Result<()> {
    let secret = client.get_opt::<Secret>(Some(NAMESPACE), NAME).await?;
    let previous = secret
        .as_ref()
        .and_then(|secret| secret.data.as_ref()?.get(name).cloned());
    let value = ByteString(url.as_bytes().to_vec());

    // Nothing is written that the server would reject.
    let known_errors = secret
        .as_ref()
        .map(|secret| Config::of(secret).errors)
        .unwrap_or_default();
    let mut changed = secret.clone().unwrap_or_default();
    changed
        .data
        .get_or_insert_default()
        .insert(name.to_owned(), value.clone());
    let config = Config::of(&changed);
    if let Some(error) = config
        .errors
        .iter()
        .find(|error| !known_errors.contains(error))
    {
        return message(format!("cannot add the receiver: {error}"));
    }
    if !config
        .receivers
        .iter()
        .any(|receiver| receiver.name == name)
    {
        return message(format!(
            "{name} is no receiver; use ntfy, slack, alertmanager, webhook or heartbeat"
        ));
    }

    if secret.is_some() {
        set_key(client, name, Some(value)).await?;
    } else {
        changed.metadata.name = Some(NAME.to_owned());
        changed.metadata.namespace = Some(NAMESPACE.to_owned());
        client.create(&changed).await?;
    }

    let failure = match request_test(client, TIMEOUT).await {
        Ok(record) => record.test.errors.get(name).cloned(),
        Err(error) => Some(error.to_string()),
    };
    let Some(failure) = failure else {
        return print_line(&format!("{name}: added, and has accepted the test"));
    };
    set_key(client, name, previous).await?;
    message(format!(
        "cannot send the test to {name}: {failure}; nothing was changed"
    ))
}

async fn remove(client: &Client, name: &str) -> Result<()> {
    let secret = client.get_opt::<Secret>(Some(NAMESPACE), NAME).await?;
    let keys = secret.and_then(|secret| secret.data).unwrap_or_default();
    if !keys.contains_key(name) {
        return message(format!(
            "there is no receiver {name}; `orlop status` lists the receivers"
        ));
    }

    set_key(client, name, None).await?;
    print_line(&format!("{name}: removed"))
}

/// Sets or removes a key of the Secret. An empty Secret is deleted, because it would be reported as invalid.
async fn set_key(client: &Client, name: &str, value: Option<ByteString>) -> Result<()> {
    let patch = Patch::new(PatchType::Merge, json!({"data": {name: value}}));
    let secret: Secret = client.patch(Some(NAMESPACE), NAME, &patch).await?;
    if secret.data.is_none_or(|data| data.is_empty()) {
        client
            .delete::<Secret>(Some(NAMESPACE), NAME, &DeleteOptions::default())
            .await?;
    }
    Ok(())
}

fn print_test(
    Record {
        receivers,
        errors,
        test,
        ..
    }: Record,
) -> Result<()> {
    for name in receivers
        .iter()
        .filter(|name| !test.errors.contains_key(*name))
    {
        print_line(&format!("{name}: accepted"))?;
    }

    let failures = test
        .errors
        .iter()
        .map(|(name, error)| format!("cannot send the test to {name}: {error}"));
    let errors: Vec<String> = failures.chain(errors).collect();
    if errors.is_empty() {
        Ok(())
    } else {
        message(errors.join("; "))
    }
}

/// Requests a test message, and returns the record with its result.
pub async fn request_test(client: &Client, timeout: Duration) -> Result<Record> {
    let id = format!("{:016x}", rand::random::<u64>());
    let patch = Patch::new(
        PatchType::Merge,
        json!({"metadata": {"annotations": {TEST_ANNOTATION: id}}}),
    );
    let patched =
        client::unless_missing(client.patch::<Secret>(Some(NAMESPACE), NAME, &patch).await)?;
    let Some(secret) = patched else {
        return message(NO_RECEIVER);
    };
    let config = Config::of(&secret);
    if config.receivers.is_empty() {
        return message(config.errors.join("; "));
    }
    let deadline = Instant::now() + timeout;
    while Instant::now() < deadline {
        let record = read_record(client).await?;
        if let Some(record) = record.filter(|record| record.test.id == id) {
            return Ok(record);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    message(format!(
        "no server has made the test within {timeout:?}; `orlop status` shows their health"
    ))
}

/// Reads the health of alerting; `None` until a server has written it.
pub async fn read_record(client: &Client) -> Result<Option<Record>> {
    let map = client.get_opt::<ConfigMap>(Some(NAMESPACE), NAME).await?;
    let text = map.and_then(|map| map.data?.remove(KEY));
    Ok(text
        .map(|text| serde_json::from_str::<Record>(&text))
        .transpose()
        .map_err(ClientError::Decode)?)
}
