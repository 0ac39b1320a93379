//! Subresources of pods.

use super::creation::default_pod_level_resources;
use crate::checks::pod_annotations::{self, MIRROR};
use crate::component::json;
use crate::disabled_fields;
use crate::kinds::prelude::*;

const CONNECT_VERBS: &[ResourceVerb] = &[ResourceVerb::Create, ResourceVerb::Get];
const CREATE: &[ResourceVerb] = &[ResourceVerb::Create];

pub const SUBRESOURCES: &[Subresource] = &[
    Subresource::operation(
        "attach",
        ("", "PodAttachOptions"),
        CONNECT_VERBS,
        Action::Attach,
    ),
    Subresource {
        access: Access::RESTRICTED,
        ..Subresource::operation("binding", ("", "Binding"), CREATE, Action::Binding)
    },
    Subresource {
        prepare_for_update: ephemeral_update,
        validate_update: check_ephemeral_update,
        ..Subresource::part("ephemeralcontainers")
    },
    Subresource::operation("eviction", ("policy", "Eviction"), CREATE, Action::Eviction),
    Subresource::operation("exec", ("", "PodExecOptions"), CONNECT_VERBS, Action::Exec),
    Subresource {
        verbs: &[ResourceVerb::Get],
        action: Action::Log,
        access: Access::VIEW,
        ..Subresource::part("log")
    },
    Subresource::operation(
        "portforward",
        ("", "PodPortForwardOptions"),
        CONNECT_VERBS,
        Action::PortForward,
    ),
    Subresource::operation(
        "proxy",
        ("", "PodProxyOptions"),
        PROXY_VERBS,
        Action::PodProxy,
    ),
    Subresource {
        prepare_for_update: resize_update,
        validate_update: check_resize,
        ..Subresource::part("resize")
    },
    Subresource {
        prepare_for_update: restore_qos_class,
        validate_update: check_status,
        ..STATUS
    },
];

/// Restores the QoS class if a write of the status omits it.
fn restore_qos_class(new: &mut Value, old: &Value, _: &str) {
    let class = old["status"].get("qosClass").cloned();
    if let (Some(class), Value::Object(pod)) = (class, new) {
        object_in(pod, "status").entry("qosClass").or_insert(class);
    }
}

/// Checks what other components act on: the immutable annotations, the QoS class and the addresses.
fn check_status(new: &Value, old: &Value, errors: &mut ErrorList) {
    pod_annotations::check_update(
        &new["metadata"]["annotations"],
        &old["metadata"]["annotations"],
        errors,
    );

    if old["status"]
        .get("qosClass")
        .is_some_and(|class| *class != new["status"]["qosClass"])
    {
        check_same(new, old, &["status", "qosClass"], errors);
    }
    let root = FieldPath::root("status");
    for field in ["podIP", "hostIP"] {
        let address = &new["status"][field];
        if !text(address).is_empty() && *address != old["status"][field] {
            pod_spec::check_ip(address, &root.field(field), errors);
        }
    }
    for field in ["podIPs", "hostIPs"] {
        let addresses = items(&new["status"][field]);
        let path = root.field(field);
        for (index, address) in addresses.iter().enumerate() {
            if !items(&old["status"][field]).contains(address) {
                pod_spec::check_ip(&address["ip"], &path.index(index), errors);
            }
        }
        let ipv6 = addresses
            .iter()
            .filter(|address| text(&address["ip"]).contains(':'))
            .count();
        if ipv6 > 1 || addresses.len() - ipv6 > 1 {
            let detail = "may specify no more than one IP for each IP family";
            errors.invalid(&path, new["status"][field].clone(), detail);
        }
    }
}

/// Checks that existing ephemeral containers are neither changed nor removed.
fn check_ephemeral_update(new: &Value, old: &Value, errors: &mut ErrorList) {
    pod_spec::check_pod(new, errors);
    let path = FieldPath::root("spec.ephemeralContainers");
    if old["metadata"]["annotations"].get(MIRROR).is_some() {
        return errors.forbidden(&path, "static pods do not support ephemeral containers");
    }
    let now = items(&new["spec"]["ephemeralContainers"]);
    for before in items(&old["spec"]["ephemeralContainers"]) {
        let name = text(&before["name"]);
        let change = match now
            .iter()
            .find(|container| container["name"] == before["name"])
        {
            None => "removed",
            Some(after) if after != before => "changed",
            Some(_) => continue,
        };
        errors.forbidden(
            &path,
            format!("existing ephemeral containers {name:?} may not be {change}\n"),
        );
    }
}

/// Checks a resize: only CPU and memory can change, and the pod must keep its QoS class.
fn check_resize(new: &Value, old: &Value, errors: &mut ErrorList) {
    pod_spec::check_pod(new, errors);
    let root = FieldPath::root("spec");
    if old["metadata"]["annotations"].get(MIRROR).is_some() {
        let field_path = FieldPath::root("metadata.annotations[kubernetes.io/config.mirror]");
        return errors.forbidden(&field_path, "static pods cannot be resized");
    }
    let class = |pod: &Value| json::qos_class(&pod["spec"]).as_str();
    if class(new) != class(old) {
        let detail = "Pod QOS Class may not change as a result of resizing";
        errors.invalid(&root, class(new), detail);
    }
    if !check_same_containers(new, old, errors) {
        return;
    }

    if !check_resized(
        &new["spec"],
        &old["spec"],
        &root,
        "pod-level resource",
        errors,
    ) {
        errors.forbidden(
            &root,
            "only cpu and memory resources are mutable at pod-level",
        );
    }
    for field in ["containers", "initContainers"] {
        let field_path = root.field(field);
        let pairs = items(&new["spec"][field])
            .iter()
            .zip(items(&old["spec"][field]));
        for (index, (now, before)) in pairs.enumerate() {
            let path = field_path.index(index);
            if check_resized(now, before, &path, "resource", errors) {
                continue;
            }
            if field == "containers" {
                errors.forbidden(&root, "only cpu and memory resources are mutable");
            } else {
                errors.forbidden(
                    &path,
                    "only cpu and memory resources for init or sidecar containers are mutable",
                );
            }
        }
    }
}

/// Checks that a resize keeps the containers and their order. Returns whether it does.
fn check_same_containers(new: &Value, old: &Value, errors: &mut ErrorList) -> bool {
    let root = FieldPath::root("spec");
    let mut are_same = true;
    for field in ["containers", "initContainers"] {
        let now = items(&new["spec"][field]);
        let before = items(&old["spec"][field]);
        let path = root.field(field);
        are_same &= has_same_names(now, before);
        if now.len() != before.len() {
            errors.forbidden(
                &path,
                format!("{field} may not be added or removed on resize").as_str(),
            );
            continue;
        }
        for (index, (now, before)) in now.iter().zip(before).enumerate() {
            if now["name"] != before["name"] {
                let detail = format!("{field} may not be renamed or reordered on resize");
                errors.forbidden(&path.index(index).field("name"), detail.as_str());
            }
        }
    }
    are_same
}

fn has_same_names(one: &[Value], other: &[Value]) -> bool {
    one.iter()
        .map(|container| &container["name"])
        .eq(other.iter().map(|container| &container["name"]))
}

/// Returns the resources without those that a resize can change.
fn immutable_resources(resources: &Value) -> Value {
    let mut rest = if resources.is_null() {
        json!({})
    } else {
        resources.clone()
    };
    for list in ["requests", "limits"] {
        if let Some(Value::Object(amounts)) = rest.get_mut(list) {
            amounts.retain(|name, _| !matches!(name.as_str(), "cpu" | "memory"));
        }
        let empty = rest[list].as_object().is_none_or(serde_json::Map::is_empty);
        if empty && let Value::Object(map) = &mut rest {
            map.remove(list);
        }
    }
    rest
}

/// Checks that a resize removes no request or limit of a container or pod spec. Returns whether it changes nothing but
/// CPU and memory.
fn check_resized(
    now: &Value,
    before: &Value,
    path: &FieldPath<'_>,
    noun: &str,
    errors: &mut ErrorList,
) -> bool {
    let field_path = path.field("resources");
    for list in ["requests", "limits"] {
        for name in ["cpu", "memory"] {
            let amount = |parent: &Value| Quantity::from_json(&parent["resources"][list][name]);
            if amount(before).is_some() && amount(now).is_none() {
                let detail = format!("{noun} {list} cannot be removed");
                errors.forbidden(&field_path.field(list), detail.as_str());
            }
        }
    }
    immutable_resources(&now["resources"]) == immutable_resources(&before["resources"])
}

/// Prepares an update of `ephemeralcontainers`: only the list of ephemeral containers changes.
fn ephemeral_update(new: &mut Value, old: &Value, _: &str) {
    if let Value::Object(pod) = new {
        disabled_fields::remove(pod, old.as_object(), &[]);
    }
    let list = new["spec"]["ephemeralContainers"].take();
    restore_except(new, old, |spec| match list {
        Value::Null => drop(
            spec.as_object_mut()
                .and_then(|spec| spec.remove("ephemeralContainers")),
        ),
        list => spec["ephemeralContainers"] = list,
    });
}

/// Prepares an update of `resize`: only the resources of the pod and its containers change.
fn resize_update(new: &mut Value, old: &Value, _: &str) {
    let requested_spec = new["spec"].take();
    restore_except(new, old, |spec| {
        for field in ["containers", "initContainers"] {
            let requested = items(&requested_spec[field]);
            if !has_same_names(requested, items(&spec[field])) {
                // Validation rejects this. Dropping the change would report a success.
                spec[field] = requested.into();
            } else if let Some(Value::Array(containers)) = spec.get_mut(field) {
                for (container, requested) in containers.iter_mut().zip(requested) {
                    container["resources"] = requested["resources"].clone();
                }
            }
        }

        // Clients that do not know pod-level resources omit them.
        if let Value::Object(spec) = spec {
            if requested_spec["resources"].is_object() {
                spec.insert("resources".to_owned(), requested_spec["resources"].clone());
            }
            default_pod_level_resources(spec);
        }
    });
}

/// Restores the old object, except `managedFields` and the fields of the spec that `change` sets.
fn restore_except(new: &mut Value, old: &Value, change: impl FnOnce(&mut Value)) {
    let managed_fields = new["metadata"]["managedFields"].take();
    *new = old.clone();
    change(&mut new["spec"]);
    if new["spec"] != old["spec"]
        && let Some(generation) = old["metadata"]["generation"].as_i64()
    {
        new["metadata"]["generation"] = (generation + 1).into();
    }
    if !managed_fields.is_null() {
        new["metadata"]["managedFields"] = managed_fields;
    }
}
