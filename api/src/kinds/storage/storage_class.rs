//! StorageClass: how volumes are provisioned.

use std::collections::BTreeSet;

use crate::component::storage::{COPY_OF_CLASS, IS_DEFAULT_CLASS};
use crate::kinds::prelude::*;

pub const KIND: Kind = Kind {
    names: Names {
        short: &["sc"],
        ..Names::new("storage.k8s.io", "StorageClass", "storageclasses")
    },
    set_defaults,
    validate,
    validate_update,
    generation: Generation::Absent,
    columns,
    returns_deleted: true,
    ..Kind::CLUSTER
};

fn set_defaults(map: &mut JsonObject) {
    set_default(map, "reclaimPolicy", "Delete");
    set_default(map, "volumeBindingMode", "Immediate");
}

fn columns(object: &Value, now: Timestamp) -> Vec<Column> {
    let annotations = &object["metadata"]["annotations"];
    let default = IS_DEFAULT_CLASS
        .iter()
        .any(|key| annotations[*key] == "true");
    let name = text(&object["metadata"]["name"]);
    vec![
        Column::text(
            "Name",
            if default {
                format!("{name} (default)").into()
            } else {
                name.into()
            },
        ),
        Column::text("Provisioner", text(&object["provisioner"]).into()),
        Column::text(
            "ReclaimPolicy",
            object["reclaimPolicy"].as_str().unwrap_or("Delete").into(),
        ),
        Column::text(
            "VolumeBindingMode",
            object["volumeBindingMode"]
                .as_str()
                .unwrap_or("Immediate")
                .into(),
        ),
        Column::flag(
            "AllowVolumeExpansion",
            (object["allowVolumeExpansion"] == true).into(),
        ),
        Column::age(object, now),
    ]
}

fn validate(object: &Value, errors: &mut ErrorList) {
    const MAX_PARAMETERS_BYTES: usize = 256 * 1024;
    const MAX_PARAMETERS: usize = 512;
    let class = Field::root(object);
    class
        .get("provisioner")
        .check_required(|name| names::qualified_name(&name.to_lowercase()), errors);
    let field_path = FieldPath::root("parameters");
    let size: usize = entries(&object["parameters"])
        .map(|(key, value)| key.len() + text(value).len())
        .sum();
    if entries(&object["parameters"]).count() > MAX_PARAMETERS || size > MAX_PARAMETERS_BYTES {
        errors.add(FieldError::too_long(
            field_path.to_string(),
            MAX_PARAMETERS_BYTES,
        ));
    }
    if entries(&object["parameters"]).any(|(key, _)| key.is_empty()) {
        errors.invalid(&field_path, "", "field can not be empty.");
    }
    class
        .get("reclaimPolicy")
        .empty_or_one_of(&["Delete", "Retain"], errors);
    class
        .get("volumeBindingMode")
        .require_one_of(&["Immediate", "WaitForFirstConsumer"], errors);
    class
        .get("allowedTopologies")
        .items()
        .for_each(|term| check_topology(term, errors));
}

/// Unlike in Kubernetes, a class can be replaced completely if it is Orlop's copy of the default class: the administrator
/// who defines it expects that it does not exist.
fn validate_update(new: &Value, old: &Value, errors: &mut ErrorList) {
    const IMMUTABLE: [&str; 3] = ["parameters", "provisioner", "reclaimPolicy"];
    let is_copy = |class: &Value| class["metadata"]["annotations"][COPY_OF_CLASS].is_string();
    if is_copy(old) && !is_copy(new) {
        return;
    }
    if is_copy(old)
        && IMMUTABLE
            .iter()
            .chain(&["volumeBindingMode"])
            .any(|field| new[*field] != old[*field])
    {
        let advice =
            "this class is a copy of the default class; delete it before you define your own";
        errors.forbidden(&FieldPath::root("metadata"), advice);
    }
    forbid_changes(new, old, &IMMUTABLE, errors);
    check_same(new, old, &["volumeBindingMode"], errors);
}

fn check_topology(term: Field<'_, '_>, errors: &mut ErrorList) {
    let mut keys = BTreeSet::new();
    for expression in term.get("matchLabelExpressions").items() {
        let key = expression.get("key");
        key.or_empty().check(names::qualified_name, errors);
        expression.get("values").require(errors);
        key.unique(&mut keys, errors);
    }
}
