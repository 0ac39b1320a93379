//! Adds the values that Compose implies, and removes the keys that have no effect.

use std::path::Path;

use crate::context::{Context, Variables};
use crate::error::Result;
use crate::node::{Map, Node, Value};
use crate::schema::{Nulls, Type};
use crate::syntax::started;

/// Patterns of the requests for devices of a service.
pub(crate) const DEVICE_REQUESTS: [&str; 2] = ["gpus.*", "deploy.resources.reservations.devices.*"];

/// Adds the defaults that depend on the directory and the variables of the project, which may be an
/// included one.
pub(crate) fn add_local(
    cx: &mut Context<'_>,
    root: &mut Node,
    directory: &Path,
    variables: &Variables,
) -> Result<()> {
    for build in root.select("services.*.build") {
        build.set_default("context", directory.to_string_lossy().into_owned());
    }
    for node in root
        .select("services.*.environment.*")
        .into_iter()
        .filter(|node| node.is_null())
    {
        node.template = Some("".into());
    }

    let mut value_of = |name: &str, at: &Node| {
        if at.template.is_none() && !name.is_empty() {
            cx.elsewhere.insert(name.to_owned());
        }
        let value = variables.get(name);
        cx.allocate(value.map_or(0, String::len), &at.location)
            .map(|()| value.cloned())
    };
    for pattern in ["services.*.environment", "services.*.build.args"] {
        for (name, node) in root.select(pattern).into_iter().flat_map(Node::entries_mut) {
            if node.is_null() {
                node.value = value_of(name, node)?.map_or(Value::Null, Value::String);
            }
        }
    }

    for pattern in ["secrets.*", "configs.*"] {
        for object in root.select(pattern) {
            let content = match object.get("content") {
                Some(content) => content.scalar_text(),
                None => value_of(object.text("environment"), object)?,
            };
            if let Some(content) = content {
                object.set("#content", content);
            }
        }
    }
    Ok(())
}

/// Adds the other defaults to the whole project.
pub(crate) fn add(root: &mut Node, project: &str) {
    root.set("name", project);
    root.set_default("services", Map::new());
    for service in root.select("services.*") {
        add_to_service(service);
    }

    if !root.select("services.*.networks.default").is_empty() {
        root.set_default("networks", Map::new());
        for networks in root.select("networks") {
            networks.set_default("default", Value::Null);
        }
    }

    for section in ["networks", "volumes", "secrets", "configs"] {
        for (key, entry) in root
            .get_mut(section)
            .into_iter()
            .flat_map(Node::entries_mut)
        {
            let name = if entry.is_true("external") {
                key.to_owned()
            } else {
                format!("{project}_{key}")
            };
            entry.set_default("name", name);
        }
    }

    for network in root.select("networks.*") {
        network.set_default("ipam", Map::new());
    }
}

fn add_to_service(service: &mut Node) {
    let has_networks = service
        .get("networks")
        .is_some_and(|networks| networks.entries().next().is_some());
    if !has_networks && service.get("network_mode").is_none() && service.get("provider").is_none() {
        service.set(
            "networks",
            Map::from([("default".to_owned(), service.with(Value::Null))]),
        );
    }

    if let Some(build) = service
        .get_mut("build")
        .filter(|build| build.get("dockerfile_inline").is_none())
    {
        build.set_default("dockerfile", "Dockerfile");
    }
    for args in service.select("build.args") {
        args.retain(|_, value| !value.is_null());
    }

    for secret in service.select("secrets.*") {
        secret.set_default("target", format!("/run/secrets/{}", secret.text("source")));
    }
    for port in service.select("ports.*") {
        port.set_default("protocol", "tcp");
        port.set_default("mode", "ingress");
    }

    for pattern in DEVICE_REQUESTS {
        for request in service.select(pattern) {
            if request.get("device_ids").is_none() {
                request.set_default("count", -1);
            }
        }
    }

    for bind in service.select("volumes.*.bind") {
        if bind.is_true("create_host_path") {
            bind.remove("create_host_path");
        }
    }
    if let Some(image) = service.get("image").map(|image| image.value.clone()) {
        for hook in service.select("pre_start.*") {
            hook.set_default("image", image.clone());
        }
    }

    for pattern in ["dns", "extra_hosts", "build.extra_hosts"] {
        for list in service.select(pattern) {
            let Value::List(items) = &mut list.value else {
                continue;
            };
            items.retain(|item| item.as_str() != Some(""));
            if pattern != "dns" {
                items.sort_by(|a, b| a.as_str().cmp(&b.as_str()));
            }
        }
    }

    if let Some(scale) = service.get("scale").map(|scale| scale.value.clone())
        && let Some(deploy) = service.get_mut("deploy").filter(|deploy| !deploy.is_null())
    {
        deploy.set_default("replicas", scale);
    }
    add_dependencies(service);
}

/// Adds the dependencies that other keys imply.
fn add_dependencies(service: &mut Node) {
    let items = |key| {
        service
            .get(key)
            .into_iter()
            .flat_map(Node::items)
            .filter_map(|item| Some((item.as_str()?, item)))
    };
    let name_of = |text: &str| text.split(':').next().unwrap_or_default().to_owned();

    let mut implied =
        Vec::from_iter(items("links").map(|(link, item)| (name_of(link), started(item), true)));
    for node in ["network_mode", "ipc", "pid", "uts"]
        .into_iter()
        .filter_map(|key| service.get(key))
    {
        let name = node.as_str().and_then(|text| text.strip_prefix("service:"));
        implied.extend(name.map(|name| (name.to_owned(), started(node), true)));
    }
    let volumes_from = items("volumes_from").filter(|(text, _)| !text.starts_with("container:"));
    implied.extend(volumes_from.map(|(text, item)| (name_of(text), started(item), false)));

    service.set_default("depends_on", Map::new());
    let Some(dependencies) = service.get_mut("depends_on") else {
        return;
    };
    for (name, mut dependency, restart) in implied {
        dependency.set("restart", restart);
        if dependencies.get(&name).is_none() {
            dependencies.insert(&name, dependency);
        }
    }
    for dependency in dependencies.children_mut() {
        dependency.set_default("required", true);
    }
}

/// Removes the keys whose value means the same as none, such as `privileged: false`.
pub(crate) fn remove_empty(node: &mut Node, expected: &Type) {
    match expected.innermost() {
        Type::List(item, _) | Type::Map(item) => {
            for child in node.children_mut() {
                remove_empty(child, item);
            }
        }
        Type::Pairs(Nulls::Empty) => {
            for child in node.children_mut() {
                if child.is_null() {
                    child.value = "".into();
                }
            }
        }
        Type::Object(_) => node.retain(|key, child| {
            remove_empty(child, expected.child(key));
            !is_empty(child, expected.child(key))
        }),
        _ => {}
    }
}

fn is_empty(node: &Node, expected: &Type) -> bool {
    match (&node.value, expected.innermost()) {
        (_, Type::Any) => false,
        (Value::Null, _) => true,
        _ if expected
            .layers()
            .any(|layer| matches!(layer, Type::Kept(_))) =>
        {
            false
        }
        (Value::Bool(value), _) => !value,
        (Value::Int(value), _) => *value == 0,
        (Value::Float(value), _) => *value == 0.0,
        (Value::String(text), Type::Bytes) => text == "0",
        (Value::String(text), Type::Duration) => text == "0s",
        (Value::String(text), _) => text.is_empty(),
        (Value::List(items), _) => items.is_empty(),
        (Value::Map(entries), inner) => entries.is_empty() && !matches!(inner, Type::Object(_)),
    }
}
