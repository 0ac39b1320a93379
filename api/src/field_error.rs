//! Validation errors of fields, as in Kubernetes' package `field`.

use serde_json::Value;

/// Type of a field error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ErrorKind {
    /// The field is required.
    Required,
    /// The value is invalid.
    Invalid,
    /// Like `Invalid`, but the message does not show the value.
    InvalidWithoutValue,
    /// The value is not one of the supported values.
    NotSupported,
    /// The value must be unique.
    Duplicate,
    /// The field must not be set, or not be changed.
    Forbidden,
    /// The value is too long.
    TooLong,
    /// The list has too many items.
    TooMany,
    /// The value has the wrong type.
    TypeInvalid,
    /// The value refers to something that does not exist.
    NotFound,
    /// Internal error.
    Internal,
}

/// Validation error of one field.
#[derive(Clone, Debug, PartialEq, derive_more::Display)]
#[display("{path}: {}", self.body())]
pub struct FieldError {
    /// Field path, such as `spec.containers[0].name`.
    pub path: String,
    /// Type of the error.
    pub kind: ErrorKind,
    /// Invalid value; null if the message does not show it.
    pub value: Value,
    /// Details for the message.
    pub detail: String,
}

// === impl ErrorKind ===

impl ErrorKind {
    /// Returns the `reason` of a cause in a `Status`.
    pub fn reason(self) -> &'static str {
        match self {
            Self::Required => "FieldValueRequired",
            Self::Invalid | Self::InvalidWithoutValue => "FieldValueInvalid",
            Self::NotSupported => "FieldValueNotSupported",
            Self::Duplicate => "FieldValueDuplicate",
            Self::Forbidden => "FieldValueForbidden",
            Self::TooLong => "FieldValueTooLong",
            Self::TooMany => "FieldValueTooMany",
            Self::TypeInvalid => "FieldValueTypeInvalid",
            Self::NotFound => "FieldValueNotFound",
            Self::Internal => "InternalError",
        }
    }

    fn label(self) -> &'static str {
        match self {
            Self::Required => "Required value",
            Self::Invalid | Self::InvalidWithoutValue | Self::TypeInvalid => "Invalid value",
            Self::NotSupported => "Unsupported value",
            Self::Duplicate => "Duplicate value",
            Self::Forbidden => "Forbidden",
            Self::TooLong => "Too long",
            Self::TooMany => "Too many",
            Self::NotFound => "Not found",
            Self::Internal => "Internal error",
        }
    }
}

// === impl FieldError ===

impl FieldError {
    /// Creates an error.
    pub fn new(
        kind: ErrorKind,
        path: impl Into<String>,
        value: impl Into<Value>,
        detail: impl Into<String>,
    ) -> Self {
        Self {
            path: path.into(),
            kind,
            value: value.into(),
            detail: detail.into(),
        }
    }

    /// Error for a missing required field.
    pub fn required(path: impl Into<String>, detail: impl Into<String>) -> Self {
        Self::new(ErrorKind::Required, path, Value::Null, detail)
    }

    /// Error for an invalid value.
    pub fn invalid(
        path: impl Into<String>,
        value: impl Into<Value>,
        detail: impl Into<String>,
    ) -> Self {
        Self::new(ErrorKind::Invalid, path, value, detail)
    }

    /// Error for a field that must not be set, or not be changed.
    pub fn forbidden(path: impl Into<String>, detail: impl Into<String>) -> Self {
        Self::new(ErrorKind::Forbidden, path, Value::Null, detail)
    }

    /// Error for a duplicate value.
    pub fn duplicate(path: impl Into<String>, value: impl Into<Value>) -> Self {
        Self::new(ErrorKind::Duplicate, path, value, "")
    }

    /// Error for a value that is not one of the `accepted` values.
    pub fn not_supported(
        path: impl Into<String>,
        value: impl Into<Value>,
        accepted: &[&str],
    ) -> Self {
        let mut sorted = accepted.to_vec();
        sorted.sort_unstable();
        Self::not_supported_in_order(path, value, &sorted)
    }

    /// Same as [`FieldError::not_supported`], but does not sort the `accepted` values.
    pub fn not_supported_in_order(
        path: impl Into<String>,
        value: impl Into<Value>,
        accepted: &[&str],
    ) -> Self {
        let accepted: Vec<String> = accepted.iter().map(|word| quote(word)).collect();
        Self::new(
            ErrorKind::NotSupported,
            path,
            value,
            format!("supported values: {}", accepted.join(", ")),
        )
    }

    /// Error for a value of more than `max` bytes.
    pub fn too_long(path: impl Into<String>, max: usize) -> Self {
        Self::new(
            ErrorKind::TooLong,
            path,
            Value::Null,
            format!("may not be more than {max} bytes"),
        )
    }

    /// Error for a list with more than `max` items.
    pub fn too_many(path: impl Into<String>, found: usize, max: usize) -> Self {
        Self::new(
            ErrorKind::TooMany,
            path,
            found,
            format!("must have at most {max} items"),
        )
    }

    /// Returns the error without the field path: the `message` of a cause.
    pub fn body(&self) -> String {
        let label = self.kind.label();
        let mut body = match (self.kind, &self.value) {
            (ErrorKind::Required | ErrorKind::Forbidden | ErrorKind::TooLong, _) => {
                label.to_owned()
            }
            (ErrorKind::Internal | ErrorKind::InvalidWithoutValue, _) => label.to_owned(),
            (_, Value::String(text)) => format!("{label}: {}", quote(text)),
            (_, value) => format!("{label}: {value}"),
        };
        if !self.detail.is_empty() {
            body.push_str(": ");
            body.push_str(&self.detail);
        }
        body
    }
}

/// Returns text in double quotes, escaped as by Go's `%q`.
pub fn quote(text: &str) -> String {
    let mut quoted = String::with_capacity(text.len() + 2);
    quoted.push('"');
    for letter in text.chars() {
        match letter {
            '"' => quoted.push_str("\\\""),
            '\\' => quoted.push_str("\\\\"),
            '\n' => quoted.push_str("\\n"),
            '\t' => quoted.push_str("\\t"),
            '\r' => quoted.push_str("\\r"),
            letter if letter.is_control() => {
                quoted.push_str(&format!("\\x{:02x}", u32::from(letter)))
            }
            letter => quoted.push(letter),
        }
    }
    quoted.push('"');
    quoted
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn display_matches_kubernetes() {
        assert_eq!(
            FieldError::not_supported("spec.type", "X", &["ClusterIP", "NodePort"]).to_string(),
            r#"spec.type: Unsupported value: "X": supported values: "ClusterIP", "NodePort""#
        );
        assert_eq!(
            FieldError::required("spec.containers", "").to_string(),
            "spec.containers: Required value"
        );
        assert_eq!(
            FieldError::invalid("a", -1, "must be positive").to_string(),
            "a: Invalid value: -1: must be positive"
        );
    }
}
