//! Completes a new pod after admission, like `PrepareForCreate` of Kubernetes' pod strategy.

use crate::checks::resources::{HUGE_PAGES, is_pod_level};
use crate::checks::{CONTAINER_LISTS, pod_annotations};
use crate::component::condition;
use crate::component::json::{pod_resources, qos_class};
use crate::component::resources::ResourceKind;
use crate::disabled_fields;
use crate::kinds::prelude::*;

pub fn prepare(pod: &mut JsonObject, context: &CreateContext<'_>) {
    disabled_fields::remove(pod, None, &[]);
    let metadata = pod.remove("metadata").unwrap_or_default();
    let spec = object_in(pod, "spec");
    merge_label_keys(spec, &metadata["labels"]);
    copy_app_armor_annotations(spec, &metadata["annotations"]);
    default_pod_level_resources(spec);
    let mut status = json!({"phase": "Pending", "qosClass": qos_class(&pod["spec"]).as_str()});
    if is_set(&pod["spec"]["schedulingGates"]) {
        let gated = json!({"type": "PodScheduled", "status": "False", "reason": "SchedulingGated",
            "message": "Scheduling is blocked due to non-empty scheduling gates", "lastProbeTime": null});
        condition::set_in_status(&mut status, gated, context.time);
    }
    pod.insert("metadata".to_owned(), metadata);
    pod.insert("status".to_owned(), status);
}

/// Adds the pod's values of `matchLabelKeys` and `mismatchLabelKeys` to the label selectors (KEP-3633).
fn merge_label_keys(spec: &mut JsonObject, labels: &Value) {
    let merge = |term: &mut JsonObject| {
        let mut added = Vec::new();
        for (field, operator) in [("matchLabelKeys", "In"), ("mismatchLabelKeys", "NotIn")] {
            for key in term.get(field).map(items).unwrap_or_default() {
                // Labels are not validated yet, and a long one must not be copied many times.
                if let Some(value) = labels[text(key)]
                    .as_str()
                    .filter(|value| value.len() <= names::LABEL_MAX)
                {
                    added.push(json!({"key": key, "operator": operator, "values": [value]}));
                }
            }
        }
        if let Some(selector) = existing_child(term, "labelSelector")
            && !added.is_empty()
            && let Value::Array(expressions) =
                selector.entry("matchExpressions").or_insert(json!([]))
        {
            expressions.append(&mut added);
        }
    };
    each(spec, "topologySpreadConstraints", merge);
    for kind in ["podAffinity", "podAntiAffinity"] {
        if let Some(terms) =
            existing_child(spec, "affinity").and_then(|affinity| existing_child(affinity, kind))
        {
            each(terms, scheduling::REQUIRED, merge);
            each(terms, scheduling::PREFERRED, |weighted| {
                merge(object_in(weighted, "podAffinityTerm"))
            });
        }
    }
}

fn copy_app_armor_annotations(spec: &mut JsonObject, annotations: &Value) {
    if spec.get("os").is_some_and(|os| os["name"] == "windows") {
        return;
    }
    let of_pod = spec
        .get("securityContext")
        .and_then(|context| context.get("appArmorProfile"))
        .cloned();
    for containers in CONTAINER_LISTS {
        each(spec, containers, |container| {
            let profile =
                pod_annotations::app_armor_profile(annotations, text_in(container, "name"));
            if profile.is_some() && profile != of_pod {
                set_default(
                    object_in(container, "securityContext"),
                    "appArmorProfile",
                    profile,
                );
            }
        });
    }
}

/// Completes `spec.resources`, if it has any amount (KEP-2837).
pub fn default_pod_level_resources(spec: &mut JsonObject) {
    if !spec
        .get("resources")
        .is_some_and(|resources| is_set(&resources["requests"]) || is_set(&resources["limits"]))
    {
        return;
    }
    let pod = json!({"spec": spec});
    let [mut requests, mut limits] =
        [ResourceKind::Requests, ResourceKind::Limits].map(|kind| pod_resources(&pod, kind));
    let total_requests = requests.desired_by_containers();
    let total_limits = limits.desired_by_containers();
    for (name, total) in &total_limits {
        if name.starts_with(HUGE_PAGES) && !requests.pod_level.contains_key(name) {
            limits.pod_level.entry(*name).or_insert(*total);
        }
    }
    // A missing request defaults to the total request of the containers, or else to the limit.
    let from_containers = total_requests
        .iter()
        .filter(|(name, _)| !name.starts_with(HUGE_PAGES));
    for (name, amount) in from_containers
        .chain(&limits.pod_level)
        .filter(|(name, _)| is_pod_level(name))
    {
        requests.pod_level.entry(*name).or_insert(*amount);
    }
    // A missing limit defaults to the total limit of the containers, if all of them have one.
    for (name, total) in total_limits.iter().filter(|(name, _)| is_pod_level(name)) {
        if let Some(request) = requests.pod_level.get(name)
            && limits
                .containers
                .iter()
                .chain(&limits.init_containers)
                .all(|container| container.desired.contains_key(name))
        {
            limits.pod_level.entry(*name).or_insert(*request.max(total));
        }
    }
    for resources in [requests, limits] {
        for (name, amount) in resources.pod_level {
            set_default(
                object_in(object_in(spec, "resources"), resources.kind.as_str()),
                name,
                amount.to_string(),
            );
        }
    }
}
