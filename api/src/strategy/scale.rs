//! The `scale` subresource of built-in workloads.

use serde_json::{Map, Value, json};

use crate::selector::LabelSelector;

/// Returns the `Scale` object of a workload.
pub fn of(object: &Value) -> Value {
    let metadata = &object["metadata"];
    let mut scale_metadata = Map::new();
    for name in [
        "name",
        "namespace",
        "uid",
        "resourceVersion",
        "creationTimestamp",
    ] {
        if let Some(value) = metadata.get(name) {
            scale_metadata.insert(name.to_owned(), value.clone());
        }
    }
    let mut spec = Map::new();
    let replicas = object["spec"]
        .get("replicas")
        .and_then(Value::as_i64)
        .unwrap_or_default();
    if replicas != 0 {
        spec.insert("replicas".to_owned(), replicas.into());
    }
    let mut status = Map::new();
    let observed = object["status"]
        .get("replicas")
        .and_then(Value::as_i64)
        .unwrap_or_default();
    status.insert("replicas".to_owned(), observed.into());
    let selector = &object["spec"]["selector"];
    if let Ok(selector) = LabelSelector::from_object(selector)
        && !selector.requirements().is_empty()
    {
        status.insert("selector".to_owned(), selector.to_string().into());
    }
    json!({"kind": "Scale", "apiVersion": "autoscaling/v1", "metadata": scale_metadata, "spec": spec, "status": status})
}

/// Sets `spec.replicas` to the replica count of a `Scale` object. A missing value means 0.
pub fn apply(object: &mut Value, scale: &Value) {
    let replicas = scale["spec"]
        .get("replicas")
        .cloned()
        .unwrap_or_else(|| 0.into());
    if let Some(Value::Object(spec)) = object.get_mut("spec") {
        spec.insert("replicas".to_owned(), replicas);
    }
}
