//! What two services must agree on: the volume with their files, a password, and the name of a database.

use std::collections::BTreeMap;

use explain_types::{Finding, Fix};

use super::addresses::{self, Address};
use super::member::Member;
use super::peers;
use crate::context::mask;
use crate::kinds::pod::{MISSING_FILE, mentions};

/// Maximum number of other services that are compared.
const MAX_PEERS: usize = 32;
/// Parts of the errors about a login.
const LOGIN_ERRORS: &[&str] = &[
    "authentication",
    "access denied",
    "access_refused",
    "noauth",
    "wrongpass",
    "no password",
];
/// Settings that a client needs from its server, each with the ends of its variables and the parts of its errors.
const SETTINGS: [(&str, &[&str], &[&str]); 4] = [
    ("password", &["PASSWORD", "PASS", "PWD"], LOGIN_ERRORS),
    (
        "user",
        &["USER", "USERNAME"],
        &["role \"", "authentication failed", "access denied for user"],
    ),
    (
        "database",
        &["DATABASE", "_DB", "DB_NAME", "DBNAME"],
        &["fatal:  database", "unknown database"],
    ),
    (
        "key",
        &["SECRET", "_KEY", "TOKEN"],
        &["signature", "invalid token", "invalid api key"],
    ),
];

/// Returns the difference from another service of the App that explains one of these errors.
pub(super) fn mismatch(member: &Member<'_>, errors: &[&str]) -> Option<Finding> {
    // Without the permission to read them, the log has no masks either.
    let environment = member.environment().unwrap_or_default();
    let addresses = addresses::in_variables(&environment);
    let dependencies = member.dependencies();

    let missing = errors.iter().filter(|line| mentions(line, &MISSING_FILE));
    let missing: Vec<String> = missing.map(|line| unmasked(line, &environment)).collect();

    let peers = peers::of_app(member.cx, &member.origin);
    peers
        .iter()
        .filter(|peer| peer.name != member.origin.service)
        .take(MAX_PEERS)
        .find_map(|peer| {
            let other = Member::all(member.cx, peer.pod.as_deref()?, member.workload)
                .into_iter()
                .next()?;
            let address = addresses
                .iter()
                .find(|address| peer.has_name(&address.host));
            let is_server = address.is_some() || dependencies.contains(&peer.name);
            // The files of a database are not meant for its clients, whatever their paths are.
            let has_database_url = address.is_some_and(|address| !address.usual_ports.is_empty());

            let volume = if has_database_url {
                None
            } else {
                unshared_volume(member, &other, &missing)
            };
            volume.or_else(|| {
                if is_server {
                    other_value(member, &other, address, errors)
                } else {
                    None
                }
            })
        })
}

/// Returns a line with the values of the variables in it. It must not be shown.
fn unmasked(line: &str, environment: &BTreeMap<String, String>) -> String {
    let found = environment
        .iter()
        .find(|(name, _)| line.contains(&mask(name)));
    found.map_or_else(
        || line.to_owned(),
        |(name, value)| line.replacen(&mask(name), value, 1),
    )
}

/// Returns the finding that a service misses files where only the other one mounts a volume.
fn unshared_volume(member: &Member<'_>, other: &Member<'_>, errors: &[String]) -> Option<Finding> {
    let is_missed = |directory: &str| {
        let words = errors
            .iter()
            .flat_map(|line| line.split([' ', '"', '\'', ':', ',', '=', '(', ')']));
        words
            .filter_map(|word| word.strip_prefix(directory))
            .any(|rest| rest.is_empty() || rest.starts_with('/'))
    };
    let own = member.claims();
    let (name, path) = other
        .claims()
        .into_iter()
        .find(|mount| !own.contains(mount) && is_missed(mount.1))?;

    let origin = &member.origin;
    let message = format!(
        "looks for files in {path}, but does not mount the volume {name} there, as the service {} does",
        other.origin.service
    );
    let diff = origin.diff("volumes", &[], &[format!("{name}:{path}")]);
    let fix = origin.edit(
        Fix::observed(format!("mount the volume {name} in both services")),
        diff,
    );
    Some(
        member
            .broken("VolumeNotShared", "volumes", message)
            .fix(fix),
    )
}

/// Returns the finding that no variable of a client has the value with which its server is set up.
fn other_value(
    client: &Member<'_>,
    server: &Member<'_>,
    address: Option<&Address>,
    errors: &[&str],
) -> Option<Finding> {
    let own = client.environment()?;
    let of_server = server.environment()?;

    SETTINGS.into_iter().find_map(|(setting, ends, parts)| {
        errors.iter().find(|line| mentions(line, parts))?;
        // MYSQL_ALLOW_EMPTY_PASSWORD and MYSQL_RANDOM_ROOT_PASSWORD are switches.
        let is_setting = |name: &str| {
            ends.iter().any(|end| name.ends_with(*end)) && !mentions(name, &["allow", "random"])
        };
        let is_known = |wanted: &str| {
            own.iter()
                .any(|(name, value)| match name.strip_suffix("_FILE") {
                    // The content of the file is unknown.
                    Some(name) => is_setting(name),
                    None if is_setting(name) => value == wanted,
                    // A user or a host often has the name of the database.
                    None if mentions(name, &["user", "host"]) => false,
                    None => value
                        .split(['/', ':', '@', '?', '=', ';', '&', ' '])
                        .any(|part| part == wanted),
                })
        };

        let wanted: Vec<_> = of_server
            .iter()
            .filter(|(name, value)| is_setting(name) && !value.is_empty())
            .collect();
        let (name, _) = wanted.first()?;
        if wanted.iter().any(|(_, value)| is_known(value)) {
            return None;
        }

        // The URL of a database has its credentials. The URL of an API has none of the API's own.
        let url = address
            .filter(|address| !address.usual_ports.is_empty())
            .and_then(|address| address.variable.as_ref());
        let variable = own.keys().find(|name| is_setting(name)).or(url)?;

        let service = &server.origin.service;
        let message = format!("does not have the {setting} of the service {service}");
        let fix = Fix::guess(format!(
            "give both services the same {setting}; in a URL, encode its special characters"
        ));
        let finding = client
            .broken(
                "SettingDiffers",
                &format!("environment.{variable}"),
                message,
            )
            .evidence(format!(
                "{service} has it in {name}, and {variable} has another {setting} or none"
            ));
        Some(finding.fix(client.origin.edit(fix, Vec::new())))
    })
}
