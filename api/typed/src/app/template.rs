//! Where an object has its pod template, and which objects the pods refer to.
//!
//! These functions take JSON, for code that edits or compares entries, and for objects of any kind.
//! Code that reads the fields of an entry uses [`AppObjects`](super::AppObjects).

use std::collections::BTreeSet;
use std::sync::LazyLock;

use api::component::pod_references::{PodReference, references};
use api::kind::Names;
use api::kinds;
use k8s_openapi::api::core::v1::Pod;
use serde_json::Value;

use super::ObjectId;

/// Kinds of the inputs of a pod, by the names of their resources.
const INPUT_KINDS: [(&str, &str); 4] = [
    ("configmaps", "ConfigMap"),
    ("persistentvolumeclaims", "PersistentVolumeClaim"),
    ("secrets", "Secret"),
    ("serviceaccounts", "ServiceAccount"),
];

/// Built-in kinds that declare a pod template, each with the JSON pointer to the template.
static TEMPLATE_POINTERS: LazyLock<Vec<(&Names, String)>> = LazyLock::new(|| {
    let mut pointers = Vec::new();
    for kind in kinds::ALL {
        if !kind.pod_template.is_empty() {
            pointers.push((&kind.names, format!("/{}", kind.pod_template.join("/"))));
        }
    }
    pointers
});

/// Returns the JSON pointer to the pod template of an object. A Pod is its own template.
///
/// A built-in kind decides by itself, so that a decoy in an unknown field cannot hide the real
/// template. In a custom resource, and in an item of a list, which has no kind, a template is
/// recognized by its containers.
pub fn template_pointer(object: &Value) -> Option<&'static str> {
    const WHOLE_OBJECT: &str = "";

    let id = ObjectId::of(object);
    if id.is_a::<Pod>() {
        return Some(WHOLE_OBJECT);
    }
    for (names, pointer) in TEMPLATE_POINTERS.iter() {
        if id.is(names.group, names.kind) {
            return Some(pointer.as_str());
        }
    }

    let has_containers = |template: &Value| template["spec"]["containers"].is_array();
    TEMPLATE_POINTERS
        .iter()
        .map(|(_, pointer)| pointer.as_str())
        .chain([WHOLE_OBJECT])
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
    let all = pod_template(object).into_iter().flat_map(references);
    all.filter_map(input_id).collect()
}

/// Returns the ConfigMaps and Secrets that the containers of an object see as variables or files.
pub fn pod_configuration(object: &Value) -> BTreeSet<ObjectId> {
    let all = pod_template(object).into_iter().flat_map(references);
    all.filter(|reference| reference.is_content)
        .filter_map(input_id)
        .filter(|id| !id.is_claim())
        .collect()
}

fn input_id(reference: PodReference<'_>) -> Option<ObjectId> {
    if reference.name.is_empty() {
        return None;
    }
    let (_, kind) = INPUT_KINDS
        .into_iter()
        .find(|(resource, _)| *resource == reference.resource)?;
    Some(ObjectId::new("", kind, &reference.name))
}
