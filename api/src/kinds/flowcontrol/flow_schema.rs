//! FlowSchema: assigns requests to a priority level.

use crate::kinds::prelude::*;

pub const KIND: Kind = Kind {
    names: Names::new("flowcontrol.apiserver.k8s.io", "FlowSchema", "flowschemas"),
    subresources: &[STATUS_ONLY],
    set_defaults,
    validate,
    validate_create: |object, errors| check_first_precedence(object, &Value::Null, errors),
    validate_update: check_first_precedence,
    columns,
    ..Kind::CLUSTER
};

fn set_defaults(map: &mut JsonObject) {
    if let Some(spec) = child(map, "spec") {
        set_default_if_zero(spec, "matchingPrecedence", 1000);
    }
}

fn columns(object: &Value, now: Timestamp) -> Vec<Column> {
    let spec = &object["spec"];
    let dangling = items(&object["status"]["conditions"])
        .iter()
        .find(|condition| condition["type"] == "Dangling");
    let missing = dangling
        .map(|condition| text(&condition["status"]))
        .filter(|status| *status != "Unknown");
    vec![
        Column::name(object),
        Column::text(
            "PriorityLevel",
            cell::or_none(text(&spec["priorityLevelConfiguration"]["name"])),
        ),
        Column::number(
            "MatchingPrecedence",
            cell::count(&spec["matchingPrecedence"]),
        ),
        Column::text(
            "DistinguisherMethod",
            cell::or_none(text(&spec["distinguisherMethod"]["type"])),
        ),
        Column::age(object, now),
        Column::text("MissingPL", missing.unwrap_or("?").into()),
    ]
}

/// Reserves the first precedence for `exempt`. A stored schema that has it can still be updated.
fn check_first_precedence(new: &Value, old: &Value, errors: &mut ErrorList) {
    let is_first = |object: &Value| object["spec"]["matchingPrecedence"] == 1;
    if is_first(new) && !is_first(old) && new["metadata"]["name"] != "exempt" {
        let root = FieldPath::root("spec");
        let detail = "only the schema named 'exempt' may have matchingPrecedence 1";
        errors.invalid(&root.field("matchingPrecedence"), 1_i64, detail);
    }
}

fn validate(object: &Value, errors: &mut ErrorList) {
    const MAX_PRECEDENCE: i64 = 10_000;
    let spec = Field::spec(object);
    let precedence = spec.value["matchingPrecedence"].as_i64().unwrap_or(0);
    if !(1..=MAX_PRECEDENCE).contains(&precedence) {
        let detail = format!("must be a value between 1 and {MAX_PRECEDENCE} inclusive");
        errors.invalid(&spec.field("matchingPrecedence"), precedence, detail);
    }
    if let Some(method) = spec.find("distinguisherMethod") {
        method
            .get("type")
            .require_one_of(&["ByNamespace", "ByUser"], errors);
    }
    let level = spec.get("priorityLevelConfiguration");
    level
        .get("name")
        .require_with("must reference a priority level", errors);
    level
        .get("name")
        .empty_or_check(names::dns1123_subdomain, errors);
    for rule in spec.get("rules").items() {
        rule.get("subjects")
            .require_with("subjects must contain at least one value", errors);
        if !is_set(&rule.value["resourceRules"]) && !is_set(&rule.value["nonResourceRules"]) {
            errors.required(
                &rule,
                "at least one of resourceRules and nonResourceRules has to be non-empty",
            );
        }
        rule.get("subjects")
            .items()
            .for_each(|subject| validate_subject(subject, errors));
    }
}

/// A subject has the field that its kind names, and no other one.
fn validate_subject(subject: Field<'_, '_>, errors: &mut ErrorList) {
    subject
        .get("kind")
        .require_one_of(&["Group", "ServiceAccount", "User"], errors);
    for (kind, name) in [
        ("Group", "group"),
        ("ServiceAccount", "serviceAccount"),
        ("User", "user"),
    ] {
        let field = subject.get(name);
        if subject.text_of("kind") == kind && field.text_of("name").is_empty() {
            errors.required(
                &field,
                &format!("a name is required when subject kind is '{kind}'"),
            );
        } else if subject.text_of("kind") != kind && field.value.is_object() {
            errors.forbidden(
                &field,
                format!("{name} is forbidden when subject kind is not '{kind}'"),
            );
        }
    }
}
