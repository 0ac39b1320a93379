//! `set selector`, `set serviceaccount` and `set subject`.

use clap::{Args, Subcommand};
use client::core::writes::PatchType;
use serde_json::{Value, json};

use crate::client_config::{CliSession, GlobalArgs, text_at};
use crate::create::SubjectArgs;
use crate::error::{Error, Result, message};
use crate::flag_help;
use crate::flag_values::label_selector;
use crate::print_flags::PrintArgs;
use crate::printers::name_of;
use crate::resource_builder::{DryRun, ResourceArgs, ResourceInfo};
use crate::three_way_merge::{MergeInput, json_merge};

/// Subcommands of `set` that do not change containers.
#[derive(Subcommand, Debug)]
pub enum FieldCommand {
    /// Replace the selector of a Service: TYPE NAME KEY=VALUE[,KEY=VALUE]
    Selector {
        #[command(flatten)]
        target: FieldArgs,
        #[arg(long, value_name = "VERSION", help = flag_help::RESOURCE_VERSION)]
        resource_version: Option<String>,
    },
    /// Set the service account of a workload's pods: TYPE NAME ACCOUNT
    #[command(visible_alias = "sa")]
    Serviceaccount(FieldArgs),
    /// Add users, groups or service accounts to a RoleBinding or ClusterRoleBinding
    Subject {
        #[command(flatten)]
        target: FieldArgs,
        #[command(flatten)]
        subjects: SubjectArgs,
    },
}

/// Flags of all these subcommands.
#[derive(Args, Debug)]
pub struct FieldArgs {
    #[command(flatten)]
    selection: ResourceArgs,
    #[arg(long, help = flag_help::LOCAL)]
    local: bool,
    #[arg(long, value_name = "MODE", help = flag_help::DRY_RUN, value_enum, hide_possible_values = true, default_value_t, num_args = 0..=1, default_missing_value = "client", require_equals = true)]
    dry_run: DryRun,
    #[arg(long, value_name = "NAME", help = flag_help::FIELD_MANAGER, default_value = "kubectl-set")]
    field_manager: String,
    #[command(flatten)]
    print: PrintArgs,
}

/// Runs a subcommand.
pub async fn run(command: &FieldCommand, connection: &GlobalArgs) -> Result<()> {
    match command {
        FieldCommand::Selector {
            target,
            resource_version,
        } => {
            let (selection, text) = split_last(&target.selection, "one selector is required")?;
            let selector = label_selector(&text)?;
            if !selector["matchExpressions"].is_null() || selector["matchLabels"].is_null() {
                return message(
                    "the selector of a Service must have the form KEY=VALUE[,KEY=VALUE]",
                );
            }
            update(
                target,
                &selection,
                connection,
                "selector updated",
                &|object, _| {
                    if object["kind"] != "Service" {
                        return message("setting a selector is only supported for Services");
                    }
                    if let Some(version) = resource_version {
                        set(object, "/metadata/resourceVersion", json!(version))?;
                    }
                    set(object, "/spec/selector", selector["matchLabels"].clone())
                },
            )
            .await
        }
        FieldCommand::Serviceaccount(target) => {
            let (selection, account) = split_last(&target.selection, "serviceaccount is required")?;
            update(
                target,
                &selection,
                connection,
                "serviceaccount updated",
                &|object, _| {
                    let Some((pointer, spec)) = super::pod_spec(object) else {
                        return message(format!("{} has no pod template", name_of(object)));
                    };
                    if spec.get("serviceAccount").is_some() {
                        set(object, &format!("{pointer}/serviceAccount"), json!(account))?;
                    }
                    set(
                        object,
                        &format!("{pointer}/serviceAccountName"),
                        json!(account),
                    )
                },
            )
            .await
        }
        FieldCommand::Subject { target, subjects } => {
            let change = |object: &mut Value, namespace: &str| {
                add_subjects(object, subjects.to_values(namespace)?)
            };
            update(
                target,
                &target.selection,
                &connection.without_user(),
                "subjects updated",
                &change,
            )
            .await
        }
    }
}

/// Splits the last positional argument from the resources.
fn split_last(selection: &ResourceArgs, if_missing: &str) -> Result<(ResourceArgs, String)> {
    let mut words = selection.names.words.clone();
    let Some(last) = words.pop() else {
        return message(if_missing);
    };
    Ok((selection.with_words(words), last))
}

/// Sets a field of a map that exists.
fn set(object: &mut Value, pointer: &str, value: Value) -> Result<()> {
    let (parent, field) = pointer.rsplit_once('/').unwrap_or_default();
    let Some(Value::Object(fields)) = object.pointer_mut(parent) else {
        return message(format!("the object has no {parent}"));
    };
    fields.insert(field.to_owned(), value);
    Ok(())
}

fn add_subjects(binding: &mut Value, added: Vec<Value>) -> Result<()> {
    if !matches!(
        text_at(binding, "/kind"),
        "RoleBinding" | "ClusterRoleBinding"
    ) {
        return message("setting subjects is only supported for RoleBinding/ClusterRoleBinding");
    }
    if added.is_empty() {
        return message("you must specify at least one value of user, group or serviceaccount");
    }
    let mut subjects = binding["subjects"].as_array().cloned().unwrap_or_default();
    for subject in added {
        if !subjects.contains(&subject) {
            subjects.push(subject);
        }
    }
    set(binding, "/subjects", Value::Array(subjects))
}

/// Changes each selected object. `change` also gets the namespace of the session.
async fn update(
    arguments: &FieldArgs,
    selection: &ResourceArgs,
    connection: &GlobalArgs,
    done: &str,
    change: &dyn Fn(&mut Value, &str) -> Result<()>,
) -> Result<()> {
    let FieldArgs { local, dry_run, .. } = *arguments;
    let printer = arguments.print.printer()?;
    let session =
        CliSession::open_unless_local(connection, &arguments.field_manager, local).await?;
    let mut errors = Vec::new();
    for ResourceInfo { target, value, .. } in selection.find(&session).await? {
        let result = async {
            let mut changed = value.clone();
            change(&mut changed, &session.namespace)?;
            if local || dry_run == DryRun::Client {
                return Ok(changed);
            }

            let patch = json_merge(MergeInput {
                original: &value,
                modified: &changed,
                current: &value,
            });
            let Some(mut body) = patch else {
                return Ok(changed);
            };
            // The patch replaces a whole list, so it must not overwrite the additions of others.
            if body.get("subjects").is_some() {
                body["metadata"]["resourceVersion"] = value["metadata"]["resourceVersion"].clone();
            }
            Ok::<Value, Error>(
                session
                    .client
                    .patch_object(&target, &dry_run.patch(PatchType::Merge, body))
                    .await?,
            )
        };
        match result.await {
            Ok(object) => printer.print_result(object, &format!("{done}{}", dry_run.suffix()))?,
            Err(error) => errors.push(session.connection_error(error)),
        }
    }
    Error::all(errors)
}
