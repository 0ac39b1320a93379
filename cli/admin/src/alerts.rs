//! `orlop alerts`: lets the elected server send a test message to its receivers (docs/guides/alerts.md).

use std::time::Duration;

use clap::{Args, Subcommand};
use client::Client;
use client::core::writes::PatchType;
use client::params::Patch;
use explain_types::alerts::{KEY, NAME, NAMESPACE, Record, TEST_ANNOTATION};
use k8s_openapi::api::core::v1::{ConfigMap, Secret};
use kubectl::RunningCommand;
use kubectl::client_config::{CliSession, GlobalArgs};
use kubectl::error::{Result, message};
use kubectl::printers::print_line;
use serde_json::json;
use tokio::time::Instant;

/// Time to wait for the result of a test. A round in progress can wait for a receiver that does not respond.
const TIMEOUT: Duration = Duration::from_secs(90);
/// Interval at which the result is read.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Test the receivers of alerts
#[derive(Args, Debug)]
pub struct AlertsArgs {
    #[command(subcommand)]
    command: AlertsCommand,
    #[command(flatten)]
    connection: GlobalArgs,
}

#[derive(Subcommand, Debug)]
enum AlertsCommand {
    /// Let the server send a test message to each receiver in the Secret kube-system/orlop-alerts
    Test,
}

/// Runs `orlop alerts`.
pub fn run(arguments: &AlertsArgs) -> RunningCommand<'_> {
    Box::pin(async move {
        let AlertsArgs { command: AlertsCommand::Test, connection } = arguments;
        let session = CliSession::open(connection, "orlop").await?;
        let Record { receivers, errors, test, .. } = request_test(&session.client, TIMEOUT).await?;
        for name in receivers.iter().filter(|name| !test.errors.contains_key(*name)) {
            print_line(&format!("{name}: accepted"))?;
        }
        let failures =
            test.errors.iter().map(|(name, error)| format!("cannot send the test to {name}: {error}"));
        let errors: Vec<String> = failures.chain(errors).collect();
        if errors.is_empty() { Ok(()) } else { message(errors.join("; ")) }
    })
}

/// Requests a test message, and returns the record with its result.
pub async fn request_test(client: &Client, timeout: Duration) -> Result<Record> {
    let id = format!("{:016x}", rand::random::<u64>());
    let patch = Patch::new(PatchType::Merge, json!({"metadata": {"annotations": {TEST_ANNOTATION: id}}}));
    let secret: Secret = match client.patch(Some(NAMESPACE), NAME, &patch).await {
        Err(error) if error.is_not_found() => {
            return message(format!(
                "no receiver is configured; add one with: \
                 orlop create secret generic {NAME} -n {NAMESPACE} --from-literal=ntfy=URL"
            ));
        }
        result => result?,
    };
    let config = explain_types::alerts::config::Config::of(&secret);
    if config.receivers.is_empty() {
        return message(config.errors.join("; "));
    }
    let deadline = Instant::now() + timeout;
    while Instant::now() < deadline {
        let map = client.get_opt::<ConfigMap>(Some(NAMESPACE), NAME).await?;
        let text = map.and_then(|map| map.data?.remove(KEY)).unwrap_or_default();
        if let Some(record) = serde_json::from_str::<Record>(&text).ok().filter(|it| it.test.id == id) {
            return Ok(record);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    message(format!("no server has made the test within {timeout:?}; `orlop status` shows their health"))
}
