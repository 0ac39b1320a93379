//! Pod: containers that run together on a node.

use std::collections::BTreeSet;

use crate::checks::pod_annotations;
use crate::disabled_fields;
use crate::kinds::prelude::*;

mod columns;
mod creation;
mod gated_updates;
mod subresources;

pub const KIND: Kind = Kind {
    names: Names {
        short: &["po"],
        categories: &["all"],
        ..Names::new("", "Pod", "pods")
    },
    subresources: subresources::SUBRESOURCES,
    set_defaults,
    prepare_for_create: creation::prepare,
    prepare_for_update,
    validate: pod_spec::check_pod,
    validate_create,
    warnings_on_create: pod_warnings::of_pod,
    validate_update,
    accepts_unchanged_spec: true,
    returns_deleted: true,
    columns: columns::columns,
    quota: QuotaUsage::Measured(crate::quota_usage::pod::USAGE),
    row_conditions: columns::conditions,
    selectable_fields: &[
        SelectableField::new("spec.nodeName"),
        SelectableField::new("spec.restartPolicy"),
        SelectableField::new("spec.schedulerName"),
        SelectableField::new("spec.serviceAccountName"),
        SelectableField {
            default: "false",
            ..SelectableField::new("spec.hostNetwork")
        },
        SelectableField::new("status.phase"),
        SelectableField::new("status.podIP"),
        // Kubernetes accepts this field, but its value is always empty.
        SelectableField::new("status.podIPs"),
        SelectableField::new("status.nominatedNodeName"),
    ],
    access: Access::EDIT,
    deletion: Deletion::GracePeriod,
    ..Kind::NAMESPACED
};

fn prepare_for_update(pod: &mut JsonObject, old: &JsonObject) {
    disabled_fields::remove(pod, Some(old), &[]);
    // Clients that do not know pod-level resources omit them.
    if let Some(resources) = old.get("spec").and_then(|spec| spec.get("resources")) {
        set_default(object_in(pod, "spec"), "resources", resources.clone());
    }
}

const POD_UPDATE_MESSAGE: &str = "pod updates may not change fields other than `spec.containers[*].image`,`spec.initContainers[*].image`,`spec.activeDeadlineSeconds`,`spec.tolerations` (only additions to existing tolerations),`spec.terminationGracePeriodSeconds` (allow it to be set to 1 if it was previously negative)";

/// Sets the defaults of a Pod: the defaults of pod templates, and the defaults that only Pods have.
fn set_defaults(map: &mut JsonObject) {
    let Some(spec) = child(map, "spec") else {
        return;
    };
    set_default(spec, "enableServiceLinks", true);
    let host_network = spec.get("hostNetwork") == Some(&Value::Bool(true));
    for list in ["initContainers", "containers"] {
        each(spec, list, |container| {
            requests_from_limits(container);
            if host_network {
                each(container, "ports", host_port);
            }
        });
    }
    if let Some(seconds) = spec
        .get_mut("terminationGracePeriodSeconds")
        .filter(|seconds| seconds.as_i64() < Some(0))
    {
        *seconds = 1.into();
    }
    pod_defaults::spec(spec);
}

/// Sets missing resource requests to the limits.
fn requests_from_limits(parent: &mut JsonObject) {
    let Some(resources) = existing_child(parent, "resources") else {
        return;
    };
    let Some(Value::Object(limits)) = resources.get("limits").cloned() else {
        return;
    };
    if limits.is_empty() {
        return;
    }
    if let Some(requests) = child(resources, "requests") {
        for (name, limit) in limits {
            set_default(requests, &name, limit);
        }
    }
}

fn host_port(port: &mut JsonObject) {
    if let Some(number) = port.get("containerPort").cloned() {
        set_default(port, "hostPort", number);
    }
}

fn validate_create(pod: &Value, errors: &mut ErrorList) {
    let pod = Field::root(pod);
    let spec = pod.get("spec");
    spec.get("ephemeralContainers")
        .forbid("cannot be set on create", errors);
    if spec.has("nodeName") && spec.has("schedulingGates") {
        errors.forbidden(
            &spec.field("nodeName"),
            "cannot be set until all schedulingGates have been cleared",
        );
    }
    pod_annotations::check_profiles_match(pod, errors);
}

fn validate_update(new: &Value, old: &Value, errors: &mut ErrorList) {
    check_annotation_update(new, old, errors);
    let spec = FieldPath::root("spec");
    for field in ["containers", "initContainers"] {
        let now = items(&new["spec"][field]);
        let before = items(&old["spec"][field]);
        if now.len() != before.len() {
            errors.forbidden(
                &spec.field(field),
                "pod updates may not add or remove containers",
            );
            return;
        }
    }
    // Copy the old values of all mutable fields. Everything else must then be equal.
    let mut comparable = new["spec"].clone();
    for field in ["containers", "initContainers"] {
        let before = items(&old["spec"][field]);
        let containers = comparable
            .get_mut(field)
            .and_then(Value::as_array_mut)
            .into_iter()
            .flatten();
        for (container, before) in containers.zip(before) {
            container["image"] = before["image"].clone();
        }
    }
    if let (Value::Object(comparable), Value::Object(before)) = (&mut comparable, &old["spec"]) {
        for field in ["activeDeadlineSeconds", "tolerations", "schedulingGates"] {
            restore_field(comparable, before, field);
        }
    }
    if is_set(&old["spec"]["schedulingGates"]) {
        gated_updates::check_and_restore(&mut comparable, &old["spec"], errors);
    }
    if comparable != old["spec"] {
        errors.forbidden(&spec, POD_UPDATE_MESSAGE);
    }
    check_deadline_update(new, old, &spec.field("activeDeadlineSeconds"), errors);
    let is_same = |new: &Value, old: &Value| {
        let fields = ["key", "operator", "value", "effect"];
        fields.iter().all(|field| new[*field] == old[*field])
    };
    let keeps_tolerations = items(&old["spec"]["tolerations"]).iter().all(|old| {
        items(&new["spec"]["tolerations"])
            .iter()
            .any(|new| is_same(new, old))
    });
    if !keeps_tolerations {
        errors.forbidden(
            &spec.field("tolerations"),
            "existing toleration can not be modified except its tolerationSeconds",
        );
    }
    let old_gates: BTreeSet<&str> = items(&old["spec"]["schedulingGates"])
        .iter()
        .map(|gate| text(&gate["name"]))
        .collect();
    for gate in Field::new(&new["spec"], &spec)
        .get("schedulingGates")
        .items()
    {
        let name = gate.text_of("name");
        if !old_gates.contains(name) {
            errors.forbidden(
                &gate.field("name"),
                format!("only deletion is allowed, but found new scheduling gate '{name}'"),
            );
        }
    }
}

fn check_annotation_update(new: &Value, old: &Value, errors: &mut ErrorList) {
    let annotations = &new["metadata"]["annotations"];
    let before = &old["metadata"]["annotations"];
    pod_annotations::check_update(annotations, before, errors);
    // With a changed spec, `validate` has checked them.
    if annotations != before && new["spec"] == old["spec"] {
        let pod = Field::root(new);
        pod_annotations::check(
            pod.get("metadata").get("annotations"),
            pod.get("spec"),
            errors,
        );
    }
}

/// Checks that the deadline of a pod is only set or shortened.
fn check_deadline_update(new: &Value, old: &Value, path: &FieldPath<'_>, errors: &mut ErrorList) {
    let deadline = |pod: &Value| pod["spec"]["activeDeadlineSeconds"].as_i64();
    match (deadline(new), deadline(old)) {
        (None, Some(_)) => {
            errors.invalid(
                path,
                Value::Null,
                "must not update from a positive integer to nil value",
            );
        }
        (Some(new), Some(old)) if new > old => {
            errors.invalid(path, new, "must be less than or equal to previous value");
        }
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kinds::testing::*;

    #[test]
    fn pod_defaults() {
        check_defaults(
            &KIND,
            json!({"spec": {"hostNetwork": true, "serviceAccount": "s", "containers": [{"name": "c", "image": "nginx",
                "ports": [{"containerPort": 80}], "resources": {"limits": {"cpu": "1"}},
                "env": [{"name": "N", "valueFrom": {"fieldRef": {"fieldPath": "metadata.name"}}}],
                "livenessProbe": {"httpGet": {"port": 80}}}],
                "volumes": [{"name": "e"}, {"name": "h", "hostPath": {"path": "/x"}},
                    {"name": "p", "projected": {"sources": [{"serviceAccountToken": {"path": "t"}}]}}]}}),
            json!({"spec": {"hostNetwork": true, "serviceAccount": "s", "serviceAccountName": "s",
                "enableServiceLinks": true, "dnsPolicy": "ClusterFirst", "restartPolicy": "Always",
                "schedulerName": "default-scheduler", "terminationGracePeriodSeconds": 30, "securityContext": {},
                "containers": [{"name": "c", "image": "nginx", "imagePullPolicy": "Always",
                    "terminationMessagePath": "/dev/termination-log", "terminationMessagePolicy": "File",
                    "ports": [{"containerPort": 80, "hostPort": 80, "protocol": "TCP"}],
                    "resources": {"limits": {"cpu": "1"}, "requests": {"cpu": "1"}},
                    "env": [{"name": "N", "valueFrom": {"fieldRef": {"fieldPath": "metadata.name", "apiVersion": "v1"}}}],
                    "livenessProbe": {"httpGet": {"port": 80, "path": "/", "scheme": "HTTP"}, "timeoutSeconds": 1,
                        "periodSeconds": 10, "successThreshold": 1, "failureThreshold": 3}}],
                "volumes": [{"name": "e", "emptyDir": {}}, {"name": "h", "hostPath": {"path": "/x", "type": ""}},
                    {"name": "p", "projected": {"defaultMode": 420,
                        "sources": [{"serviceAccountToken": {"path": "t", "expirationSeconds": 3600}}]}}]}}),
        );
    }

    #[test]
    fn new_pod_is_pending() {
        let pod = json!({"metadata": {"name": "a", "namespace": "b", "resourceVersion": "9", "generation": 4},
            "spec": {"containers": [{"resources": {"requests": {"cpu": "1"}}}]}, "status": {"phase": "Running"}});
        let pod = created(&KIND, pod);
        assert_eq!(
            pod["status"],
            json!({"phase": "Pending", "qosClass": "Burstable"})
        );
        assert_eq!(pod["metadata"]["generation"], 1);
        assert!(pod["metadata"]["resourceVersion"].is_null());
    }

    /// Checks the errors of an update that changes these fields of the spec.
    fn check_update(before: Value, after: Value, expected: &[&str]) {
        let pod = |fields: Value| {
            let mut pod = json!({"spec": {"containers": [{"name": "c", "image": "i"}]}});
            pod["spec"]
                .as_object_mut()
                .unwrap()
                .extend(fields.as_object().cloned().unwrap());
            pod
        };
        check_update_errors(&KIND, pod(before), pod(after), expected);
    }

    #[test]
    fn update_can_only_change_mutable_fields() {
        check_update(
            json!({}),
            json!({"containers": [{"name": "c", "image": "other"}]}),
            &[],
        );
        let forbidden = format!("spec: Forbidden: {POD_UPDATE_MESSAGE}");
        check_update(json!({}), json!({"nodeName": "n"}), &[&forbidden]);
        let grace_period = |seconds: i64| json!({"terminationGracePeriodSeconds": seconds});
        check_update(grace_period(-1), grace_period(1), &[]);
        check_update(grace_period(-1), grace_period(2), &[&forbidden]);
        check_update(grace_period(5), grace_period(1), &[&forbidden]);
    }

    #[test]
    fn update_can_only_shorten_the_deadline() {
        let deadline = |seconds: i64| json!({"activeDeadlineSeconds": seconds});
        check_update(json!({}), deadline(10), &[]);
        check_update(deadline(10), deadline(5), &[]);
        let path = "spec.activeDeadlineSeconds: Invalid value";
        let longer = format!("{path}: 11: must be less than or equal to previous value");
        check_update(deadline(10), deadline(11), &[&longer]);
        let removed = format!("{path}: null: must not update from a positive integer to nil value");
        check_update(deadline(10), json!({}), &[&removed]);
    }

    #[test]
    fn gated_pod_can_only_narrow_its_nodes() {
        let gated =
            |selector: Value| json!({"schedulingGates": [{"name": "g"}], "nodeSelector": selector});
        check_update(
            gated(json!({"a": "1"})),
            gated(json!({"a": "1", "b": "2"})),
            &[],
        );
        let error = r#"spec.nodeSelector: Invalid value: {"a":"2"}: only additions to spec.nodeSelector are allowed (no mutations or deletions)"#;
        check_update(gated(json!({"a": "1"})), gated(json!({"a": "2"})), &[error]);
        let pod = created(&KIND, json!({"spec": gated(json!({}))}));
        assert_eq!(pod["status"]["conditions"][0]["reason"], "SchedulingGated");
    }

    #[test]
    fn new_pod_gets_selectors_profiles_and_pod_level_resources() {
        let pod = json!({"metadata": {"labels": {"a": "1"},
                "annotations": {"container.apparmor.security.beta.kubernetes.io/c": "unconfined"}},
            "spec": {"topologySpreadConstraints": [{"labelSelector": {}, "matchLabelKeys": ["a", "b"]}],
                "resources": {"limits": {"memory": "1Gi"}},
                "containers": [{"name": "c", "resources": {"requests": {"cpu": "1"}, "limits": {"cpu": "2"}}}]}});
        let spec = &created(&KIND, pod)["spec"];
        let expressions =
            &spec["topologySpreadConstraints"][0]["labelSelector"]["matchExpressions"];
        assert_eq!(
            *expressions,
            json!([{"key": "a", "operator": "In", "values": ["1"]}])
        );
        assert_eq!(
            spec["containers"][0]["securityContext"]["appArmorProfile"]["type"],
            "Unconfined"
        );
        assert_eq!(
            spec["resources"],
            json!({"requests": {"cpu": "1", "memory": "1Gi"}, "limits": {"cpu": "2", "memory": "1Gi"}})
        );
    }

    #[test]
    fn disabled_fields_stay_only_if_they_are_in_use() {
        let pod = json!({"spec": {"containers": [{"lifecycle": {"stopSignal": "SIGINT"}}], "schedulingGroup": {}}});
        assert_eq!(
            created(&KIND, pod.clone())["spec"],
            json!({"containers": [{}]})
        );
        assert_eq!(updated(&KIND, &pod, pod.clone())["spec"], pod["spec"]);
    }

    #[test]
    fn update_keeps_tolerations() {
        let toleration = |seconds: i64| json!({"tolerations": [{"key": "k", "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": seconds}]});
        check_update(json!({}), toleration(1), &[]);
        check_update(toleration(1), toleration(2), &[]);
        let error = "spec.tolerations: Forbidden: existing toleration can not be modified except its tolerationSeconds";
        check_update(toleration(1), json!({}), &[error]);
    }
}
