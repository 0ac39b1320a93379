//! `set env`: sets, removes, imports and lists environment variables.

use api::json::fields::items;
use api_typed::object::ObjectKey;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use clap::Args;
use client::core::object::ObjectRef;
use serde_json::{Value, json};

use super::{AssignmentArgs, containers_patch, is_selected, patch_each, pod_spec};
use crate::client_config::{CliSession, GlobalArgs, text_at};
use crate::error::{Error, Result, message};
use crate::printers::{name_of, print_line};
use crate::resource_builder::ResourceInfo;
use crate::three_way_merge::{self, MergeInput};

/// Flags that only `set env` has.
#[derive(Args, Debug)]
pub(super) struct EnvArgs {
    /// Variable to set, or - for the lines of stdin; can be repeated
    #[arg(short, long, value_name = "NAME=VALUE")]
    env: Vec<String>,
    /// Add a variable for each key of configmap/NAME or secret/NAME
    #[arg(long, value_name = "TYPE/NAME", conflicts_with_all = ["local", "env"])]
    from: Option<String>,
    /// With --from: only these keys (comma-separated)
    #[arg(long, value_delimiter = ',', requires = "from")]
    keys: Vec<String>,
    /// Prefix of the names of the variables that are set
    #[arg(long)]
    prefix: Option<String>,
    /// List the variables
    #[arg(long, conflicts_with_all = ["from", "env", "output"])]
    list: bool,
    /// With --list: show the values from ConfigMaps and Secrets instead of the references
    #[arg(long, conflicts_with = "local")]
    resolve: bool,
    /// Allow existing variables to be changed
    #[arg(long, default_value_t = true, num_args = 0..=1, default_missing_value = "true", require_equals = true, action = clap::ArgAction::Set)]
    overwrite: bool,
}

/// Runs `set env`.
pub(super) async fn run(
    change: &AssignmentArgs,
    arguments: &EnvArgs,
    connection: &GlobalArgs,
) -> Result<()> {
    let (selection, mut pairs) = change
        .selection
        .split_changes(|word| word.contains('=') || word.ends_with('-'));
    pairs.extend(arguments.env.iter().cloned());
    let mut changes = parse_changes(&pairs)?;
    if arguments.resolve && !arguments.list {
        return message("--resolve needs --list");
    }
    let session = change.options.open(connection).await?;
    match (&arguments.from, arguments.list, changes.is_empty()) {
        (None, true, true) => {
            let mut errors = Vec::new();
            for found in selection.find(&session).await? {
                errors.extend(
                    list(&session, &found, &change.containers, arguments.resolve)
                        .await
                        .err(),
                );
            }
            return Error::all(errors);
        }
        (None, false, true) => {
            return message("at least one environment variable must be provided");
        }
        (None, false, false) => {}
        (Some(source), _, true) => changes = import(&session, source, arguments).await?,
        _ => return message("--from and --list cannot be combined with NAME=VALUE or NAME-"),
    }
    let prefix = arguments.prefix.as_deref().unwrap_or_default();
    for variable in changes.iter_mut().filter(|variable| !is_removal(variable)) {
        variable["name"] = json!(format!("{prefix}{}", text_at(variable, "/name")));
    }
    patch_each(
        &session,
        &selection,
        &change.options,
        "env updated",
        |object| {
            let pattern = &change.containers;
            if containers(object, pattern).next().is_none() {
                report!(
                    "Warning: {} does not have any containers matching \"{pattern}\"",
                    name_of(object)
                );
            }
            let mut variables =
                containers(object, pattern).flat_map(|container| items(&container["env"]));
            let overwritten = variables.find(|existing| {
                find(&changes, &existing["name"])
                    .is_some_and(|other| !is_removal(other) && other != *existing)
            });
            if !arguments.overwrite
                && let Some(existing) = overwritten
            {
                let name = text_at(existing, "/name");
                return message(format!(
                    "'{name}' already has a value, and --overwrite is false"
                ));
            }
            Ok(containers_patch(object, |container| {
                if !is_selected(pattern, text_at(container, "/name")) {
                    return None;
                }
                env_patch(items(&container["env"]), &changes)
            }))
        },
    )
    .await
}

/// Returns the items of a strategic merge patch for `NAME=VALUE` and `NAME-`. `-` stands for the lines of stdin.
fn parse_changes(pairs: &[String]) -> Result<Vec<Value>> {
    let parse = |pair: &str| match (pair.split_once('='), pair.strip_suffix('-')) {
        (Some((name, "")), _) => Ok(json!({"name": name})),
        (Some((name, value)), _) => Ok(json!({"name": name, "value": value})),
        (None, Some(name)) => Ok(json!({"name": name, "$patch": "delete"})),
        (None, None) => message(format!(
            "invalid variable \"{pair}\": expected NAME=VALUE or NAME-"
        )),
    };
    let mut changes = Vec::new();
    for pair in pairs {
        if pair != "-" {
            changes.push(parse(pair)?);
            continue;
        }
        let text = std::io::read_to_string(std::io::stdin())?;
        for line in text
            .lines()
            .map(str::trim_start)
            .filter(|line| !line.is_empty() && !line.starts_with('#'))
        {
            changes.push(parse(line)?);
        }
    }
    Ok(changes)
}

fn is_removal(variable: &Value) -> bool {
    variable.get("$patch").is_some()
}

/// Returns the last variable with this name, which is the one that counts.
fn find<'a>(variables: &'a [Value], name: &Value) -> Option<&'a Value> {
    variables.iter().rfind(|variable| variable["name"] == *name)
}

/// Returns the patch of a container, unless nothing changes.
///
/// Added variables come last, because `$(NAME)` can only refer to earlier ones.
fn env_patch(existing: &[Value], changes: &[Value]) -> Option<Value> {
    let mut seen = Vec::new();
    let mut order = Vec::new();
    let mut items = Vec::new();
    for name in existing
        .iter()
        .chain(changes)
        .map(|variable| &variable["name"])
    {
        if seen.contains(&name) {
            continue;
        }
        seen.push(name);
        let current = find(existing, name);
        let change = find(changes, name);
        if change.is_some_and(is_removal) {
            if current.is_some() {
                items.extend(change.cloned());
            }
            continue;
        }
        order.push(json!({"name": name}));
        if change == current {
            continue;
        }
        let Some(change) = change else {
            continue;
        };
        // The fields of the previous source, such as `valueFrom`, must be removed.
        let current = current.unwrap_or(&Value::Null);
        let documents = MergeInput {
            original: current,
            modified: change,
            current,
        };
        let Some(mut item) = three_way_merge::json_merge(documents) else {
            continue;
        };
        item["name"] = name.clone();
        items.push(item);
    }
    match (items.is_empty(), order.is_empty()) {
        (true, _) => None,
        (false, true) => Some(json!({"env": items})),
        (false, false) => Some(json!({"$setElementOrder/env": order, "env": items})),
    }
}

pub(super) fn containers<'a>(
    object: &'a Value,
    pattern: &'a str,
) -> impl Iterator<Item = &'a Value> {
    let spec = pod_spec(object).map_or(&Value::Null, |(_, spec)| spec);
    let all = ["containers", "initContainers"]
        .into_iter()
        .filter_map(move |kind| spec[kind].as_array());
    all.flatten()
        .filter(move |container| is_selected(pattern, text_at(container, "/name")))
}

/// Returns a variable for each requested key of a ConfigMap or Secret.
async fn import(session: &CliSession, source: &str, arguments: &EnvArgs) -> Result<Vec<Value>> {
    let (kind, name) = source.split_once('/').unwrap_or((source, ""));
    let api = session.find(kind).await?;
    let reference = match &*api.resource.kind {
        "ConfigMap" if !name.is_empty() => "configMapKeyRef",
        "Secret" if !name.is_empty() => "secretKeyRef",
        _ => return message("--from must be configmap/NAME or secret/NAME"),
    };
    let object = session
        .client
        .get_object(&session.target(&api, name))
        .await?;
    if let Some(key) = arguments
        .keys
        .iter()
        .find(|key| object["data"].get(key.as_str()).is_none())
    {
        return message(format!("{source} has no key \"{key}\""));
    }
    let mut imported = Vec::new();
    for (key, _) in object["data"].as_object().into_iter().flatten() {
        if arguments.keys.is_empty() || arguments.keys.contains(key) {
            let upper = key
                .replace(|c: char| !c.is_ascii_alphanumeric(), "_")
                .to_uppercase();
            imported
                .push(json!({"name": upper, "valueFrom": {reference: {"name": name, "key": key}}}));
        }
    }
    if imported.is_empty() {
        message(format!("{source} has no keys"))
    } else {
        Ok(imported)
    }
}

/// Prints the variables. A reference that cannot be resolved is printed as such, and is an error.
async fn list(
    session: &CliSession,
    found: &ResourceInfo,
    pattern: &str,
    resolves: bool,
) -> Result<()> {
    let kind = text_at(&found.value, "/kind");
    let name = text_at(&found.value, "/metadata/name");
    let mut errors = Vec::new();
    for container in containers(&found.value, pattern) {
        print_line(&format!(
            "# {kind} {name}, container {}",
            text_at(container, "/name")
        ))?;
        for variable in items(&container["env"]) {
            let name = text_at(variable, "/name");
            let from = &variable["valueFrom"];
            let (kind, source) = match (from.get("configMapKeyRef"), from.get("secretKeyRef")) {
                (Some(source), _) => ("configmap", source),
                (_, Some(source)) => ("secret", source),
                _ => {
                    print_line(&match text_at(from, "/fieldRef/fieldPath") {
                        _ if from.is_null() => format!("{name}={}", text_at(variable, "/value")),
                        "" => format!("# {name} from {from}"),
                        path => format!("# {name} from field path {path}"),
                    })?;
                    continue;
                }
            };
            let mut line = format!(
                "# {name} from {kind} {}, key {}",
                text_at(source, "/name"),
                text_at(source, "/key")
            );
            if resolves {
                match resolve(session, &found.target, kind, source).await {
                    Ok(value) => line = format!("{name}={value}"),
                    Err(error) => errors.push(error),
                }
            }
            print_line(&line)?;
        }
    }
    Error::all(errors)
}

/// Returns the value of a key of a ConfigMap or Secret in the namespace of `workload`.
async fn resolve(
    session: &CliSession,
    workload: &ObjectRef,
    kind: &str,
    source: &Value,
) -> Result<String> {
    let name = text_at(source, "/name");
    let key = text_at(source, "/key");
    let target = ObjectRef {
        resource: session.find(kind).await?.resource.clone(),
        key: ObjectKey::new(&*workload.key.namespace, name),
    };
    let object: Value = session.client.get_object(&target).await?;
    match object["data"][key].as_str() {
        None => message(format!("key {key} not found in {kind} {name}")),
        Some(text) if kind == "secret" => match STANDARD.decode(text) {
            Ok(bytes) => Ok(String::from_utf8_lossy(&bytes).into_owned()),
            Err(error) => message(format!("cannot decode key {key} of secret {name}: {error}")),
        },
        Some(text) => Ok(text.to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn added_variables_come_last_and_references_are_replaced() {
        let existing = [
            json!({"name": "A", "valueFrom": {"fieldRef": {}}}),
            json!({"name": "B", "value": "1"}),
        ];
        let patch = |pairs: &[&str]| {
            let pairs: Vec<String> = pairs.iter().map(|pair| (*pair).to_owned()).collect();
            env_patch(&existing, &parse_changes(&pairs).unwrap())
        };
        let expected = json!({"$setElementOrder/env": [{"name": "A"}, {"name": "C"}], "env": [
            {"name": "A", "value": "2", "valueFrom": null}, {"name": "B", "$patch": "delete"}, {"name": "C", "value": "$(A)"}]});
        assert_eq!(patch(&["C=$(A)", "B-", "A=2"]), Some(expected));
        assert_eq!(patch(&["B=1", "C-"]), None);
    }
}
