//! What admission webhooks and policies share: rules that select requests.

use std::collections::BTreeSet;

use crate::kinds::prelude::*;

const OPERATIONS: &[&str] = &["*", "CONNECT", "CREATE", "DELETE", "UPDATE"];

/// Sets the defaults of the fields that select the objects of a webhook or policy.
pub fn set_defaults(parent: &mut JsonObject, rules: &str) {
    set_default(parent, "matchPolicy", "Equivalent");
    set_default(parent, "namespaceSelector", json!({}));
    set_default(parent, "objectSelector", json!({}));
    for rules in [rules, "excludeResourceRules"] {
        each(parent, rules, |rule| set_default(rule, "scope", "*"));
    }
}

pub fn check_rules(rules: &Value, path: &FieldPath<'_>, errors: &mut ErrorList) {
    for (at, rule) in items(rules).iter().enumerate() {
        let field_path = path.index(at);
        let operations = field_path.field("operations");
        let rule_operations = items(&rule["operations"]);
        if rule_operations.is_empty() {
            errors.required(&operations, "");
        }
        if rule_operations.len() > 1 && rule_operations.iter().any(|operation| operation == "*") {
            let detail = "if '*' is present, must not specify other operations";
            errors.invalid(&operations, rule["operations"].clone(), detail);
        }
        for (at, operation) in rule_operations.iter().enumerate() {
            errors.one_of(&operations.index(at), operation, OPERATIONS);
        }
        for field in ["apiGroups", "apiVersions", "resources"] {
            let values = items(&rule[field]);
            if values.is_empty() {
                errors.required(&field_path.field(field), "");
            }
            if field != "resources" && values.len() > 1 && values.iter().any(|value| value == "*") {
                let plural = if field == "apiGroups" { "API groups" } else { "API versions" };
                let detail = format!("if '*' is present, must not specify other {plural}");
                errors.invalid(&field_path.field(field), rule[field].clone(), detail);
            }
        }
        errors.optional_one_of(&field_path.field("scope"), &rule["scope"], &["*", "Cluster", "Namespaced"]);
    }
}

pub fn check_conditions(conditions: &Value, path: &FieldPath<'_>, errors: &mut ErrorList) {
    const MAX_CONDITIONS: usize = 64;
    let conditions = items(conditions);
    if conditions.len() > MAX_CONDITIONS {
        errors.add(FieldError::too_many(path.to_string(), conditions.len(), MAX_CONDITIONS));
    }
    let mut seen = BTreeSet::new();
    for (at, condition) in conditions.iter().enumerate() {
        let field_path = path.index(at);
        if text(&condition["expression"]).trim().is_empty() {
            errors.required(&field_path.field("expression"), "");
        }
        match text(&condition["name"]) {
            "" => errors.required(&field_path.field("name"), ""),
            name if !seen.insert(name) => errors.duplicate(&field_path.field("name"), name),
            name => errors.reasons(&field_path.field("name"), name, names::qualified_name(name)),
        }
    }
}

pub fn check_constraints(resources: &Value, path: &FieldPath<'_>, required: bool, errors: &mut ErrorList) {
    for field in ["resourceRules", "excludeResourceRules"] {
        check_rules(&resources[field], &path.field(field), errors);
    }
    if required && items(&resources["resourceRules"]).is_empty() {
        errors.required(&path.field("resourceRules"), "");
    }
    for field in ["namespaceSelector", "objectSelector"] {
        labels::check_selector(&resources[field], &path.field(field), errors);
    }
    errors.optional_one_of(&path.field("matchPolicy"), &resources["matchPolicy"], &["Equivalent", "Exact"]);
}
