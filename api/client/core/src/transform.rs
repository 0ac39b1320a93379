//! Transforms remove fields that a cache does not need.

use std::any::Any;
use std::borrow::Cow;
use std::ops::Range;

use api_typed::pod::{container_statuses, holds_state, is_start_failure};
use k8s_openapi::api::core::v1::{Container, ContainerStatus, Pod};
use memchr::memmem;

use crate::reflector::CacheObject;

/// Start of the managed fields in JSON. No cache needs them, and they are often larger than the rest of the object.
pub const MANAGED_FIELDS: &str = "\"managedFields\":[";

/// Fields that the users of a cache do not need.
#[derive(Debug)]
pub struct Transform<T> {
    /// Lists that are not decoded, in the format of [`skip_lists`].
    pub lists: &'static [&'static str],
    /// Removes the other fields from a decoded object.
    pub object: fn(&mut T),
}

/// [`Transform`] for objects of any one type.
pub trait AnyTransform: Sync {
    /// Returns [`Transform::lists`].
    fn lists(&self) -> &'static [&'static str];

    /// Calls [`Transform::object`], if the object has its type.
    fn apply(&self, object: &mut dyn CacheObject);
}

impl<T: Any> AnyTransform for Transform<T> {
    fn lists(&self) -> &'static [&'static str] {
        self.lists
    }

    fn apply(&self, object: &mut dyn CacheObject) {
        if let Some(object) = object.downcast_mut() {
            (self.object)(object);
        }
    }
}

/// Removes fields from cached pods that only the node agent needs: command, env, security context, container IDs, and
/// volumes that hold no state. Also frees unused list capacity.
///
/// What remains is enough to schedule, count and monitor pods, but not to run them.
pub const POD: Transform<Pod> = Transform {
    lists: &["\"volumeMounts\":[", "\"sources\":["],
    object: strip_pod,
};

/// Conditions that precede `Ready`. Only the pod's node needs them.
const NODE_CONDITIONS: [&str; 3] = [
    "PodReadyToStartContainers",
    "Initialized",
    "ContainersReady",
];

/// Applies the transform [`POD`].
fn strip_pod(pod: &mut Pod) {
    // The time of the sandbox tells the restarts after a reboot from crashes.
    let has_restarts = container_statuses(pod).any(|status| status.restart_count > 0);
    let is_kept =
        |kind: &str| !NODE_CONDITIONS.contains(&kind) || has_restarts && kind == NODE_CONDITIONS[0];

    if let Some(status) = &mut pod.status {
        // The pod failure policy of a Job can match any condition of a failed pod.
        if status.phase.as_deref() != Some("Failed")
            && let Some(conditions) = &mut status.conditions
        {
            conditions.retain(|condition| is_kept(&condition.type_));
        }

        let statuses = [
            &mut status.container_statuses,
            &mut status.init_container_statuses,
        ];
        statuses
            .into_iter()
            .flatten()
            .flatten()
            .for_each(strip_container_status);
    }
    strip_container_spec(pod);
}

/// Removes the fields of a pod that only its containers need.
pub fn strip_container_spec(pod: &mut Pod) {
    if let Some(spec) = &mut pod.spec {
        if let Some(volumes) = &mut spec.volumes {
            volumes.retain(holds_state);
        }
        spec.volumes.take_if(|volumes| volumes.is_empty());
        shrink_list(&mut spec.volumes);
        spec.containers
            .iter_mut()
            .chain(spec.init_containers.iter_mut().flatten())
            .for_each(strip_container);
        spec.containers.shrink_to_fit();
        shrink_list(&mut spec.tolerations);
    }

    if let Some(status) = &mut pod.status {
        shrink_list(&mut status.container_statuses);
        shrink_list(&mut status.init_container_statuses);
        shrink_list(&mut status.conditions);
    }
}

fn shrink_list<T>(list: &mut Option<Vec<T>>) {
    if let Some(list) = list {
        list.shrink_to_fit();
    }
}

fn strip_container(container: &mut Container) {
    container.args = None;
    container.command = None;
    container.env = None;
    container.env_from = None;
    container.security_context = None;
    container.termination_message_path = None;
    container.volume_devices = None;
    container.volume_mounts = None;
}

/// Keeps the restart count, the readiness and the resources of a container, its last two exits, and why it fails to
/// start.
fn strip_container_status(status: &mut ContainerStatus) {
    status
        .last_state
        .take_if(|state| state.terminated.is_none());
    match status
        .last_state
        .as_mut()
        .and_then(|state| state.terminated.as_mut())
    {
        // The IDs tell whether the last exit is the exit of the current instance.
        Some(exit) => exit.message = None,
        None => status.container_id = None,
    }

    status.image = String::new();
    status.image_id = String::new();
    // They name the volume with the token, which is different in each pod.
    status.volume_mounts = None;

    if let Some(state) = &mut status.state {
        state.running = None;
        state
            .waiting
            .take_if(|waiting| !waiting.reason.as_deref().is_some_and(is_start_failure));
        state
            .waiting
            .iter_mut()
            .for_each(|waiting| waiting.message = None);
        if let Some(terminated) = &mut state.terminated {
            terminated.container_id = None;
            terminated.message = None;
        }
    }
    status
        .state
        .take_if(|state| state.waiting.is_none() && state.terminated.is_none());
}

/// Returns the JSON of an object without its managed fields, which are expensive to decode.
pub fn without_managed_fields(json: &str) -> Cow<'_, str> {
    skip_lists(json, &[MANAGED_FIELDS])
}

/// Returns the JSON of an object without some lists. Each is given by the start of its JSON: the name and the opening
/// bracket. If there are several lists with the same name, the first one is removed.
///
/// Only the compact format of API servers is supported. Other input is returned unchanged.
pub fn skip_lists<'a>(json: &'a str, lists: &[&str]) -> Cow<'a, str> {
    lists.iter().fold(Cow::Borrowed(json), |json, list| {
        match member(&json, list) {
            Some(cut) => Cow::Owned([&json[..cut.start], &json[cut.end..]].concat()),
            None => json,
        }
    })
}

/// Returns the position of the member that starts with `text`, including the comma next to it.
fn member(json: &str, text: &str) -> Option<Range<usize>> {
    // Quotes within a string would be escaped, so this text can only be the start of a member.
    let begin = memmem::find(json.as_bytes(), text.as_bytes())?;
    let list = begin + text.len() - 1;
    let end = list + nested(json.get(list..)?.as_bytes())?;
    Some(if json[end..].starts_with(',') {
        begin..end + 1
    } else {
        begin - usize::from(json[..begin].ends_with(','))..end
    })
}

/// Returns the length of the list or object at the start of `json`.
fn nested(json: &[u8]) -> Option<usize> {
    let mut depth = 0_usize;
    let mut bytes = json.iter();
    while let Some(byte) = bytes.next() {
        match byte {
            b'"' => {
                // A backslash escapes the next byte.
                while *bytes.find(|byte| matches!(byte, b'"' | b'\\'))? == b'\\' {
                    bytes.next();
                }
            }
            b'[' | b'{' => depth += 1,
            b']' | b'}' => {
                depth = depth.checked_sub(1)?;
                if depth == 0 {
                    return Some(json.len() - bytes.len());
                }
            }
            _ => {}
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(json: &str, expected: &str) {
        assert_eq!(without_managed_fields(json), expected);
    }

    #[test]
    fn pod_transform_keeps_fields_for_scheduling_and_monitoring() {
        let status = serde_json::json!({
            "conditions": [{"type": "Initialized", "status": "True"}, {"type": "Ready", "status": "True"}],
            "containerStatuses": [{"name": "c", "containerID": "x", "image": "i", "imageID": "i", "ready": true,
                "restartCount": 7, "state": {"running": {}}, "resources": {"limits": {"cpu": "1"}},
                "volumeMounts": [{"name": "token", "mountPath": "/token"}]}]});
        let claim =
            serde_json::json!({"name": "data", "persistentVolumeClaim": {"claimName": "data"}});
        let host = serde_json::json!({"name": "host", "hostPath": {"path": "/"}});
        let volumes = serde_json::json!([{"name": "token", "projected": {}}, claim, host]);
        let spec = serde_json::json!({"containers": [], "volumes": volumes});
        let pod = serde_json::json!({"spec": spec, "status": status});
        let mut actual: Pod = serde_json::from_value(pod).expect("a pod");
        (POD.object)(&mut actual);
        let spec = serde_json::json!({"containers": [], "volumes": [claim, host]});
        let expected = serde_json::json!({"metadata": {}, "apiVersion": "v1", "kind": "Pod", "spec": spec, "status": {
            "conditions": [{"type": "Ready", "status": "True"}],
            "containerStatuses": [{"name": "c", "image": "", "imageID": "", "ready": true, "restartCount": 7,
                "resources": {"limits": {"cpu": "1"}}}]}});
        assert_eq!(serde_json::to_value(&actual).expect("JSON"), expected);
    }

    #[test]
    fn pod_transform_keeps_what_tells_crashes_from_other_restarts() {
        let status = serde_json::json!({
            "conditions": [{"type": "PodReadyToStartContainers", "status": "True"}],
            "containerStatuses": [{"name": "c", "containerID": "x", "image": "", "imageID": "", "ready": false,
                "restartCount": 1, "state": {"waiting": {"reason": "CrashLoopBackOff"}},
                "lastState": {"terminated": {"containerID": "x", "exitCode": 1, "reason": "Error"}}}]});
        let mut pod: Pod =
            serde_json::from_value(serde_json::json!({"status": status})).expect("a pod");
        (POD.object)(&mut pod);
        assert_eq!(serde_json::json!(pod.status), status);
    }

    #[test]
    fn list_is_removed_with_one_comma() {
        check(
            r#"{"a":1,"managedFields":[{"k:{\"x\":\"]\"}":{}}],"name":"n"}"#,
            r#"{"a":1,"name":"n"}"#,
        );
        check(r#"{"managedFields":[],"name":"n"}"#, r#"{"name":"n"}"#);
        check(r#"{"a":1,"managedFields":[[1]]}"#, r#"{"a":1}"#);
        check(r#"{"managedFields":[]}"#, "{}");
    }

    #[test]
    fn several_lists_are_removed() {
        let lists = [MANAGED_FIELDS, "\"v\":[", "\"w\":[", "\"x\":["];
        let json = r#"{"a":{"managedFields":[1]},"b":{"v":[{"w":[2]}],"w":[3]},"x":[4]}"#;
        assert_eq!(skip_lists(json, &lists), r#"{"a":{},"b":{}}"#);
        assert_eq!(
            skip_lists(r#"{"a":1,"v":[2],"w":[3]}"#, &lists),
            r#"{"a":1}"#
        );
    }

    #[test]
    fn other_input_is_unchanged() {
        for json in [
            r#"{"annotations":{"managedFields":"[","x":"\"managedFields\":[1]"}}"#,
            r#"{"managedFields": [1]}"#,
            r#"{"managedFields":[1"#,
            "",
        ] {
            check(json, json);
        }
    }
}
