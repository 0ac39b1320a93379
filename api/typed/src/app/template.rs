//! Where an object has its pod template, and which objects the pods refer to.
//!
//! These functions take JSON, for code that edits or compares entries, and for objects of any kind.
//! Code that reads the fields of an entry uses [`AppObjects`](super::AppObjects).

use std::collections::BTreeSet;

use api::component::pod_references::references;
use serde_json::Value;

use super::ObjectId;

/// Kinds of the inputs of a pod, by the names of their resources.
const INPUT_KINDS: [(&str, &str); 4] = [
    ("configmaps", "ConfigMap"),
    ("persistentvolumeclaims", "PersistentVolumeClaim"),
    ("secrets", "Secret"),
    ("serviceaccounts", "ServiceAccount"),
];

/// Returns the JSON pointer to the pod template of an object. A Pod is its own template.
///
/// A template is also recognized by its containers, because the items of a list have no kind, and
/// because custom resources can have templates.
pub fn template_pointer(object: &Value) -> Option<&'static str> {
    const OF_WORKLOAD: &str = "/spec/template";
    const OF_CRON_JOB: &str = "/spec/jobTemplate/spec/template";
    const OF_POD: &str = "";

    let id = ObjectId::of(object);
    if id.workload_kind().is_some() {
        return Some(OF_WORKLOAD);
    }
    if id.is_cron_job() {
        return Some(OF_CRON_JOB);
    }

    let has_containers = |template: &Value| template["spec"]["containers"].is_array();
    [OF_WORKLOAD, OF_CRON_JOB, OF_POD]
        .into_iter()
        .find(|pointer| object.pointer(pointer).is_some_and(has_containers))
}

/// Returns the pod template of an object, with `metadata` and `spec`.
pub fn pod_template(object: &Value) -> Option<&Value> {
    object.pointer(template_pointer(object)?)
}

/// Returns the pod template of an object for editing.
pub fn pod_template_mut(object: &mut Value) -> Option<&mut Value> {
    let pointer = template_pointer(object)?;
    object.pointer_mut(pointer)
}

/// Returns the ConfigMaps, Secrets, claims and ServiceAccounts that the pods of an object refer to.
pub fn pod_inputs(object: &Value) -> BTreeSet<ObjectId> {
    let mut inputs = BTreeSet::new();
    for reference in pod_template(object).into_iter().flat_map(references) {
        for (resource, kind) in INPUT_KINDS {
            if reference.resource == resource && !reference.name.is_empty() {
                inputs.insert(ObjectId::new("", kind, &reference.name));
            }
        }
    }
    inputs
}
