//! `taint`: sets (KEY=VALUE:EFFECT) and removes (KEY- or KEY:EFFECT-) taints of nodes.

use clap::Args;
use client::core::writes::PatchType;
use serde_json::{Value, json};

use super::client_config::{CliSession, GlobalArgs, text_at};
use super::error::{Error, Result, message};
use super::flag_help;
use super::print_flags::PrintArgs;
use super::resource_builder::{DryRun, ResourceArgs, ResourceInfo};

const EFFECTS: [&str; 3] = ["NoSchedule", "PreferNoSchedule", "NoExecute"];

/// Set or remove taints of nodes
#[derive(Args, Debug)]
#[command(mut_arg("words", |arg| {
    arg.help("Nodes as node NAME or node/NAME, then KEY=VALUE:EFFECT to set, KEY- or KEY:EFFECT- to remove")
}))]
#[command(mut_arg("all_namespaces", |arg| arg.hide(true)))]
pub struct TaintArgs {
    #[command(flatten)]
    selection: ResourceArgs,
    #[arg(long, help = flag_help::OVERWRITE)]
    overwrite: bool,
    #[arg(long, value_name = "MODE", help = flag_help::DRY_RUN, value_enum, hide_possible_values = true, default_value_t, num_args = 0..=1, default_missing_value = "client", require_equals = true)]
    dry_run: DryRun,
    #[command(flatten)]
    print: PrintArgs,
    #[arg(long, help = flag_help::VALIDATE, default_value = "strict", num_args = 0..=1, default_missing_value = "strict", require_equals = true)]
    validate: String,
    #[arg(long, value_name = "NAME", help = flag_help::FIELD_MANAGER, default_value = "kubectl-taint")]
    field_manager: String,
    #[command(flatten)]
    connection: GlobalArgs,
}

/// Parsed argument that sets or removes a taint.
#[derive(Clone, Debug, PartialEq)]
struct TaintChange {
    key: String,
    value: String,
    /// Effect; empty to remove the taint with all its effects.
    effect: String,
    remove: bool,
}

/// Runs `taint`.
pub async fn run(arguments: &TaintArgs) -> Result<()> {
    let is_change = |word: &str| word.contains([':', '=']) || word.ends_with('-');
    let (selection, changes) = arguments.selection.split_changes(is_change);
    if changes.is_empty() {
        return message("at least one taint update is required");
    }
    let changes: Vec<TaintChange> = changes
        .iter()
        .map(|text| parse(text))
        .collect::<Result<_>>()?;
    let session = CliSession::open(&arguments.connection, &arguments.field_manager).await?;
    let mut errors = Vec::new();
    for found in selection.find(&session).await? {
        if let Err(error) = taint(arguments, &session, &found, &changes).await {
            errors.push(session.connection_error(error));
        }
    }
    Error::all(errors)
}

async fn taint(
    arguments: &TaintArgs,
    session: &CliSession,
    found: &ResourceInfo,
    changes: &[TaintChange],
) -> Result<()> {
    let output = arguments.print.printer()?;
    let name = &found.target.key.name;
    if found.api.resource.kind != "Node" {
        return message(format!(
            "invalid resource type {}, only node types are supported",
            found.api.resource.plural
        ));
    }
    let current = found
        .value
        .pointer("/spec/taints")
        .and_then(Value::as_array)
        .cloned()
        .unwrap_or_default();
    let (taints, result) = apply_changes(&current, changes, arguments.overwrite, name)?;
    let version = text_at(&found.value, "/metadata/resourceVersion");
    let body = json!({"metadata": {"resourceVersion": version}, "spec": {"taints": taints}});
    let mut patch = arguments.dry_run.patch(PatchType::Merge, body);
    patch.params.field_validation =
        Some(super::apply::field_validation(&arguments.validate)?.to_owned());
    let node = found.patch(session, &patch, arguments.dry_run).await?;
    output.print_result(node, &format!("{result}{}", arguments.dry_run.suffix()))
}

fn parse(text: &str) -> Result<TaintChange> {
    let invalid = || format!("invalid taint spec: {text}");
    let (spec, remove) = match text.strip_suffix('-') {
        Some(rest) => (rest, true),
        None => (text, false),
    };
    let (pair, effect) = spec.rsplit_once(':').unwrap_or((spec, ""));
    let (key, value) = pair.split_once('=').unwrap_or((pair, ""));
    if key.is_empty() || (!remove && effect.is_empty()) {
        return message(invalid());
    }
    if !effect.is_empty() && !EFFECTS.contains(&effect) {
        return message(format!("{}, unsupported taint effect", invalid()));
    }
    Ok(TaintChange {
        key: key.to_owned(),
        value: value.to_owned(),
        effect: effect.to_owned(),
        remove,
    })
}

/// Applies the changes. Returns the new taints, and what was done, such as `tainted`.
fn apply_changes(
    current: &[Value],
    changes: &[TaintChange],
    overwrite: bool,
    node: &str,
) -> Result<(Vec<Value>, &'static str)> {
    let mut taints = current.to_vec();
    let matches = |taint: &Value, change: &TaintChange| {
        text_at(taint, "/key") == change.key
            && (change.effect.is_empty() || text_at(taint, "/effect") == change.effect)
    };
    let mut added = false;
    let mut replaced = false;
    let mut removed = false;
    for change in changes {
        let exists = taints.iter().any(|taint| matches(taint, change));
        if change.remove {
            if !exists {
                return message(format!(
                    "taint \"{}\" not found",
                    match change.effect.as_str() {
                        "" => change.key.clone(),
                        effect => format!("{}:{effect}", change.key),
                    }
                ));
            }
            taints.retain(|taint| !matches(taint, change));
            removed = true;
            continue;
        }
        if exists && !overwrite {
            return message(format!(
                "node {node} already has {} taint(s) with same effect(s) and --overwrite is false",
                change.key
            ));
        }
        taints.retain(|taint| !matches(taint, change));
        let mut taint = json!({"key": change.key, "effect": change.effect});
        if !change.value.is_empty() {
            taint["value"] = json!(change.value);
        }
        taints.push(taint);
        replaced |= exists;
        added |= !exists;
    }
    let result = match (added, replaced, removed) {
        (false, false, true) => "untainted",
        (true, false, false) => "tainted",
        _ => "modified",
    };
    Ok((taints, result))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(words: &[&str], expected: &str) {
        let current = [
            json!({"key": "a", "effect": "NoSchedule"}),
            json!({"key": "a", "effect": "NoExecute", "value": "v"}),
        ];
        let outcome = words
            .iter()
            .map(|word| parse(word))
            .collect::<Result<Vec<_>>>()
            .and_then(|changes| apply_changes(&current, &changes, false, "n"));
        let text = match outcome {
            Ok((taints, word)) => {
                let taints: Vec<String> = taints
                    .iter()
                    .map(crate::describe::node::taint_text)
                    .collect();
                format!("{word}: {}", taints.join(" "))
            }
            Err(error) => error.to_string(),
        };
        assert_eq!(text, expected);
    }

    #[test]
    fn taints_are_set_and_removed() {
        check(
            &["b=1:NoSchedule"],
            "tainted: a:NoSchedule a=v:NoExecute b=1:NoSchedule",
        );
        check(&["a-"], "untainted: ");
        check(&["a:NoExecute-"], "untainted: a:NoSchedule");
        check(
            &["a=2:NoSchedule"],
            "node n already has a taint(s) with same effect(s) and --overwrite is false",
        );
        check(&["b-"], "taint \"b\" not found");
        check(
            &["b=1:Never"],
            "invalid taint spec: b=1:Never, unsupported taint effect",
        );
        check(&["b"], "invalid taint spec: b");
    }
}
