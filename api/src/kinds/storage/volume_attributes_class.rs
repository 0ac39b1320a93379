//! VolumeAttributesClass: changeable parameters of volumes.

use crate::kinds::prelude::*;

pub const KIND: Kind = Kind {
    names: Names {
        short: &["vac"],
        ..Names::new(
            "storage.k8s.io",
            "VolumeAttributesClass",
            "volumeattributesclasses",
        )
    },
    validate,
    validate_update: |new, old, errors| {
        forbid_changes(new, old, &["driverName", "parameters"], errors)
    },
    generation: Generation::Absent,
    columns,
    returns_deleted: true,
    ..Kind::CLUSTER
};

fn columns(object: &Value, now: Timestamp) -> Vec<Column> {
    Column::text("DriverName", text(&object["driverName"]).into()).between_name_and_age(object, now)
}

fn validate(object: &Value, errors: &mut ErrorList) {
    let class = Field::root(object);
    class
        .get("driverName")
        .check_required(|name| names::qualified_name(&name.to_lowercase()), errors);
    class
        .get("parameters")
        .require_with("must contain at least one key/value pair", errors);
}
