//! Checks annotations.

use serde_json::Value;

use super::{ErrorList, FieldPath};
use crate::field_error::FieldError;
use crate::json::fields::{entries, text};
use crate::names;

/// Maximum total size of the annotations of an object, keys and values.
const MAX_ANNOTATIONS_BYTES: usize = 256 << 10;

/// Checks the keys and the total size of annotations.
pub fn check(annotations: &Value, path: &FieldPath<'_>, errors: &mut ErrorList) {
    let mut size = 0;
    for (key, value) in entries(annotations) {
        // The prefix of an annotation key can contain upper case letters.
        errors.reasons(path, key, names::qualified_name(&key.to_ascii_lowercase()));
        size += key.len() + text(value).len();
    }
    if size > MAX_ANNOTATIONS_BYTES {
        errors.add(FieldError::too_long(
            path.to_string(),
            MAX_ANNOTATIONS_BYTES,
        ));
    }
}
