//! Conversions from the short syntax of a key to its long one, and from relative paths to absolute
//! ones.
//!
//! Each function leaves alone a value of a type that it does not know. The schema rejects that
//! afterwards.

mod mounts;
mod ports;

use std::path::Path;

use formats::units::parse_compose_duration;

pub(crate) use mounts::{device, mount};
pub(crate) use ports::{ip_address, ports};

use crate::context::{Context, join};
use crate::error::{Diagnostic, Result};
use crate::node::{Map, Node, Value};
use crate::words::split_until_operator;

/// The place of a value: the loader's state, and the directory that relative paths start from.
pub(crate) struct Origin<'a, 'b> {
    pub cx: &'a mut Context<'b>,
    pub directory: &'a Path,
}

/// Replaces a string by a mapping that has it at `key`.
pub(crate) fn string_as(node: &mut Node, key: &str) {
    if node.as_str().is_some() {
        node.value = Map::from([(key.to_owned(), node.clone())]).into();
    }
}

/// Replaces a list of strings by a mapping.
fn list_as_map(
    node: &mut Node,
    mut entry: impl FnMut(&str, &Node) -> Result<(String, Value)>,
) -> Result<()> {
    let Value::List(items) = &node.value else {
        return Ok(());
    };
    let mut map = Map::new();
    for item in items {
        let (key, value) = entry(item_text(item)?, item)?;
        map.insert(key, item.with(value));
    }
    node.value = map.into();
    Ok(())
}

fn item_text(item: &Node) -> Result<&str> {
    item.as_str()
        .ok_or_else(|| Diagnostic::at(item, "each item must be a string; put it in quotes"))
}

pub(crate) fn string_as_list(_: &mut Origin<'_, '_>, node: &mut Node) -> Result<()> {
    if node.as_str().is_some() {
        node.value = vec![node.clone()].into();
    }
    Ok(())
}

/// Converts a list of names.
pub(crate) fn names(_: &mut Origin<'_, '_>, node: &mut Node) -> Result<()> {
    list_as_map(node, |name, _| Ok((name.to_owned(), Value::Null)))
}

/// Converts a list of `NAME=value` and `NAME`.
pub(crate) fn pairs(_: &mut Origin<'_, '_>, node: &mut Node) -> Result<()> {
    list_as_map(node, |text, _| {
        Ok(match text.split_once('=') {
            Some((name, value)) => (name.to_owned(), value.into()),
            None => (text.to_owned(), Value::Null),
        })
    })
}

/// Like [`pairs`], for names of variables.
pub(crate) fn variables(origin: &mut Origin<'_, '_>, node: &mut Node) -> Result<()> {
    for item in node.items() {
        let name = item
            .as_str()
            .and_then(|text| text.split('=').next())
            .unwrap_or_default();
        if name.ends_with(char::is_whitespace) {
            return Err(Diagnostic::at(
                item,
                format!("the name {name:?} ends with a space; remove it"),
            ));
        }
    }
    pairs(origin, node)
}

/// Returns the long syntax of a dependency that has only a name.
pub(crate) fn started(at: &Node) -> Node {
    let mut dependency = at.with(Value::Null);
    dependency.set("condition", "service_started");
    dependency.set("required", true);
    dependency
}

pub(crate) fn dependencies(_: &mut Origin<'_, '_>, node: &mut Node) -> Result<()> {
    list_as_map(node, |name, item| {
        Ok((name.to_owned(), started(item).value))
    })
}

pub(crate) fn command(origin: &mut Origin<'_, '_>, node: &mut Node) -> Result<()> {
    let Some(text) = node.as_str() else {
        return Ok(());
    };
    let (words, operator) = split_until_operator(text).ok_or_else(|| {
        let message =
            "a quote is not closed, or a parenthesis is not in quotes; correct it, or use a list";
        Diagnostic::at(node, message)
    })?;

    if let Some(operator) = operator {
        let remedy = "for a shell, write sh -c '…'";
        origin.cx.warn(
            &node.location,
            format!("the command ends before `{operator}`, as in Docker; {remedy}"),
        );
    }

    node.value = Vec::from_iter(words.into_iter().map(|word| node.with(word))).into();
    origin.cx.allocate(node.size(), &node.location)
}

pub(crate) fn health_test(_: &mut Origin<'_, '_>, node: &mut Node) -> Result<()> {
    if node.as_str().is_some() {
        node.value = vec![node.with("CMD-SHELL"), node.clone()].into();
    }
    Ok(())
}

/// Converts `extra_hosts` to a list of `HOST=ADDRESS`.
pub(crate) fn hosts(origin: &mut Origin<'_, '_>, node: &mut Node) -> Result<()> {
    let mut pairs = Vec::new();
    for item in node.items() {
        let text = item_text(item)?;
        let (host, addresses) = text
            .split_once('=')
            .or_else(|| text.split_once(':'))
            .ok_or_else(|| {
                Diagnostic::at(item, format!("{text:?} has no address; write HOST=ADDRESS"))
            })?;
        pairs.extend(addresses.split(',').map(|address| (item, host, address)));
    }
    for (host, value) in node.entries() {
        let addresses = if let Value::List(items) = &value.value {
            items
        } else {
            std::slice::from_ref(value)
        };
        for address in addresses {
            pairs.push((address, host, item_text(address)?));
        }
    }

    let mut list = Vec::new();
    for (item, host, address) in pairs {
        if host.is_empty() || host.contains([':', '=']) {
            return Err(Diagnostic::at(
                item,
                format!("{host:?} is not a host name; write HOST=ADDRESS"),
            ));
        }
        let entry = item.with(format!("{host}={}", without_brackets(address)));
        origin.cx.allocate(entry.size(), &item.location)?;
        list.push(entry);
    }

    if matches!(node.value, Value::List(_) | Value::Map(_)) {
        node.value = list.into();
    }
    Ok(())
}

fn without_brackets(address: &str) -> &str {
    address
        .strip_prefix('[')
        .and_then(|rest| rest.strip_suffix(']'))
        .unwrap_or(address)
}

pub(crate) fn gpus(_: &mut Origin<'_, '_>, node: &mut Node) -> Result<()> {
    if node.as_str() == Some("all") {
        string_as(node, "count");
        node.value = vec![node.clone()].into();
    }
    Ok(())
}

pub(crate) fn device_count(_: &mut Origin<'_, '_>, node: &mut Node) -> Result<()> {
    if node
        .as_str()
        .is_some_and(|text| text.eq_ignore_ascii_case("all"))
    {
        node.value = Value::Int(-1);
    }
    Ok(())
}

pub(crate) fn pull_policy(_: &mut Origin<'_, '_>, node: &mut Node) -> Result<()> {
    match node.as_str() {
        Some("if_not_present") => node.value = "missing".into(),
        None | Some("always" | "never" | "build" | "missing" | "refresh" | "daily" | "weekly") => {}
        Some(text)
            if text
                .strip_prefix("every_")
                .and_then(parse_compose_duration)
                .is_some() => {}
        Some(text) => {
            let known = "always, never, build, missing, daily, weekly or every_DURATION";
            return Err(Diagnostic::at(
                node,
                format!("{text:?} is not a pull policy; use {known}"),
            ));
        }
    }
    Ok(())
}

pub(crate) fn container_name(_: &mut Origin<'_, '_>, node: &mut Node) -> Result<()> {
    let is_name = |pair: &[u8]| {
        pair[0].is_ascii_alphanumeric()
            && (pair[1].is_ascii_alphanumeric() || b"_.-".contains(&pair[1]))
    };
    match node.as_str() {
        Some(name) if !name.as_bytes().windows(2).any(is_name) => Err(Diagnostic::at(
            node,
            format!("{name:?} is not a container name; use at least two letters or digits"),
        )),
        _ => Ok(()),
    }
}

/// Converts `external: {name: NAME}` of a network, volume, secret or config.
pub(crate) fn external_name(_: &mut Origin<'_, '_>, node: &mut Node) -> Result<()> {
    let Some(external) = node
        .get("external")
        .filter(|external| external.as_map().is_some())
    else {
        return Ok(());
    };
    if let Some(name) = external.get("name").cloned() {
        if node.get("name").is_some_and(|other| *other != name) {
            return Err(Diagnostic::at(
                &name,
                "`name` and `external.name` differ; keep only `name`",
            ));
        }
        node.insert("name", name);
    }
    node.set("external", true);
    Ok(())
}

/// Returns whether a path is absolute on Unix or on Windows. The engine need not run on the
/// client's system.
fn is_absolute(path: &str) -> bool {
    matches!(
        path.as_bytes(),
        [b'/', ..] | [b'\\', b'\\', ..] | [_, b':', b'/' | b'\\', ..]
    )
}

/// Makes a path on the client absolute.
pub(crate) fn path(origin: &mut Origin<'_, '_>, node: &mut Node) -> Result<()> {
    let Some(text) = node.as_str().filter(|text| !is_absolute(text)) else {
        return Ok(());
    };

    let home = ["HOME", "USERPROFILE"]
        .iter()
        .find_map(|name| origin.cx.options.environment.get(*name));
    let absolute = match (text.strip_prefix('~'), home) {
        (Some(rest), Some(home)) => join(Path::new(home), rest.trim_start_matches(['/', '\\'])),
        (Some(_), None) => {
            origin.cx.warn(
                &node.location,
                "`~` is taken as the name of a directory, because HOME is not set",
            );
            join(origin.directory, text)
        }
        (None, _) => join(origin.directory, text),
    };
    node.value = absolute.to_string_lossy().into_owned().into();
    Ok(())
}

/// Returns whether a path is a URL or names a Git repository.
pub(crate) fn is_remote(text: &str) -> bool {
    text.contains("://") || text.starts_with("github.com/") || text.starts_with("git@")
}

/// Like [`path`], for a build context, which can also be remote or a service.
pub(crate) fn build_context(origin: &mut Origin<'_, '_>, node: &mut Node) -> Result<()> {
    let is_path = node
        .as_str()
        .is_some_and(|text| !is_remote(text) && !text.starts_with("service:"));
    if is_path { path(origin, node) } else { Ok(()) }
}

/// Like [`path`], for a Compose file.
pub(crate) fn compose_file(origin: &mut Origin<'_, '_>, node: &mut Node) -> Result<()> {
    if node.as_str().is_some_and(is_remote) {
        let message = "remote Compose files are not supported; download the file, and use its path";
        return Err(Diagnostic::at(node, message));
    }
    path(origin, node)
}
