//! `binding` subresource: assigns a pod to a node, once.

use api::component::condition;
use api::field_error::FieldError;
use api::kinds;
use api::status::{GroupResource, Status};
use bytes::Bytes;
use http::StatusCode;
use serde_json::{Map, Value, json};
use store_core::{Condition, Op, Txn, Value as Stored};

use crate::admission::Admission;
use crate::errors::{self, ApiError};
use crate::json_edit::JsonEdits;
use crate::object::{self, meta};
use crate::plan_types::{CommitPlan, PlanResult, RequestPlan, ResponseTemplate};
use crate::request::body::{self, ExpectedKind};
use crate::request_context::RequestContext;
use crate::verbs::create;
use crate::{json_scan, storage_keys};

const RESOURCE: GroupResource<'static> = GroupResource {
    group: "",
    resource: "pods/binding",
};

/// Plans the creation of a Binding.
pub(crate) fn plan(call: &RequestContext<'_>) -> PlanResult {
    let expected = ExpectedKind::builtin("", "v1", "Binding");
    let mut binding = body::read(call.request, expected)?.object;
    call.check_namespace(&mut binding)?;

    let path_name = if call.is(kinds::POD) { call.name() } else { "" };
    let name = match (path_name, meta(&binding, "name")) {
        ("", "") => return Err(errors::bad_request("name must be provided").into()),
        ("", name) | (name, "") => name.to_owned(),
        (path, name) if path == name => name.to_owned(),
        _ => {
            return Err(
                errors::bad_request("name in URL does not match name in Binding object").into(),
            );
        }
    };

    let mut admission = Admission::create(call, &name);
    admission.mutate(&mut binding)?;
    let node = target_node(&binding, &name)?;
    let warnings = admission.validate(&binding)?;

    let key = storage_keys::core_object("pods", call.namespace(), &name);
    let pods = GroupResource {
        group: "",
        resource: "pods",
    };
    let entry = call
        .state
        .snapshot
        .get(&key)
        .ok_or_else(|| Status::not_found(pods, &name))?;
    let pod = entry.value();
    check_bindable(&binding, &pod, &name)?;
    let value = with_node(&pod, &binding, &node, &api::time::format(call.now))
        .ok_or_else(|| errors::internal("a stored object is not valid JSON"))?;

    let mut response = errors::response(&Status::success(StatusCode::CREATED.as_u16()));
    response.headers.extend(create::warnings_headers(&warnings));
    if call.options().dry_run {
        return Ok(RequestPlan::Respond(response));
    }

    let ops = vec![Op::Put {
        key: key.clone(),
        value,
        expires_at_ms: None,
    }];
    let txn = Txn {
        compares: Vec::new(),
        ops,
    }
    .with_condition(key, Condition::Revision(entry.mod_revision));
    Ok(RequestPlan::Commit(CommitPlan {
        txn,
        reply: ResponseTemplate::fixed(response),
    }))
}

/// Returns the name of the node that a Binding assigns its pod to.
fn target_node(binding: &Value, name: &str) -> Result<String, ApiError> {
    let target = &binding["target"];
    let invalid = |error: FieldError| Err(Status::invalid("", "Binding", name, &[error]).into());
    let kind = target["kind"].as_str().unwrap_or_default();
    if !["", kinds::NODE.names.kind].contains(&kind) {
        return invalid(FieldError::not_supported(
            "target.kind",
            kind,
            &["Node", "<empty>"],
        ));
    }
    match target["name"].as_str().unwrap_or_default() {
        "" => invalid(FieldError::required("target.name", "")),
        node => Ok(node.to_owned()),
    }
}

/// Checks that the pod can still be bound.
fn check_bindable(binding: &Value, pod: &[u8], name: &str) -> Result<(), ApiError> {
    let conflict = |why: String| Err(Status::conflict(RESOURCE, name, why).into());
    let field = |path: &[&str]| json_scan::text(pod, path).unwrap_or_default();

    let uid = meta(binding, "uid");
    let pod_uid = field(&["metadata", "uid"]);
    if !uid.is_empty() && uid != pod_uid {
        return conflict(format!(
            "Precondition failed: UID in precondition: {uid}, UID in object meta: {pod_uid}"
        ));
    }
    let version = meta(binding, "resourceVersion");
    if !version.is_empty() && version != field(&["metadata", "resourceVersion"]) {
        return conflict(api::status::MODIFIED.to_owned());
    }

    if !field(&["metadata", "deletionTimestamp"]).is_empty() {
        return conflict(format!(
            "pod {name} is being deleted, cannot be assigned to a host"
        ));
    }
    let node = field(&["spec", "nodeName"]);
    if !node.is_empty() {
        return conflict(format!("pod {name} is already assigned to node {node:?}"));
    }
    let gates = json_scan::locate(pod, &["spec", "schedulingGates"]);
    if gates.is_some_and(|gates| pod[gates].starts_with(b"[{")) {
        return conflict(format!("pod {name} has non-empty .spec.schedulingGates"));
    }
    Ok(())
}

/// Returns the pod assigned to `node`, with the labels and annotations of the binding.
fn with_node(pod: &Bytes, binding: &Value, node: &str, now: &str) -> Option<Stored> {
    let read = |path: &[&str]| {
        // Error ignored: stored objects are valid JSON.
        Some(serde_json::from_slice(&pod[json_scan::locate(pod, path)?]).unwrap_or_default())
    };
    let mut edits = JsonEdits::new(pod);
    edits.set(
        &["spec", "nodeName"],
        Value::from(node).to_string().as_bytes(),
    )?;

    for field in ["annotations", "labels"] {
        let Some(added) = binding["metadata"][field]
            .as_object()
            .filter(|added| !added.is_empty())
        else {
            continue;
        };
        let path = ["metadata", field];
        let mut map: Map<String, Value> =
            read(&path).and_then(object::into_map).unwrap_or_default();
        map.extend(added.clone());
        edits.set(&path, Value::Object(map).to_string().as_bytes())?;
    }

    let mut status: Map<String, Value> = read(&["status"])
        .and_then(object::into_map)
        .unwrap_or_default();
    status.remove("nominatedNodeName");
    let mut scheduled = json!({"type": "PodScheduled", "status": "True", "lastProbeTime": null});
    if let Some(generation) = read(&["metadata", "generation"]) {
        scheduled["observedGeneration"] = generation;
    }
    let condition = condition::changed_at(scheduled, now);
    let conditions = status.entry("conditions").or_insert_with(|| json!([]));
    if let Value::Array(conditions) = conditions {
        conditions.retain(|condition| condition["type"] != "PodScheduled");
        conditions.push(condition);
    }

    edits.set(&["status"], Value::Object(status).to_string().as_bytes())?;
    // The store inserts the new revision into the empty string.
    edits.set(&["metadata", "resourceVersion"], b"\"\"")?;
    Some(object::stored(edits.finish()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn assign(pod: &mut Value, binding: &Value, node: &str, now: &str) {
        object::object_field_mut(pod, "spec").insert("nodeName".into(), node.into());
        for field in ["annotations", "labels"] {
            if let Some(added) = binding["metadata"][field].as_object() {
                object::map_field_mut(object::meta_mut(pod), field).extend(added.clone());
            }
        }
        let condition = json!({"type": "PodScheduled", "status": "True", "lastProbeTime": null, "lastTransitionTime": now});
        let conditions = object::object_field_mut(pod, "status")
            .entry("conditions")
            .or_insert_with(|| json!([]));
        let conditions = conditions.as_array_mut().expect("a list");
        conditions.retain(|condition| condition["type"] != "PodScheduled");
        conditions.push(condition);
    }

    /// Editing the JSON bytes gives the same result as changing the parsed document.
    #[test]
    fn edited_bytes_equal_reencoded_document() {
        let pods = [
            json!({"metadata": {"name": "a", "resourceVersion": "5"}, "spec": {"containers": []}}),
            json!({"metadata": {"annotations": {"x": "y\"}"}, "name": "a", "resourceVersion": "5", "uid": "u"},
                "spec": {"zone": 1, "nodeName": ""}, "status": {"phase": "Pending"}}),
            json!({"metadata": {"labels": {"m": "n"}, "managedFields": [{"manager": "m"}], "name": "a", "resourceVersion": "5"},
                "spec": {"affinity": {"nodeName": "no"}, "tolerations": [{"key": "{"}]},
                "status": {"conditions": [{"type": "PodScheduled", "status": "False"}, {"type": "Ready"}]}}),
        ];
        let bindings = [
            json!({}),
            json!({"metadata": {"annotations": {"x": "z", "a": "1"}, "labels": {"m": "o"}}}),
            json!({"metadata": {"labels": {"q": "\u{1f600}"}}}),
        ];
        for (pod, binding) in pods
            .iter()
            .flat_map(|pod| bindings.iter().map(move |binding| (pod, binding)))
        {
            let stored = Bytes::from(pod.to_string());
            let bytes = with_node(&stored, binding, "node-1", "now").expect("assigned");
            let mut document = pod.clone();
            assign(&mut document, binding, "node-1", "now");
            assert_eq!(bytes, object::encode(&mut document), "{pod} {binding}");
        }
    }
}
