//! Extends a fix to all that has to change: the other places with the same mistake, and pods that nothing replaces.

use api_typed::pod::{is_active, is_ready};
use explain_types::ObjectId;
use explain_types::fix::{Change, Fix, Write};
use k8s_openapi::api::apps::v1::ReplicaSet;
use k8s_openapi::api::batch::v1::{CronJob, Job};
use k8s_openapi::api::core::v1::{Pod, ReplicationController};
use serde_json::Value;

use crate::view::View;
use crate::write_request::{value_at, without_indexes};

/// Maximum number of places with the same mistake that one fix changes.
const MAX_PLACES: usize = 32;
/// Maximum number of pods or Jobs that one fix deletes, so that they are created from the corrected template.
const MAX_REPLACED: usize = 16;
/// Ends of the paths of fields in which equal values mean the same, each with the neighbour that must be equal too.
const SAME_MEANING: [(&[&str], &str); 9] = [
    (&[".image"], ""),
    (
        &[
            ".secretRef.name",
            ".secretKeyRef.name",
            ".secret.secretName",
            ".secret.name",
        ],
        "",
    ),
    (
        &[
            ".configMapRef.name",
            ".configMapKeyRef.name",
            ".configMap.name",
        ],
        "",
    ),
    (&["KeyRef.key"], "name"),
    (
        &[
            "Probe.httpGet.port",
            "Probe.tcpSocket.port",
            "Probe.grpc.port",
        ],
        "host",
    ),
    (&["Probe.httpGet.path", "Probe.httpGet.scheme"], "port"),
    (&[".service.name", ".backendRefs.name"], "namespace"),
    (&[".service.port", ".backendRefs.port"], "name"),
    (&[".targetPort"], "protocol"),
];

/// Adds the writes without which a fix would remove only a part of its cause, or would not take effect.
pub(super) fn extend(view: &View<'_>, fix: &mut Fix) {
    let mut writes: Vec<Write> = Vec::new();
    let mut deletions = Vec::new();
    for write in std::mem::take(&mut fix.writes) {
        let (Change::Set { field, .. } | Change::Remove { field }) = &write.change else {
            writes.push(write);
            continue;
        };
        // The caveat of the fix says why the object cannot be read.
        let Ok(Some(object)) = view.get_json(&write.object) else {
            writes.push(write);
            continue;
        };

        if field.contains("spec.template")
            && deletions.is_empty()
            && !has_rollouts(&write.object, &object)
        {
            deletions = stuck(view, &write.object);
        }
        writes.extend(in_all_places(&object, &write));
    }

    deletions.retain(|deletion| !writes.contains(deletion));
    if !deletions.is_empty() {
        fix.command.clear();
    }
    fix.writes = [writes, deletions].concat();
}

/// Returns a write for each place of the object that has the same mistake.
///
/// They are in the order of the object, so the findings about each of the places have equal fixes.
fn in_all_places(object: &Value, write: &Write) -> Vec<Write> {
    let Change::Set { field, value } = &write.change else {
        return vec![write.clone()];
    };
    let is_one_of = |field: &str, ends: &[&str]| {
        let path = without_indexes(field);
        ends.iter().any(|end| path.ends_with(end))
    };
    let meaning = SAME_MEANING
        .into_iter()
        .find(|(ends, _)| is_one_of(field, ends));
    let (Some((ends, neighbour)), Some(old)) = (meaning, value_at(object, field)) else {
        return vec![write.clone()];
    };

    let context = |field: &str| {
        let parent = field
            .rsplit_once('.')
            .and_then(|(parent, _)| value_at(object, parent));
        // The same port or path means something else in another container.
        let container = if field.contains("Probe.") {
            field.split_once(']')
        } else {
            None
        };
        (
            parent.and_then(|parent| parent.get(neighbour)).cloned(),
            container.map(|(path, _)| path.to_owned()),
        )
    };
    let mut places = Vec::new();
    find(object, old, String::new(), &mut places);
    places.retain(|place| is_one_of(place, ends) && context(place) == context(field));

    if places.len() > MAX_PLACES || !places.contains(field) {
        return vec![write.clone()];
    }
    places
        .into_iter()
        .map(|place| Write::set(write.object.clone(), place, value.clone()))
        .collect()
}

/// Collects the paths of the fields that have a value, outside of metadata and status.
fn find(value: &Value, wanted: &Value, path: String, found: &mut Vec<String>) {
    match value {
        _ if value == wanted => found.push(path),
        Value::Array(items) => {
            for (index, item) in items.iter().enumerate() {
                find(item, wanted, format!("{path}[{index}]"), found);
            }
        }
        Value::Object(fields) => {
            let separator = if path.is_empty() { "" } else { "." };
            for (name, field) in fields
                .iter()
                .filter(|(name, _)| !["metadata", "status"].contains(&name.as_str()))
            {
                find(field, wanted, format!("{path}{separator}{name}"), found);
            }
        }
        _ => {}
    }
}

/// Whether a workload replaces its pods when its template changes.
fn has_rollouts(id: &ObjectId, workload: &Value) -> bool {
    let only_creates =
        id.is::<ReplicaSet>() || id.is::<ReplicationController>() || id.is::<CronJob>();
    !only_creates && workload["spec"]["updateStrategy"]["type"] != "OnDelete"
}

/// Returns the deletions of the pods of a workload that are not ready, or of a CronJob's Jobs that have only such pods.
fn stuck(view: &View<'_>, workload: &ObjectId) -> Vec<Write> {
    let is_stuck = |id: &ObjectId| {
        if id.is::<Pod>() {
            let pod = view.get::<Pod>(&id.namespace, &id.name);
            return matches!(pod, Ok(Some(pod)) if is_active(&pod) && !is_ready(&pod));
        }
        let Ok(Some(job)) = view.get::<Job>(&id.namespace, &id.name) else {
            return false;
        };
        job.status
            .as_ref()
            .is_some_and(|status| status.active > Some(0) && status.ready == Some(0))
    };

    let (group, kind) = if workload.is::<CronJob>() {
        ("batch", "Job")
    } else {
        ("", "Pod")
    };
    let all = view.ids(group, kind, &workload.namespace).into_iter();
    let stuck = all.filter(|(id, owner)| owner.as_ref() == Some(workload) && is_stuck(id));
    stuck
        .take(MAX_REPLACED)
        .map(|(id, _)| Write::delete(id))
        .collect()
}
