//! DeviceClass: selects and configures devices for claims.

use super::device_checks::{check_config, check_selectors};
use crate::kinds::prelude::*;

pub const KIND: Kind = Kind {
    names: Names::new("resource.k8s.io", "DeviceClass", "deviceclasses"),
    validate,
    columns: Column::name_and_age,
    returns_deleted: true,
    ..Kind::CLUSTER
};

fn validate(object: &Value, errors: &mut ErrorList) {
    let spec = Field::new(&object["spec"], &FieldPath::root("spec"));
    check_selectors(spec.get("selectors"), errors);
    check_config(spec.get("config"), errors);
    if let Some(name) = spec.find("extendedResourceName")
        && !crate::component::resources::is_extended(text(name.value))
    {
        errors.invalid(
            &name,
            text(name.value),
            "must be a valid extended resource name",
        );
    }
}
