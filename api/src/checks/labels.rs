//! Checks labels and label selectors.

use serde_json::Value;

use super::{ErrorList, FieldPath};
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
    let expressions = path.field("matchExpressions");
    for (index, expression) in items(&selector["matchExpressions"]).iter().enumerate() {
        let field_path = expressions.index(index);
        let values = items(&expression["values"]);
        match text(&expression["operator"]) {
            "In" | "NotIn" if values.is_empty() => {
                errors.required(
                    &field_path.field("values"),
                    "must be specified when `operator` is 'In' or 'NotIn'",
                );
            }
            "Exists" | "DoesNotExist" if !values.is_empty() => {
                errors.forbidden(
                    &field_path.field("values"),
                    "may not be specified when `operator` is 'Exists' or 'DoesNotExist'",
                );
            }
            "In" | "NotIn" | "Exists" | "DoesNotExist" => {}
            _ => errors.invalid(
                &field_path.field("operator"),
                expression["operator"].clone(),
                "not a valid selector operator",
            ),
        }
        let key = text(&expression["key"]);
        errors.reasons(&field_path.field("key"), key, names::qualified_name(key));
        let path = field_path.field("values");
        for (index, value) in values.iter().enumerate() {
            let value = text(value);
            errors.reasons(&path.index(index), value, names::label_value(value));
        }
    }
}
