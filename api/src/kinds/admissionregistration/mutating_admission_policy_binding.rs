//! MutatingAdmissionPolicyBinding: says where a MutatingAdmissionPolicy applies.

use super::policies;
use crate::kinds::prelude::*;

pub const KIND: Kind = Kind {
    set_defaults: policies::set_binding_defaults,
    validate: |object, errors| policies::check_policy_binding(object, false, errors),
    columns: policies::binding_columns,
    ..Kind::api_extension(Names::new(
        "admissionregistration.k8s.io",
        "MutatingAdmissionPolicyBinding",
        "mutatingadmissionpolicybindings",
    ))
};
