//! CSIStorageCapacity: free storage of a driver in one part of the cluster.

use crate::kinds::prelude::*;

pub const KIND: Kind = Kind {
    names: Names::new("storage.k8s.io", "CSIStorageCapacity", "csistoragecapacities"),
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
    let class = text(&object["storageClassName"]);
    errors.required_name(&FieldPath::root("storageClassName"), class, names::dns1123_subdomain);
    labels::check_selector(&object["nodeTopology"], &FieldPath::root("nodeTopology"), errors);
    for field in ["capacity", "maximumVolumeSize"] {
        let quantity = object[field].as_str().and_then(|text| text.parse::<Quantity>().ok());
        if quantity.is_some_and(|quantity| quantity.is_negative()) {
            Field::root(object).get(field).invalid("must be greater than or equal to 0", errors);
        }
    }
}
