//! PodDisruptionBudget: limits how many pods may be evicted at the same time.

use crate::int_or_string::IntOrString;
use crate::kinds::prelude::*;

pub const KIND: Kind = Kind {
    names: Names { short: &["pdb"], ..Names::new("policy", "PodDisruptionBudget", "poddisruptionbudgets") },
    allows_unqualified_finalizers: true,
    requires_resource_version: true,
    subresources: &[STATUS],
    validate,
    columns,
    access: Access::EDIT,
    ..Kind::NAMESPACED
};

fn columns(object: &Value, now: Timestamp) -> Vec<Column> {
    let bound = |name: &str| match &object["spec"][name] {
        Value::Null => "N/A".into(),
        Value::String(text) => text.as_str().into(),
        number => Value::from(number.to_string()),
    };
    vec![
        Column::name(object),
        Column::text("Min Available", bound("minAvailable")),
        Column::text("Max Unavailable", bound("maxUnavailable")),
        Column::number("Allowed Disruptions", cell::count(&object["status"]["disruptionsAllowed"])),
        Column::age(object, now),
    ]
}

/// Checks a non-negative number, or a percentage up to 100%.
fn check_count_or_percent(value: &Value, path: &FieldPath<'_>, errors: &mut ErrorList) {
    match IntOrString::from_value(value) {
        Some(IntOrString::Int(number)) if number < 0 => {
            errors.invalid(path, value.clone(), "must be greater than or equal to 0");
        }
        Some(IntOrString::String(text)) => errors.percent(path, &text, 100),
        _ => {}
    }
}

fn validate(object: &Value, errors: &mut ErrorList) {
    let root = FieldPath::root("spec");
    let spec = &object["spec"];
    if !spec["minAvailable"].is_null() && !spec["maxUnavailable"].is_null() {
        errors.invalid(&root, spec.clone(), "minAvailable and maxUnavailable cannot be both set");
    }
    for field in ["minAvailable", "maxUnavailable"] {
        check_count_or_percent(&spec[field], &root.field(field), errors);
    }
    labels::check_selector(&spec["selector"], &root.field("selector"), errors);
    errors.optional_one_of(
        &root.field("unhealthyPodEvictionPolicy"),
        &spec["unhealthyPodEvictionPolicy"],
        &["AlwaysAllow", "IfHealthyBudget"],
    );
}
