//! `rollout`: shows, pauses, restarts and rolls back rollouts of workloads.

use std::time::Duration;

use api::flag_duration::parse_duration;
use clap::{Args, Subcommand};
use client::core::writes::PatchType;
use explain_types::render::render;
use explain_types::review::Question;
use serde_json::{Value, json};

pub use self::app::current::{current, running_spec, stored_revisions, unless_forbidden};
use super::client_config::{CliSession, GlobalArgs, text_at};
use super::error::{Error, Result, message};
use super::print_flags::{self, ObjectPrinter, PrintArgs};
use super::printers::print_line;
use super::resource_builder::{DryRun, ResourceArgs, ResourceInfo};
use super::{explanation, flag_help, watch_until};
use crate::help::examples;

mod app;
pub mod history;
pub mod status_viewer;
pub mod variables;
pub mod with_data;

/// Manage the rollout of a workload
#[derive(Args, Debug)]
#[command(after_help = examples(&[
    ("Wait until a rollout has finished", "orlop rollout status deployment/web"),
    ("Roll back to the previous revision", "orlop rollout undo deployment/web"),
    ("Roll back all objects of an App, but not its data", "orlop rollout undo app/shop"),
    ("Roll back an App together with the data of its volumes", "orlop rollout undo app/shop --with-data"),
    ("Restart the pods of a DaemonSet", "orlop rollout restart daemonset/node-watch"),
]))]
#[command(mut_args(print_flags::in_subcommands))]
pub struct RolloutArgs {
    #[command(subcommand)]
    action: RolloutCommand,
    #[command(flatten)]
    print: PrintArgs,
    #[arg(long, global = true, value_name = "NAME", help = flag_help::FIELD_MANAGER, default_value = "kubectl-rollout")]
    field_manager: String,
    #[command(flatten)]
    connection: GlobalArgs,
}

/// Flags that allow the harmful steps of a new revision of an App.
#[derive(Args, Clone, Copy, Debug, Default)]
pub struct ConsentArgs {
    /// Ask for no confirmation, also if an App loses data
    #[arg(short, long)]
    pub yes: bool,
    /// Let the new revision of an App stop running Jobs of earlier ones, such as a migration, instead of waiting for them
    #[arg(long)]
    pub stop_jobs: bool,
}

#[derive(Subcommand, Debug)]
enum RolloutCommand {
    /// Show the rollout status and wait until it finishes
    Status {
        #[command(flatten)]
        selection: ResourceArgs,
        /// Wait until the rollout finishes
        #[arg(short, long, default_value_t = true, num_args = 0..=1, default_missing_value = "true", require_equals = true, action = clap::ArgAction::Set)]
        watch: bool,
        #[arg(long, value_name = "DURATION", help = flag_help::TIMEOUT, value_parser = parse_duration, default_value = "0s")]
        timeout: Duration,
        /// Fail if this is not the latest revision; 0 accepts any
        #[arg(long, default_value_t = 0)]
        revision: i64,
    },
    /// List the revisions of a workload
    History {
        #[command(flatten)]
        selection: ResourceArgs,
        /// Show the pod template of this revision; of an App, its objects and images
        #[arg(long, default_value_t = 0)]
        revision: i64,
    },
    /// Roll back to a previous revision
    Undo {
        #[command(flatten)]
        selection: ResourceArgs,
        /// Revision to restore; 0 is the previous one, of an App the previous successful one
        #[arg(long, default_value_t = 0)]
        to_revision: i64,
        /// Also return the volumes of an App to their snapshots from before the new image. Later
        /// writes are lost
        #[arg(long)]
        with_data: bool,
        #[arg(long, value_name = "MODE", help = flag_help::DRY_RUN, value_enum, hide_possible_values = true, default_value_t, num_args = 0..=1, default_missing_value = "client", require_equals = true)]
        dry_run: DryRun,
        #[command(flatten)]
        consent: ConsentArgs,
    },
    /// Pause the rollout
    Pause(ResourceArgs),
    /// Resume a paused rollout
    Resume(ResourceArgs),
    /// Restart all pods with a rolling update
    Restart(ResourceArgs),
}

/// Runs `rollout`.
pub async fn run(arguments: &RolloutArgs) -> Result<()> {
    let output = arguments.print.printer()?;
    if !output.is_table() && matches!(arguments.action, RolloutCommand::Status { .. }) {
        return message("rollout status has no output formats");
    }
    let session = CliSession::open(&arguments.connection, &arguments.field_manager).await?;
    let selection = match &arguments.action {
        RolloutCommand::Status { selection, .. }
        | RolloutCommand::History { selection, .. }
        | RolloutCommand::Undo { selection, .. }
        | RolloutCommand::Pause(selection)
        | RolloutCommand::Resume(selection)
        | RolloutCommand::Restart(selection) => selection,
    };
    if selection.is_empty() {
        return message("required resource not specified");
    }
    let found = selection.find_or_all(&session).await?;
    let mut errors = Vec::new();
    for object in found {
        if let Err(error) = run_action(&session, &arguments.action, &object, &output).await {
            errors.push(session.connection_error(error));
        }
    }
    Error::all(errors)
}

async fn run_action(
    session: &CliSession,
    action: &RolloutCommand,
    found: &ResourceInfo,
    output: &ObjectPrinter,
) -> Result<()> {
    match action {
        RolloutCommand::Status {
            watch,
            timeout,
            revision,
            ..
        } => status(session, found, *watch, *timeout, *revision).await,
        RolloutCommand::History { revision, .. } if app::is_app(&found.value) => {
            app::show(session, found, *revision, output).await
        }
        RolloutCommand::History { revision, .. } => {
            history::show(session, found, *revision, output).await
        }
        RolloutCommand::Undo {
            to_revision,
            with_data: true,
            dry_run,
            consent,
            ..
        } => {
            let options = with_data::Options {
                to_revision: *to_revision,
                dry_run: *dry_run,
                yes: consent.yes,
                stop_jobs: consent.stop_jobs,
            };
            undo_with_data(session, found, options, output).await
        }
        RolloutCommand::Undo {
            to_revision,
            dry_run,
            consent,
            ..
        } => history::undo(session, found, *to_revision, *dry_run, *consent, output).await,
        RolloutCommand::Pause(_) => pause(session, found, true, output).await,
        RolloutCommand::Resume(_) => pause(session, found, false, output).await,
        RolloutCommand::Restart(_) => restart(session, found, output).await,
    }
}

async fn undo_with_data(
    session: &CliSession,
    found: &ResourceInfo,
    options: with_data::Options,
    output: &ObjectPrinter,
) -> Result<()> {
    if !app::is_app(&found.value) {
        return message("--with-data applies only to an App; leave it out");
    }
    let (mut app, status) = app::decode(&found.value)?;
    app.status = Some(status);

    let plan = command_plan::Plan {
        cluster: Some(session.cluster()),
        ..command_plan::Plan::default()
    };
    for line in plan.header() {
        crate::report!("{line}");
    }
    let app = with_data::undo(&session.client, app, options).await?;
    let result = format!("rolled back with its data{}", options.dry_run.suffix());
    output.print_result(json!(app), &result)
}

async fn status(
    session: &CliSession,
    found: &ResourceInfo,
    watch: bool,
    timeout: Duration,
    revision: i64,
) -> Result<()> {
    let timeout = (!timeout.is_zero()).then_some(timeout);
    let mut last_text = String::new();
    let done = watch_until::watch_until(&session.client, &found.target, timeout, |object| {
        let Some(object) = object else {
            return message("object has been deleted");
        };
        let progress = status_viewer::of(&found.api.resource.kind, object, revision)?;
        if progress.text != last_text {
            print_line(&progress.text)?;
            last_text.clone_from(&progress.text);
        }
        if progress.done || !watch {
            Ok(Some(()))
        } else {
            Ok(None)
        }
    });
    match done.await? {
        Some(()) => Ok(()),
        None => message("timed out waiting for the condition"),
    }
}

async fn pause(
    session: &CliSession,
    found: &ResourceInfo,
    paused: bool,
    output: &ObjectPrinter,
) -> Result<()> {
    let name = format!("{}/{}", found.api.qualified_plural(), found.target.key.name);
    if found.api.resource.kind != "Deployment" {
        let verb = if paused { "pausing" } else { "resuming" };
        return message(format!("{name} {verb} is not supported"));
    }
    let current = found
        .value
        .pointer("/spec/paused")
        .and_then(Value::as_bool)
        .unwrap_or(false);
    if current == paused {
        let state = if paused {
            "already paused"
        } else {
            "not paused"
        };
        return message(format!(
            "{} \"{}\" is {state}",
            found.api.qualified_plural(),
            found.target.key.name
        ));
    }
    let body = json!({"spec": {"paused": if paused { json!(true) } else { Value::Null }}});
    output.print_result(
        patch(session, found, body).await?,
        if paused { "paused" } else { "resumed" },
    )
}

async fn restart(session: &CliSession, found: &ResourceInfo, output: &ObjectPrinter) -> Result<()> {
    output.print_result(
        patch(session, found, restart_patch(found)?).await?,
        "restarted",
    )
}

/// Returns the strategic merge patch that replaces the pods of a workload. Fails for other kinds, and if it is paused.
pub fn restart_patch(found: &ResourceInfo) -> Result<Value> {
    if !matches!(
        &*found.api.resource.kind,
        "Deployment" | "DaemonSet" | "StatefulSet"
    ) {
        return message(format!(
            "{} restarting is not supported",
            found.api.qualified_plural()
        ));
    }
    if found.value.pointer("/spec/paused").and_then(Value::as_bool) == Some(true) {
        return message("can't restart paused deployment (run rollout resume first)");
    }
    let now = api::time::format(jiff::Timestamp::now());
    Ok(
        json!({"spec": {"template": {"metadata": {"annotations": {"kubectl.kubernetes.io/restartedAt": now}}}}}),
    )
}

async fn patch(session: &CliSession, found: &ResourceInfo, body: Value) -> Result<Value> {
    found
        .patch(
            session,
            &DryRun::None.patch(PatchType::Strategic, body),
            DryRun::None,
        )
        .await
}

/// Prints the server's explanation of a revision of an App or a Deployment, if there is one that has `failed`.
async fn print_failure(
    session: &CliSession,
    found: &ResourceInfo,
    failed: Option<i64>,
) -> Result<()> {
    let Some(number) = failed else { return Ok(()) };
    let question = Question {
        resource: found.api.qualified_kind(),
        name: found.target.key.name.to_string(),
        namespace: found.target.key.namespace.to_string(),
        revision: failed,
        ..Question::default()
    };

    match explanation::ask(&session.client, &question).await {
        Ok(answer) => format!("\n{}", render(&answer))
            .lines()
            .try_for_each(print_line),
        Err(error) => {
            crate::report!(
                "warning: cannot ask the server why revision {number} has failed: {error}"
            );
            Ok(())
        }
    }
}

/// Returns the revision of a Deployment or ReplicaSet, or 0.
pub fn revision_of(object: &Value) -> i64 {
    text_at(
        object,
        "/metadata/annotations/deployment.kubernetes.io~1revision",
    )
    .parse()
    .unwrap_or(0)
}
