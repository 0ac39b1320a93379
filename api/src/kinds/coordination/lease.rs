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
    vec![
        Column::name(object),
        Column::text("Holder", text(&object["spec"]["holderIdentity"]).into()),
        Column::age(object, now),
    ]
}

fn validate(object: &Value, errors: &mut ErrorList) {
    let spec = FieldPath::root("spec");
    if let Some(seconds) = object["spec"]["leaseDurationSeconds"].as_i64()
        && seconds <= 0
    {
        errors.invalid(&spec.field("leaseDurationSeconds"), seconds, "must be greater than 0");
    }
    errors.not_negative(&spec.field("leaseTransitions"), &object["spec"]["leaseTransitions"]);
}
