//! ValidatingAdmissionPolicy: checks objects with CEL expressions before they are stored.

use super::policies;
use crate::admission_policy;
use crate::kinds::prelude::*;

pub const KIND: Kind = Kind {
    names: Names {
        categories: &["api-extensions"],
        ..Names::new(
            "admissionregistration.k8s.io",
            "ValidatingAdmissionPolicy",
            "validatingadmissionpolicies",
        )
    },
    allows_unqualified_finalizers: true,
    requires_resource_version: true,
    subresources: &[STATUS_ONLY],
    set_defaults: policies::set_policy_defaults,
    validate,
    columns,
    ..Kind::CLUSTER
};

fn columns(object: &Value, now: Timestamp) -> Vec<Column> {
    policies::policy_columns(object, "Validations", "validations", now)
}

fn validate(object: &Value, errors: &mut ErrorList) {
    let root = FieldPath::root("spec");
    let spec = &object["spec"];
    policies::check_policy(spec, &root, errors);
    let field_path = root.field("validations");
    if !is_set(&spec["validations"]) && !is_set(&spec["auditAnnotations"]) {
        let detail = "validations or auditAnnotations must contain at least one item";
        errors.required(&field_path, detail);
    }
    for (at, validation) in items(&spec["validations"]).iter().enumerate() {
        let field_path = field_path.index(at);
        if text(&validation["expression"]).trim().is_empty() {
            errors.required(&field_path.field("expression"), "expression is not specified");
        }
        errors.optional_one_of(
            &field_path.field("reason"),
            &validation["reason"],
            &["Forbidden", "Invalid", "RequestEntityTooLarge", "Unauthorized"],
        );
    }
    let field_path = root.field("auditAnnotations");
    for (at, annotation) in items(&spec["auditAnnotations"]).iter().enumerate() {
        for (field, detail) in [("key", ""), ("valueExpression", "valueExpression is not specified")] {
            if text(&annotation[field]).trim().is_empty() {
                errors.required(&field_path.index(at).field(field), detail);
            }
        }
    }
    admission_policy::errors(spec).into_iter().for_each(|error| errors.add(error));
}
