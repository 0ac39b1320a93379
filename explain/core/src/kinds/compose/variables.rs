//! Variables and secrets that a failing service lacks. In a Compose file, `${NAME}` is empty if nothing sets it.

use explain_types::{Finding, Fix};
use k8s_openapi::api::core::v1::Secret;

use super::member::Member;
use crate::context::mask;
use crate::kinds::pod::{MISSING_FILE, mentions};

/// Parts of the errors about a variable without a value.
const DEMANDS: [&str; 14] = [
    "not set",
    "unset",
    "required",
    "missing",
    "must be set",
    "must set",
    "specify",
    "not specified",
    "not provided",
    "keyerror",
    "undefined",
    "not defined",
    "empty",
    "unbound",
];
/// Maximum number of empty variables that are named.
const MAX_NAMED: usize = 6;
/// Parts of the errors about a login without a user or a password.
const ANONYMOUS_LOGIN: [&str; 4] = [
    "user name",
    "authentication",
    "access denied",
    "no password",
];
/// Directory of the files in `secrets`.
const SECRETS: &str = "/run/secrets/";

/// Returns the finding that the log asks for a variable that has no value.
pub(super) fn missing(member: &Member<'_>, lines: &[String]) -> Option<Finding> {
    let environment = member.environment()?;
    let has_value = |name: &str| environment.get(name).is_some_and(|value| !value.is_empty());
    let name = demanded(lines).into_iter().find(|name| !has_value(name))?;

    let origin = &member.origin;
    let key = format!("environment.{name}");
    if environment.contains_key(name) {
        let fix = Fix::guess(format!(
            "give {name} a value, or set the variable that it refers to in .env"
        ));
        let finding = member.broken(
            "VariableNotSet",
            &key,
            format!("needs the variable {name}, which is empty"),
        );
        return Some(finding.fix(origin.edit(fix, Vec::new())));
    }

    let diff = origin.diff("environment", &[], &[format!("{name}: ...")]);
    let finding = member
        .broken(
            "VariableNotSet",
            &key,
            format!("needs the variable {name}, which is not set"),
        )
        .evidence("a variable of .env reaches a service only through environment or env_file");
    Some(finding.fix(origin.edit(Fix::guess(format!("set {name}")), diff)))
}

/// Returns the finding that a variable has a value which explains one of these errors.
pub(super) fn wrong_value(member: &Member<'_>, errors: &[&str]) -> Option<Finding> {
    let is_login = errors.iter().any(|line| mentions(line, &ANONYMOUS_LOGIN));

    member.environment()?.iter().find_map(|(name, value)| {
        let is_quoted = ['"', '\''].iter().any(|quote| value.starts_with(*quote) && value.ends_with(*quote));
        let (reason, message, advice) = if is_quoted && is_named(errors, name) {
            (
                "QuotedValue",
                format!("has quotes around the value of {name}, which are part of it"),
                "remove the quotes: in a list, NAME=\"value\" keeps them",
            )
        } else if is_login && value.contains("://:@") {
            (
                "EmptyCredentials",
                format!("has a URL with an empty user and password in {name}"),
                "refer only to variables of .env or the shell: those of env_file are not interpolated",
            )
        } else {
            return None;
        };

        let fix = member.origin.edit(Fix::guess(advice), Vec::new());
        Some(member.broken(reason, &format!("environment.{name}"), message).fix(fix))
    })
}

/// Returns the finding that a service misses a file in the directory of the secrets, and mounts none there.
pub(super) fn unlisted_secret(member: &Member<'_>, errors: &[&str]) -> Option<Finding> {
    let line = errors.iter().find(|line| mentions(line, &MISSING_FILE))?;
    let is_unlisted = |path: &str| {
        let mut mounts = member.container.volume_mounts.iter().flatten();
        path.starts_with(SECRETS)
            && !mounts.any(|mount| path.starts_with(mount.mount_path.as_str()))
    };

    let file = match line
        .split([' ', '"', '\'', ':', ','])
        .find(|word| is_unlisted(word))
    {
        Some(path) => path.to_owned(),
        None => {
            let mut variables = member.environment()?.into_iter();
            let (name, _) =
                variables.find(|(name, value)| line.contains(&mask(name)) && is_unlisted(value))?;
            format!("the file that {name} names")
        }
    };

    let message = format!("looks for {file}, but does not list that secret");
    let fix = member.origin.edit(
        Fix::guess("add it to the secrets of this service"),
        Vec::new(),
    );
    Some(
        member
            .broken("SecretNotListed", "secrets", message)
            .fix(fix),
    )
}

/// Returns the line of evidence that the log names a hash without a `$`, which most hashes of passwords have.
pub(super) fn dollar_hint(member: &Member<'_>, errors: &[&str]) -> Option<String> {
    let mut variables = member.environment()?.into_iter();
    let (name, _) = variables.find(|(name, value)| {
        name.contains("HASH") && !value.contains('$') && is_named(errors, name)
    })?;
    Some(format!(
        "may be relevant: {name} has no $. If you wrote one, it was interpolated: write $$, or use single quotes in .env"
    ))
}

/// Whether an error has the name of a variable, as the mask of its value does too.
fn is_named(errors: &[&str], name: &str) -> bool {
    let is_separator = |character: char| !character.is_ascii_alphanumeric() && character != '_';
    errors
        .iter()
        .any(|line| line.split(is_separator).any(|word| word == name))
}

/// Returns the line of evidence that names the empty variables, if there are any.
pub(super) fn empty_hint(member: &Member<'_>) -> Option<String> {
    let environment = member.environment()?;
    let empty = environment.iter().filter(|(_, value)| value.is_empty());
    let names: Vec<&str> = empty
        .map(|(name, _)| name.as_str())
        .take(MAX_NAMED)
        .collect();
    (!names.is_empty()).then(|| {
        format!(
            "may be relevant: these variables are empty: {}",
            names.join(", ")
        )
    })
}

/// Makes the findings about a key of the Secret that holds `environment` findings about the service.
pub(super) fn move_to_service(member: &Member<'_>, causes: &mut [Finding]) {
    for cause in causes
        .iter_mut()
        .filter(|cause| cause.object.is::<Secret>())
    {
        let Some(key) = cause.field.strip_prefix("data") else {
            continue;
        };
        let field = member.origin.key(&format!(
            "environment.{}",
            key.trim_matches(['.', '[', ']'])
        ));

        cause.field = field;
        cause.object = member.workload.clone();
    }
}

/// Returns the names of the variables that errors ask for. A list can follow in the next line.
fn demanded(lines: &[String]) -> Vec<&str> {
    let mut names = Vec::new();
    let mut is_listed = false;
    for line in lines {
        let lower = line.to_lowercase();
        let is_demand = DEMANDS.iter().any(|part| lower.contains(part))
            && !["warn", "default", "skipping"]
                .iter()
                .any(|part| lower.contains(part));

        if is_demand || is_listed {
            names.extend(
                line.split(|character: char| {
                    !character.is_ascii_alphanumeric() && !"_/".contains(character)
                })
                .find(|word| is_name(word)),
            );
        }
        is_listed = is_demand && line.trim_end().ends_with(':');
    }
    names
}

/// Whether a word is written like the name of a variable, and is no path or error code.
fn is_name(word: &str) -> bool {
    word.contains('_')
        && word.starts_with(|character: char| character.is_ascii_uppercase())
        && !word.contains(|character: char| character.is_ascii_lowercase() || character == '/')
        && !["ERR_", "ER_", "E_"]
            .iter()
            .any(|start| word.starts_with(start))
}
