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
    let dangling =
        items(&object["status"]["conditions"]).iter().find(|condition| condition["type"] == "Dangling");
    let missing = dangling.map(|condition| text(&condition["status"])).filter(|status| *status != "Unknown");
    vec![
        Column::name(object),
        Column::text("PriorityLevel", cell::or_none(text(&spec["priorityLevelConfiguration"]["name"]))),
        Column::number("MatchingPrecedence", cell::count(&spec["matchingPrecedence"])),
        Column::text("DistinguisherMethod", cell::or_none(text(&spec["distinguisherMethod"]["type"]))),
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
    let root = FieldPath::root("spec");
    let spec = &object["spec"];
    let precedence = spec["matchingPrecedence"].as_i64().unwrap_or(0);
    if !(1..=MAX_PRECEDENCE).contains(&precedence) {
        let detail = format!("must be a value between 1 and {MAX_PRECEDENCE} inclusive");
        errors.invalid(&root.field("matchingPrecedence"), precedence, detail);
    }
    if !spec["distinguisherMethod"].is_null() {
        let field_path = root.field("distinguisherMethod");
        errors.one_of(
            &field_path.field("type"),
            &spec["distinguisherMethod"]["type"],
            &["ByNamespace", "ByUser"],
        );
    }
    let field_path = root.field("priorityLevelConfiguration");
    match text(&spec["priorityLevelConfiguration"]["name"]) {
        "" => errors.required(&field_path.field("name"), "must reference a priority level"),
        level => errors.reasons(&field_path.field("name"), level, names::dns1123_subdomain(level)),
    }
    for rule in Field::new(spec, &root).get("rules").items() {
        if !is_set(&rule.value["subjects"]) {
            errors.required(&rule.field("subjects"), "subjects must contain at least one value");
        }
        if !is_set(&rule.value["resourceRules"]) && !is_set(&rule.value["nonResourceRules"]) {
            errors.required(&rule, "at least one of resourceRules and nonResourceRules has to be non-empty");
        }
        for subject in rule.get("subjects").items() {
            errors.one_of(
                &subject.field("kind"),
                &subject.value["kind"],
                &["Group", "ServiceAccount", "User"],
            );
            validate_subject(subject.value, &subject, errors);
        }
    }
}

/// A subject has the field that its kind names, and no other one.
fn validate_subject(subject: &Value, field_path: &FieldPath<'_>, errors: &mut ErrorList) {
    for (kind, field) in [("Group", "group"), ("ServiceAccount", "serviceAccount"), ("User", "user")] {
        if subject["kind"] == kind && text(&subject[field]["name"]).is_empty() {
            errors.required(
                &field_path.field(field),
                &format!("a name is required when subject kind is '{kind}'"),
            );
        } else if subject["kind"] != kind && subject[field].is_object() {
            errors.forbidden(
                &field_path.field(field),
                format!("{field} is forbidden when subject kind is not '{kind}'"),
            );
        }
    }
}
