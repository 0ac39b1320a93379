//! Checks the CEL validation rules in the schema of a custom resource: syntax, types and estimated cost.

use serde_json::Value;

use super::{ErrorList, FieldPath};
use crate::json::fields::{entries, is_set, items, text};
use crate::schema::structural::{StructuralSchema, ValidationRule};
use crate::validation_rules::{self, CompiledRule, RuleError};

/// Maximum estimated cost of a rule, for all values in an object to which it applies.
const RULE_LIMIT: u64 = 10_000_000;
/// Maximum estimated cost of all rules in a schema.
const SCHEMA_LIMIT: u64 = 100_000_000;
/// Maximum size of a request.
const MAX_REQUEST_BYTES: u64 = 3 * 1024 * 1024;
/// Maximum number of expensive rules to report if a schema exceeds its cost limit.
const MAX_REPORTED_RULES: usize = 4;
const REASONS: &[&str] =
    &["FieldValueDuplicate", "FieldValueForbidden", "FieldValueInvalid", "FieldValueRequired"];

/// Estimated costs of the rules in a schema.
#[derive(Default)]
struct RuleCosts {
    total: u64,
    /// Cost and field path of each expression.
    expressions: Vec<(u64, String)>,
}

/// Position of a node in the schema.
#[derive(Clone)]
struct NodeContext {
    /// Maximum number of values of this node in an object. `None` if unlimited.
    max_count: Option<u64>,
    /// Path of the enclosing list whose items cannot be matched with those of the old object.
    uncorrelated: Option<String>,
    /// Whether the node is the root object or an embedded resource, which has `apiVersion`, `kind` and `metadata`.
    is_resource: bool,
}

/// Checks all rules of a schema.
pub fn check(schema: &Value, path: &FieldPath<'_>, errors: &mut ErrorList) {
    let mut costs = RuleCosts::default();
    let context = NodeContext { max_count: Some(1), uncorrelated: None, is_resource: true };
    check_node(schema, path, &context, &mut costs, errors);
    if costs.total <= SCHEMA_LIMIT {
        return;
    }
    costs.expressions.sort_by_key(|(cost, _)| std::cmp::Reverse(*cost));
    for (_, field_path) in
        costs.expressions.iter().take(MAX_REPORTED_RULES).filter(|(cost, _)| *cost >= SCHEMA_LIMIT / 100)
    {
        let detail =
            "contributed to estimated rule cost total exceeding cost limit for entire OpenAPIv3 schema";
        errors.add(crate::field_error::FieldError::forbidden(field_path.clone(), detail));
    }
    let subject = "x-kubernetes-validations estimated rule cost total for entire OpenAPIv3 schema";
    errors.forbidden(path, cost_error(subject, costs.total, SCHEMA_LIMIT));
}

fn check_node(
    schema: &Value,
    path: &FieldPath<'_>,
    context: &NodeContext,
    costs: &mut RuleCosts,
    errors: &mut ErrorList,
) {
    if is_set(&schema["x-kubernetes-validations"]) {
        check_rules(schema, path, context, costs, errors);
    }
    let field = NodeContext { is_resource: false, ..context.clone() };
    let properties = path.field("properties");
    for (name, property) in entries(&schema["properties"]) {
        check_node(property, &properties.entry(name), &embedded(&field, property), costs, errors);
    }
    let item_context = |max_field: &str| {
        let max_count = context
            .max_count
            .zip(schema[max_field].as_u64())
            .map(|(outer, inner)| outer.saturating_mul(inner));
        NodeContext { max_count, ..field.clone() }
    };
    if schema["additionalProperties"].is_object() {
        let inner = item_context("maxProperties");
        let schema = &schema["additionalProperties"];
        check_node(schema, &path.field("additionalProperties"), &embedded(&inner, schema), costs, errors);
    }
    if schema["items"].is_object() {
        let mut inner = item_context("maxItems");
        if text(&schema["x-kubernetes-list-type"]) != "map" && inner.uncorrelated.is_none() {
            inner.uncorrelated = Some(path.to_string());
        }
        let schema = &schema["items"];
        check_node(schema, &path.field("items"), &embedded(&inner, schema), costs, errors);
    }
}

fn embedded(context: &NodeContext, schema: &Value) -> NodeContext {
    NodeContext { is_resource: schema["x-kubernetes-embedded-resource"] == true, ..context.clone() }
}

fn check_rules(
    schema: &Value,
    path: &FieldPath<'_>,
    context: &NodeContext,
    costs: &mut RuleCosts,
    errors: &mut ErrorList,
) {
    let node = StructuralSchema::read(schema);
    let field_path = path.field("x-kubernetes-validations");
    for (at, rule) in items(&schema["x-kubernetes-validations"]).iter().enumerate() {
        let field_path = field_path.index(at);
        let rule_path = field_path.field("rule");
        let message_path = field_path.field("messageExpression");
        errors.optional_one_of(&field_path.field("reason"), &rule["reason"], REASONS);
        let message = text(&rule["message"]);
        if message.contains('\n') {
            errors.invalid(&field_path.field("message"), message, "message must not contain line breaks");
        }
        if is_set(&rule["messageExpression"]) && text(&rule["messageExpression"]).trim().is_empty() {
            errors.required(&message_path, "messageExpression must be non-empty if specified");
            continue;
        }
        if text(&rule["rule"]).trim().is_empty() {
            errors.required(&rule_path, "rule is not specified");
            continue;
        }
        let Some(parsed) = ValidationRule::read(rule) else { continue };
        match validation_rules::compile(&parsed, &node, context.is_resource) {
            Err(RuleError::Rule(error)) => errors.invalid(&rule_path, text(&rule["rule"]), error),
            Err(RuleError::Message(error)) => {
                errors.invalid(&message_path, text(&rule["messageExpression"]), error);
            }
            Ok(compiled) => {
                if let Some(list) = context.uncorrelated.as_ref().filter(|_| compiled.is_transition) {
                    let detail = format!(
                        "oldSelf cannot be used on the uncorrelatable portion of the schema within {list}"
                    );
                    errors.invalid(&rule_path, text(&rule["rule"]), detail);
                }
                check_cost(&compiled, context, (&rule_path, &message_path), costs, errors);
            }
        }
    }
}

fn check_cost(
    compiled: &CompiledRule,
    context: &NodeContext,
    (rule_path, message_path): (&FieldPath<'_>, &FieldPath<'_>),
    costs: &mut RuleCosts,
    errors: &mut ErrorList,
) {
    let max_count = context.max_count.unwrap_or(MAX_REQUEST_BYTES / (compiled.min_serialized_size + 1));
    let (rule, message) = compiled.max_cost();
    let both = [
        Some((rule.saturating_mul(max_count), rule_path, "estimated rule cost")),
        message.map(|cost| (cost, message_path, "estimated messageExpression cost")),
    ];
    for (cost, field_path, subject) in both.into_iter().flatten() {
        if cost > RULE_LIMIT {
            errors.forbidden(field_path, cost_error(subject, cost, RULE_LIMIT));
        }
        costs.total = costs.total.saturating_add(cost);
        costs.expressions.push((cost, field_path.to_string()));
    }
}

/// Returns the error message for a cost above the limit.
fn cost_error(subject: &str, cost: u64, limit: u64) -> String {
    let factor = cost as f64 / limit as f64;
    let shown = match factor {
        factor if factor > 100.0 => "more than 100x".to_owned(),
        // More digits, to avoid "1.0x".
        factor if factor < 1.5 => format!("{factor:.6}x"),
        factor => format!("{factor:.1}x"),
    };
    format!(
        "{subject} exceeds budget by factor of {shown} (try simplifying the rule, or adding maxItems, maxProperties, and maxLength where arrays, maps, and strings are declared)"
    )
}
