//! What ConfigMaps and Secrets share: keys and size of their data.

use crate::kinds::prelude::*;

/// Maximum total size of the values of a ConfigMap or Secret.
pub const MAX_DATA_BYTES: usize = 1 << 20;

pub fn key_count(value: &Value) -> usize {
    value.as_object().map_or(0, serde_json::Map::len)
}

pub fn check_key(key: &str, path: &FieldPath<'_>, errors: &mut ErrorList) {
    errors.reasons(&path.entry(key), key, names::config_map_key(key));
}

pub fn decoded_length(value: &Value) -> usize {
    text(value).len() / 4 * 3
}

/// Checks that an object with `immutable: true` keeps this field and its data.
pub fn check_immutable_flag(new: &Value, old: &Value, fields: &[&str], errors: &mut ErrorList) {
    if old["immutable"] != true {
        return;
    }
    for field in ["immutable"].iter().chain(fields) {
        if new[*field] != old[*field] {
            errors.forbidden(
                &FieldPath::root(field),
                "field is immutable when `immutable` is set",
            );
        }
    }
}
