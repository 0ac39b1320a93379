//! Checks the CEL validation rules in the schema of a custom resource: syntax, types and estimated cost.

use super::{ErrorList, Field, FieldPath};
use crate::json::fields::is_set;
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
const REASONS: &[&str] = &[
    "FieldValueDuplicate",
    "FieldValueForbidden",
    "FieldValueInvalid",
    "FieldValueRequired",
];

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
    /// Path of the enclosing list whose items cannot be matched with the items of the old object.
    uncorrelated: Option<String>,
    /// Whether the node is the root object.
    is_root: bool,
}

/// Checks all rules of a schema.
pub fn check(schema: Field<'_, '_>, errors: &mut ErrorList) {
    let mut costs = RuleCosts::default();
    let context = NodeContext {
        max_count: Some(1),
        uncorrelated: None,
        is_root: true,
    };
    check_node(schema, &context, &mut costs, errors);
    if costs.total <= SCHEMA_LIMIT {
        return;
    }
    costs
        .expressions
        .sort_by_key(|(cost, _)| std::cmp::Reverse(*cost));
    for (_, field_path) in costs
        .expressions
        .iter()
        .take(MAX_REPORTED_RULES)
        .filter(|(cost, _)| *cost >= SCHEMA_LIMIT / 100)
    {
        let detail = "contributed to estimated rule cost total exceeding cost limit for entire OpenAPIv3 schema";
        errors.add(crate::field_error::FieldError::forbidden(
            field_path.clone(),
            detail,
        ));
    }
    let subject = "x-kubernetes-validations estimated rule cost total for entire OpenAPIv3 schema";
    errors.forbidden(&schema, cost_error(subject, costs.total, SCHEMA_LIMIT));
}

fn check_node(
    schema: Field<'_, '_>,
    context: &NodeContext,
    costs: &mut RuleCosts,
    errors: &mut ErrorList,
) {
    if is_set(&schema.value["x-kubernetes-validations"]) {
        check_rules(schema, context, costs, errors);
    }
    let field = NodeContext {
        is_root: false,
        ..context.clone()
    };
    for (_, property) in schema.get("properties").entries() {
        check_node(property, &field, costs, errors);
    }
    let item_context = |max_field: &str| {
        let counts = context.max_count.zip(schema.value[max_field].as_u64());
        NodeContext {
            max_count: counts.map(|(outer, inner)| outer.saturating_mul(inner)),
            ..field.clone()
        }
    };
    if schema.value["additionalProperties"].is_object() {
        check_node(
            schema.get("additionalProperties"),
            &item_context("maxProperties"),
            costs,
            errors,
        );
    }
    if schema.value["items"].is_object() {
        let mut inner = item_context("maxItems");
        if schema.text_of("x-kubernetes-list-type") != "map" && inner.uncorrelated.is_none() {
            inner.uncorrelated = Some(schema.to_string());
        }
        check_node(schema.get("items"), &inner, costs, errors);
    }
}

fn check_rules(
    schema: Field<'_, '_>,
    context: &NodeContext,
    costs: &mut RuleCosts,
    errors: &mut ErrorList,
) {
    let node = StructuralSchema::read(schema.value);
    // These nodes have `apiVersion`, `kind` and `metadata`.
    let is_resource = context.is_root || schema.value["x-kubernetes-embedded-resource"] == true;
    for rule in schema.get("x-kubernetes-validations").items() {
        let expression = rule.get("rule");
        let message = rule.get("messageExpression");
        rule.get("reason").empty_or_one_of(REASONS, errors);
        if rule.text_of("message").contains('\n') {
            rule.get("message")
                .invalid("message must not contain line breaks", errors);
        }
        if is_set(message.value) && message.text().trim().is_empty() {
            errors.required(&message, "messageExpression must be non-empty if specified");
            continue;
        }
        if expression.text().trim().is_empty() {
            errors.required(&expression, "rule is not specified");
            continue;
        }
        let Some(parsed) = ValidationRule::read(rule.value) else {
            continue;
        };
        match validation_rules::compile(&parsed, &node, is_resource) {
            Err(RuleError::Rule(error)) => expression.invalid(error, errors),
            Err(RuleError::Message(error)) => message.invalid(error, errors),
            Ok(compiled) => {
                if compiled.is_transition
                    && let Some(list) = &context.uncorrelated
                {
                    let detail = format!(
                        "oldSelf cannot be used on the uncorrelatable portion of the schema within {list}"
                    );
                    expression.invalid(detail, errors);
                }
                check_cost(&compiled, context, (&*expression, &*message), costs, errors);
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
    let max_count = context
        .max_count
        .unwrap_or(MAX_REQUEST_BYTES / (compiled.min_serialized_size + 1));
    let (rule, message) = compiled.max_cost();
    let both = [
        Some((
            rule.saturating_mul(max_count),
            rule_path,
            "estimated rule cost",
        )),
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
