//! Compiles and evaluates one validation rule.

use std::sync::{Arc, OnceLock};

use serde_json::Value;

use crate::cel::{
    self, CelType, DeclType, Environment, EvalError, PER_CALL_LIMIT, Program, RUNTIME_COST_BUDGET,
};
use crate::field_error::{ErrorKind, FieldError};
use crate::schema::structural::{JsonType, NO_FIELD, StructuralSchema, ValidationRule};

/// Result of compiling a rule, set when the rule is first evaluated.
pub(super) type RuleSlot = OnceLock<Result<CompiledRule, RuleError>>;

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

/// Index of the variable `oldSelf`.
const OLD: usize = 1;
/// Maximum length of a message from `messageExpression` in bytes.
const MAX_MESSAGE_BYTES: usize = 5 * 1024;
const OUT_OF_BUDGET: &str =
    "validation failed due to running out of cost budget, no further validation rules will be run";

/// Compiles a rule for the values of a schema node.
pub(crate) fn compile(
    rule: &ValidationRule,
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
    let old = if rule.optional_old {
        Arc::new(with_type(&decl_type, decl_type.kind.clone().optional()))
    } else {
        decl_type.clone()
    };
    let environment = Environment::new()
        .with("self", decl_type)
        .with("oldSelf", old);
    let compile = |text: &str, expected: CelType, type_error: &str| match environment.compile(text)
    {
        Err(error) => Err(format!("compilation failed: {error}")),
        Ok(program) if *program.result() != expected && *program.result() != CelType::Dyn => {
            Err(type_error.to_owned())
        }
        Ok(program) => Ok(program),
    };
    let program = compile(
        &rule.text,
        CelType::Bool,
        "cel expression must evaluate to a bool",
    );
    let program = program.map_err(RuleError::Rule)?;
    let not_string = "messageExpression must evaluate to a string";
    let message = rule
        .message_expression
        .as_ref()
        .map(|text| compile(text, CelType::String, not_string));
    let message = message.transpose().map_err(|error| {
        RuleError::Message(error.replacen("compilation", "messageExpression compilation", 1))
    })?;
    Ok(CompiledRule {
        is_transition: program.uses_variable(OLD),
        program,
        message,
        min_serialized_size,
    })
}

/// Evaluates a rule for a value. The first call compiles it into `slot`.
pub(super) fn check(
    rule: &ValidationRule,
    slot: &RuleSlot,
    node: &StructuralSchema,
    input: RuleInput<'_>,
    budget: &mut RuleBudget,
) -> Option<FieldError> {
    if budget.is_exhausted {
        return None;
    }
    let kind = node.kind.map_or("object", JsonType::as_str);
    let invalid = |detail: String| Some(FieldError::invalid(input.path, kind, detail));
    let compiled = match slot.get_or_init(|| compile(rule, node, input.is_resource)) {
        Ok(compiled) => compiled,
        Err(RuleError::Rule(error) | RuleError::Message(error)) => {
            return invalid(format!("rule compile error: {error}"));
        }
    };
    let lacks_old = input.old.is_none() && !rule.optional_old;
    if (compiled.is_transition && lacks_old) || (!compiled.is_transition && input.is_unchanged) {
        return None;
    }
    if budget.cost >= RUNTIME_COST_BUDGET {
        budget.is_exhausted = true;
        return invalid(OUT_OF_BUDGET.to_owned());
    }
    let variables = variables(rule, node, input);
    let (result, cost) = compiled
        .program
        .evaluate(variables.as_slice(), PER_CALL_LIMIT);
    budget.cost += cost;
    let shown = if rule.message.is_empty() {
        rule.text.trim()
    } else {
        &rule.message
    };
    match result {
        Ok(cel::CelValue::Bool(true)) => return None,
        Ok(_) => {}
        Err(error @ EvalError::OverBudget) => {
            budget.is_exhausted = true;
            return invalid(format!(
                "'{error}': no further validation rules will be run due to call cost exceeds limit for rule: {shown}"
            ));
        }
        Err(error @ EvalError::NoOverload) => {
            return invalid(format!(
                "'{error}': call arguments did not match a supported operator, function or macro signature for rule: {shown}"
            ));
        }
        Err(error) => return invalid(format!("{error} evaluating rule: {shown}")),
    }
    let evaluated_message = compiled.message.as_ref().and_then(|message| {
        let (result, cost) = message.evaluate(variables.as_slice(), PER_CALL_LIMIT);
        budget.cost += cost;
        match result {
            Ok(cel::CelValue::String(text)) => valid_message(&text),
            _ => None,
        }
    });
    let message = evaluated_message.unwrap_or_else(|| {
        if rule.message.is_empty() {
            format!("failed rule: {}", rule.text.trim())
        } else {
            rule.message.to_string()
        }
    });
    Some(failure(rule, input, message))
}

/// Returns the error for a value that violates the rule. It does not repeat objects and lists.
fn failure(rule: &ValidationRule, input: RuleInput<'_>, message: String) -> FieldError {
    let (reason, value) = match (rule.reason, input.value) {
        (ErrorKind::Invalid, Value::Object(_) | Value::Array(_)) => {
            (ErrorKind::InvalidWithoutValue, Value::Null)
        }
        (reason, Value::Object(_)) => (reason, "object".into()),
        (reason, Value::Array(_)) => (reason, "array".into()),
        (reason, value) => (reason, value.clone()),
    };
    FieldError::new(reason, reported_path(rule, input.path), value, message)
}

fn variables<'a>(
    rule: &ValidationRule,
    node: &'a StructuralSchema,
    input: RuleInput<'a>,
) -> [cel::CelValue<'a>; 2] {
    let old = input.old.map(|old| cel::CelValue::read(old, Some(node)));
    let old = if rule.optional_old {
        cel::CelValue::Optional(old.map(Arc::new))
    } else {
        old.unwrap_or(cel::CelValue::Null)
    };
    [cel::CelValue::read(input.value, Some(node)), old]
}

/// Returns the path of the field to report.
fn reported_path(rule: &ValidationRule, path: &str) -> String {
    match path {
        NO_FIELD if !rule.field_path.is_empty() => {
            rule.field_path.trim_start_matches('.').to_owned()
        }
        path => format!("{path}{}", rule.field_path),
    }
}

// === impl CompiledRule ===

impl CompiledRule {
    /// Returns the worst-case cost of the rule and of its message expression.
    pub(crate) fn max_cost(&self) -> (u64, Option<u64>) {
        (
            self.program.max_cost(),
            self.message.as_ref().map(Program::max_cost),
        )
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
    (!text.is_empty() && !text.contains('\n') && text.len() <= MAX_MESSAGE_BYTES)
        .then(|| text.to_owned())
}
