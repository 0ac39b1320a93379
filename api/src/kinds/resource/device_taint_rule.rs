//! DeviceTaintRule: taints devices, so that no pod uses them.

use crate::kind::prelude::*;

pub const KIND: Kind = Kind {
    names: Names {
        group: "resource.k8s.io",
        version: "v1",
        kind: "DeviceTaintRule",
        plural: "devicetaintrules",
        short: &[],
        categories: &[],
    },
    requires_resource_version: true,
    subresources: &[STATUS],
    no_controller: true,
    validate,
    columns: Columns::NAME_AND_AGE,
    ..Kind::CLUSTER
};

fn validate(object: &Value, errors: &mut ErrorList) {
    let root = FieldPath::root("spec.taint");
    let taint = &object["spec"]["taint"];
    match text(&taint["key"]) {
        "" => errors.required(&root.field("key"), ""),
        key => errors.reasons(&root.field("key"), key, names::qualified_name(key)),
    }
    errors.one_of(&root.field("effect"), &taint["effect"], &["NoExecute", "NoSchedule", "None"]);
}
