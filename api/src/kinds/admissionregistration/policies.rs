//! What both kinds of admission policies, and their bindings, share.

use super::match_rules;
use crate::kinds::prelude::*;

pub fn set_policy_defaults(map: &mut JsonObject) {
    let Some(spec) = child(map, "spec") else {
        return;
    };
    set_default(spec, "failurePolicy", "Fail");
    if let Some(constraints) = existing_child(spec, "matchConstraints") {
        match_rules::set_defaults(constraints, "resourceRules");
    }
}

pub fn set_binding_defaults(map: &mut JsonObject) {
    if let Some(resources) =
        existing_child(map, "spec").and_then(|spec| existing_child(spec, "matchResources"))
    {
        match_rules::set_defaults(resources, "resourceRules");
    }
}

pub fn policy_columns(
    object: &Value,
    title: &'static str,
    field: &str,
    now: Timestamp,
) -> Vec<Column> {
    let spec = &object["spec"];
    let kind = match &spec["paramKind"] {
        Value::Null => cell::UNSET.to_owned(),
        kind => format!("{}/{}", text(&kind["apiVersion"]), text(&kind["kind"])),
    };
    vec![
        Column::name(object),
        Column::number(title, items(&spec[field]).len().into()),
        Column::text("ParamKind", kind.into()),
        Column::age(object, now),
    ]
}

pub fn binding_columns(object: &Value, now: Timestamp) -> Vec<Column> {
    let spec = &object["spec"];
    let parameters = match &spec["paramRef"] {
        Value::Null => cell::UNSET.to_owned(),
        reference => match (text(&reference["namespace"]), text(&reference["name"])) {
            ("", "") => text(&cell::selector(&reference["selector"])).to_owned(),
            ("", name) => name.to_owned(),
            (namespace, name) => format!("{namespace}/{name}"),
        },
    };
    vec![
        Column::name(object),
        Column::text("PolicyName", text(&spec["policyName"]).into()),
        Column::text("ParamRef", parameters.into()),
        Column::age(object, now),
    ]
}

pub fn check_policy(spec: Field<'_, '_>, errors: &mut ErrorList) {
    if let Some(kind) = spec.find("paramKind") {
        errors.required_fields(&kind, kind.value, &["apiVersion", "kind"]);
    }
    match spec.find("matchConstraints") {
        Some(constraints) => match_rules::check_constraints(constraints, true, errors),
        None => errors.required(&spec.field("matchConstraints"), ""),
    }
    match_rules::check_conditions(spec.get("matchConditions"), errors);
    spec.get("failurePolicy")
        .empty_or_one_of(&["Fail", "Ignore"], errors);
    for variable in spec.get("variables").items() {
        match_rules::require_text(variable.get("name"), "", errors);
        match_rules::require_text(variable.get("expression"), "", errors);
    }
}

pub fn check_policy_binding(object: &Value, validating: bool, errors: &mut ErrorList) {
    let spec = Field::spec(object);
    spec.get("policyName")
        .check_required(names::dns1123_subdomain, errors);
    if let Some(parameters) = spec.find("paramRef") {
        let name = parameters.get("name");
        match (is_set(name.value), parameters.has("selector")) {
            (false, false) => {
                errors.required(&parameters, "one of name or selector must be specified")
            }
            (true, true) => errors.forbidden(&name, "name and selector are mutually exclusive"),
            _ => {}
        }
        parameters
            .get("parameterNotFoundAction")
            .require_one_of(&["Allow", "Deny"], errors);
    }
    match_rules::check_constraints(spec.get("matchResources"), false, errors);
    if !validating {
        return;
    }
    let actions = spec.get("validationActions");
    actions.require_with("at least one validation action is required", errors);
    for (at, action) in actions.items().enumerate() {
        action.require_one_of(&["Audit", "Deny", "Warn"], errors);
        if items(actions.value)[..at].contains(action.value) {
            errors.duplicate(&action, action.value.clone());
        }
    }
    let has = |name: &str| actions.items().any(|action| action.text() == name);
    if has("Deny") && has("Warn") {
        let detail = "must not contain both Deny and Warn (repeating the same validation failure information in the API response and headers serves no purpose)";
        actions.invalid(detail, errors);
    }
}
