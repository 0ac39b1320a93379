//! RuntimeClass: selects the container runtime of a pod.

use crate::kinds::prelude::*;

pub const KIND: Kind = Kind {
    names: Names::new("node.k8s.io", "RuntimeClass", "runtimeclasses"),
    allows_unqualified_finalizers: true,
    create_on_update: true,
    requires_resource_version: true,
    validate,
    validate_update: |new, old, errors| check_same(new, old, &["handler"], errors),
    generation: Generation::Absent,
    columns,
    ..Kind::CLUSTER
};

fn columns(object: &Value, now: Timestamp) -> Vec<Column> {
    Column::text("Handler", text(&object["handler"]).into()).between_name_and_age(object, now)
}

fn validate(object: &Value, errors: &mut ErrorList) {
    Field::root(object)
        .get("handler")
        .check_required(names::dns1123_label, errors);
    let scheduling = FieldPath::root("scheduling");
    labels::check(
        &object["scheduling"]["nodeSelector"],
        &scheduling.field("nodeSelector"),
        errors,
    );
    if is_set(&object["overhead"]) && !is_set(&object["overhead"]["podFixed"]) {
        errors.required(&FieldPath::root("overhead").field("podFixed"), "");
    }
}
