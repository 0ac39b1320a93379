//! MutatingAdmissionPolicy: changes objects with CEL expressions before they are stored.

use super::{match_rules, policies};
use crate::admission_policy;
use crate::kinds::prelude::*;

pub const KIND: Kind = Kind {
    set_defaults: policies::set_policy_defaults,
    validate,
    columns,
    ..Kind::api_extension(Names::new(
        "admissionregistration.k8s.io",
        "MutatingAdmissionPolicy",
        "mutatingadmissionpolicies",
    ))
};

fn columns(object: &Value, now: Timestamp) -> Vec<Column> {
    policies::policy_columns(object, "Mutations", "mutations", now)
}

fn validate(object: &Value, errors: &mut ErrorList) {
    let spec = Field::spec(object);
    policies::check_policy(spec, errors);
    spec.get("reinvocationPolicy")
        .require_one_of(&["IfNeeded", "Never"], errors);
    spec.get("mutations")
        .require_with("mutations must contain at least one item", errors);
    for mutation in spec.get("mutations").items() {
        mutation
            .get("patchType")
            .require_one_of(&["ApplyConfiguration", "JSONPatch"], errors);
        let source = match mutation.text_of("patchType") {
            "ApplyConfiguration" => "applyConfiguration",
            "JSONPatch" => "jsonPatch",
            _ => continue,
        };
        match_rules::require_text(mutation.get(source).get("expression"), "", errors);
    }
    admission_policy::errors(spec.value)
        .into_iter()
        .for_each(|error| errors.add(error));
}
