//! ResourceClaimTemplate: template for the ResourceClaims of pods.

use super::device_claims;
use crate::kinds::prelude::*;

pub const KIND: Kind = Kind {
    names: Names::new(
        "resource.k8s.io",
        "ResourceClaimTemplate",
        "resourceclaimtemplates",
    ),
    set_defaults: |template| {
        let claim = existing_child(template, "spec").and_then(|spec| existing_child(spec, "spec"));
        claim.into_iter().for_each(device_claims::set_defaults);
    },
    validate: |object, errors| {
        device_claims::check_device_claim(
            &object["spec"]["spec"],
            &FieldPath::root("spec.spec"),
            errors,
        )
    },
    validate_update: |new, old, errors| check_same(new, old, &["spec"], errors),
    generation: Generation::Absent,
    columns: Column::name_and_age,
    access: Access::EDIT,
    returns_deleted: true,
    ..Kind::NAMESPACED
};
