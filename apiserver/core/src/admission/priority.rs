//! Priority: sets the priority of pods from their PriorityClass, and allows only one default class.

use registry_core::build::pod as build_pod;

use super::plugin::prelude::*;
use crate::{json_scan, storage_keys};

pub const PLUGIN: Plugin = Plugin {
    handles: |admission| admission.writes(kinds::POD) || admission.writes(kinds::PRIORITY_CLASS),
    mutate,
    validate,
};

fn mutate(admission: &mut Admission<'_>, pod: &mut Value) -> PlanResult<()> {
    if admission.creates(kinds::POD) {
        set_priority(admission.call, pod)?;
    } else if admission.updates(kinds::POD) {
        // The manifest that created the pod must also be a valid update.
        for field in ["priority", "preemptionPolicy"] {
            if let Some(old_value) = admission.attributes.old["spec"].get(field) {
                object::object_field_mut(pod, "spec")
                    .entry(field)
                    .or_insert_with(|| old_value.clone());
            }
        }
    }
    Ok(())
}

fn validate(admission: &mut Admission<'_>, class: &Value) -> PlanResult<()> {
    if admission.call.is(kinds::PRIORITY_CLASS) {
        check_single_default(admission.call, class)?;
    }
    Ok(())
}

/// Sets the priority and preemption policy from the pod's priority class.
fn set_priority(call: &RequestContext<'_>, pod: &mut Value) -> Result<(), ApiError> {
    let name = pod["spec"]["priorityClassName"]
        .as_str()
        .unwrap_or_default();
    let class = if name.is_empty() {
        default_class(call)
    } else {
        find_class(call, name)
    };
    if class.is_none() && !name.is_empty() {
        let why = format!("no PriorityClass with name {name} was found");
        return Err(call.forbidden(display_name(pod), why));
    }

    let value = class
        .as_ref()
        .and_then(|class| class["value"].as_i64())
        .unwrap_or(0);
    let policy = class
        .as_ref()
        .and_then(|class| class["preemptionPolicy"].as_str())
        .unwrap_or("PreemptLowerPriority");

    // The pod may repeat the values of its class, but not contradict them.
    if pod["spec"]["priority"]
        .as_i64()
        .is_some_and(|given| given != value)
    {
        let why = format!(
            "the integer value of priority ({}) must not be provided in pod spec; priority \
             admission controller computed {value} from the given PriorityClass name",
            pod["spec"]["priority"]
        );
        return Err(call.forbidden(display_name(pod), why));
    }
    let given = pod["spec"]["preemptionPolicy"].as_str();
    if given.is_some_and(|given| given != policy) {
        let why = format!(
            "the string value of PreemptionPolicy ({}) must not be provided in pod spec; priority \
             admission controller computed {policy} from the given PriorityClass name",
            given.unwrap_or_default()
        );
        return Err(call.forbidden(display_name(pod), why));
    }

    let policy = policy.to_owned();
    let spec = object::object_field_mut(pod, "spec");
    if let Some(class) = &class {
        spec.insert("priorityClassName".into(), meta(class, "name").into());
    }
    spec.insert("priority".into(), value.into());
    spec.insert("preemptionPolicy".into(), policy.into());
    Ok(())
}

fn find_class(call: &RequestContext<'_>, name: &str) -> Option<Value> {
    let key = storage_keys::object("scheduling.k8s.io", "priorityclasses", "", name);
    match call.state.snapshot.get(&key) {
        Some(entry) => object::parse(&entry.value()),
        None if name == build_pod::PRIORITY_CLASS => Some(build_pod::priority_class()),
        None => None,
    }
}

/// Returns the default class. If several are marked as default, the one with the lowest value
/// counts.
fn default_class(call: &RequestContext<'_>) -> Option<Value> {
    let prefix = storage_keys::prefix("scheduling.k8s.io", "priorityclasses");
    let entries = call.state.snapshot.prefix(prefix.as_bytes());
    entries
        .filter(|(_, entry)| {
            json_scan::scalar(&entry.value(), &["globalDefault"]).as_deref() == Some("true")
        })
        .filter_map(|(_, entry)| object::parse(&entry.value()))
        .min_by_key(|class| class["value"].as_i64().unwrap_or(0))
}

/// Rejects a second default PriorityClass.
fn check_single_default(call: &RequestContext<'_>, class: &Value) -> Result<(), ApiError> {
    if class["globalDefault"] != true {
        return Ok(());
    }
    let existing =
        default_class(call).filter(|existing| meta(existing, "name") != meta(class, "name"));
    let Some(existing) = existing else {
        return Ok(());
    };

    let name = meta(&existing, "name");
    let why =
        format!("PriorityClass {name} is already marked as default. Only one default can exist");
    Err(call.forbidden(meta(class, "name"), why))
}
