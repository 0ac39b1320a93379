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
    Column::number("Webhooks", items(&object["webhooks"]).len().into())
        .between_name_and_age(object, now)
}

pub fn validate(object: &Value, errors: &mut ErrorList) {
    let mut seen = BTreeSet::new();
    for webhook in Field::root(object).get("webhooks").items() {
        check_webhook(webhook, errors);
        let name = webhook.text_of("name");
        if !name.is_empty() && !seen.insert(name) {
            errors.duplicate(&webhook.field("name"), name);
        }
    }
}

fn check_webhook(webhook: Field<'_, '_>, errors: &mut ErrorList) {
    let name = webhook.get("name");
    if name.require(errors) {
        name.check(names::dns1123_subdomain, errors);
        if name.text().split('.').count() < 3 {
            name.invalid(
                "should be a domain with at least three segments separated by dots",
                errors,
            );
        }
    }
    match_rules::check_rules(webhook.get("rules"), errors);
    webhook
        .get("failurePolicy")
        .empty_or_one_of(&["Fail", "Ignore"], errors);
    webhook
        .get("matchPolicy")
        .empty_or_one_of(&["Equivalent", "Exact"], errors);
    webhook
        .get("reinvocationPolicy")
        .empty_or_one_of(&["IfNeeded", "Never"], errors);
    if webhook
        .get("sideEffects")
        .require_with("must specify one of None, NoneOnDryRun", errors)
    {
        webhook
            .get("sideEffects")
            .one_of(&["None", "NoneOnDryRun"], errors);
    }
    let detail = "the timeout value must be between 1 and 30 seconds";
    webhook
        .get("timeoutSeconds")
        .in_range(1..=MAX_TIMEOUT_SECONDS, detail, errors);
    for field in ["namespaceSelector", "objectSelector"] {
        labels::check_selector(&webhook.value[field], &webhook.field(field), errors);
    }
    let versions = webhook.get("admissionReviewVersions");
    if versions.require_with("must specify one of v1, v1beta1", errors)
        && !versions
            .items()
            .any(|version| matches!(version.text(), "v1" | "v1beta1"))
    {
        versions.invalid("must include at least one of v1, v1beta1", errors);
    }
    webhook_client::check(
        &webhook.value["clientConfig"],
        &webhook.field("clientConfig"),
        errors,
    );
    match_rules::check_conditions(webhook.get("matchConditions"), errors);
    let path = webhook.to_string();
    crate::admission_policy::webhook_errors(webhook.value, &path)
        .for_each(|error| errors.add(error));
}
