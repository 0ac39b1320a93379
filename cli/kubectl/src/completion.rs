//! Shell completion of commands, flags, and the names of resource types, objects, containers and contexts.

use std::collections::BTreeMap;
use std::time::Duration;

use clap::{Arg, Command};
use client::params::ListParams;

use super::client_config::{CliSession, GlobalArgs, text_at};
use super::error::Result;
use super::pod_lookup;
use super::printers::print_line;
use super::resource_builder::visit_list;
use crate::RunningCommand;

/// Maximum time to wait for the server, while the user waits for the shell.
const TIMEOUT: Duration = Duration::from_secs(2);

/// What the last word of a command line can be.
#[derive(Debug, PartialEq, Eq)]
enum Expected {
    Words(Vec<String>),
    /// Names in a list of the kubeconfig.
    Contexts,
    Clusters,
    Users,
    Types,
    /// Objects of a type.
    Objects(String),
    /// Containers of a pod or workload.
    Containers(String),
}

/// Incomplete command line.
#[derive(Debug)]
struct CommandLine {
    /// Values of flags, by their ID.
    values: BTreeMap<String, String>,
    /// Part of the last word that precedes the candidates, such as `--namespace=` or `pod/`.
    prefix: String,
    expected: Expected,
}

/// Returns the flag of `command` that a word such as `-n`, `-nweb` or `--namespace=web` names.
pub(crate) fn find_flag<'a>(command: &'a Command, word: &str) -> Option<&'a Arg> {
    if let Some(long) = word.strip_prefix("--") {
        return command
            .get_arguments()
            .find(|flag| flag.get_long() == long.split('=').next());
    }
    let short = word.strip_prefix('-')?.chars().next()?;
    command
        .get_arguments()
        .find(|flag| flag.get_short() == Some(short))
}

/// Whether the word after `word`, which names `flag`, is its value.
pub(crate) fn value_follows(flag: &Arg, word: &str) -> bool {
    let has_value = word.contains('=') || (!word.starts_with("--") && word.len() > 2);
    flag.get_action().takes_values() && !flag.is_require_equals_set() && !has_value
}

/// Prints the candidates for the last of `words`, which follow the name of the program. Without any, shells offer files.
pub fn run(mut root: Command, words: &[String]) -> RunningCommand<'_> {
    Box::pin(async move {
        root.build();
        let line = parse(&root, words);
        // An error message would garble the command line. The command itself reports it.
        let Ok(Ok(names)) = tokio::time::timeout(TIMEOUT, candidates(&line)).await else {
            return Ok(());
        };
        for name in names {
            // Names of roles can have any character, and shells insert candidates without quotes.
            let is_plain = name
                .chars()
                .all(|c| c.is_alphanumeric() || "-_.:/@+".contains(c));
            let candidate = format!("{}{name}", line.prefix);
            if is_plain && candidate.starts_with(words.last().map_or("", String::as_str)) {
                print_line(&candidate)?;
            }
        }
        Ok(())
    })
}

fn parse(root: &Command, words: &[String]) -> CommandLine {
    let globals = <GlobalArgs as clap::Args>::augment_args(Command::new("orlop"));
    let (last, before) = words
        .split_last()
        .map_or(("", words), |(last, before)| (last.as_str(), before));
    let mut command = root;
    let mut values = BTreeMap::new();
    let mut positional = Vec::new();
    let mut pending: Option<&Arg> = None;
    for word in before {
        if let Some(flag) = pending.take() {
            values.insert(flag.get_id().to_string(), word.clone());
        } else if word == "--" {
            return CommandLine {
                values,
                prefix: String::new(),
                expected: Expected::Words(Vec::new()),
            };
        } else if let Some(flag) = find_flag(command, word).or_else(|| find_flag(&globals, word)) {
            let attached = word
                .split_once('=')
                .map_or(word.get(2..).unwrap_or_default(), |(_, value)| value);
            values.insert(flag.get_id().to_string(), attached.to_owned());
            pending = value_follows(flag, word).then_some(flag);
        } else if positional.is_empty()
            && let Some(subcommand) = command.find_subcommand(word)
        {
            command = subcommand;
        } else if !word.starts_with('-') {
            positional.push(word.as_str());
        }
    }
    let mut prefix = String::new();
    if pending.is_none()
        && let Some((name, _)) = last.split_once('=')
    {
        pending = find_flag(command, name).or_else(|| find_flag(&globals, name));
        prefix = format!("{name}=");
    }
    let expected = if let Some(flag) = pending {
        flag_value(flag, &positional)
    } else if last.starts_with('-') {
        let flags = command.get_arguments().filter(|flag| !flag.is_hide_set());
        Expected::Words(
            flags
                .filter_map(Arg::get_long)
                .map(|long| format!("--{long}"))
                .collect(),
        )
    } else if command.has_subcommands() {
        let visible = command
            .get_subcommands()
            .filter(|subcommand| !subcommand.is_hide_set());
        Expected::Words(
            visible
                .map(|subcommand| subcommand.get_name().to_owned())
                .collect(),
        )
    } else {
        argument(command, &positional, last, &mut prefix)
    };
    CommandLine {
        values,
        prefix,
        expected,
    }
}

fn flag_value(flag: &Arg, positional: &[&str]) -> Expected {
    match (flag.get_id().as_str(), positional) {
        ("namespace", _) => Expected::Objects("namespaces".to_owned()),
        ("context", _) => Expected::Contexts,
        ("cluster", _) => Expected::Clusters,
        ("user", _) => Expected::Users,
        ("container", [pod, ..]) => Expected::Containers((*pod).to_owned()),
        _ => Expected::Words(
            flag.get_possible_values()
                .iter()
                .map(|value| value.get_name().to_owned())
                .collect(),
        ),
    }
}

/// Returns what a positional argument is, which the name of its value in the help tells.
fn argument(command: &Command, before: &[&str], last: &str, prefix: &mut String) -> Expected {
    let Some(first) = command.get_positionals().next() else {
        return Expected::Words(Vec::new());
    };
    let value_name = first
        .get_value_names()
        .and_then(|names| names.first())
        .map_or("", |name| name.as_str());
    if let ("TYPE/NAME" | "POD", Some((kind, _))) = (value_name, last.split_once('/')) {
        *prefix = format!("{kind}/");
        return Expected::Objects(kind.to_owned());
    }
    match (value_name, before) {
        ("TYPE/NAME" | "TYPE", []) => Expected::Types,
        ("TYPE/NAME", [kind, ..]) if !kind.contains('/') => Expected::Objects((*kind).to_owned()),
        ("POD", []) => Expected::Objects("pods".to_owned()),
        ("POD", [pod]) if command.get_name() == "logs" => Expected::Containers((*pod).to_owned()),
        ("NODE", _) => Expected::Objects("nodes".to_owned()),
        (_, []) if command.get_name().ends_with("-context") => Expected::Contexts,
        _ => flag_value(first, before),
    }
}

async fn candidates(line: &CommandLine) -> Result<Vec<String>> {
    let value = |id: &str| line.values.get(id).cloned();
    let connection = GlobalArgs {
        kubeconfig: value("kubeconfig").map(Into::into),
        context: value("context"),
        cluster: value("cluster"),
        user: value("user"),
        namespace: value("namespace"),
        server: value("server"),
        token: value("token"),
        impersonate: value("impersonate"),
        ..GlobalArgs::default()
    };
    let kubeconfig = || connection.read().map(Option::unwrap_or_default);
    Ok(match &line.expected {
        Expected::Words(words) => words.clone(),
        Expected::Contexts => kubeconfig()?
            .contexts
            .into_iter()
            .map(|entry| entry.name)
            .collect(),
        Expected::Clusters => kubeconfig()?
            .clusters
            .into_iter()
            .map(|entry| entry.name)
            .collect(),
        Expected::Users => kubeconfig()?
            .auth_infos
            .into_iter()
            .map(|entry| entry.name)
            .collect(),
        Expected::Types => {
            let session = CliSession::open(&connection, "kubectl").await?;
            let types = session.discovery().await?.resources.iter();
            types
                .filter(|api| api.preferred && api.supports("get"))
                .map(|api| api.qualified_plural())
                .collect()
        }
        Expected::Objects(kind) => {
            let session = CliSession::open(&connection, "kubectl").await?;
            let api = session.find(kind).await?;
            let mut names = Vec::new();
            let add = |object: serde_json::Value| {
                names.push(text_at(&object, "/metadata/name").to_owned())
            };
            visit_list(
                &session,
                &api.resource,
                session.scope(false),
                ListParams::all(),
                add,
            )
            .await?;
            names
        }
        Expected::Containers(pod) => {
            let pod =
                pod_lookup::one(&CliSession::open(&connection, "kubectl").await?, pod).await?;
            pod_lookup::containers(&pod)
                .into_iter()
                .map(|(name, _)| name.to_owned())
                .collect()
        }
    })
}
