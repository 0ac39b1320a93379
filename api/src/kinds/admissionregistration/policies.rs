//! What both kinds of admission policies, and their bindings, share.

use super::match_rules;
use crate::kinds::prelude::*;

pub fn set_policy_defaults(map: &mut JsonObject) {
    let Some(spec) = child(map, "spec") else { return };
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

pub fn policy_columns(object: &Value, title: &'static str, field: &str, now: Timestamp) -> Vec<Column> {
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

pub fn check_policy(spec: &Value, root: &FieldPath<'_>, errors: &mut ErrorList) {
    let kind = &spec["paramKind"];
    if !kind.is_null() {
        errors.required_fields(&root.field("paramKind"), kind, &["apiVersion", "kind"]);
    }
    let field_path = root.field("matchConstraints");
    if spec["matchConstraints"].is_null() {
        errors.required(&field_path, "");
    } else {
        match_rules::check_constraints(&spec["matchConstraints"], &field_path, true, errors);
    }
    match_rules::check_conditions(&spec["matchConditions"], &root.field("matchConditions"), errors);
    errors.optional_one_of(&root.field("failurePolicy"), &spec["failurePolicy"], &["Fail", "Ignore"]);
    let field_path = root.field("variables");
    for (at, variable) in items(&spec["variables"]).iter().enumerate() {
        for field in ["name", "expression"] {
            if text(&variable[field]).trim().is_empty() {
                errors.required(&field_path.index(at).field(field), "");
            }
        }
    }
}

pub fn check_policy_binding(object: &Value, validating: bool, errors: &mut ErrorList) {
    let root = FieldPath::root("spec");
    let spec = &object["spec"];
    errors.required_name(&root.field("policyName"), text(&spec["policyName"]), names::dns1123_subdomain);
    let parameters = &spec["paramRef"];
    let field_path = root.field("paramRef");
    if !parameters.is_null() {
        match (is_set(&parameters["name"]), parameters["selector"].is_null()) {
            (false, true) => errors.required(&field_path, "one of name or selector must be specified"),
            (true, false) => {
                let detail = "name and selector are mutually exclusive";
                errors.forbidden(&field_path.field("name"), detail);
            }
            _ => {}
        }
        let accepted = &["Allow", "Deny"];
        let action = &parameters["parameterNotFoundAction"];
        errors.one_of(&field_path.field("parameterNotFoundAction"), action, accepted);
    }
    match_rules::check_constraints(&spec["matchResources"], &root.field("matchResources"), false, errors);
    if !validating {
        return;
    }
    let actions = items(&spec["validationActions"]);
    let field_path = root.field("validationActions");
    if actions.is_empty() {
        errors.required(&field_path, "at least one validation action is required");
    }
    for (at, action) in actions.iter().enumerate() {
        errors.one_of(&field_path.index(at), action, &["Audit", "Deny", "Warn"]);
        if actions[..at].contains(action) {
            errors.duplicate(&field_path.index(at), action.clone());
        }
    }
    let has = |name: &str| actions.iter().any(|action| action == name);
    if has("Deny") && has("Warn") {
        let detail = "must not contain both Deny and Warn (repeating the same validation failure information in the API response and headers serves no purpose)";
        errors.invalid(&field_path, spec["validationActions"].clone(), detail);
    }
}
