//! Entries of `x-kubernetes-validations`, as a schema declares them. [`crate::validation_rules`] evaluates them.

use serde_json::Value;

use crate::field_error::ErrorKind;

/// Validation rule.
#[derive(Debug)]
pub(crate) struct ValidationRule {
    pub text: Box<str>,
    pub message: Box<str>,
    pub message_expression: Option<Box<str>>,
    pub reason: ErrorKind,
    pub field_path: Box<str>,
    pub optional_old: bool,
}

// === impl ValidationRule ===

impl ValidationRule {
    pub(crate) fn read(rule: &Value) -> Option<ValidationRule> {
        let text = |name: &str| rule[name].as_str().unwrap_or_default().trim();
        Some(ValidationRule {
            text: rule["rule"].as_str()?.into(),
            message: text("message").into(),
            message_expression: Some(text("messageExpression"))
                .filter(|text| !text.is_empty())
                .map(Into::into),
            reason: match text("reason") {
                "FieldValueForbidden" => ErrorKind::Forbidden,
                "FieldValueRequired" => ErrorKind::Required,
                "FieldValueDuplicate" => ErrorKind::Duplicate,
                _ => ErrorKind::Invalid,
            },
            field_path: text("fieldPath").into(),
            optional_old: rule["optionalOldSelf"] == true,
        })
    }
}
