//! Checks the names of finalizers (`ValidateFinalizers` and `validateKubeFinalizerName` in Kubernetes).

use std::collections::BTreeSet;

use serde_json::Value;

use crate::checks::{ErrorList, FieldPath};
use crate::json::fields::{items, text};
use crate::names;
use crate::registry::Resource;

const ORPHAN: &str = "orphan";
const FOREGROUND: &str = "foregroundDeletion";

fn is_unqualified(name: &str) -> bool {
    !name.contains('/') && ![ORPHAN, FOREGROUND, "kubernetes"].contains(&name)
}

fn names_of(object: &Value) -> impl Iterator<Item = &str> {
    items(&object["metadata"]["finalizers"]).iter().map(text)
}

pub(super) fn check(resource: &Resource, object: &Value, errors: &mut ErrorList) {
    let path = FieldPath::root("metadata.finalizers");
    for (index, name) in names_of(object).enumerate() {
        errors.reasons(&path.index(index), name, names::qualified_name(name));
        if is_unqualified(name) && !resource.behavior.allows_unqualified_finalizers {
            let detail = "name is neither a standard finalizer name nor is it fully qualified";
            errors.invalid(&path.index(index), name, detail);
        }
    }
    if [ORPHAN, FOREGROUND]
        .iter()
        .all(|standard| names_of(object).any(|name| name == *standard))
    {
        let detail = format!("finalizer {ORPHAN} and {FOREGROUND} cannot be both set");
        errors.invalid(&path, object["metadata"]["finalizers"].clone(), detail);
    }
}

/// Returns a warning for each unqualified finalizer that a write adds to a custom resource.
pub fn warnings(resource: &Resource, new: &Value, old: Option<&Value>) -> Vec<String> {
    if resource.crd_version.is_none() {
        return Vec::new();
    }
    let existing: BTreeSet<&str> = old.into_iter().flat_map(names_of).collect();
    let added = names_of(new).filter(|name| is_unqualified(name) && !existing.contains(name));
    let warning = |name: &str| {
        let hint = if name.contains('.') {
            " including a path (/)"
        } else {
            ""
        };
        format!(
            "metadata.finalizers: {name:?}: prefer a domain-qualified finalizer name{hint} to avoid accidental conflicts with other finalizer writers"
        )
    };
    added.map(warning).collect()
}
