//! ValidatingAdmissionPolicy: checks objects with CEL expressions before they are stored.

use super::match_rules::require_text;
use super::policies;
use crate::admission_policy;
use crate::kinds::prelude::*;

pub const KIND: Kind = Kind {
    subresources: &[STATUS_ONLY],
    set_defaults: policies::set_policy_defaults,
    validate,
    columns,
    ..Kind::api_extension(Names::new(
        "admissionregistration.k8s.io",
        "ValidatingAdmissionPolicy",
        "validatingadmissionpolicies",
    ))
};

fn columns(object: &Value, now: Timestamp) -> Vec<Column> {
    policies::policy_columns(object, "Validations", "validations", now)
}

fn validate(object: &Value, errors: &mut ErrorList) {
    let spec = Field::spec(object);
    policies::check_policy(spec, errors);
    if !is_set(&spec.value["auditAnnotations"]) {
        let detail = "validations or auditAnnotations must contain at least one item";
        spec.get("validations").require_with(detail, errors);
    }
    for validation in spec.get("validations").items() {
        require_text(
            validation.get("expression"),
            "expression is not specified",
            errors,
        );
        let reasons = [
            "Forbidden",
            "Invalid",
            "RequestEntityTooLarge",
            "Unauthorized",
        ];
        validation.get("reason").empty_or_one_of(&reasons, errors);
    }
    for annotation in spec.get("auditAnnotations").items() {
        require_text(annotation.get("key"), "", errors);
        require_text(
            annotation.get("valueExpression"),
            "valueExpression is not specified",
            errors,
        );
    }
    admission_policy::errors(spec.value)
        .into_iter()
        .for_each(|error| errors.add(error));
}
