//! Validation rules of custom resources (`x-kubernetes-validations`): CEL expressions that must be true for a value
//! or its change.

use std::sync::{Arc, OnceLock};

use serde_json::Value;

use super::{JsonType, StructuralSchema};
use crate::cel::{
    self, CelType, DeclType, Environment, EvalError, PER_CALL_LIMIT, Program, RUNTIME_COST_BUDGET,
};
use crate::field_error::{ErrorKind, FieldError};

/// Validation rule.
#[derive(Debug)]
pub(crate) struct ValidationRule {
    text: Box<str>,
    message: Box<str>,
    message_expression: Option<Box<str>>,
    reason: ErrorKind,
    field_path: Box<str>,
    optional_old: bool,
    compiled: OnceLock<Result<CompiledRule, RuleError>>,
}

/// Compiled rule with its message expression.
#[derive(Debug)]
pub(crate) struct CompiledRule {
    program: Program,
    message: Option<Program>,
    /// Whether the rule refers to `oldSelf` (transition rule).
    pub is_transition: bool,
    /// Minimum size of the validated value as JSON, in bytes.
    pub min_serialized_size: u64,
}

/// Compile error in Kubernetes' wording.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum RuleError {
    /// Error in the rule.
    Rule(String),
    /// Error in `messageExpression`.
    Message(String),
}

/// Cost that the rules of one object have used so far.
#[derive(Debug, Default)]
pub(super) struct RuleBudget {
    cost: u64,
    /// Whether the budget is used up, so that the remaining rules are skipped.
    is_exhausted: bool,
}

/// Value to validate.
#[derive(Clone, Copy)]
pub(super) struct RuleInput<'a> {
    pub value: &'a Value,
    /// Value before the update, if there is one.
    pub old: Option<&'a Value>,
    pub path: &'a str,
    /// Whether the value is an API object.
    pub is_resource: bool,
    /// Whether an update leaves the value unchanged. Then only transition rules apply (ratcheting, KEP-4008).
    pub is_unchanged: bool,
}

/// Indexes of the variables.
const SELF: usize = 0;
const OLD: usize = 1;
/// Maximum length of a message from `messageExpression` in bytes.
const MAX_MESSAGE_BYTES: usize = 5 * 1024;
const OUT_OF_BUDGET: &str =
    "validation failed due to running out of cost budget, no further validation rules will be run";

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
            compiled: OnceLock::new(),
        })
    }

    /// Compiles the rule for the values of a schema node.
    pub(crate) fn compile(
        &self,
        node: &StructuralSchema,
        is_resource: bool,
    ) -> Result<CompiledRule, RuleError> {
        let Some(decl_type) = cel::schema_decl_type(node, "self", is_resource) else {
            let kind = node.kind.map_or("", JsonType::as_str);
            return Err(RuleError::Rule(format!(
                "rule declared on schema that does not support validation rules type: '{kind}' x-kubernetes-preserve-unknown-fields: '{}'",
                node.preserve_unknown_fields
            )));
        };
        let min_serialized_size = decl_type.min_serialized_size;
        let decl_type = Arc::new(decl_type);
        let old = match self.optional_old {
            true => Arc::new(with_type(&decl_type, decl_type.kind.clone().optional())),
            false => decl_type.clone(),
        };
        let environment = Environment::new().with("self", decl_type).with("oldSelf", old);
        let compile = |text: &str, expected: CelType, type_error: &str| match environment.compile(text) {
            Err(error) => Err(format!("compilation failed: {error}")),
            Ok(program) if *program.result() != expected && *program.result() != CelType::Dyn => {
                Err(type_error.to_owned())
            }
            Ok(program) => Ok(program),
        };
        let program = compile(&self.text, CelType::Bool, "cel expression must evaluate to a bool");
        let program = program.map_err(RuleError::Rule)?;
        let not_string = "messageExpression must evaluate to a string";
        let message = self.message_expression.as_ref().map(|text| compile(text, CelType::String, not_string));
        let message = message.transpose().map_err(|error| {
            RuleError::Message(error.replacen("compilation", "messageExpression compilation", 1))
        })?;
        Ok(CompiledRule { is_transition: program.uses_variable(OLD), program, message, min_serialized_size })
    }

    /// Evaluates the rule for a value.
    pub(super) fn check(
        &self,
        node: &StructuralSchema,
        input: RuleInput<'_>,
        budget: &mut RuleBudget,
    ) -> Option<FieldError> {
        if budget.is_exhausted {
            return None;
        }
        let kind = node.kind.map_or("object", JsonType::as_str);
        let invalid = |detail: String| Some(FieldError::invalid(input.path, kind, detail));
        let compiled = match self.compiled.get_or_init(|| self.compile(node, input.is_resource)) {
            Ok(compiled) => compiled,
            Err(RuleError::Rule(error) | RuleError::Message(error)) => {
                return invalid(format!("rule compile error: {error}"));
            }
        };
        let lacks_old = input.old.is_none() && !self.optional_old;
        if (compiled.is_transition && lacks_old) || (!compiled.is_transition && input.is_unchanged) {
            return None;
        }
        if budget.cost >= RUNTIME_COST_BUDGET {
            budget.is_exhausted = true;
            return invalid(OUT_OF_BUDGET.to_owned());
        }
        let variables = self.variables(node, input);
        let (result, cost) = compiled.program.evaluate(variables.as_slice(), PER_CALL_LIMIT);
        budget.cost += cost;
        let rule = if self.message.is_empty() { self.text.trim() } else { &self.message };
        match result {
            Ok(cel::CelValue::Bool(true)) => return None,
            Ok(_) => {}
            Err(error @ EvalError::OverBudget) => {
                budget.is_exhausted = true;
                return invalid(format!(
                    "'{error}': no further validation rules will be run due to call cost exceeds limit for rule: {rule}"
                ));
            }
            Err(error @ EvalError::NoOverload) => {
                return invalid(format!(
                    "'{error}': call arguments did not match a supported operator, function or macro signature for rule: {rule}"
                ));
            }
            Err(error) => return invalid(format!("{error} evaluating rule: {rule}")),
        }
        let evaluated_message = compiled.message.as_ref().and_then(|message| {
            let (result, cost) = message.evaluate(variables.as_slice(), PER_CALL_LIMIT);
            budget.cost += cost;
            match result {
                Ok(cel::CelValue::String(text)) => valid_message(&text),
                _ => None,
            }
        });
        let message = evaluated_message.unwrap_or_else(|| match self.message.is_empty() {
            true => format!("failed rule: {}", self.text.trim()),
            false => self.message.to_string(),
        });
        Some(self.failure(input, message))
    }

    /// Returns the error for a value that violates the rule. It does not repeat objects and lists.
    fn failure(&self, input: RuleInput<'_>, message: String) -> FieldError {
        let (reason, value) = match (self.reason, input.value) {
            (ErrorKind::Invalid, Value::Object(_) | Value::Array(_)) => {
                (ErrorKind::InvalidWithoutValue, Value::Null)
            }
            (reason, Value::Object(_)) => (reason, "object".into()),
            (reason, Value::Array(_)) => (reason, "array".into()),
            (reason, value) => (reason, value.clone()),
        };
        FieldError::new(reason, self.path(input.path), value, message)
    }

    fn variables<'a>(&self, node: &'a StructuralSchema, input: RuleInput<'a>) -> [cel::CelValue<'a>; 2] {
        let mut variables = [cel::CelValue::Null, cel::CelValue::Null];
        variables[SELF] = cel::CelValue::read(input.value, Some(node));
        let old = input.old.map(|old| cel::CelValue::read(old, Some(node)));
        variables[OLD] = match self.optional_old {
            true => cel::CelValue::Optional(old.map(Arc::new)),
            false => old.unwrap_or(cel::CelValue::Null),
        };
        variables
    }

    /// Returns the path of the field to report.
    fn path(&self, path: &str) -> String {
        match path {
            super::validate::NO_FIELD if !self.field_path.is_empty() => {
                self.field_path.trim_start_matches('.').to_owned()
            }
            path => format!("{path}{}", self.field_path),
        }
    }
}

// === impl CompiledRule ===

impl CompiledRule {
    /// Returns the worst-case cost of the rule and of its message expression.
    pub(crate) fn max_cost(&self) -> (u64, Option<u64>) {
        (self.program.max_cost(), self.message.as_ref().map(Program::max_cost))
    }
}

/// Copies a declared type with its size limits, but with another CEL type.
fn with_type(decl_type: &DeclType, kind: CelType) -> DeclType {
    DeclType {
        kind,
        max_elements: decl_type.max_elements,
        min_serialized_size: decl_type.min_serialized_size,
        items: decl_type.items.clone(),
    }
}

/// Returns a valid message: a single line that is neither empty nor too long.
fn valid_message(text: &str) -> Option<String> {
    let text = text.trim();
    (!text.is_empty() && !text.contains('\n') && text.len() <= MAX_MESSAGE_BYTES).then(|| text.to_owned())
}

#[cfg(test)]
mod tests;
