//! What the workloads of this group share: selector, template, rolling update.

use crate::kinds::prelude::*;

pub fn check_selector(spec: Field<'_, '_>, kind: &str, errors: &mut ErrorList) {
    let Some(selector) = spec.find("selector") else {
        return errors.required(&spec.field("selector"), "");
    };
    labels::check_selector(selector.value, &selector, errors);
    if !is_set(&selector.value["matchLabels"]) && !is_set(&selector.value["matchExpressions"]) {
        selector.invalid(format!("empty selector is invalid for {kind}"), errors);
    }
}

pub fn check_template(spec: Field<'_, '_>, errors: &mut ErrorList) {
    let template = spec.get("template");
    let no_labels = serde_json::Map::new();
    let template_labels = template.value["metadata"]["labels"]
        .as_object()
        .unwrap_or(&no_labels);
    if let Ok(selector) = LabelSelector::from_object(&spec.value["selector"])
        && !selector.is_everything()
        && !selector.matches(template_labels)
    {
        template
            .get("metadata")
            .get("labels")
            .invalid("`selector` does not match template `labels`", errors);
    }
    pod_spec::check_template(template.value, &template, errors);
    let pod = template.get("spec");
    pod.get("restartPolicy").one_of(&["Always"], errors);
    pod.get("activeDeadlineSeconds").forbid(
        "activeDeadlineSeconds in ReplicaSet is not Supported",
        errors,
    );
}

pub fn check_rolling(rolling: Field<'_, '_>, is_daemon_set: bool, errors: &mut ErrorList) {
    let unavailable = rolling.get("maxUnavailable");
    let surge = rolling.get("maxSurge");
    errors.count_or_percent(&unavailable, unavailable.value, 100);
    errors.count_or_percent(&surge, surge.value, u32::MAX);
    if is_zero(unavailable) && is_zero(surge) {
        let verb = if is_daemon_set { "cannot" } else { "may not" };
        unavailable.invalid(format!("{verb} be 0 when `maxSurge` is 0"), errors);
    }
    if is_daemon_set && !is_zero(unavailable) && !surge.value.is_null() && !is_zero(surge) {
        surge.invalid("may not be set when maxUnavailable is non-zero", errors);
    }
}

/// Whether a number or percentage is 0.
pub fn is_zero(amount: Field<'_, '_>) -> bool {
    *amount.value == 0 || amount.text() == "0%"
}

/// Defaults the strategy in a field to a rolling update with these limits.
pub fn set_default_strategy(
    spec: &mut JsonObject,
    field: &str,
    max_unavailable: Value,
    max_surge: Value,
) {
    let Some(strategy) = child(spec, field) else {
        return;
    };
    set_default(strategy, "type", "RollingUpdate");
    if text_in(strategy, "type") == "RollingUpdate"
        && let Some(rolling) = child(strategy, "rollingUpdate")
    {
        set_default(rolling, "maxUnavailable", max_unavailable);
        set_default(rolling, "maxSurge", max_surge);
    }
}
