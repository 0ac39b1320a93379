//! PodDisruptionBudget: limits how many pods may be evicted at the same time.

use crate::kinds::prelude::*;

pub const KIND: Kind = Kind {
    names: Names {
        short: &["pdb"],
        ..Names::new("policy", "PodDisruptionBudget", "poddisruptionbudgets")
    },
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
        Column::number(
            "Allowed Disruptions",
            cell::count(&object["status"]["disruptionsAllowed"]),
        ),
        Column::age(object, now),
    ]
}

fn validate(object: &Value, errors: &mut ErrorList) {
    let spec = Field::spec(object);
    if spec.has("minAvailable") && spec.has("maxUnavailable") {
        spec.invalid("minAvailable and maxUnavailable cannot be both set", errors);
    }
    for field in ["minAvailable", "maxUnavailable"] {
        errors.count_or_percent(&spec.field(field), &spec.value[field], 100);
    }
    labels::check_selector(&spec.value["selector"], &spec.field("selector"), errors);
    spec.get("unhealthyPodEvictionPolicy")
        .empty_or_one_of(&["AlwaysAllow", "IfHealthyBudget"], errors);
}
