//! ResourceClaim: request for devices.

use super::device_claims;
use crate::kinds::prelude::*;

pub const KIND: Kind = Kind {
    names: Names {
        group: "resource.k8s.io",
        version: "v1",
        kind: "ResourceClaim",
        plural: "resourceclaims",
        short: &[],
        categories: &[],
    },
    subresources: &[STATUS_ONLY],
    no_controller: true,
    set_defaults: |claim| {
        existing_child(claim, "spec").into_iter().for_each(device_claims::set_defaults);
    },
    validate: |object, errors| {
        device_claims::check_device_claim(&object["spec"], &FieldPath::root("spec"), errors)
    },
    validate_update: |new, old, errors| {
        check_same(new, old, &["spec"], errors);
    },
    generation: Generation::Absent,
    columns: COLUMNS,
    access: Access::EDIT,
    returns_deleted: true,
    ..Kind::NAMESPACED
};

const COLUMNS: Columns = Columns { definitions: &[NAME, Column::text("State"), AGE], cells };

fn cells(object: &Value, now: Timestamp) -> Vec<Value> {
    let status = &object["status"];
    let mut states = Vec::new();
    if object["metadata"]["deletionTimestamp"].is_string() {
        states.push("deleted");
    }
    if status["allocation"].is_null() {
        if states.is_empty() {
            states.push("pending");
        }
    } else {
        states.push("allocated");
        let reserved = !cell::list(&status["reservedFor"]).is_empty();
        states.extend(reserved.then_some("reserved"));
    }
    vec![cell::name(object), cell::joined(states.into_iter()).into(), cell::age(object, now)]
}
