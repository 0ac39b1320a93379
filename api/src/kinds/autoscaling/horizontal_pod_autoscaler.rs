//! HorizontalPodAutoscaler: adapts the number of pods to their load.

use crate::kinds::prelude::*;

mod v1;

pub const KIND: Kind = Kind {
    names: Names {
        version: "v2",
        short: &["hpa"],
        categories: &["all"],
        ..Names::new(
            "autoscaling",
            "HorizontalPodAutoscaler",
            "horizontalpodautoscalers",
        )
    },
    subresources: &[STATUS],
    other_versions: &[V1],
    set_defaults,
    validate,
    validate_create: |object, errors| check_api_versions(object, &Value::Null, errors),
    validate_update: check_api_versions,
    columns,
    access: Access::EDIT,
    ..Kind::NAMESPACED
};

/// `autoscaling/v1`.
const V1: ServedVersion = ServedVersion {
    group: "autoscaling",
    version: "v1",
    to_stored: v1::to_v2,
    from_stored: v1::to_v1,
};

/// Maximum number of metrics to show for a HorizontalPodAutoscaler.
const MAX_TARGETS: usize = 2;

fn set_defaults(map: &mut JsonObject) {
    let Some(spec) = child(map, "spec") else {
        return;
    };
    set_default(spec, "minReplicas", 1);
    if spec
        .get("metrics")
        .and_then(Value::as_array)
        .is_none_or(Vec::is_empty)
    {
        let metric = json!([{"type": "Resource", "resource":
            {"name": "cpu", "target": {"type": "Utilization", "averageUtilization": 80}}}]);
        spec.insert("metrics".to_owned(), metric);
    }
    let Some(behavior) = existing_child(spec, "behavior") else {
        return;
    };
    let percent = json!({"type": "Percent", "value": 100, "periodSeconds": 15});
    let pods = json!({"type": "Pods", "value": 4, "periodSeconds": 15});
    if let Some(up) = child(behavior, "scaleUp") {
        set_default(up, "stabilizationWindowSeconds", 0);
        set_default(up, "selectPolicy", "Max");
        set_default(up, "policies", json!([pods, percent]));
    }
    if let Some(down) = child(behavior, "scaleDown") {
        set_default(down, "selectPolicy", "Max");
        set_default(down, "policies", json!([percent]));
    }
}

fn columns(object: &Value, now: Timestamp) -> Vec<Column> {
    let spec = &object["spec"];
    let status = &object["status"];
    let target = &spec["scaleTargetRef"];
    let minimum = match spec["minReplicas"].as_i64() {
        Some(minimum) => minimum.to_string(),
        None => "<unset>".to_owned(),
    };
    vec![
        Column::name(object),
        Column::text(
            "Reference",
            format!("{}/{}", text(&target["kind"]), text(&target["name"])).into(),
        ),
        Column::text(
            "Targets",
            targets(&spec["metrics"], &status["currentMetrics"]).into(),
        ),
        Column::text("MinPods", minimum.into()),
        Column::text("MaxPods", cell::count(&spec["maxReplicas"])),
        Column::text("Replicas", cell::count(&status["currentReplicas"])),
        Column::age(object, now),
    ]
}

/// Returns `CURRENT/TARGET` of the first metrics.
fn targets(metrics: &Value, current: &Value) -> String {
    let metrics = items(metrics);
    if metrics.is_empty() {
        return "<none>".to_owned();
    }
    let current = items(current);
    let shown: Vec<String> = metrics
        .iter()
        .take(MAX_TARGETS)
        .enumerate()
        .map(|(index, metric)| target(metric, current.get(index).unwrap_or(&Value::Null)))
        .collect();
    let shown = shown.join(", ");
    match metrics.len() {
        count if count > MAX_TARGETS => format!("{shown} + {} more...", count - MAX_TARGETS),
        _ => shown,
    }
}

fn target(metric: &Value, current: &Value) -> String {
    const UNKNOWN: &str = "<unknown>";
    let source = match text(&metric["type"]) {
        "Resource" => "resource",
        "ContainerResource" => "containerResource",
        "Pods" => "pods",
        "Object" => "object",
        "External" => "external",
        _ => return "<unknown type>".to_owned(),
    };
    let desired = &metric[source]["target"];
    let actual = &current[source]["current"];
    let value = |name: &str| {
        (
            actual[name].as_str().unwrap_or(UNKNOWN),
            desired[name].as_str(),
        )
    };
    let prefix = match source {
        "resource" | "containerResource" => format!("{}: ", text(&metric[source]["name"])),
        _ => String::new(),
    };
    if let Some(percent) = desired["averageUtilization"].as_i64() {
        let actual = actual["averageUtilization"].as_i64();
        let actual = actual.map_or_else(|| UNKNOWN.to_owned(), |actual| format!("{actual}%"));
        return format!("{prefix}{actual}/{percent}%");
    }
    match (value("averageValue"), value("value")) {
        ((actual, Some(desired)), _) if matches!(source, "object" | "external") => {
            format!("{prefix}{actual}/{desired} (avg)")
        }
        ((actual, Some(desired)), _) => format!("{prefix}{actual}/{desired}"),
        (_, (actual, desired)) => format!("{prefix}{actual}/{}", desired.unwrap_or("<auto>")),
    }
}

fn validate(object: &Value, errors: &mut ErrorList) {
    let spec = Field::spec(object);
    for field in ["kind", "name"] {
        spec.get("scaleTargetRef")
            .get(field)
            .check_required(names::path_segment, errors);
    }
    let min = spec.value["minReplicas"].as_i64();
    errors.not_negative(&spec.field("minReplicas"), &spec.value["minReplicas"]);
    let max = spec.value["maxReplicas"].as_i64().unwrap_or(0);
    if max < 1 {
        errors.invalid(&spec.field("maxReplicas"), max, "must be greater than 0");
    }
    if min.is_some_and(|min| max < min) {
        errors.invalid(
            &spec.field("maxReplicas"),
            max,
            "must be greater than or equal to `minReplicas`",
        );
    }
    let metrics = spec.get("metrics");
    let works_without_pods =
        |metric: &Value| matches!(text(&metric["type"]), "Object" | "External");
    if min == Some(0) && !items(metrics.value).iter().any(works_without_pods) {
        let detail = "must specify at least one Object or External metric to support scaling to zero replicas";
        errors.forbidden(&metrics, detail);
    }
    for metric in metrics.items() {
        check_metric(metric, errors);
    }
    for direction in ["scaleUp", "scaleDown"] {
        if let Some(rules) = spec.get("behavior").find(direction) {
            check_scaling(rules, errors);
        }
    }
}

/// Checks the `apiVersion` of new and changed references. Without its group, the controller can never find the target.
fn check_api_versions(new: &Value, old: &Value, errors: &mut ErrorList) {
    let spec = Field::spec(new);
    let target = spec.get("scaleTargetRef");
    let previous = &old["spec"]["scaleTargetRef"];
    if ["apiVersion", "kind"]
        .iter()
        .any(|field| target.value[*field] != previous[*field])
    {
        // The only kind of the core group that can be scaled.
        let needs_group = target.text_of("kind") != "ReplicationController";
        check_api_version(target, needs_group, errors);
    }
    for metric in spec.get("metrics").items() {
        let described = &metric.value["object"]["describedObject"];
        if items(&old["spec"]["metrics"])
            .iter()
            .all(|old| old["object"]["describedObject"] != *described)
        {
            check_api_version(metric.get("object").get("describedObject"), false, errors);
        }
    }
}

fn check_api_version(reference: Field<'_, '_>, needs_group: bool, errors: &mut ErrorList) {
    let api_version = reference.get("apiVersion").or_empty();
    let (group, version) = api_version.text().split_once('/').unwrap_or_default();
    if version.contains('/') {
        api_version.invalid(
            format!("unexpected GroupVersion string: {}", api_version.text()),
            errors,
        );
    } else if needs_group && group.is_empty() {
        api_version.invalid("apiVersion must specify API group", errors);
    }
}

fn check_metric(metric: Field<'_, '_>, errors: &mut ErrorList) {
    const SOURCES: [(&str, &str); 5] = [
        ("ContainerResource", "containerResource"),
        ("External", "external"),
        ("Object", "object"),
        ("Pods", "pods"),
        ("Resource", "resource"),
    ];
    metric
        .get("type")
        .require_one_of(&SOURCES.map(|(name, _)| name), errors);
    let Some((_, field)) = SOURCES
        .iter()
        .find(|(name, _)| *name == metric.text_of("type"))
    else {
        return;
    };
    let source = metric.get(field);
    if source.value.is_null() {
        errors.required(
            &source,
            "must populate information for the given metric source",
        );
        return;
    }
    if matches!(*field, "resource" | "containerResource") {
        source
            .get("name")
            .require_with("must specify a resource name", errors);
    }
    if *field == "containerResource" {
        source
            .get("container")
            .require_with("must specify a container", errors);
    }
    let target = source.get("target");
    target
        .get("type")
        .require_one_of(&["AverageValue", "Utilization", "Value"], errors);
    let utilization = target.get("averageUtilization");
    if !["averageUtilization", "averageValue", "value"]
        .iter()
        .any(|name| target.has(name))
    {
        errors.required(
            &utilization,
            "must set either a target raw value or a target utilization",
        );
    }
    utilization.in_range(1..=i64::MAX, "must be greater than 0", errors);
}

fn check_scaling(rules: Field<'_, '_>, errors: &mut ErrorList) {
    let window = rules.get("stabilizationWindowSeconds");
    window.in_range(
        0..=i64::MAX,
        "must be greater than or equal to zero",
        errors,
    );
    window.in_range(
        i64::MIN..=3600,
        "must be less than or equal to 3600",
        errors,
    );
    rules
        .get("selectPolicy")
        .empty_or_one_of(&["Disabled", "Max", "Min"], errors);
    rules
        .get("policies")
        .require_with("must specify at least one Policy", errors);
    for policy in rules.get("policies").items() {
        policy
            .get("type")
            .require_one_of(&["Percent", "Pods"], errors);
        for field in ["value", "periodSeconds"] {
            if policy.value[field].as_i64().unwrap_or(0) < 1 {
                policy
                    .get(field)
                    .invalid("must be greater than zero", errors);
            }
        }
        policy.get("periodSeconds").in_range(
            i64::MIN..=1800,
            "must be less than or equal to 1800",
            errors,
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kinds::testing::*;

    fn autoscaler(api_version: &str, kind: &str) -> Value {
        json!({"spec": {"maxReplicas": 3, "scaleTargetRef": {"apiVersion": api_version, "kind": kind, "name": "web"}}})
    }

    #[test]
    fn new_target_needs_its_api_group() {
        let error = r#"spec.scaleTargetRef.apiVersion: Invalid value: "v1": apiVersion must specify API group"#;
        let valid = autoscaler("apps/v1", "Deployment");
        let invalid = autoscaler("v1", "Deployment");
        check_errors(&KIND, invalid.clone(), &[error]);
        check_errors(&KIND, autoscaler("v1", "ReplicationController"), &[]);
        check_update_errors(&KIND, valid, invalid.clone(), &[error]);
        check_update_errors(&KIND, invalid.clone(), invalid, &[]);
    }
}
