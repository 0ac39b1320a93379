//! `label` and `annotate`: sets (KEY=VALUE) and removes (KEY-) labels and annotations.

use clap::Args;
use client::core::writes::PatchType;
use serde_json::{Map, Value, json};

use super::client_config::{CliSession, GlobalArgs};
use super::error::{Error, Result, message};
use super::flag_help;
use super::print_flags::{ObjectPrinter, PrintArgs};
use super::printers::print_line;
use super::resource_builder::{DryRun, ResourceArgs, ResourceInfo};
use crate::help::examples;

/// Help text of the positional arguments.
const WORDS: &str = "Resources as TYPE NAME or TYPE/NAME, then KEY=VALUE to set or KEY- to remove";

/// Flags that `label` and `annotate` have in common.
#[derive(Args, Debug)]
pub struct MetadataArgs {
    #[command(flatten)]
    selection: ResourceArgs,
    #[arg(long, help = flag_help::OVERWRITE)]
    overwrite: bool,
    /// List the current labels (annotations)
    #[arg(long)]
    list: bool,
    #[arg(long, value_name = "VERSION", help = flag_help::RESOURCE_VERSION)]
    resource_version: Option<String>,
    #[command(flatten)]
    print: PrintArgs,
    #[arg(long, help = flag_help::LOCAL)]
    local: bool,
    #[arg(long, value_name = "NAME", help = flag_help::FIELD_MANAGER)]
    field_manager: Option<String>,
    #[arg(long, value_name = "MODE", help = flag_help::DRY_RUN, value_enum, hide_possible_values = true, default_value_t, num_args = 0..=1, default_missing_value = "client", require_equals = true)]
    dry_run: DryRun,
    #[command(flatten)]
    connection: GlobalArgs,
}

/// Set or remove labels
#[derive(Args, Debug)]
#[command(mut_arg("words", |arg| arg.help(WORDS)))]
#[command(mut_arg("list", |arg| arg.help("List the current labels")))]
#[command(after_help = examples(&[
    ("Set a label on a node", "orlop label node node-1 disk=ssd"),
    ("Change the label of all pods of an application", "orlop label pods -l app=web tier=front --overwrite"),
    ("Remove a label", "orlop label node node-1 disk-"),
]))]
pub struct LabelArgs {
    #[command(flatten)]
    change: MetadataArgs,
}

/// Set or remove annotations
#[derive(Args, Debug)]
#[command(mut_arg("words", |arg| arg.help(WORDS)))]
#[command(mut_arg("list", |arg| arg.help("List the current annotations")))]
pub struct AnnotateArgs {
    #[command(flatten)]
    change: MetadataArgs,
}

/// Field of the metadata that a command changes.
#[derive(Clone, Copy)]
struct MetadataField {
    field: &'static str,
    /// Word for a change, in messages.
    done: &'static str,
    manager: &'static str,
}

const LABELS: MetadataField = MetadataField {
    field: "labels",
    done: "labeled",
    manager: "kubectl-label",
};
const ANNOTATIONS: MetadataField = MetadataField {
    field: "annotations",
    done: "annotated",
    manager: "kubectl-annotate",
};

/// Runs `label`.
pub async fn label(arguments: &LabelArgs) -> Result<()> {
    run(&arguments.change, LABELS).await
}

/// Runs `annotate`.
pub async fn annotate(arguments: &AnnotateArgs) -> Result<()> {
    run(&arguments.change, ANNOTATIONS).await
}

async fn run(arguments: &MetadataArgs, kind: MetadataField) -> Result<()> {
    let (selection, changes) = arguments.selection.split_changes(is_change);
    if changes.is_empty() && !arguments.list {
        return message(format!(
            "at least one {} update is required",
            kind.field.trim_end_matches('s')
        ));
    }
    let changes = parse(&changes)?;
    let output = arguments.print.printer()?;
    let manager = arguments.field_manager.as_deref().unwrap_or(kind.manager);
    let session =
        CliSession::open_unless_local(&arguments.connection, manager, arguments.local).await?;
    let mut errors = Vec::new();
    for found in selection.find(&session).await? {
        if let Err(error) = change(arguments, kind, &session, &found, &changes, &output).await {
            errors.push(session.connection_error(error));
        }
    }
    Error::all(errors)
}

/// Whether an argument is a change and not the name of a resource. Names cannot end with a dash.
fn is_change(word: &str) -> bool {
    word.contains('=') || word.ends_with('-')
}

/// Parses changes into keys and new values. `None` removes the key.
fn parse(changes: &[String]) -> Result<Vec<(String, Option<String>)>> {
    let mut parsed: Vec<(String, Option<String>)> = Vec::new();
    for change in changes {
        let (key, value) = match change.split_once('=') {
            Some((key, value)) => (key, Some(value.to_owned())),
            None => (change.trim_end_matches('-'), None),
        };
        if key.is_empty() {
            return message(format!("invalid spec: {change}"));
        }
        if parsed.iter().any(|(known, _)| known == key) {
            return message(format!("cannot modify \"{key}\" twice in the same command"));
        }
        parsed.push((key.to_owned(), value));
    }
    Ok(parsed)
}

async fn change(
    arguments: &MetadataArgs,
    kind: MetadataField,
    session: &CliSession,
    found: &ResourceInfo,
    changes: &[(String, Option<String>)],
    output: &ObjectPrinter,
) -> Result<()> {
    let current = found
        .value
        .pointer(&format!("/metadata/{}", kind.field))
        .and_then(Value::as_object);
    if arguments.list {
        for (key, value) in current.into_iter().flatten() {
            print_line(&format!("{key}={}", value.as_str().unwrap_or_default()))?;
        }
        if changes.is_empty() {
            return Ok(());
        }
    }
    let patch = patch(current, changes, arguments.overwrite, kind)?;
    let name = format!("{}/{}", found.api.qualified_kind(), found.target.key.name);
    let mut changed = found.value.clone();
    if !patch.is_empty() {
        let mut body = json!({"metadata": {kind.field: patch}});
        if let Some(version) = &arguments.resource_version {
            body["metadata"]["resourceVersion"] = json!(version);
        }
        let patch = arguments.dry_run.patch(PatchType::Merge, body);
        changed = found.patch(session, &patch, arguments.dry_run).await?;
    }
    if !output.is_table() {
        return output.print(changed);
    }
    let removed_only = kind.field == "labels" && changes.iter().all(|(_, value)| value.is_none());
    let result = match (patch.is_empty(), removed_only) {
        (true, _) if kind.field == "labels" => "not labeled",
        (false, true) => "unlabeled",
        _ => kind.done,
    };
    for (key, _) in changes
        .iter()
        .filter(|(key, value)| value.is_none() && !current.is_some_and(|map| map.contains_key(key)))
    {
        report!("{} \"{key}\" not found.", kind.field.trim_end_matches('s'));
    }
    print_line(&format!("{name} {result}{}", arguments.dry_run.suffix()))
}

/// Returns the merge patch for the labels or annotations: new values, and null for removed keys.
fn patch(
    current: Option<&Map<String, Value>>,
    changes: &[(String, Option<String>)],
    overwrite: bool,
    kind: MetadataField,
) -> Result<Map<String, Value>> {
    let mut patch = Map::new();
    for (key, value) in changes {
        let old_value = current.and_then(|map| map.get(key)).and_then(Value::as_str);
        match (old_value, value) {
            (None, None) => {}
            (Some(_), None) => {
                patch.insert(key.clone(), Value::Null);
            }
            (Some(old_value), Some(value)) if old_value == value => {}
            (Some(old_value), Some(_)) if !overwrite => {
                return match kind.field {
                    "labels" => message(format!(
                        "'{key}' already has a value ({old_value}), and --overwrite is false"
                    )),
                    _ => message(format!(
                        "--overwrite is false but found the following declared annotation(s): '{key}' already has a value ({old_value})"
                    )),
                };
            }
            (_, Some(value)) => {
                patch.insert(key.clone(), Value::String(value.clone()));
            }
        }
    }
    Ok(patch)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(words: &[&str], overwrite: bool, expected: Result<Value, &str>) {
        let words: Vec<String> = words.iter().map(|word| (*word).to_owned()).collect();
        let current = json!({"a": "1", "b": "2"});
        let found = parse(&words)
            .and_then(|changes| patch(current.as_object(), &changes, overwrite, LABELS));
        match (found, expected) {
            (Ok(found), Ok(expected)) => assert_eq!(Value::Object(found), expected),
            (Err(error), Err(expected)) => assert_eq!(error.to_string(), expected),
            (found, expected) => panic!("{found:?} is not {expected:?}"),
        }
    }

    #[test]
    fn patch_sets_and_removes_labels() {
        check(&["c=3", "a-"], false, Ok(json!({"c": "3", "a": null})));
        check(&["a=1", "x-"], false, Ok(json!({})));
        check(&["a=2"], true, Ok(json!({"a": "2"})));
        check(
            &["a=2"],
            false,
            Err("'a' already has a value (1), and --overwrite is false"),
        );
        check(
            &["c=1", "c-"],
            false,
            Err("cannot modify \"c\" twice in the same command"),
        );
    }
}
