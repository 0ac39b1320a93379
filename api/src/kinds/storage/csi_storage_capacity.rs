//! CSIStorageCapacity: free storage of a driver in one part of the cluster.

use crate::kinds::prelude::*;

pub const KIND: Kind = Kind {
    names: Names::new(
        "storage.k8s.io",
        "CSIStorageCapacity",
        "csistoragecapacities",
    ),
    requires_resource_version: true,
    validate,
    validate_update: |new, old, errors| {
        check_same(new, old, &["nodeTopology"], errors);
        check_same(new, old, &["storageClassName"], errors);
    },
    generation: Generation::Absent,
    ..Kind::NAMESPACED
};

fn validate(object: &Value, errors: &mut ErrorList) {
    let capacity = Field::root(object);
    capacity
        .get("storageClassName")
        .check_required(names::dns1123_subdomain, errors);
    labels::check_selector(
        &object["nodeTopology"],
        &FieldPath::root("nodeTopology"),
        errors,
    );
    capacity.get("capacity").quantity_not_negative(errors);
    capacity
        .get("maximumVolumeSize")
        .quantity_not_negative(errors);
}
