//! CSINode: storage drivers of a node.

use std::collections::BTreeSet;

use crate::kind::prelude::*;

pub const KIND: Kind = Kind {
    names: Names {
        group: "storage.k8s.io",
        version: "v1",
        kind: "CSINode",
        plural: "csinodes",
        short: &[],
        categories: &[],
    },
    requires_resource_version: true,
    no_controller: true,
    validate,
    generation: Generation::Absent,
    columns: COLUMNS,
    returns_deleted: true,
    subresources: &[STATUS_ONLY],
    ..Kind::CLUSTER
};

const COLUMNS: Columns = Columns { definitions: &[NAME, Column::number("Drivers"), AGE], cells };

fn cells(object: &Value, now: Timestamp) -> Vec<Value> {
    vec![cell::name(object), cell::list(&object["spec"]["drivers"]).len().into(), cell::age(object, now)]
}

fn validate(object: &Value, errors: &mut ErrorList) {
    let root = FieldPath::root("spec.drivers");
    let mut seen = BTreeSet::new();
    for (at, driver) in list(&object["spec"]["drivers"]).iter().enumerate() {
        let field_path = root.index(at);
        for field in ["name", "nodeID"] {
            if text(&driver[field]).is_empty() {
                errors.required(&field_path.field(field), "");
            }
        }
        let name = text(&driver["name"]);
        if !seen.insert(name) {
            errors.duplicate(&field_path.field("name"), name);
        }
    }
}
