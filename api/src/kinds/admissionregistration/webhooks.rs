//! What both kinds of webhook configurations share.

use std::collections::BTreeSet;

use super::match_rules;
use crate::kinds::prelude::*;

const MAX_TIMEOUT_SECONDS: i64 = 30;

pub fn set_defaults(map: &mut JsonObject, mutating: bool) {
    each(map, "webhooks", |webhook| {
        set_default(webhook, "failurePolicy", "Fail");
        set_default(webhook, "timeoutSeconds", 10);
        if mutating {
            set_default(webhook, "reinvocationPolicy", "Never");
        }
        match_rules::set_defaults(webhook, "rules");
        webhook_client::set_defaults(webhook);
    });
}

pub fn columns(object: &Value, now: Timestamp) -> Vec<Column> {
    vec![
        Column::name(object),
        Column::number("Webhooks", items(&object["webhooks"]).len().into()),
        Column::age(object, now),
    ]
}

pub fn validate(object: &Value, errors: &mut ErrorList) {
    let root = FieldPath::root("webhooks");
    let mut seen = BTreeSet::new();
    for (at, webhook) in items(&object["webhooks"]).iter().enumerate() {
        let field_path = root.index(at);
        check_webhook(webhook, &field_path, errors);
        let name = text(&webhook["name"]);
        if !name.is_empty() && !seen.insert(name) {
            errors.duplicate(&field_path.field("name"), name);
        }
    }
}

fn check_webhook(webhook: &Value, path: &FieldPath<'_>, errors: &mut ErrorList) {
    let name = text(&webhook["name"]);
    let field_path = path.field("name");
    if name.is_empty() {
        errors.required(&field_path, "");
    } else {
        errors.reasons(&field_path, name, names::dns1123_subdomain(name));
        if name.split('.').count() < 3 {
            let detail = "should be a domain with at least three segments separated by dots";
            errors.invalid(&field_path, name, detail);
        }
    }
    match_rules::check_rules(&webhook["rules"], &path.field("rules"), errors);
    errors.optional_one_of(&path.field("failurePolicy"), &webhook["failurePolicy"], &["Fail", "Ignore"]);
    errors.optional_one_of(&path.field("matchPolicy"), &webhook["matchPolicy"], &["Equivalent", "Exact"]);
    errors.optional_one_of(
        &path.field("reinvocationPolicy"),
        &webhook["reinvocationPolicy"],
        &["IfNeeded", "Never"],
    );
    match text(&webhook["sideEffects"]) {
        "" => {
            errors.required(&path.field("sideEffects"), "must specify one of None, NoneOnDryRun");
        }
        _ => errors.one_of(&path.field("sideEffects"), &webhook["sideEffects"], &["None", "NoneOnDryRun"]),
    }
    if let Some(seconds) = webhook["timeoutSeconds"].as_i64()
        && !(1..=MAX_TIMEOUT_SECONDS).contains(&seconds)
    {
        let detail = "the timeout value must be between 1 and 30 seconds";
        errors.invalid(&path.field("timeoutSeconds"), seconds, detail);
    }
    for field in ["namespaceSelector", "objectSelector"] {
        labels::check_selector(&webhook[field], &path.field(field), errors);
    }
    let versions = items(&webhook["admissionReviewVersions"]);
    let field_path = path.field("admissionReviewVersions");
    if versions.is_empty() {
        errors.required(&field_path, "must specify one of v1, v1beta1");
    } else if !versions.iter().any(|version| matches!(text(version), "v1" | "v1beta1")) {
        let detail = "must include at least one of v1, v1beta1";
        errors.invalid(&field_path, webhook["admissionReviewVersions"].clone(), detail);
    }
    webhook_client::check(&webhook["clientConfig"], &path.field("clientConfig"), errors);
    match_rules::check_conditions(&webhook["matchConditions"], &path.field("matchConditions"), errors);
    crate::admission_policy::webhook_errors(webhook, &path.to_string()).for_each(|error| errors.add(error));
}
