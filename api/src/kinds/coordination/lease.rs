//! Lease: lock that expires, for leader election and heartbeats.

use crate::kinds::prelude::*;

pub const KIND: Kind = Kind {
    names: Names::new("coordination.k8s.io", "Lease", "leases"),
    allows_unqualified_finalizers: true,
    validate,
    generation: Generation::Absent,
    create_on_update: true,
    requires_resource_version: true,
    columns,
    access: Access::SENSITIVE,
    ..Kind::NAMESPACED
};

fn columns(object: &Value, now: Timestamp) -> Vec<Column> {
    Column::text("Holder", text(&object["spec"]["holderIdentity"]).into())
        .between_name_and_age(object, now)
}

fn validate(object: &Value, errors: &mut ErrorList) {
    let spec = Field::spec(object);
    spec.get("leaseDurationSeconds")
        .in_range(1..=i64::MAX, "must be greater than 0", errors);
    spec.fields_not_negative(&["leaseTransitions"], errors);
}
