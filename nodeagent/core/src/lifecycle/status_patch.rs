//! Computes the minimal strategic merge patch between two pod statuses.

use api_typed::condition;
use k8s_openapi::api::core::v1::{PodCondition, PodStatus};
use serde::Serialize;
use serde_json::{Map, Value, json};

/// Returns the patch from `old` to `new`, or `None` if they are equal.
pub fn status_patch(uid: &str, old: &PodStatus, new: &PodStatus) -> Option<Value> {
    let mut fields = Map::new();
    diff_field(&mut fields, "phase", &old.phase, &new.phase);
    diff_field(&mut fields, "reason", &old.reason, &new.reason);
    diff_field(&mut fields, "message", &old.message, &new.message);
    diff_field(&mut fields, "hostIP", &old.host_ip, &new.host_ip);
    diff_field(&mut fields, "podIP", &old.pod_ip, &new.pod_ip);
    diff_field(&mut fields, "qosClass", &old.qos_class, &new.qos_class);
    diff_field(&mut fields, "startTime", &old.start_time, &new.start_time);
    diff_field(
        &mut fields,
        "observedGeneration",
        &old.observed_generation,
        &new.observed_generation,
    );
    diff_merged_list(&mut fields, "hostIPs", &old.host_ips, &new.host_ips);
    diff_merged_list(&mut fields, "podIPs", &old.pod_ips, &new.pod_ips);
    diff_field(
        &mut fields,
        "allocatedResources",
        &old.allocated_resources,
        &new.allocated_resources,
    );
    diff_field(&mut fields, "resources", &old.resources, &new.resources);

    let atomic_lists = [
        (
            "containerStatuses",
            &old.container_statuses,
            &new.container_statuses,
        ),
        (
            "initContainerStatuses",
            &old.init_container_statuses,
            &new.init_container_statuses,
        ),
        (
            "ephemeralContainerStatuses",
            &old.ephemeral_container_statuses,
            &new.ephemeral_container_statuses,
        ),
    ];
    for (name, old, new) in atomic_lists {
        let old = old.as_deref().unwrap_or_default();
        let new = new.as_deref().unwrap_or_default();
        diff_field(&mut fields, name, old, new);
    }

    let conditions = changed_conditions(old.conditions.as_deref(), new.conditions.as_deref());
    if !conditions.is_empty() {
        fields.insert("conditions".into(), Value::Array(conditions));
    }

    if fields.is_empty() {
        return None;
    }
    Some(json!({ "metadata": { "uid": uid }, "status": fields }))
}

/// Returns a patch that replaces a list, although strategic merge would merge it by key.
/// `has_stored_items` says whether the stored list has items that must be replaced.
pub fn strategic_list(mut items: Vec<Value>, has_stored_items: bool) -> Value {
    if has_stored_items {
        items.push(json!({ "$patch": "replace" }));
    }
    Value::Array(items)
}

/// Adds the field `name` to the patch if its value has changed.
fn diff_field<T: Serialize + PartialEq + ?Sized>(
    fields: &mut Map<String, Value>,
    name: &str,
    old: &T,
    new: &T,
) {
    if old != new {
        let mut value = serde_json::to_value(new).unwrap_or(Value::Null);
        // A merge would keep the keys that `new` lacks, and the patch would be sent again and
        // again. The server drops an object with this directive if there is none to replace.
        if let Value::Object(object) = &mut value
            && json!(old).is_object()
        {
            object.insert("$patch".into(), "replace".into());
        }
        fields.insert(name.into(), value);
    }
}

/// Like [`diff_field`], for a list that a strategic merge would merge by key.
fn diff_merged_list<T: Serialize + PartialEq>(
    fields: &mut Map<String, Value>,
    name: &str,
    old: &Option<Vec<T>>,
    new: &Option<Vec<T>>,
) {
    let old = old.as_deref().unwrap_or_default();
    let new = new.as_deref().unwrap_or_default();
    if old != new {
        let items = new
            .iter()
            .filter_map(|item| serde_json::to_value(item).ok())
            .collect();
        fields.insert(name.into(), strategic_list(items, !old.is_empty()));
    }
}

fn changed_conditions(old: Option<&[PodCondition]>, new: Option<&[PodCondition]>) -> Vec<Value> {
    let old = old.unwrap_or_default();
    let new = new.unwrap_or_default();

    let mut patches = Vec::new();
    for current in new {
        let previous = condition::find(old, &current.type_);
        if previous == Some(current) {
            continue;
        }

        // A merge keeps the fields that the patch omits, so they must be cleared with `null`.
        let mut patch = json!(current);
        if let Some(previous) = previous {
            if previous.reason.is_some() && current.reason.is_none() {
                patch["reason"] = Value::Null;
            }
            if previous.message.is_some() && current.message.is_none() {
                patch["message"] = Value::Null;
            }
        }
        patches.push(patch);
    }

    for previous in old {
        if condition::find(new, &previous.type_).is_none() {
            patches.push(json!({ "type": previous.type_, "$patch": "delete" }));
        }
    }
    patches
}
