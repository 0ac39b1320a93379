//! `scale`: changes the number of replicas.

use api::flag_duration::parse_duration;
use clap::Args;
use client::core::writes::PatchType;
use serde_json::{Value, json};

use super::client_config::{CliSession, GlobalArgs};
use super::error::{Error, Result, message};
use super::flag_help;
use super::print_flags::PrintArgs;
use super::printers::{OutputFormat, print_line};
use super::resource_builder::{DryRun, ResourceArgs};
use crate::help::examples;

/// Change the number of replicas
#[derive(Args, Debug)]
#[command(after_help = examples(&[
    ("Scale a Deployment to three pods", "orlop scale deployment web --replicas 3"),
    ("Scale only if there are two replicas now", "orlop scale deploy/web --current-replicas 2 --replicas 3"),
]))]
pub struct ScaleArgs {
    #[command(flatten)]
    selection: ResourceArgs,
    /// New number of replicas
    #[arg(long, value_name = "COUNT")]
    replicas: i32,
    /// Scale only if this is the current number of replicas
    #[arg(long, value_name = "COUNT")]
    current_replicas: Option<i32>,
    #[arg(long, value_name = "VERSION", help = flag_help::RESOURCE_VERSION)]
    resource_version: Option<String>,
    #[command(flatten)]
    print: PrintArgs,
    /// Time to wait until the workload has that many replicas; 0 does not wait
    #[arg(long, value_name = "DURATION", value_parser = parse_duration, default_value = "0s")]
    timeout: std::time::Duration,
    #[arg(long, value_name = "MODE", help = flag_help::DRY_RUN, value_enum, hide_possible_values = true, default_value_t, num_args = 0..=1, default_missing_value = "client", require_equals = true)]
    dry_run: DryRun,
    #[command(flatten)]
    connection: GlobalArgs,
}

/// Runs `scale`.
pub async fn run(arguments: &ScaleArgs) -> Result<()> {
    if arguments.replicas < 0 {
        return message(
            "The --replicas=COUNT flag is required, and COUNT must be greater than or equal to 0",
        );
    }
    let output = arguments.print.printer()?;
    let session = CliSession::open(&arguments.connection, "kubectl").await?;
    let mut errors = Vec::new();
    let targets = arguments.selection.targets(&session).await?;
    if targets.is_empty() {
        return message("no objects passed to scale");
    }
    for (api, target) in targets {
        match scale(arguments, &session, &target).await {
            Ok(()) if matches!(output.format, OutputFormat::Name) => {
                print_line(&format!("{}/{}", api.qualified_kind(), target.key.name))?;
            }
            Ok(()) if !output.is_table() => {
                let mut object = session.client.get_object(&target).await?;
                if let Some(replicas) = object.pointer_mut("/spec/replicas") {
                    // A dry run has not stored it.
                    *replicas = arguments.replicas.into();
                }
                output.print(object)?;
            }
            Ok(()) => {
                let suffix = arguments.dry_run.suffix();
                print_line(&format!(
                    "{}/{} scaled{suffix}",
                    api.qualified_kind(),
                    target.key.name
                ))?;
            }
            Err(error) => errors.push(session.connection_error(error)),
        }
    }
    Error::all(errors)
}

async fn scale(
    arguments: &ScaleArgs,
    session: &CliSession,
    target: &client::core::object::ObjectRef,
) -> Result<()> {
    let path = target.path(Some("scale"));
    let mut body = json!({"spec": {"replicas": arguments.replicas}});
    let conditional = arguments.current_replicas.is_some() || arguments.resource_version.is_some();
    if conditional || arguments.dry_run == DryRun::Client {
        let current: Value = session.client.get_path(&path).await?;
        let replicas = current
            .pointer("/spec/replicas")
            .and_then(Value::as_i64)
            .unwrap_or(0);
        if let Some(expected) = arguments
            .current_replicas
            .filter(|expected| i64::from(*expected) != replicas)
        {
            return message(format!(
                "Expected replicas to be {expected}, was {replicas}"
            ));
        }
        let version = super::client_config::text_at(&current, "/metadata/resourceVersion");
        if let Some(expected) = arguments
            .resource_version
            .as_deref()
            .filter(|expected| *expected != version)
        {
            return message(format!(
                "Expected resource version to be {expected}, was {version}"
            ));
        }
        if conditional {
            body["metadata"] = json!({"resourceVersion": version});
        }
    }
    if arguments.dry_run == DryRun::Client {
        return Ok(());
    }
    let patch = arguments
        .dry_run
        .patch(PatchType::Merge, body)
        .with_subresource("scale");
    session.client.patch_object(target, &patch).await?;
    if arguments.timeout.is_zero() || arguments.dry_run == DryRun::Server {
        return Ok(());
    }
    // The path of the number in the object depends on the kind, and a subresource cannot be watched.
    let deadline = tokio::time::Instant::now() + arguments.timeout;
    loop {
        let current: Value = session.client.get_path(&path).await?;
        if current
            .pointer("/status/replicas")
            .and_then(Value::as_i64)
            .unwrap_or(0)
            == i64::from(arguments.replicas)
        {
            return Ok(());
        }
        if tokio::time::Instant::now() >= deadline {
            return message(format!(
                "timed out waiting for \"{}\" to be synced",
                target.key.name
            ));
        }
        tokio::time::sleep(std::time::Duration::from_millis(500)).await;
    }
}
