//! Checks the annotations that have a meaning for pods.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use super::{ErrorList, Field, FieldPath, pod_security_context, scheduling};
use crate::component::container_options::{self, PodOptions};
use crate::field_error::quote;
use crate::json::fields::{entries, text};
use crate::names;

/// Marks the API object of a static pod.
pub const MIRROR: &str = "kubernetes.io/config.mirror";
/// Deprecated form of a container's `appArmorProfile`. The name of the container follows.
pub const APP_ARMOR: &str = "container.apparmor.security.beta.kubernetes.io/";
/// Deprecated form of a container's `seccompProfile`. The name of the container follows.
pub const CONTAINER_SECCOMP: &str = "container.seccomp.security.alpha.kubernetes.io/";
/// Deprecated form of a pod's `seccompProfile`.
pub const POD_SECCOMP: &str = "seccomp.security.alpha.kubernetes.io/pod";
const DELETION_COST: &str = "controller.kubernetes.io/pod-deletion-cost";
const TOLERATIONS: &str = "scheduler.alpha.kubernetes.io/tolerations";

/// Checks the annotations of a pod or pod template.
pub fn check(annotations: Field<'_, '_>, spec: Field<'_, '_>, errors: &mut ErrorList) {
    let mut containers = BTreeSet::new();
    spec.each_container(|container| containers.extend([container.text_of("name")]));
    for (key, value) in entries(annotations.value) {
        let path = annotations.entry(key);
        let value = text(value);
        if key == MIRROR && !spec.has("nodeName") {
            errors.invalid(
                &path,
                value,
                "must set spec.nodeName if mirror pod annotation is set",
            );
        } else if key == DELETION_COST
            && value != "0"
            && (value.starts_with(['+', '0']) || value.parse::<i32>().is_err())
        {
            errors.invalid(&path, value, "must be a 32bit integer");
        } else if key == TOLERATIONS && !value.is_empty() {
            match serde_json::from_str::<Option<Vec<Value>>>(value) {
                Ok(list) => scheduling::check_tolerations(
                    Field::new(&list.into(), &annotations.field(key)),
                    errors,
                ),
                Err(error) => errors.invalid(&annotations, key, error.to_string()),
            }
        } else if key == container_options::ANNOTATION {
            if let Err(error) =
                PodOptions::parse(value).and_then(|options| options.check_against(spec.value))
            {
                errors.invalid(&path, value, error.to_string());
            }
        } else if key == POD_SECCOMP || key.starts_with(CONTAINER_SECCOMP) {
            match seccomp_profile(value) {
                Value::Null => errors.invalid(
                    &annotations.field(key),
                    value,
                    "must be a valid seccomp profile",
                ),
                profile => Field::new(&profile["localhostProfile"], &annotations.field(key))
                    .check(names::relative_path, errors),
            }
        } else if let Some(container) = key.strip_prefix(APP_ARMOR) {
            if !containers.contains(container) {
                errors.invalid(&path, container, "container not found");
            }
            if !value.is_empty() && profile(value).is_null() {
                errors.invalid(
                    &path,
                    value,
                    format!("invalid AppArmor profile name: {}", quote(value)),
                );
            }
        }
    }
}

/// Checks that an update of a pod changes no immutable annotation.
pub fn check_update(new: &Value, old: &Value, errors: &mut ErrorList) {
    let changed = entries(old)
        .filter(|(key, value)| new[key] != **value)
        .map(|(key, _)| (key, "remove or update"));
    let added = entries(new)
        .filter(|(key, _)| old[key].is_null())
        .map(|(key, _)| (key, "add"));
    for (key, verb) in changed.chain(added) {
        let what = if key == MIRROR {
            "mirror pod annotation"
        } else if key.starts_with(APP_ARMOR) {
            "AppArmor annotations"
        } else if key == container_options::ANNOTATION {
            "container options"
        } else {
            continue;
        };
        errors.forbidden(
            &FieldPath::root("metadata.annotations").entry(key),
            format!("may not {verb} {what}"),
        );
    }
}

/// Converts an annotation to the field that has replaced it. Null if the value is unknown.
fn profile(annotation: &str) -> Value {
    match (annotation, annotation.strip_prefix("localhost/")) {
        ("unconfined", _) => json!({"type": "Unconfined"}),
        ("runtime/default", _) => json!({"type": "RuntimeDefault"}),
        (_, Some(name)) => json!({"type": "Localhost", "localhostProfile": name}),
        _ => Value::Null,
    }
}

fn seccomp_profile(annotation: &str) -> Value {
    profile(if annotation == "docker/default" {
        "runtime/default"
    } else {
        annotation
    })
}

/// Returns the AppArmor profile that the annotations give to a container, if it is valid.
pub fn app_armor_profile(annotations: &Value, container: &str) -> Option<Value> {
    let profile = profile(
        annotations
            .as_object()?
            .get(&format!("{APP_ARMOR}{container}"))?
            .as_str()?,
    );
    let mut errors = ErrorList::default();
    pod_security_context::check_app_armor(Field::root(&profile), &mut errors);
    errors.0.is_empty().then_some(profile)
}

/// Checks that the seccomp and AppArmor annotations of a new pod or of a template agree with its fields.
pub fn check_profiles_match(pod: Field<'_, '_>, errors: &mut ErrorList) {
    let Some(annotations) = pod.value["metadata"].get("annotations") else {
        return;
    };
    let mut compare = |field: Field<'_, '_>, key: &str, kind: &str, parse: fn(&str) -> Value| {
        if !field.has("type") {
            return;
        }
        let Some(annotated) = annotations[key].as_str().map(parse) else {
            return;
        };
        let parts = [("type", "type"), ("localhostProfile", "profile")];
        if let Some((name, what)) = parts
            .iter()
            .find(|(name, _)| annotated[name] != field.value[name])
        {
            errors.forbidden(
                &field.field(name),
                format!("{kind} {what} in annotation and field must match"),
            );
        }
    };
    let spec = pod.get("spec");
    let pod_context = spec.get("securityContext");
    compare(
        pod_context.get("seccompProfile"),
        POD_SECCOMP,
        "seccomp",
        seccomp_profile,
    );
    spec.each_container(|container| {
        let name = container.text_of("name");
        let context = container.get("securityContext");
        compare(
            context.get("seccompProfile"),
            &format!("{CONTAINER_SECCOMP}{name}"),
            "seccomp",
            seccomp_profile,
        );
        let effective = if context.has("appArmorProfile") {
            context
        } else {
            pod_context.at(&context)
        };
        compare(
            effective.get("appArmorProfile"),
            &format!("{APP_ARMOR}{name}"),
            "apparmor",
            profile,
        );
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn container_options_are_checked_and_immutable() {
        let options = |value: &str| json!({container_options::ANNOTATION: value});
        let spec = json!({"containers": [{"name": "a"}]});
        let valid = options(r#"{"a":{"init":true}}"#);
        for (annotations, count) in [
            (&valid, 0),
            (&options(r#"{"b":{}}"#), 1),
            (&options("init"), 1),
        ] {
            let mut errors = ErrorList::default();
            check(Field::root(annotations), Field::root(&spec), &mut errors);
            assert_eq!(errors.0.len(), count, "{annotations}");
        }
        let none = json!({});
        for (new, old, count) in [
            (&valid, &valid, 0),
            (&valid, &none, 1),
            (&none, &valid, 1),
            (&options("{}"), &valid, 1),
        ] {
            let mut errors = ErrorList::default();
            check_update(new, old, &mut errors);
            assert_eq!(errors.0.len(), count, "{new} {old}");
        }
    }
}
