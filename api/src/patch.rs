//! JSON patch, JSON merge patch and strategic merge patch.

use serde_json::{Map, Value};

use crate::status::Status;

mod json_patch;
mod list_order;
mod strategic;

pub use json_patch::json;
pub use strategic::strategic;

/// Reason for rejecting a patch.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PatchError {
    /// The patch is malformed.
    #[error("{0}")]
    Malformed(String),
    /// The patch cannot be applied to the object.
    #[error("{0}")]
    DoesNotApply(String),
    /// A `test` operation of a JSON patch has failed.
    #[error("{0}")]
    TestFailed(String),
    /// The patch is too large.
    #[error("{0}")]
    TooLarge(String),
}

// === impl PatchError ===

impl PatchError {
    /// Converts the error to the API response.
    pub fn to_status(&self) -> Status {
        match self {
            Self::Malformed(message) => Status::bad_request(message),
            Self::DoesNotApply(message) | Self::TestFailed(message) => {
                Status::unprocessable(message)
            }
            Self::TooLarge(message) => Status {
                message: message.clone(),
                ..Status::too_large(0)
            },
        }
    }
}

/// Applies a JSON merge patch (RFC 7386).
pub fn merge(document: &mut Value, patch: &Value) -> Result<(), PatchError> {
    if !patch.is_object() {
        return Err(PatchError::Malformed(
            "a merge patch must be an object".to_owned(),
        ));
    }
    merge_value(document, patch);
    Ok(())
}

fn merge_value(document: &mut Value, patch: &Value) {
    let Value::Object(patch) = patch else {
        *document = patch.clone();
        return;
    };
    if !document.is_object() {
        *document = Value::Object(Map::new());
    }
    let Value::Object(map) = document else { return };
    for (name, value) in patch {
        if value.is_null() {
            map.remove(name);
        } else {
            merge_value(map.entry(name.as_str()).or_insert(Value::Null), value);
        }
    }
}

#[cfg(test)]
mod tests;
