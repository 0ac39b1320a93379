//! Checks object metadata: names, labels, annotations, owner references, finalizers.

use serde_json::Value;

use crate::checks::{ErrorList, FieldPath, annotations, labels};
use crate::json::fields::{is_set, items, text};
use crate::names;
use crate::registry::Resource;

const IMMUTABLE: &str = "field is immutable";

pub fn check(resource: &Resource, object: &Value, errors: &mut ErrorList) {
    let root = FieldPath::root("metadata");
    let metadata = &object["metadata"];
    match text(&metadata["name"]) {
        "" => errors.required(&root.field("name"), "name or generateName is required"),
        name => errors.reasons(
            &root.field("name"),
            name,
            (resource.behavior.check_name)(name),
        ),
    }
    if resource.namespaced() {
        match text(&metadata["namespace"]) {
            "" => errors.required(&root.field("namespace"), ""),
            namespace => errors.reasons(
                &root.field("namespace"),
                namespace,
                names::dns1123_label(namespace),
            ),
        }
    } else if is_set(&metadata["namespace"]) {
        errors.forbidden(&root.field("namespace"), "not allowed on this type");
    }
    labels::check(&metadata["labels"], &root.field("labels"), errors);
    annotations::check(&metadata["annotations"], &root.field("annotations"), errors);
    check_owners(
        &metadata["ownerReferences"],
        &root.field("ownerReferences"),
        errors,
    );
    super::finalizers::check(resource, object, errors);
}

/// Checks the immutable metadata fields, and that a deleted object gets no new finalizers.
pub fn check_update(new: &Value, old: &Value, errors: &mut ErrorList) {
    let root = FieldPath::root("metadata");
    for field in [
        "name",
        "namespace",
        "uid",
        "creationTimestamp",
        "deletionTimestamp",
        "deletionGracePeriodSeconds",
    ] {
        let new = &new["metadata"][field];
        let old = &old["metadata"][field];
        if new != old {
            errors.invalid(&root.field(field), new.clone(), IMMUTABLE);
        }
    }
    if old["metadata"]["deletionTimestamp"].is_string() {
        let before = items(&old["metadata"]["finalizers"]);
        let added: Vec<&str> = items(&new["metadata"]["finalizers"])
            .iter()
            .filter(|finalizer| !before.contains(finalizer))
            .map(text)
            .collect();
        if !added.is_empty() {
            let detail = format!(
                "no new finalizers can be added if the object is being deleted, found new finalizers {added:?}"
            );
            errors.forbidden(&root.field("finalizers"), detail);
        }
    }
}

fn check_owners(owners: &Value, path: &FieldPath<'_>, errors: &mut ErrorList) {
    let mut controller: Option<&str> = None;
    for (index, owner) in items(owners).iter().enumerate() {
        let field_path = path.index(index);
        for field in ["apiVersion", "kind", "name", "uid"] {
            if text(&owner[field]).is_empty() {
                errors.invalid(
                    &field_path.field(field),
                    "",
                    format!("{field} must not be empty"),
                );
            }
        }
        if owner["controller"] == true {
            if let Some(first) = controller {
                let detail = format!(
                    "Only one reference can have Controller set to true. Found \"true\" in references for {first} and {}",
                    text(&owner["name"])
                );
                errors.invalid(path, owners.clone(), detail);
            }
            controller = Some(text(&owner["name"]));
        }
    }
}
