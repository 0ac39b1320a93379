//! The top-level keys, and the keys of networks, volumes, secrets and configs.

use super::Duplicates::Allowed;
use super::Type::{self, *};
use super::{COMPOSE_FILE, INT, LABELS, OPTIONS, PATH, PATHS, SERVICE, STRINGS};
use crate::error::{Diagnostic, Result};
use crate::node::{Node, Value};
use crate::syntax::{self, Origin};

pub(crate) const PROJECT: Type = Object(&[
    (
        "configs",
        Converted(
            check_names,
            &Map(&Converted(syntax::external_name, &CONFIG)),
        ),
    ),
    ("include", List(&StringAs("path", &INCLUDE), Allowed)),
    ("models", Map(&MODEL)),
    ("name", Text),
    (
        "networks",
        Map(&Nullable(&Converted(syntax::external_name, &NETWORK))),
    ),
    (
        "secrets",
        Converted(
            check_names,
            &Map(&Converted(syntax::external_name, &SECRET)),
        ),
    ),
    ("services", Kept(&Converted(check_names, &Map(&SERVICE)))),
    ("version", Text),
    (
        "volumes",
        Converted(check_names, &Map(&Nullable(&Converted(volume, &VOLUME)))),
    ),
]);

const INCLUDE: Type = Object(&[
    ("env_file", PATHS),
    (
        "path",
        Converted(syntax::string_as_list, &List(&COMPOSE_FILE, Allowed)),
    ),
    ("project_directory", PATH),
]);

const NETWORK: Type = Object(&[
    ("attachable", Bool),
    ("driver", Text),
    ("driver_opts", OPTIONS),
    ("enable_ipv4", Kept(&Bool)),
    ("enable_ipv6", Kept(&Bool)),
    ("external", Bool),
    ("internal", Bool),
    (
        "ipam",
        Object(&[
            ("config", Merged(merge_pools, &List(&POOL, Allowed))),
            ("driver", Text),
            ("options", OPTIONS),
        ]),
    ),
    ("labels", LABELS),
    ("name", Text),
]);

const POOL: Type = Object(&[
    ("aux_addresses", OPTIONS),
    ("gateway", Text),
    ("ip_range", Text),
    ("subnet", Text),
]);

const VOLUME: Type = Object(&[
    ("#device", Kept(&Text)),
    ("driver", Text),
    ("driver_opts", OPTIONS),
    ("external", Bool),
    ("labels", LABELS),
    ("name", Text),
]);

const SECRET: Type = Object(&[
    ("driver", Text),
    ("driver_opts", OPTIONS),
    ("environment", Text),
    ("external", Bool),
    ("file", PATH),
    ("labels", LABELS),
    ("name", Text),
    ("template_driver", Text),
]);

const CONFIG: Type = Object(&[
    ("content", Text),
    ("environment", Text),
    ("external", Bool),
    ("file", PATH),
    ("labels", LABELS),
    ("name", Text),
    ("template_driver", Text),
]);

const MODEL: Type = Object(&[
    ("context_size", INT),
    ("model", Required(&Text)),
    ("name", Text),
    ("runtime_flags", STRINGS),
]);

fn check_names(_: &mut Origin<'_, '_>, node: &mut Node) -> Result<()> {
    let is_valid = |name: &str| {
        name.bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte))
    };
    match node
        .entries()
        .find(|(name, _)| name.is_empty() || !is_valid(name))
    {
        Some((name, entry)) => Err(Diagnostic::at(
            entry,
            format!("{name:?} is not a valid name; use letters, digits, `.`, `_` and `-`"),
        )),
        None => Ok(()),
    }
}

/// Converts a volume. The device of a local volume that binds a directory is a path on the client.
fn volume(origin: &mut Origin<'_, '_>, node: &mut Node) -> Result<()> {
    if let Some(mut device) = node
        .get("driver_opts")
        .and_then(|options| options.get("device"))
        .cloned()
    {
        let written = device.as_str().map(str::to_owned);
        syntax::path(origin, &mut device)?;
        // An empty value replaces the value of an earlier file.
        let resolved = device
            .as_str()
            .filter(|path| written.as_deref() != Some(*path));
        node.set("#device", resolved.unwrap_or_default());
    }
    if node.text("driver") == "local"
        && node
            .get("driver_opts")
            .is_some_and(|options| options.text("o") == "bind")
    {
        node.select("driver_opts.device")
            .into_iter()
            .try_for_each(|device| syntax::path(origin, device))?;
    }
    syntax::external_name(origin, node)
}

/// Replaces the address pools. A pool keeps the other keys of an earlier one with its subnet.
fn merge_pools(earlier: &mut Node, later: &mut Node) {
    let mut pools = std::collections::BTreeMap::from_iter(
        earlier
            .items()
            .iter()
            .map(|pool| (pool.text("subnet"), pool)),
    );
    for pool in later.children_mut() {
        for (key, node) in pools
            .remove(pool.text("subnet"))
            .into_iter()
            .flat_map(Node::entries)
        {
            pool.set_default(key, node.value.clone());
        }
    }
    earlier.value = Value::Null;
}
