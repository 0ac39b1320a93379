//! Checks labels and label selectors.

use serde_json::Value;

use super::{ErrorList, Field, FieldPath};
use crate::json::fields::{entries, items, text};
use crate::names;

pub fn check(labels: &Value, path: &FieldPath<'_>, errors: &mut ErrorList) {
    for (key, value) in entries(labels) {
        errors.reasons(path, key, names::qualified_name(key));
        let value = text(value);
        errors.reasons(path, value, names::label_value(value));
    }
}

/// Checks a label selector with `matchLabels` and `matchExpressions`.
pub fn check_selector(selector: &Value, path: &FieldPath<'_>, errors: &mut ErrorList) {
    check(&selector["matchLabels"], &path.field("matchLabels"), errors);
    for expression in Field::new(selector, path).get("matchExpressions").items() {
        check_operator(expression, errors);
        expression
            .get("key")
            .or_empty()
            .check(names::qualified_name, errors);
        expression
            .get("values")
            .items()
            .for_each(|value| value.check(names::label_value, errors));
    }
}

/// Checks the operator of an entry of `matchExpressions`, and that the entry has values if the operator needs them.
pub fn check_operator(expression: Field<'_, '_>, errors: &mut ErrorList) {
    let values = expression.get("values");
    match (expression.text_of("operator"), items(values.value).len()) {
        ("In" | "NotIn", 1..) | ("Exists" | "DoesNotExist", 0) => {}
        ("In" | "NotIn", _) => errors.required(
            &values,
            "must be specified when `operator` is 'In' or 'NotIn'",
        ),
        ("Exists" | "DoesNotExist", _) => errors.forbidden(
            &values,
            "may not be specified when `operator` is 'Exists' or 'DoesNotExist'",
        ),
        _ => expression
            .get("operator")
            .invalid("not a valid selector operator", errors),
    }
}
