//! The subcommands of `apply` that show and change the last-applied annotation.

use clap::{Args, Subcommand};
use client::core::object::ObjectRef;
use client::core::writes::PatchType;
use client::params::WriteParams;
use serde_json::{Value, json};

use super::{LAST_APPLIED, field_validation, with_last_applied};
use crate::client_config::{CliSession, GlobalArgs, text_at};
use crate::error::{Error, Result, message};
use crate::manifest::{self, FilenameArgs};
use crate::print_flags::PrintArgs;
use crate::printers::{OutputFormat, name_of, print_line};
use crate::resource_builder::{DryRun, ResourceArgs, ResourceNameArgs};
use crate::{editor, flag_help, yaml};

/// Subcommands of `apply`.
#[derive(Subcommand, Debug)]
pub enum LastAppliedCommand {
    /// Show the manifest that was last applied
    #[command(name = "view-last-applied")]
    View(ViewLastAppliedArgs),
    /// Record a manifest as the last applied one, without applying it
    #[command(name = "set-last-applied")]
    Set(SetLastAppliedArgs),
    /// Edit the record of the last applied manifest in $KUBE_EDITOR or $EDITOR
    #[command(name = "edit-last-applied")]
    Edit(EditLastAppliedArgs),
}

/// Arguments of `apply view-last-applied`.
#[derive(Args, Debug)]
pub struct ViewLastAppliedArgs {
    #[command(flatten)]
    selection: ResourceArgs,
    /// Output format
    #[arg(short, long, value_name = "FORMAT", default_value = "yaml", value_parser = ["yaml", "json"])]
    output: String,
}

/// Arguments of `apply set-last-applied`.
#[derive(Args, Debug)]
pub struct SetLastAppliedArgs {
    #[command(flatten)]
    files: FilenameArgs,
    /// Add the annotation to resources that lack it
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_name = "BOOL")]
    create_annotation: Option<bool>,
    #[arg(long, value_name = "MODE", help = flag_help::DRY_RUN, value_enum, hide_possible_values = true, default_value_t, num_args = 0..=1, default_missing_value = "client", require_equals = true)]
    dry_run: DryRun,
    #[command(flatten)]
    print: PrintArgs,
}

/// Arguments of `apply edit-last-applied`.
#[derive(Args, Debug)]
pub struct EditLastAppliedArgs {
    #[command(flatten)]
    resources: ResourceNameArgs,
    /// End the lines in the editor with CR LF
    #[arg(long)]
    windows_line_endings: bool,
    #[arg(long, value_name = "NAME", help = flag_help::FIELD_MANAGER)]
    field_manager: Option<String>,
    #[arg(long, help = flag_help::VALIDATE, default_value = "strict", num_args = 0..=1, default_missing_value = "strict", require_equals = true)]
    validate: String,
    /// Format in the editor
    #[arg(short, long, value_name = "FORMAT", default_value = "yaml", value_parser = ["yaml", "json"])]
    output: String,
}

/// Runs a subcommand of `apply`.
pub async fn run(command: &LastAppliedCommand, connection: &GlobalArgs) -> Result<()> {
    let session = CliSession::open(connection, "kubectl-client-side-apply").await?;
    let result = match command {
        LastAppliedCommand::View(arguments) => view(&session, arguments).await,
        LastAppliedCommand::Set(arguments) => set(&session, arguments).await,
        LastAppliedCommand::Edit(arguments) => edit(&session, arguments).await,
    };
    result.map_err(|error| session.connection_error(error))
}

async fn view(session: &CliSession, arguments: &ViewLastAppliedArgs) -> Result<()> {
    let format = OutputFormat::parse(Some(&arguments.output))?;
    for found in arguments.selection.find(session).await? {
        format.print(&last_applied(&found.value)?, &mut std::io::stdout().lock())?;
    }
    Ok(())
}

async fn set(session: &CliSession, arguments: &SetLastAppliedArgs) -> Result<()> {
    arguments.files.require()?;
    let printer = arguments.print.printer()?;
    let mut changes = Vec::new();
    for object in manifest::resolve(session, arguments.files.read()?).await? {
        let live = session.client.get_object(&object.target).await?;
        if annotation(&live).is_null() && arguments.create_annotation != Some(true) {
            return message(format!(
                "no last-applied-configuration annotation found on resource: {}, to create the annotation, run the command with --create-annotation",
                object.target.key.name
            ));
        }
        changes.push((object, live));
    }
    for (object, mut live) in changes {
        if arguments.dry_run == DryRun::Client {
            live["metadata"]["annotations"][LAST_APPLIED] =
                annotation(&with_last_applied(&object.value)).clone();
        } else {
            live = record(
                session,
                &object.target,
                &object.value,
                arguments.dry_run.params(),
            )
            .await?;
        }
        printer.print_result(live, &format!("configured{}", arguments.dry_run.suffix()))?;
    }
    Ok(())
}

async fn edit(session: &CliSession, arguments: &EditLastAppliedArgs) -> Result<()> {
    let is_json = arguments.output == "json";
    let params = WriteParams {
        field_validation: Some(field_validation(&arguments.validate)?.to_owned()),
        field_manager: arguments.field_manager.clone(),
        ..WriteParams::default()
    };
    for found in arguments.resources.find_or_all(session).await? {
        let original = last_applied(&found.value)?;
        let text = if is_json {
            format!("{original:#}\n")
        } else {
            yaml::to_string(&original)
        };
        let text = editor::with_line_endings(text, arguments.windows_line_endings);
        let documents = yaml::parse(editor::edit_text(&text)?.as_bytes())
            .map_err(|error| Error::Message(format!("the edited file is not valid: {error}")))?;
        let identity = |object: &Value| {
            ["/apiVersion", "/kind", "/metadata/name"]
                .map(|field| text_at(object, field).to_owned())
        };
        match documents.as_slice() {
            [] => report!("Edit cancelled, no changes made."),
            [edited] if *edited == original => report!("Edit cancelled, no changes made."),
            [edited] if identity(edited) == identity(&original) => {
                let object = record(session, &found.target, edited, params.clone()).await?;
                print_line(&format!("{} edited", name_of(&object)))?;
            }
            _ => {
                return message(
                    "the edited file must contain one object, with the same apiVersion, kind and name",
                );
            }
        }
    }
    Ok(())
}

fn annotation(object: &Value) -> &Value {
    &object["metadata"]["annotations"][LAST_APPLIED]
}

fn last_applied(object: &Value) -> Result<Value> {
    let name = text_at(object, "/metadata/name");
    let Some(text) = annotation(object).as_str() else {
        return message(format!(
            "no last-applied-configuration annotation found on resource: {name}"
        ));
    };
    serde_json::from_str(text).map_err(|error| {
        Error::Message(format!(
            "the last-applied-configuration of {name} is not JSON: {error}"
        ))
    })
}

/// Writes a manifest into the annotation of an object, and returns the object.
async fn record(
    session: &CliSession,
    target: &ObjectRef,
    manifest: &Value,
    params: WriteParams,
) -> Result<Value> {
    let annotated = with_last_applied(manifest);
    let body = json!({"metadata": {"annotations": {LAST_APPLIED: annotation(&annotated)}}});
    let mut patch = client::params::Patch::new(PatchType::Merge, body);
    patch.params = params;
    Ok(session.client.patch_object(target, &patch).await?)
}
