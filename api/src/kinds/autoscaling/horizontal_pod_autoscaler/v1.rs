//! Converts HorizontalPodAutoscalers between `autoscaling/v1` and `autoscaling/v2`.
//!
//! v1 has a field only for CPU utilization. Annotations hold the other v2 fields.

use crate::kinds::prelude::*;

const METRICS: &str = "autoscaling.alpha.kubernetes.io/metrics";

const CURRENT: &str = "autoscaling.alpha.kubernetes.io/current-metrics";

const CONDITIONS: &str = "autoscaling.alpha.kubernetes.io/conditions";

const BEHAVIOR: &str = "autoscaling.alpha.kubernetes.io/behavior";

const TARGET_CPU: &str = "targetCPUUtilizationPercentage";

const CURRENT_CPU: &str = "currentCPUUtilizationPercentage";

/// Removes an annotation and returns its value, parsed as JSON.
fn take_annotation(map: &mut JsonObject, name: &str) -> Option<Value> {
    let metadata = existing_child(map, "metadata")?;
    let annotations = existing_child(metadata, "annotations")?;
    let text = annotations.remove(name)?;
    if annotations.is_empty() {
        metadata.remove("annotations");
    }
    // Error ignored: as in Kubernetes, the conversion drops a malformed annotation.
    serde_json::from_str(text.as_str()?).ok()
}

fn annotate(map: &mut JsonObject, name: &str, value: &Value) {
    if let Some(annotations) =
        child(map, "metadata").and_then(|metadata| child(metadata, "annotations"))
    {
        annotations.insert(name.to_owned(), value.to_string().into());
    }
}

/// Converts from `v1` to `v2`.
pub fn to_v2(map: &mut JsonObject) {
    let metrics = take_annotation(map, METRICS);
    let behavior = take_annotation(map, BEHAVIOR);
    let current = take_annotation(map, CURRENT);
    let conditions = take_annotation(map, CONDITIONS);
    if let Some(spec) = existing_child(map, "spec") {
        let cpu = spec.remove(TARGET_CPU).map(|percent| {
            json!({"type": "Resource", "resource":
                {"name": "cpu", "target": {"type": "Utilization", "averageUtilization": percent}}})
        });
        put_list(spec, "metrics", metrics, cpu);
        if let Some(behavior) = behavior {
            spec.insert("behavior".to_owned(), behavior);
        }
    }
    if let Some(status) = existing_child(map, "status") {
        let cpu = status.remove(CURRENT_CPU).map(|percent| {
            json!({"type": "Resource", "resource": {"name": "cpu", "current": {"averageUtilization": percent}}})
        });
        put_list(status, "currentMetrics", current, cpu);
        if let Some(conditions) = conditions {
            status.insert("conditions".to_owned(), conditions);
        }
    }
}

fn put_list(map: &mut JsonObject, name: &str, others: Option<Value>, first: Option<Value>) {
    let mut list: Vec<Value> = first.into_iter().collect();
    if let Some(Value::Array(others)) = others {
        list.extend(others);
    }
    if !list.is_empty() {
        map.insert(name.to_owned(), list.into());
    }
}

/// Converts from `v2` to `v1`.
pub fn to_v1(map: &mut JsonObject) {
    let metrics = existing_child(map, "spec")
        .and_then(|spec| extract_cpu_metric(spec, "metrics", "target", TARGET_CPU));
    let current = existing_child(map, "status")
        .and_then(|status| extract_cpu_metric(status, "currentMetrics", "current", CURRENT_CPU));
    let behavior = existing_child(map, "spec").and_then(|spec| spec.remove("behavior"));
    let conditions = existing_child(map, "status").and_then(|status| status.remove("conditions"));
    for (name, value) in [
        (METRICS, metrics),
        (CURRENT, current),
        (BEHAVIOR, behavior),
        (CONDITIONS, conditions),
    ] {
        if let Some(value) = value {
            annotate(map, name, &value);
        }
    }
}

/// Moves the first CPU utilization metric to `field` and returns the other metrics.
fn extract_cpu_metric(
    map: &mut JsonObject,
    list: &str,
    inside: &str,
    field: &str,
) -> Option<Value> {
    let Some(Value::Array(mut metrics)) = map.remove(list) else {
        return None;
    };
    let percent = |metric: &Value| metric["resource"][inside]["averageUtilization"].clone();
    let cpu = metrics.iter().position(|metric| {
        metric["type"] == "Resource"
            && metric["resource"]["name"] == "cpu"
            && percent(metric).is_i64()
    });
    if let Some(at) = cpu {
        let metric = metrics.remove(at);
        map.insert(field.to_owned(), percent(&metric));
    }
    (!metrics.is_empty()).then(|| metrics.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn map(value: Value) -> JsonObject {
        value.as_object().cloned().expect("an object")
    }

    #[test]
    fn v2_fields_survive_conversion_to_v1_and_back() {
        let memory = json!({"type": "Resource", "resource":
            {"name": "memory", "target": {"type": "AverageValue", "averageValue": "1Gi"}}});
        let cpu = json!({"type": "Resource", "resource":
            {"name": "cpu", "target": {"type": "Utilization", "averageUtilization": 70}}});
        let v2 = json!({"metadata": {"name": "a"}, "spec": {"maxReplicas": 3, "metrics": [cpu, memory],
            "behavior": {"scaleDown": {"selectPolicy": "Max"}}}, "status": {"desiredReplicas": 1,
            "conditions": [{"type": "AbleToScale", "status": "True"}]}});
        let mut converted = map(v2.clone());
        to_v1(&mut converted);
        assert_eq!(converted["spec"], json!({"maxReplicas": 3, TARGET_CPU: 70}));
        assert_eq!(converted["status"], json!({"desiredReplicas": 1}));
        to_v2(&mut converted);
        assert_eq!(Value::Object(converted), v2);
    }
}
