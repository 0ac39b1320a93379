//! DeviceClass: selects and configures devices for claims.

use super::device_claims::check_selectors;
use crate::kinds::prelude::*;

pub const KIND: Kind = Kind {
    names: Names {
        group: "resource.k8s.io",
        version: "v1",
        kind: "DeviceClass",
        plural: "deviceclasses",
        short: &[],
        categories: &[],
    },
    no_controller: true,
    validate,
    columns: Columns::NAME_AND_AGE,
    returns_deleted: true,
    ..Kind::CLUSTER
};

fn validate(object: &Value, errors: &mut ErrorList) {
    check_selectors(&object["spec"]["selectors"], &FieldPath::root("spec.selectors"), errors);
}
