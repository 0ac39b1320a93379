//! MutatingAdmissionPolicy: changes objects with CEL expressions before they are stored.

use super::policies;
use crate::admission_policy;
use crate::kinds::prelude::*;

pub const KIND: Kind = Kind {
    names: Names {
        categories: &["api-extensions"],
        ..Names::new("admissionregistration.k8s.io", "MutatingAdmissionPolicy", "mutatingadmissionpolicies")
    },
    allows_unqualified_finalizers: true,
    requires_resource_version: true,
    set_defaults: policies::set_policy_defaults,
    validate,
    columns,
    ..Kind::CLUSTER
};

fn columns(object: &Value, now: Timestamp) -> Vec<Column> {
    policies::policy_columns(object, "Mutations", "mutations", now)
}

fn validate(object: &Value, errors: &mut ErrorList) {
    let root = FieldPath::root("spec");
    let spec = &object["spec"];
    policies::check_policy(spec, &root, errors);
    errors.one_of(&root.field("reinvocationPolicy"), &spec["reinvocationPolicy"], &["IfNeeded", "Never"]);
    let field_path = root.field("mutations");
    if !is_set(&spec["mutations"]) {
        errors.required(&field_path, "mutations must contain at least one item");
    }
    for (at, mutation) in items(&spec["mutations"]).iter().enumerate() {
        let field_path = field_path.index(at);
        let source = match text(&mutation["patchType"]) {
            "ApplyConfiguration" => "applyConfiguration",
            "JSONPatch" => "jsonPatch",
            _ => {
                let accepted = &["ApplyConfiguration", "JSONPatch"];
                errors.one_of(&field_path.field("patchType"), &mutation["patchType"], accepted);
                continue;
            }
        };
        if text(&mutation[source]["expression"]).trim().is_empty() {
            errors.required(&field_path.field(source).field("expression"), "");
        }
    }
    admission_policy::errors(spec).into_iter().for_each(|error| errors.add(error));
}
