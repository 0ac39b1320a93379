//! Variables that a failing container lacks, and references to variables that are not expanded.

use std::cell::RefCell;

use explain_types::Finding;
use explain_types::fix::Fix;

use super::config::{self, contents};
use super::subject::{PodContainer, mentions};
use crate::near_match;

/// Maximum number of names in one text that are traced.
const MAX_NAMES: usize = 16;
/// Parts of the errors about a variable without a value.
const UNSET: [&str; 11] = [
    "not set",
    "unset",
    "required",
    "missing",
    "must be",
    "keyerror",
    "undefined",
    "not defined",
    "empty",
    "unbound",
    "not specified",
];
/// Parts of the errors about credentials.
const REJECTED: [&str; 6] = [
    "authentication",
    "unauthorized",
    "password",
    "credential",
    "invalid header",
    "invalid token",
];
/// Parts of the errors about a text that is not JSON or PEM.
const UNPARSED: [&str; 7] = [
    "invalid character",
    "expecting value",
    "valid json",
    "parse",
    "pem block",
    "pem data",
    "no start line",
];

/// Returns the setting that explains an error.
pub fn cause(container: &PodContainer<'_>, line: &str) -> Option<Finding> {
    if let Some(finding) = line
        .contains('$')
        .then(|| unexpanded(container, line))
        .flatten()
    {
        return Some(finding);
    }
    if mentions(line, &UNPARSED)
        && let Some(finding) = contents::encoded_twice(container, line)
    {
        return Some(finding);
    }
    if mentions(line, &UNSET) {
        return names_in(line)
            .into_iter()
            .find_map(|name| unset(container, name));
    }
    mentions(line, &REJECTED)
        .then(|| contents::line_break(container))
        .flatten()
}

/// Returns what is suspicious about the variables of a container, one line each.
pub fn hints(container: &PodContainer<'_>, errors: &[&str]) -> Vec<String> {
    let own = container.spec.env.as_deref().unwrap_or_default();
    let mut hints = Vec::new();
    let imported = contents::imported(container);
    let is_imported = |name: &str| {
        imported
            .iter()
            .flatten()
            .any(|variable| variable.name == name)
    };
    let named: Vec<&str> = errors.iter().copied().flat_map(names_in).collect();
    for (index, variable) in own.iter().enumerate() {
        api::work::charge(own.len());
        let name = variable.name.as_str();
        let value = variable.value.as_deref().unwrap_or_default();
        let position = |name: &str| own.iter().position(|variable| variable.name == name);
        let later = references(value)
            .into_iter()
            .find(|reference| position(reference.as_str()) > Some(index));
        let is_quoted = ['"', '\'']
            .iter()
            .any(|quote| value.starts_with(*quote) && value.ends_with(*quote));
        let hint = if let Some(later) = later.filter(|later| !is_imported(later.as_str())) {
            format!("refers to $({later}), which is defined later and so is not expanded")
        } else if position(name) != Some(index) {
            "is defined twice, and this later value wins".to_owned()
        } else if is_imported(name) {
            "overrides the value from envFrom".to_owned()
        } else if is_quoted || value.trim() != value {
            "has quotes or white space around its value, which are part of it".to_owned()
        } else if named.contains(&name) {
            "is named in the log".to_owned()
        } else if name == "PATH" {
            "replaces the PATH of the image".to_owned()
        } else {
            continue;
        };
        hints.push(format!("the variable {name} (env[{index}]) {hint}"));
    }
    for name in named
        .into_iter()
        .filter(|name| name.contains('_') && !own.iter().any(|variable| variable.name == *name))
    {
        if let Some(variable) = imported
            .iter()
            .flatten()
            .rfind(|variable| variable.name == name)
        {
            hints.push(format!(
                "the log names {name}, which comes from {}",
                variable.field
            ));
        } else if imported.is_some()
            && errors
                .iter()
                .any(|error| error.contains(name) && mentions(error, &UNSET))
        {
            hints.push(format!(
                "the log names {name}, which neither env nor envFrom sets"
            ));
        }
    }
    if errors.iter().any(|line| mentions(line, &REJECTED)) {
        hints.extend(config::changed_secret(container));
    }
    hints
}

/// Returns the words that are written like the names of variables.
fn names_in(line: &str) -> Vec<&str> {
    let words = line
        .split(|character: char| !character.is_ascii_alphanumeric() && character != '_')
        .filter(|word| {
            word.len() >= 3
                && word.starts_with(|character: char| character.is_ascii_uppercase())
                && !word.contains(|character: char| character.is_ascii_lowercase())
                && !["ERROR", "FATAL", "WARN", "INFO", "DEBUG"].contains(word)
        });
    words.take(MAX_NAMES).collect()
}

/// Returns the names that a text refers to as `$(NAME)`.
fn references(text: &str) -> Vec<String> {
    let names = RefCell::new(Vec::new());
    nodeagent_core::env::expand(text, |name| {
        names.borrow_mut().push(name.to_owned());
        None
    });
    names.into_inner().into_iter().take(MAX_NAMES).collect()
}

/// Returns the name of a `$NAME` or `${NAME}` that both a setting and the line contain.
fn shell_reference<'t>(text: &'t str, line: &str) -> Option<&'t str> {
    names_in(text).into_iter().find(|name| {
        [format!("${name}"), format!("${{{name}}}")]
            .iter()
            .any(|reference| text.contains(reference) && line.contains(reference))
    })
}

/// Explains a reference that has reached the program as it is written.
fn unexpanded(container: &PodContainer<'_>, line: &str) -> Option<Finding> {
    let spec = container.spec;
    let own = container.spec.env.as_deref().unwrap_or_default();
    // Each text with its field, and the number of variables that are defined before it.
    let mut texts: Vec<(&str, String, usize)> = Vec::new();
    for (index, variable) in own.iter().enumerate() {
        texts.extend(
            variable
                .value
                .as_deref()
                .map(|value| (value, format!("env[{index}].value"), index)),
        );
    }
    // A script can print its own references.
    if container.script().is_none() {
        for (list, words) in [("command", &spec.command), ("args", &spec.args)] {
            let words = words.iter().flatten().enumerate();
            texts.extend(
                words.map(|(index, word)| (word.as_str(), format!("{list}[{index}]"), own.len())),
            );
        }
    }
    let is_logged = |name: &String| line.contains(&format!("$({name})"));
    for (text, field, before) in texts {
        let mut order = None;
        let (message, advice) = if let Some(name) = references(text).into_iter().find(is_logged) {
            match own.iter().position(|variable| variable.name == name) {
                Some(index) if index < before => continue,
                Some(index) if index > before => {
                    let mut moved = own.to_vec();
                    moved[before..=index].rotate_right(1);
                    order = Some(serde_json::json!(moved));
                    (
                        format!(
                            "gets $({name}) unexpanded in {}, because {name} is defined later in env",
                            own[before].name
                        ),
                        format!(
                            "change the order of env: move {name} before the variables that refer to it"
                        ),
                    )
                }
                _ => (
                    format!("gets $({name}) unexpanded, because no earlier variable has that name"),
                    match near_match::closest(
                        &name,
                        own.iter().map(|variable| variable.name.as_str()),
                    ) {
                        Some(similar) => format!("refer to $({similar})"),
                        None => format!(
                            "define {name} in env; variables of the image cannot be referred to"
                        ),
                    },
                ),
            }
        } else if let Some(name) = shell_reference(text, line) {
            let message =
                format!("gets ${name} unexpanded, because only a shell expands that syntax");
            (
                message,
                format!("write $({name}), or run the command with sh -c"),
            )
        } else {
            continue;
        };
        let finding = container
            .broken("NotExpanded", &message)
            .field(container.field(&field));
        let fix = Fix::guess(advice);
        return Some(finding.fix(match order {
            Some(order) => container.set(fix, "env", order),
            None => fix,
        }));
    }
    let mut values = config::variable_values(container).into_iter();
    let (id, key, _) = values.find(|(.., value)| {
        references(value).iter().any(is_logged) || shell_reference(value, line).is_some()
    })?;
    let message =
        format!("refers to a variable in {key}, but values of ConfigMaps are not expanded");
    let finding = Finding::broken("NotExpanded", id, message).field(format!("data[{key}]"));
    Some(finding.advice("compose the value in env of the container, with $(NAME)"))
}

/// Explains why a variable that the log asks for has no value.
fn unset(container: &PodContainer<'_>, name: &str) -> Option<Finding> {
    let subject = container.subject;
    let lacks = |why: &str, field: String| {
        container
            .broken(
                "VariableNotSet",
                &format!("lacks the variable {name}: {why}"),
            )
            .field(field)
    };
    let optional = |field: &str| {
        let absent = contents::absent(container, field);
        (!absent.is_empty())
            .then(|| lacks("an optional source is missing", container.field(field)).because(absent))
    };
    let own = container.spec.env.as_deref().unwrap_or_default();
    if let Some((index, variable)) = own
        .iter()
        .enumerate()
        .rfind(|(_, variable)| variable.name == name)
    {
        let field = format!("env[{index}]");
        if variable.value_from.is_none() && variable.value.as_deref().is_none_or(str::is_empty) {
            let why = "its last entry in env is empty, and overrides any other value";
            return Some(
                lacks(why, container.field(&field)).advice("give it a value, or remove the entry"),
            );
        }
        return optional(&field);
    }
    let imported = contents::imported(container)?;
    if imported.iter().any(|variable| variable.name == name) {
        return None;
    }
    if let Some(variable) = imported.iter().find(|variable| variable.key == name) {
        let finding = lacks(
            &format!("the prefix makes it {}", variable.name),
            format!("{}.prefix", variable.field),
        );
        return Some(finding.advice("remove the prefix, or rename the key"));
    }
    if let Some(finding) = contents::env_file(container, name) {
        return Some(finding);
    }
    let containers = subject.containers();
    let other = containers.iter().find(|other| {
        other
            .spec
            .env
            .iter()
            .flatten()
            .any(|variable| variable.name == name)
    });
    let mut volumes = subject.spec.volumes.iter().flatten();
    let why = if let Some(other) = other {
        format!("only {other} has it, and containers share no variables")
    } else if let Some(volume) =
        volumes.find(|volume| contents::files(subject, volume).is_some_and(|files| files.has(name)))
    {
        format!(
            "it is a file of the volume {}, and volumes set no variables",
            volume.name
        )
    } else {
        // A misspelled name explains more than a source that is allowed to be missing.
        let names = own
            .iter()
            .map(|variable| variable.name.as_str())
            .chain(imported.iter().map(|variable| variable.name.as_str()));
        return if near_match::closest(name, names).is_some() {
            None
        } else {
            optional("envFrom")
        };
    };
    Some(lacks(&why, container.field("env")).advice("add it to env or envFrom of this container"))
}
