//! CSINode: storage drivers of a node.

use std::collections::BTreeSet;

use crate::checks::volume_drivers;
use crate::kinds::prelude::*;

pub const KIND: Kind = Kind {
    names: Names::new("storage.k8s.io", "CSINode", "csinodes"),
    requires_resource_version: true,
    validate,
    validate_update,
    generation: Generation::Absent,
    columns,
    returns_deleted: true,
    subresources: &[STATUS_ONLY],
    ..Kind::CLUSTER
};

fn columns(object: &Value, now: Timestamp) -> Vec<Column> {
    Column::number("Drivers", items(&object["spec"]["drivers"]).len().into())
        .between_name_and_age(object, now)
}

fn validate(object: &Value, errors: &mut ErrorList) {
    const MAX_NODE_ID_BYTES: usize = 256;
    let mut seen = BTreeSet::new();
    for driver in Field::root(object).get("spec").get("drivers").items() {
        volume_drivers::check_csi_driver_name(driver.get("name"), errors);
        driver.get("nodeID").require(errors);
        driver.get("nodeID").max_bytes(MAX_NODE_ID_BYTES, errors);
        driver
            .get("allocatable")
            .fields_not_negative(&["count"], errors);
        driver
            .get("topologyKeys")
            .items()
            .for_each(|key| key.check(names::qualified_name, errors));
        driver.get("name").unique(&mut seen, errors);
    }
}

/// Drivers can be added and removed. Of an existing one, only `allocatable` can change.
fn validate_update(new: &Value, old: &Value, errors: &mut ErrorList) {
    for driver in items(&new["spec"]["drivers"]) {
        let before = items(&old["spec"]["drivers"])
            .iter()
            .find(|before| before["name"] == driver["name"]);
        if before.is_some_and(|before| {
            before["nodeID"] != driver["nodeID"]
                || items(&before["topologyKeys"]) != items(&driver["topologyKeys"])
        }) {
            errors.invalid(
                &FieldPath::root("spec.drivers"),
                driver.clone(),
                "field is immutable",
            );
        }
    }
}
