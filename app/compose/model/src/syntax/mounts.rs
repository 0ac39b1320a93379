//! The short syntax of volumes, `[SOURCE:]TARGET[:OPTIONS]`, and of devices.

use super::{Origin, is_absolute, path};
use crate::error::{Diagnostic, Result};
use crate::node::{Map, Node, Value};

/// Mistake in the short syntax of a volume.
#[derive(Debug, thiserror::Error)]
enum MountError {
    #[error("a part is empty")]
    EmptyPart,
    #[error("it has too many colons")]
    TooManyColons,
}

/// Converts an item of a service's `volumes`, and makes the source of a bind mount absolute.
pub(crate) fn mount(origin: &mut Origin<'_, '_>, node: &mut Node) -> Result<()> {
    if let Some(text) = node.as_str() {
        *node = parse(text, node).map_err(|reason| {
            let message =
                format!("invalid volume {text:?}: {reason}; write [SOURCE:]TARGET[:OPTIONS]");
            Diagnostic::at(node, message)
        })?;
    }

    if let Some(Node {
        value: Value::String(target),
        ..
    }) = node.get_mut("target")
    {
        *target = clean(target);
    }

    if node.text("type") != "bind" {
        return Ok(());
    }
    let Some(source) = node.get_mut("source") else {
        return Err(Diagnostic::at(
            node,
            "a bind mount needs a `source`; add it",
        ));
    };

    let relative = source
        .as_str()
        .filter(|text| !is_absolute(text))
        .map(str::to_owned);
    path(origin, source)?;
    if let Some(relative) = relative {
        node.set("#relative", relative);
    }
    Ok(())
}

/// Converts `SOURCE[:TARGET[:PERMISSIONS]]`.
pub(crate) fn device(_: &mut Origin<'_, '_>, node: &mut Node) -> Result<()> {
    let Some(text) = node.as_str().map(str::to_owned) else {
        return Ok(());
    };
    let (source, target, permissions) = match Vec::from_iter(text.split(':'))[..] {
        [source] => (source, "", "rwm"),
        [source, target] => (source, target, "rwm"),
        [source, target, permissions] => (source, target, permissions),
        _ => {
            let message = format!("{text:?} has too many colons; use `source` and `target`");
            return Err(Diagnostic::at(node, message));
        }
    };

    node.value = Value::Null;
    node.set("source", source);
    node.set("target", if target.is_empty() { source } else { target });
    node.set("permissions", permissions);
    Ok(())
}

fn parse(text: &str, item: &Node) -> Result<Node, MountError> {
    let mut mount = item.with(Value::Null);
    let sections = if text.len() <= 2 {
        vec![text]
    } else {
        split(text)
    };
    let (source, target, options) = match sections[..] {
        _ if sections.contains(&"") => return Err(MountError::EmptyPart),
        [target] => ("", target, ""),
        [source, target] => (source, target, ""),
        [source, target, options] => (source, target, options),
        _ => return Err(MountError::TooManyColons),
    };

    let is_path =
        source.starts_with(['.', '/', '~']) || source.starts_with("\\\\") || source.contains(':');
    let kind = if is_path { "bind" } else { "volume" };
    mount.set("type", kind);
    mount.set("target", target);
    if !source.is_empty() {
        mount.set("source", source);
    }
    if text.len() > 2 {
        mount.set(kind, Map::new());
    }

    for option in options.split(',') {
        let (section, key, value) = match option {
            "ro" | "rw" => {
                mount.set("read_only", option == "ro");
                continue;
            }
            "nocopy" => ("volume", "nocopy", Value::Bool(true)),
            "z" | "Z" => ("bind", "selinux", option.into()),
            "private" | "rprivate" | "shared" | "rshared" | "slave" | "rslave" => {
                ("bind", "propagation", option.into())
            }
            // Compose ignores other options, such as `cached`.
            _ => continue,
        };
        mount.set_default(section, Map::new());
        if let Some(section) = mount.get_mut(section) {
            section.set(key, value);
        }
    }
    Ok(mount)
}

/// Splits at colons, except after a single letter, which is a Windows drive.
fn split(text: &str) -> Vec<&str> {
    let mut sections = Vec::new();
    let mut start = 0;
    for (index, _) in text.match_indices(':') {
        let section = &text[start..index];
        if !section.parse().is_ok_and(char::is_alphabetic) {
            sections.push(section);
            start = index + 1;
        }
    }
    sections.push(&text[start..]);
    sections
}

/// Returns a path in a container without `.`, `..` and needless slashes.
fn clean(path: &str) -> String {
    let is_rooted = path.starts_with('/');
    let mut parts = Vec::new();
    for part in path.split('/') {
        match part {
            "" | "." => {}
            ".." if is_rooted || parts.last().is_some_and(|last| *last != "..") => _ = parts.pop(),
            _ => parts.push(part),
        }
    }
    match (is_rooted, parts.join("/")) {
        (true, joined) => format!("/{joined}"),
        (false, joined) if joined.is_empty() => ".".to_owned(),
        (false, joined) => joined,
    }
}
