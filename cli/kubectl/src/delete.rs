//! `delete`: deletes resources by name, manifest or label, and waits until they are gone.

use std::time::Duration;

use api::flag_duration::parse_duration;
use clap::Args;
use client::core::object::ObjectRef;
use client::core::writes::{Precondition, Propagation};
use client::params::DeleteOptions;
use futures::future::BoxFuture;
use serde_json::Value;

use super::client_config::{CliSession, GlobalArgs, text_at};
use super::discovery::ApiResource;
use super::error::{Error, Result, message};
use super::printers::print_line;
use super::resource_builder::{DryRun, ResourceArgs};
use super::{flag_help, raw_request, watch_until};
use crate::help::examples;

/// Delete resources by name, label or manifest
#[derive(Args, Debug)]
#[command(after_help = examples(&[
    ("Delete a pod", "orlop delete pod web-7d4b9"),
    ("Delete the resources of a manifest", "orlop delete -f web.yaml"),
    ("Delete all pods and services with a label", "orlop delete pods,services -l app=web"),
]))]
pub struct DeleteArgs {
    #[command(flatten)]
    selection: ResourceArgs,
    #[arg(long, value_name = "SECONDS", help = flag_help::GRACE_PERIOD, default_value_t = -1, allow_negative_numbers = true)]
    grace_period: i64,
    /// Delete immediately, without graceful termination
    #[arg(long)]
    force: bool,
    /// Same as --grace-period=1
    #[arg(long)]
    now: bool,
    /// Deletion of dependents: background, foreground or orphan
    #[arg(long, default_value = "background", num_args = 0..=1, default_missing_value = "background", require_equals = true)]
    cascade: String,
    /// Wait until the resources are gone
    #[arg(long, default_value_t = true, num_args = 0..=1, default_missing_value = "true", require_equals = true, action = clap::ArgAction::Set)]
    wait: bool,
    #[arg(long, value_name = "DURATION", help = flag_help::TIMEOUT, value_parser = parse_duration, default_value = "0s")]
    timeout: Duration,
    /// List the resources and ask before deleting them
    #[arg(short, long)]
    interactive: bool,
    /// Send a DELETE request to this API path
    #[arg(long, value_name = "PATH", conflicts_with_all = ["words", "filename", "dry_run", "interactive"])]
    raw: Option<String>,
    #[arg(long, help = flag_help::IGNORE_NOT_FOUND)]
    ignore_not_found: bool,
    #[arg(short, long, value_name = "FORMAT", help = flag_help::OUTPUT_NAME)]
    output: Option<String>,
    #[arg(long, value_name = "MODE", help = flag_help::DRY_RUN, value_enum, hide_possible_values = true, default_value_t, num_args = 0..=1, default_missing_value = "client", require_equals = true)]
    dry_run: DryRun,
    #[command(flatten)]
    connection: GlobalArgs,
}

/// Runs `delete`.
pub async fn run(arguments: &DeleteArgs) -> Result<()> {
    let options = arguments.options()?;
    if let Some(path) = &arguments.raw {
        return raw_request::send(&arguments.connection, http::Method::DELETE, path, &[]).await;
    }
    if arguments.selection.is_empty() {
        return message("You must provide one or more resources by argument or filename.");
    }
    let session = CliSession::open(&arguments.connection, "kubectl").await?;
    if arguments.force {
        report!(
            "Warning: Immediate deletion does not wait for confirmation that the running resource has been terminated. The resource may continue to run on the cluster indefinitely."
        );
    }
    let targets = arguments.selection.targets(&session).await?;
    if targets.is_empty() {
        print_line("No resources found")?;
        return Ok(());
    }
    if arguments.interactive && !confirm(&targets)? {
        return print_line("deletion is cancelled");
    }
    let selectors = &arguments.selection.selectors;
    let ignore_not_found =
        arguments.ignore_not_found || selectors.all || selectors.selector.is_some();
    let mut errors = Vec::new();
    let mut deleted = Vec::new();
    for (api, target) in targets {
        match arguments.delete(&session, &target, &options).await {
            Err(error) if error.is_not_found() && ignore_not_found => {}
            Err(error) => errors.push(session.connection_error(error)),
            Ok(uid) => {
                arguments.print_deleted(&api, &target)?;
                deleted.push((target, uid));
            }
        }
    }
    if arguments.wait && arguments.dry_run == DryRun::None {
        let timeout = (!arguments.timeout.is_zero()).then_some(arguments.timeout);
        let deadline = timeout.map(|timeout| tokio::time::Instant::now() + timeout);
        for (target, uid) in deleted {
            let remaining = deadline
                .map(|deadline| deadline.saturating_duration_since(tokio::time::Instant::now()));
            wait_until_deleted(&session, &target, uid.as_deref(), remaining).await?;
        }
    }
    Error::all(errors)
}

/// Lists the objects and asks the user whether to delete them.
fn confirm(targets: &[(ApiResource, ObjectRef)]) -> Result<bool> {
    report!(
        "You are about to delete the following {} resource(s):",
        targets.len()
    );
    for (api, target) in targets {
        report!("{}/{}", api.qualified_kind(), target.key.name);
    }
    report!("Do you want to continue? (y/N):");
    let mut answer = String::new();
    std::io::stdin().read_line(&mut answer)?;
    Ok(answer.trim().eq_ignore_ascii_case("y"))
}

pub(crate) fn parse_cascade(text: &str) -> Result<Propagation> {
    match text {
        "background" | "true" => Ok(Propagation::Background),
        "orphan" | "false" => Ok(Propagation::Orphan),
        "foreground" => Ok(Propagation::Foreground),
        other => message(format!(
            "invalid cascade value ({other}). Must be \"background\", \"foreground\", or \"orphan\""
        )),
    }
}

/// Flags for the deletion of objects that `--force` re-creates.
#[derive(Args, Debug)]
pub struct RecreateArgs {
    /// With --force or --prune: deletion of dependents (background, foreground or orphan)
    #[arg(long, default_value = "background", num_args = 0..=1, default_missing_value = "background", require_equals = true)]
    cascade: String,
    /// With --force or --prune: seconds for graceful termination; negative uses the pod's own value
    #[arg(long, value_name = "SECONDS", default_value_t = -1, allow_negative_numbers = true)]
    grace_period: i64,
    /// With --force: time to wait for the deletion; 0 waits forever
    #[arg(long, value_name = "DURATION", value_parser = parse_duration, default_value = "0s")]
    timeout: Duration,
}

// === impl RecreateArgs ===

impl RecreateArgs {
    /// Returns the options for a deletion that is not forced, and therefore has a grace period.
    pub fn graceful_options(&self) -> Result<DeleteOptions> {
        Ok(DeleteOptions {
            grace_period_seconds: (self.grace_period >= 0).then_some(self.grace_period.max(1)),
            propagation: Some(parse_cascade(&self.cascade)?),
            ..DeleteOptions::default()
        })
    }

    /// Deletes an object if it exists, and waits until it is gone.
    pub async fn delete(
        &self,
        session: &CliSession,
        target: &ObjectRef,
        dry_run: bool,
    ) -> Result<()> {
        let options = DeleteOptions {
            precondition: Precondition::none(),
            grace_period_seconds: (self.grace_period >= 0).then_some(self.grace_period),
            propagation: Some(parse_cascade(&self.cascade)?),
            dry_run,
        };
        let timeout = (!self.timeout.is_zero()).then_some(self.timeout);
        match session.client.delete_object(target, &options).await {
            Err(error) if !error.is_not_found() => Err(error.into()),
            _ if dry_run => Ok(()),
            _ => wait_until_deleted(session, target, None, timeout).await,
        }
    }
}

/// Waits until an object does not exist any more. With a `uid`, a new object of the same name counts as deleted, too.
pub fn wait_until_deleted<'a>(
    session: &'a CliSession,
    target: &'a ObjectRef,
    uid: Option<&'a str>,
    timeout: Option<Duration>,
) -> BoxFuture<'a, Result<()>> {
    Box::pin(async move {
        let deleted = watch_until::watch_until(&session.client, target, timeout, |object| {
            let is_gone = match object {
                None => true,
                Some(object) => uid.is_some_and(|uid| uid != text_at(object, "/metadata/uid")),
            };
            if is_gone { Ok(Some(())) } else { Ok(None) }
        });
        match deleted.await? {
            Some(()) => Ok(()),
            None => message(format!(
                "timed out waiting for the condition on {}/{}",
                target.resource.plural, target.key.name
            )),
        }
    })
}

// === impl DeleteArgs ===

impl DeleteArgs {
    fn options(&self) -> Result<DeleteOptions> {
        let propagation = parse_cascade(&self.cascade)?;
        let grace_period_seconds = match (self.now, self.force, self.grace_period) {
            (true, _, seconds) if seconds >= 0 => {
                return message("--now and --grace-period cannot be specified together");
            }
            (true, _, _) => Some(1),
            (false, true, seconds) if seconds > 0 => {
                return message(
                    "--force and --grace-period greater than 0 cannot be specified together",
                );
            }
            (false, true, _) => Some(0),
            // A grace period of 0 needs --force, because the object is then removed before its containers have stopped.
            (false, false, 0) => Some(1),
            (false, false, seconds) => (seconds > 0).then_some(seconds),
        };
        Ok(DeleteOptions {
            precondition: Precondition::none(),
            grace_period_seconds,
            propagation: Some(propagation),
            dry_run: self.dry_run == DryRun::Server,
        })
    }

    /// Deletes one object. Returns its UID if the response contains it.
    async fn delete(
        &self,
        session: &CliSession,
        target: &ObjectRef,
        options: &DeleteOptions,
    ) -> Result<Option<String>> {
        if self.dry_run == DryRun::Client {
            session.client.get_object(target).await?;
            return Ok(None);
        }
        let response: Value = session.client.delete_object(target, options).await?;
        let uid = match text_at(&response, "/kind") {
            "Status" => text_at(&response, "/details/uid"),
            _ => text_at(&response, "/metadata/uid"),
        };
        Ok((!uid.is_empty()).then(|| uid.to_owned()))
    }

    fn print_deleted(&self, api: &ApiResource, target: &ObjectRef) -> Result<()> {
        if self.output.as_deref() == Some("name") {
            return print_line(&format!("{}/{}", api.qualified_kind(), target.key.name));
        }
        let action = if self.force {
            "force deleted"
        } else {
            "deleted"
        };
        let suffix = self.dry_run.suffix();
        print_line(&format!(
            "{} \"{}\" {action}{suffix}",
            api.qualified_kind(),
            target.key.name
        ))
    }
}
