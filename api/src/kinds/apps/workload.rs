//! What the workloads of this group share: selector, template, rolling update.

use crate::kinds::prelude::*;

pub fn check_selector(spec: &Value, path: &FieldPath<'_>, kind: &str, errors: &mut ErrorList) {
    let field_path = path.field("selector");
    let selector = &spec["selector"];
    if selector.is_null() {
        errors.required(&field_path, "");
        return;
    }
    labels::check_selector(selector, &field_path, errors);
    if !is_set(&selector["matchLabels"]) && !is_set(&selector["matchExpressions"]) {
        errors.invalid(&field_path, selector.clone(), format!("empty selector is invalid for {kind}"));
    }
}

pub fn check_template(spec: &Value, path: &FieldPath<'_>, errors: &mut ErrorList) {
    let field_path = path.field("template");
    let template = &spec["template"];
    let no_labels = serde_json::Map::new();
    let template_labels = template["metadata"]["labels"].as_object().unwrap_or(&no_labels);
    if let Ok(selector) = LabelSelector::from_object(&spec["selector"])
        && !selector.is_everything()
        && !selector.matches(template_labels)
    {
        let metadata = field_path.field("metadata");
        let value = template["metadata"]["labels"].clone();
        errors.invalid(&metadata.field("labels"), value, "`selector` does not match template `labels`");
    }
    pod_spec::check_template(template, &field_path, errors);
    Field::new(template, &field_path).get("spec").get("restartPolicy").one_of(&["Always"], errors);
    if template["spec"]["activeDeadlineSeconds"].is_i64() {
        errors.forbidden(
            &field_path.field("spec").field("activeDeadlineSeconds"),
            "activeDeadlineSeconds in ReplicaSet is not Supported",
        );
    }
}

pub fn check_rolling(rolling: &Value, path: &FieldPath<'_>, is_daemon_set: bool, errors: &mut ErrorList) {
    for field in ["maxUnavailable", "maxSurge"] {
        let field_path = path.field(field);
        match &rolling[field] {
            Value::String(percent) if field == "maxUnavailable" => errors.percent(&field_path, percent, 100),
            Value::String(percent) => errors.percent(&field_path, percent, u32::MAX),
            number => errors.not_negative(&field_path, number),
        }
    }
    let is_zero = |value: &Value| matches!(value.as_str(), Some("0%")) || value.as_i64() == Some(0);
    if is_zero(&rolling["maxUnavailable"]) && is_zero(&rolling["maxSurge"]) {
        let detail = if is_daemon_set {
            "cannot be 0 when `maxSurge` is 0"
        } else {
            "may not be 0 when `maxSurge` is 0"
        };
        errors.invalid(&path.field("maxUnavailable"), rolling["maxUnavailable"].clone(), detail);
    }
    if is_daemon_set
        && !is_zero(&rolling["maxUnavailable"])
        && !rolling["maxSurge"].is_null()
        && !is_zero(&rolling["maxSurge"])
    {
        let detail = "may not be set when maxUnavailable is non-zero";
        errors.invalid(&path.field("maxSurge"), rolling["maxSurge"].clone(), detail);
    }
}
