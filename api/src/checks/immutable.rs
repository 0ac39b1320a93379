//! Checks that updates do not change immutable fields.

use serde_json::Value;

use super::{ErrorList, FieldPath};

const IMMUTABLE: &str = "field is immutable";

/// Checks that the value at a path is unchanged.
pub fn check_same(new: &Value, old: &Value, path: &[&str], errors: &mut ErrorList) {
    let [now, before] =
        [new, old].map(|object| path.iter().fold(object, |value, field| &value[*field]));
    if now != before {
        errors.invalid(&FieldPath::root(&path.join(".")), now.clone(), IMMUTABLE);
    }
}

/// Checks that fields are unchanged, with the error `Forbidden`.
/// Adds an error for each changed field, with the message that Kubernetes uses for StorageClasses.
pub fn forbid_changes(new: &Value, old: &Value, fields: &[&str], errors: &mut ErrorList) {
    for field in fields.iter().filter(|field| new[**field] != old[**field]) {
        errors.forbidden(
            &FieldPath::root(field),
            format!("updates to {field} are forbidden."),
        );
    }
}
