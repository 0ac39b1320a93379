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
        let values = expression.get("values");
        let has_values = !items(values.value).is_empty();
        match expression.text_of("operator") {
            "In" | "NotIn" if !has_values => {
                errors.required(&values, "must be specified when `operator` is 'In' or 'NotIn'");
            }
            "Exists" | "DoesNotExist" if has_values => {
                errors
                    .forbidden(&values, "may not be specified when `operator` is 'Exists' or 'DoesNotExist'");
            }
            "In" | "NotIn" | "Exists" | "DoesNotExist" => {}
            _ => expression.get("operator").invalid("not a valid selector operator", errors),
        }
        let key = expression.text_of("key");
        errors.reasons(&expression.field("key"), key, names::qualified_name(key));
        for value in values.items() {
            errors.reasons(&value, value.text(), names::label_value(value.text()));
        }
    }
}
