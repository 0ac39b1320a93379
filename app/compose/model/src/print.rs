//! The output of `config`. Each `$` is doubled, so that the output is a Compose file with the same
//! meaning.

use std::fmt::Write;

use crate::node::{Map, Node, Value};
use crate::project::Project;
use crate::schema::{PROJECT, Type};
use crate::yaml::plain_scalar;

impl Project {
    /// Returns the JSON that `docker compose config --format json` prints, with sorted keys.
    pub fn to_json(&self) -> String {
        let mut root = self.source.clone();
        root.remove("models");
        root.select("services.*")
            .into_iter()
            .for_each(match_docker_json);
        for (key, section) in root.entries_mut() {
            prepare(section, PROJECT.child(key), &["#", "x-"]);
        }
        format!("{:#}\n", root.to_json()).replace('$', "$$")
    }

    /// Returns the project as one Compose file, with its extensions.
    pub fn to_yaml(&self) -> String {
        let mut root = self.source.clone();
        let mut output = String::new();
        prepare(&mut root, &PROJECT, &["#"]);
        write_collection(&mut output, &root, 0, false);
        output
    }
}

/// Removes the keys of objects that start with one of `hidden`, and writes whole numbers without a
/// fraction.
fn prepare(node: &mut Node, expected: &Type, hidden: &[&str]) {
    if let Value::Float(number) = node.value
        && number.fract() == 0.0
        && number.abs() < 1e15
    {
        node.value = Value::Int(number as i64);
    }
    if matches!(expected.innermost(), Type::Object(_)) {
        node.retain(|key, _| !hidden.iter().any(|prefix| key.starts_with(prefix)));
    }
    if let Value::List(items) = &mut node.value {
        for item in items {
            prepare(item, expected.child(""), hidden);
        }
    }
    for (key, child) in node.entries_mut() {
        prepare(child, expected.child(key), hidden);
    }
}

/// Applies the peculiarities of Docker's JSON, some of which are not valid in a Compose file.
fn match_docker_json(service: &mut Node) {
    service.remove("pull_refresh_after");
    let empty = || Value::Map(Map::new());
    let always_printed = [
        ("", "command", Value::Null),
        ("", "entrypoint", Value::Null),
        ("deploy", "resources", empty()),
        ("deploy", "placement", empty()),
        ("develop.watch.*", "exec", empty()),
        ("develop.watch.*.exec", "command", Value::Null),
        ("pre_start.*", "command", Value::Null),
        ("post_start.*", "command", Value::Null),
        ("pre_stop.*", "command", Value::Null),
    ];
    for (pattern, key, value) in always_printed {
        for node in service.select(pattern) {
            node.set_default(key, value.clone());
        }
    }

    for pattern in ["ulimits.*", "build.ulimits.*"] {
        for limit in service.select(pattern) {
            limit.retain(|_, node| node.value != Value::Int(0));
            if limit.value == Value::Int(0) {
                limit.value = empty();
            }
        }
    }

    for device in service.select("blkio_config.*.*") {
        for (key, printed) in [("path", "Path"), ("rate", "Rate"), ("weight", "Weight")] {
            if let Some(node) = device.remove(key) {
                device.insert(printed, node);
            }
        }
    }

    for option in service.select("provider.options.*") {
        let values = if option.items().is_empty() {
            std::slice::from_ref(option)
        } else {
            option.items()
        };
        option.value = Vec::from_iter(
            values
                .iter()
                .filter_map(|value| Some(value.with(value.scalar_text()?))),
        )
        .into();
    }

    for ssh in service.select("build.ssh") {
        let key = |(id, path): (&str, &Node)| {
            path.with(
                path.as_str()
                    .map_or(id.into(), |text| format!("{id}={text}")),
            )
        };
        ssh.value = Vec::from_iter(ssh.entries().map(key)).into();
    }
}

/// Writes a list or mapping that is not empty. `is_inline` means that its first line is already
/// indented.
fn write_collection(output: &mut String, node: &Node, indent: usize, mut is_inline: bool) {
    let entries = node.entries().map(|(key, child)| (Some(key), child));
    for (key, child) in entries.chain(node.items().iter().map(|item| (None, item))) {
        if !std::mem::take(&mut is_inline) {
            output.push_str(&" ".repeat(indent));
        }
        output.push_str(&key.map_or_else(|| "-".to_owned(), |key| format!("{}:", quote(key))));
        let scalar = match &child.value {
            Value::String(text) => quote(&text.replace('$', "$$")),
            _ if child.items().is_empty() && child.entries().next().is_none() => {
                child.to_json().to_string()
            }
            _ => {
                output.push(if key.is_some() { '\n' } else { ' ' });
                write_collection(output, child, indent + 2, key.is_none());
                continue;
            }
        };
        // Writing to a string cannot fail.
        let _ = writeln!(output, " {scalar}");
    }
}

/// Returns a string as a YAML scalar, in quotes unless every version of YAML reads it as that
/// string.
fn quote(text: &str) -> String {
    let is_plain = text.starts_with(|first: char| first.is_ascii_alphabetic() || first == '/')
        && text
            .chars()
            .all(|character| character.is_ascii_alphanumeric() || "_-./:=@+".contains(character))
        && !text.ends_with(':')
        && !["y", "n", "yes", "no", "on", "off"]
            .iter()
            .any(|word| text.eq_ignore_ascii_case(word))
        && matches!(plain_scalar(text), Value::String(_));
    if is_plain {
        return text.to_owned();
    }

    let escape = |character: char| match character {
        '"' | '\\' | '\n' | '\t' => character.escape_default().to_string(),
        '\0'..' '
        | '\x7f'..='\u{9f}'
        | '\u{2028}'
        | '\u{2029}'
        | '\u{feff}'
        | '\u{fffe}'
        | '\u{ffff}' => {
            format!("\\u{:04x}", u32::from(character))
        }
        _ => character.to_string(),
    };
    format!("\"{}\"", String::from_iter(text.chars().map(escape)))
}
