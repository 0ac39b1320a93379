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

pub fn check_rules(rules: Field<'_, '_>, errors: &mut ErrorList) {
    for rule in rules.items() {
        let operations = rule.get("operations");
        check_list(operations, "operations", errors);
        for operation in operations.items() {
            operation.require_one_of(OPERATIONS, errors);
        }
        check_list(rule.get("apiGroups"), "API groups", errors);
        check_list(rule.get("apiVersions"), "API versions", errors);
        rule.get("resources").require(errors);
        rule.get("scope")
            .empty_or_one_of(&["*", "Cluster", "Namespaced"], errors);
    }
}

/// Checks a required list in which `*` must be the only item.
fn check_list(list: Field<'_, '_>, plural: &str, errors: &mut ErrorList) {
    list.require(errors);
    let values = items(list.value);
    if values.len() > 1 && values.iter().any(|value| value == "*") {
        list.invalid(
            format!("if '*' is present, must not specify other {plural}"),
            errors,
        );
    }
}

/// Checks that a string contains more than white space.
pub fn require_text(field: Field<'_, '_>, detail: &str, errors: &mut ErrorList) {
    if field.text().trim().is_empty() {
        errors.required(&field, detail);
    }
}

pub fn check_conditions(conditions: Field<'_, '_>, errors: &mut ErrorList) {
    const MAX_CONDITIONS: usize = 64;
    conditions.max_items(MAX_CONDITIONS, errors);
    let mut seen = BTreeSet::new();
    for condition in conditions.items() {
        require_text(condition.get("expression"), "", errors);
        let name = condition.get("name");
        if !name.text().is_empty() && !seen.insert(name.text()) {
            errors.duplicate(&name, name.text());
        } else {
            name.check_required(names::qualified_name, errors);
        }
    }
}

pub fn check_constraints(resources: Field<'_, '_>, required: bool, errors: &mut ErrorList) {
    for field in ["resourceRules", "excludeResourceRules"] {
        check_rules(resources.get(field), errors);
    }
    if required {
        resources.get("resourceRules").require(errors);
    }
    for field in ["namespaceSelector", "objectSelector"] {
        labels::check_selector(&resources.value[field], &resources.field(field), errors);
    }
    resources
        .get("matchPolicy")
        .empty_or_one_of(&["Equivalent", "Exact"], errors);
}
