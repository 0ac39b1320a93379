//! ValidatingAdmissionPolicyBinding: says where a ValidatingAdmissionPolicy applies.

use super::policies;
use crate::kinds::prelude::*;

pub const KIND: Kind = Kind {
    names: Names {
        categories: &["api-extensions"],
        ..Names::new(
            "admissionregistration.k8s.io",
            "ValidatingAdmissionPolicyBinding",
            "validatingadmissionpolicybindings",
        )
    },
    allows_unqualified_finalizers: true,
    requires_resource_version: true,
    set_defaults: policies::set_binding_defaults,
    validate: |object, errors| policies::check_policy_binding(object, true, errors),
    columns: policies::binding_columns,
    ..Kind::CLUSTER
};
