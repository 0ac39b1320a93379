//! RuntimeClass: sets a pod's overhead, node selector and tolerations from its runtime class.
//! Unlike in Kubernetes, it also records the handler, for the scheduler.

use api::component::nvidia::is_implicit_class;
use api::json::fields::text;
use api_typed::annotations::RUNTIME_HANDLER;

use super::plugin::prelude::*;

pub const PLUGIN: Plugin = Plugin {
    handles: |admission| admission.creates(kinds::POD),
    mutate,
    validate,
};

const OVERHEAD_DIFFERS: &str =
    "pod rejected: Pod's Overhead doesn't match RuntimeClass's defined Overhead";
const OVERHEAD_UNDEFINED: &str =
    "pod rejected: Pod Overhead set without corresponding RuntimeClass defined Overhead";

/// A pod and its class select different values of a node label.
#[derive(Debug, thiserror::Error)]
#[error(
    "conflict: runtimeClass.scheduling.nodeSelector[{key}] = {class_value}; \
     pod.spec.nodeSelector[{key}] = {pod_value}"
)]
struct SelectorConflict {
    key: String,
    class_value: String,
    pod_value: String,
}

fn mutate(admission: &mut Admission<'_>, pod: &mut Value) -> PlanResult<()> {
    let class = class_of(admission, pod)?;
    if let Some(overhead) = class["overhead"].get("podFixed") {
        object::object_field_mut(pod, "spec")
            .entry("overhead")
            .or_insert_with(|| overhead.clone());
    }
    if let Some(handler) = class.get("handler") {
        let annotations = object::map_field_mut(object::meta_mut(pod), "annotations");
        annotations.insert(RUNTIME_HANDLER.to_owned(), handler.clone());
    }
    merge_scheduling(&class["scheduling"], pod).map_err(|why| admission.forbidden(pod, why))
}

fn validate(admission: &mut Admission<'_>, pod: &Value) -> PlanResult<()> {
    let class = class_of(admission, pod)?;
    let class_overhead = &class["overhead"]["podFixed"];
    let pod_overhead = &pod["spec"]["overhead"];
    if class_overhead.is_object() {
        if api::quota::amounts(class_overhead) != api::quota::amounts(pod_overhead) {
            return Err(admission.forbidden(pod, OVERHEAD_DIFFERS));
        }
    } else if pod_overhead.is_object() {
        return Err(admission.forbidden(pod, OVERHEAD_UNDEFINED));
    }
    Ok(())
}

/// Returns the class of a pod; null if it names none. Rejects a pod whose class does not exist.
fn class_of(admission: &Admission<'_>, pod: &Value) -> PlanResult<Value> {
    let name = pod["spec"]["runtimeClassName"].as_str().unwrap_or_default();
    if name.is_empty() {
        return Ok(Value::Null);
    }

    let class = admission
        .stored(kinds::RUNTIME_CLASS, name)
        .and_then(|class| object::parse(&class));
    match class {
        Some(class) => Ok(class),
        None if is_implicit_class(name) => Ok(json!({"handler": name})),
        None => {
            let why = format!("pod rejected: RuntimeClass {name:?} not found");
            Err(admission.forbidden(pod, why))
        }
    }
}

/// Merges the node selector and the tolerations of a class into a pod.
fn merge_scheduling(scheduling: &Value, pod: &mut Value) -> Result<(), SelectorConflict> {
    for (key, required) in scheduling["nodeSelector"].as_object().into_iter().flatten() {
        let selector = object::map_field_mut(object::object_field_mut(pod, "spec"), "nodeSelector");
        let pod_value = selector
            .entry(key.clone())
            .or_insert_with(|| required.clone());
        if pod_value != required {
            return Err(SelectorConflict {
                key: key.clone(),
                class_value: text(required).to_owned(),
                pod_value: text(pod_value).to_owned(),
            });
        }
    }

    let tolerations = items(&scheduling["tolerations"]);
    if !tolerations.is_empty() {
        let pod_tolerations = items(&pod["spec"]["tolerations"]);
        let new: Vec<Value> = tolerations
            .iter()
            .filter(|toleration| !pod_tolerations.contains(toleration))
            .cloned()
            .collect();
        object::append(object::object_field_mut(pod, "spec"), "tolerations", new);
    }
    Ok(())
}
