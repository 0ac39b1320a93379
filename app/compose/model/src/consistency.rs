//! Checks of the rules that concern several keys, and of the references between the parts of a
//! project.

use std::collections::{BTreeMap, BTreeSet};

use crate::defaults::DEVICE_REQUESTS;
use crate::error::{Diagnostic, Result, suggest};
use crate::node::Node;

/// The references of a service: the top-level section, the key of the service, and the noun for an
/// entry.
const REFERENCES: [(&str, &[&str], &str); 6] = [
    ("networks", &["networks"], "network"),
    ("volumes", &["volumes"], "volume"),
    ("secrets", &["secrets"], "secret"),
    ("secrets", &["build", "secrets"], "secret"),
    ("configs", &["configs"], "config"),
    ("models", &["models"], "model"),
];

/// Keys of a service, and the keys below `deploy` that must agree with them.
const ALIASES: [(&str, &[&str]); 5] = [
    ("scale", &["deploy", "replicas"]),
    ("cpus", &["deploy", "resources", "limits", "cpus"]),
    ("mem_limit", &["deploy", "resources", "limits", "memory"]),
    (
        "mem_reservation",
        &["deploy", "resources", "reservations", "memory"],
    ),
    ("pids_limit", &["deploy", "resources", "limits", "pids"]),
];

/// A use of an entry of a top-level section.
pub(crate) struct Reference<'a> {
    pub section: &'static str,
    pub name: &'a str,
    noun: &'static str,
    node: &'a Node,
}

pub(crate) fn entries<'a>(
    node: &'a Node,
    key: &str,
) -> impl Iterator<Item = (&'a str, &'a Node)> + use<'a> {
    node.get(key).into_iter().flat_map(Node::entries)
}

fn items<'a>(node: &'a Node, path: &[&str]) -> &'a [Node] {
    node.find(path).map_or(&[], Node::items)
}

/// Returns the networks, volumes, secrets, configs and models that a service uses.
pub(crate) fn references(service: &Node) -> Vec<Reference<'_>> {
    let mut found = Vec::new();
    for (section, path, noun) in REFERENCES {
        let is_named = |item: &&Node| {
            section != "volumes"
                || (item.text("type") == "volume" && !item.text("source").is_empty())
        };
        let listed = items(service, path)
            .iter()
            .filter(is_named)
            .map(|item| (item.text("source"), item));
        let uses = service
            .find(path)
            .into_iter()
            .flat_map(Node::entries)
            .chain(listed);
        found.extend(uses.map(|(name, node)| Reference {
            section,
            name,
            noun,
            node,
        }));
    }
    found
}

/// Checks the whole project, before its empty values are removed.
pub(crate) fn check_definitions(root: &mut Node) -> Result<()> {
    for (name, volume) in entries(root, "volumes").filter(|(_, volume)| volume.is_true("external"))
    {
        let is_allowed = |key: &str| matches!(key, "name" | "external") || key.starts_with("x-");
        if let Some((key, node)) = volume.entries().find(|(key, _)| !is_allowed(key)) {
            let message =
                format!("volumes.{name}: an external volume cannot have `{key}`; remove it");
            return Err(Diagnostic::at(node, message));
        }
    }

    for (section, keys) in [
        ("secrets", &["file", "environment"][..]),
        ("configs", &["file", "environment", "content"]),
    ] {
        for (name, object) in entries(root, section) {
            let count = keys.iter().filter(|key| object.get(key).is_some()).count();
            if count > 1 || (count == 0 && !object.is_true("external")) {
                let message =
                    format!("{section}.{name}: needs exactly one of {keys:?}, or `external: true`");
                return Err(Diagnostic::at(object, message));
            }
        }
    }

    for pattern in DEVICE_REQUESTS {
        for request in root.select(&format!("services.*.{pattern}")) {
            if request.get("count").is_some() && request.get("device_ids").is_some() {
                let message = "`count` and `device_ids` exclude each other; remove one";
                return Err(Diagnostic::at(request, message));
            }
        }
    }
    Ok(())
}

/// Checks the active services, which are the only ones in `root`.
pub(crate) fn check_services(root: &Node, disabled: &BTreeSet<String>) -> Result<()> {
    let mut container_names = BTreeMap::new();
    for (name, service) in entries(root, "services") {
        let checked = check_references(root, service, disabled)
            .and_then(|()| check_build(root, service))
            .and_then(|()| check_keys(service))
            .and_then(|()| check_mounts(service));
        checked.map_err(|error| error.below(&format!("services.{name}")))?;
        if let Some(node) = service.get("container_name")
            && let Some(other) = container_names.insert(node.as_str(), name)
        {
            let message = format!(
                "services.{name}: the service {other:?} has the same container_name; change one"
            );
            return Err(Diagnostic::at(node, message));
        }
    }
    check_cycles(root)
}

fn check_references(root: &Node, service: &Node, disabled: &BTreeSet<String>) -> Result<()> {
    let undefined = |section: &str, noun: &str, name: &str, node: &Node| {
        let known = entries(root, section).map(|entry| entry.0);
        let remedy = suggest(name, known, &format!("add it to the top-level `{section}`"));
        Diagnostic::at(node, format!("the {noun} {name:?} is not defined{remedy}"))
    };

    for Reference {
        section,
        name,
        noun,
        node,
    } in references(service)
    {
        root.find(&[section, name])
            .ok_or_else(|| undefined(section, noun, name, node))?;
    }

    for (name, dependency) in entries(service, "depends_on") {
        if !disabled.contains(name) {
            root.find(&["services", name])
                .ok_or_else(|| undefined("services", "service", name, dependency))?;
        } else if dependency.is_true("required") {
            let remedy = "activate one of its profiles with --profile, or set `required: false`";
            let message = format!("depends on {name:?}, which is not active; {remedy}");
            return Err(Diagnostic::at(dependency, message));
        }
    }
    Ok(())
}

fn check_build(root: &Node, service: &Node) -> Result<()> {
    let Some(build) = service.get("build") else {
        let has_image = service.get("image").or(service.get("provider")).is_some();
        return if has_image {
            Ok(())
        } else {
            Err(Diagnostic::at(
                service,
                "has no `image` and no `build`; add one",
            ))
        };
    };

    exclusive(build, "dockerfile", "dockerfile_inline")?;
    for (_, context) in entries(build, "additional_contexts") {
        if let Some(name) = context
            .as_str()
            .and_then(|text| text.strip_prefix("service:"))
            && root.find(&["services", name, "build"]).is_none()
        {
            let message = format!("{name:?} is not an active service with `build`; name one");
            return Err(Diagnostic::at(context, message));
        }
    }

    match (service.get("platform"), items(build, &["platforms"])) {
        (Some(platform), platforms @ [_, ..]) if !platforms.contains(platform) => {
            Err(Diagnostic::at(
                platform,
                "`platform` is not in `build.platforms`; add it there",
            ))
        }
        _ => Ok(()),
    }
}

fn exclusive(node: &Node, first: &str, second: &str) -> Result<()> {
    match node.get(first).and(node.get(second)) {
        Some(node) => Err(Diagnostic::at(
            node,
            format!("`{first}` and `{second}` exclude each other; remove one"),
        )),
        None => Ok(()),
    }
}

fn check_keys(service: &Node) -> Result<()> {
    exclusive(service, "network_mode", "networks")?;
    if let Some(first) = items(service, &["healthcheck", "test"]).first()
        && !matches!(first.as_str(), Some("CMD" | "CMD-SHELL" | "NONE"))
    {
        return Err(Diagnostic::at(
            first,
            "`healthcheck.test` must start with CMD, CMD-SHELL or NONE",
        ));
    }

    for (key, path) in ALIASES {
        // Like Compose, this also rejects a key that is missing in an existing `limits` or
        // `reservations`.
        if let Some(node) = service.get(key)
            && service.find(&path[..path.len() - 1]).is_some()
            && service.find(path) != Some(node)
        {
            let message = format!("`{key}` differs from `{}`; set only that", path.join("."));
            return Err(Diagnostic::at(node, message));
        }
    }

    let replicas = service
        .get("scale")
        .or(service.find(&["deploy", "replicas"]));
    if let Some(name) = service.get("container_name")
        && replicas.and_then(|node| node.to_json().as_i64()) > Some(1)
    {
        return Err(Diagnostic::at(
            name,
            "several replicas cannot have one `container_name`; remove it",
        ));
    }

    for watch in items(service, &["develop", "watch"]) {
        if watch.get("target").is_none() && watch.text("action").starts_with("sync") {
            let message = "an item of `develop.watch` that syncs needs a `target`; add it";
            return Err(Diagnostic::at(watch, message));
        }
    }
    Ok(())
}

fn check_mounts(service: &Node) -> Result<()> {
    let tmpfs = items(service, &["tmpfs"])
        .iter()
        .filter_map(|item| Some((item.as_str()?.split(':').next()?, item)));
    let volumes = items(service, &["volumes"])
        .iter()
        .map(|item| (item.text("target"), item));

    let mut targets = BTreeMap::new();
    for (target, node) in tmpfs.chain(volumes) {
        if let Some(other) = targets.insert(target, &node.location) {
            let message = format!("{target} is already mounted at {other}; remove one mount");
            return Err(Diagnostic::at(node, message));
        }
    }
    Ok(())
}

/// Searches the dependencies depth first, without recursion, because a chain can be as long as the
/// file.
fn check_cycles(root: &Node) -> Result<()> {
    let dependencies = |name| {
        root.find(&["services", name, "depends_on"])
            .into_iter()
            .flat_map(Node::entries)
    };

    // A service is true here while it is on the stack.
    let mut visited = BTreeMap::new();
    for (start, _) in entries(root, "services") {
        visited.insert(start, true);
        let mut stack = vec![(start, dependencies(start))];
        while let Some((current, remaining)) = stack.last_mut() {
            let Some((name, node)) = remaining.next() else {
                visited.insert(*current, false);
                stack.pop();
                continue;
            };
            match visited.get(name) {
                Some(true) => {
                    let cycle = Vec::from_iter(
                        stack
                            .iter()
                            .map(|(service, _)| *service)
                            .skip_while(|service| *service != name)
                            .chain([name]),
                    );
                    let message = format!(
                        "services depend on each other: {}; remove one dependency",
                        cycle.join(" -> ")
                    );
                    return Err(Diagnostic::at(node, message));
                }
                Some(false) => {}
                None => {
                    visited.insert(name, true);
                    stack.push((name, dependencies(name)));
                }
            }
        }
    }
    Ok(())
}
