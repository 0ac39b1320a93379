//! Describes Deployments, ReplicaSets, DaemonSets and StatefulSets.

use api::component;
use api::json::fields::number_at;
use serde_json::Value;

use super::pod::write_template;
use super::text::{PrefixWriter, long_time, plain};
use crate::client_config::text_at;
use crate::pod_lookup::selector_of;

const CONDITIONS: &[(&str, &str)] = &[
    ("Type", "/type"),
    ("Status", "/status"),
    ("Reason", "/reason"),
];

/// Writes a Deployment with its ReplicaSets.
pub fn deployment(text: &mut PrefixWriter, object: &Value, replica_sets: &[Value]) {
    text.metadata(object);
    text.field(
        0,
        "CreationTimestamp",
        long_time(text_at(object, "/metadata/creationTimestamp")),
    );
    text.labels_and_annotations(object);
    text.field(0, "Selector", selector_of(object).unwrap_or_default());
    let replicas = format!(
        "{} desired | {} updated | {} total | {} available | {} unavailable",
        object
            .pointer("/spec/replicas")
            .and_then(Value::as_i64)
            .unwrap_or(1),
        number_at(object, "/status/updatedReplicas"),
        number_at(object, "/status/replicas"),
        number_at(object, "/status/availableReplicas"),
        number_at(object, "/status/unavailableReplicas")
    );
    text.field(0, "Replicas", replicas);
    text.field(0, "StrategyType", text_at(object, "/spec/strategy/type"));
    text.field(
        0,
        "MinReadySeconds",
        number_at(object, "/spec/minReadySeconds"),
    );
    if let Some(rolling) = object.pointer("/spec/strategy/rollingUpdate") {
        let limit = |name: &str| rolling.get(name).map(plain).unwrap_or_default();
        let limits = format!(
            "{} max unavailable, {} max surge",
            limit("maxUnavailable"),
            limit("maxSurge")
        );
        text.field(0, "RollingUpdateStrategy", limits);
    }
    write_template(text, object.pointer("/spec/template"));
    text.conditions(object, CONDITIONS);
    let revision = text_at(object, REVISION);
    let (new, old): (Vec<&Value>, Vec<&Value>) = replica_sets
        .iter()
        .partition(|set| text_at(set, REVISION) == revision);
    let summary = |set: &Value| {
        let [current, desired] =
            ["/status/replicas", "/spec/replicas"].map(|pointer| number_at(set, pointer));
        format!(
            "{} ({current}/{desired} replicas created)",
            text_at(set, "/metadata/name")
        )
    };
    let line = |sets: &[&Value]| {
        sets.iter()
            .copied()
            .map(summary)
            .collect::<Vec<_>>()
            .join(", ")
    };
    text.field_or_none(0, "OldReplicaSets", &line(&old));
    text.field_or_none(0, "NewReplicaSet", &line(&new));
}

const REVISION: &str = "/metadata/annotations/deployment.kubernetes.io~1revision";

/// Writes a ReplicaSet with the status of its pods.
pub fn replica_set(text: &mut PrefixWriter, object: &Value, pods: &[Value]) {
    text.metadata(object);
    text.field(0, "Selector", selector_of(object).unwrap_or_default());
    text.labels_and_annotations(object);
    controlled_by(text, object);
    let desired = object
        .pointer("/spec/replicas")
        .and_then(Value::as_i64)
        .unwrap_or(1);
    let current = number_at(object, "/status/replicas");
    text.field(
        0,
        "Replicas",
        format!("{current} current / {desired} desired"),
    );
    pods_status(text, pods);
    write_template(text, object.pointer("/spec/template"));
    text.conditions(object, CONDITIONS);
}

/// Writes a DaemonSet with the status of its pods.
pub fn daemon_set(text: &mut PrefixWriter, object: &Value, pods: &[Value]) {
    text.metadata(object);
    text.field(0, "Selector", selector_of(object).unwrap_or_default());
    let selector = super::text::pairs(object.pointer("/spec/template/spec/nodeSelector"), "=");
    text.field_or_none(0, "Node-Selector", &selector.join(","));
    text.labels_and_annotations(object);
    for (title, pointer) in [
        (
            "Desired Number of Nodes Scheduled",
            "/status/desiredNumberScheduled",
        ),
        (
            "Current Number of Nodes Scheduled",
            "/status/currentNumberScheduled",
        ),
        (
            "Number of Nodes Scheduled with Up-to-date Pods",
            "/status/updatedNumberScheduled",
        ),
        (
            "Number of Nodes Scheduled with Available Pods",
            "/status/numberAvailable",
        ),
        ("Number of Nodes Misscheduled", "/status/numberMisscheduled"),
    ] {
        text.line(0, format!("{title}: {}", number_at(object, pointer)));
    }
    pods_status(text, pods);
    write_template(text, object.pointer("/spec/template"));
}

/// Writes a StatefulSet with the status of its pods.
pub fn stateful_set(text: &mut PrefixWriter, object: &Value, pods: &[Value]) {
    text.metadata(object);
    text.field(
        0,
        "CreationTimestamp",
        long_time(text_at(object, "/metadata/creationTimestamp")),
    );
    text.field(0, "Selector", selector_of(object).unwrap_or_default());
    text.labels_and_annotations(object);
    let spec = &object["spec"];
    text.optional(
        0,
        "Service Name",
        spec.get("serviceName")
            .map(plain)
            .filter(|name| !name.is_empty()),
    );
    text.optional(
        0,
        "Pod Management Policy",
        spec.get("podManagementPolicy").map(plain),
    );
    let desired = object
        .pointer("/spec/replicas")
        .and_then(Value::as_i64)
        .unwrap_or(1);
    text.field(
        0,
        "Replicas",
        format!(
            "{desired} desired | {} total",
            number_at(object, "/status/replicas")
        ),
    );
    text.field(0, "Update Strategy", text_at(spec, "/updateStrategy/type"));
    let rolling = &spec["updateStrategy"]["rollingUpdate"];
    text.optional(1, "Partition", rolling.get("partition").map(plain));
    text.optional(
        1,
        "MaxUnavailable",
        rolling.get("maxUnavailable").map(plain),
    );
    if let Some(policy) = spec.get("persistentVolumeClaimRetentionPolicy") {
        text.line(0, "Persistent Volume Claim Retention Policy:");
        text.field(1, "WhenDeleted", text_at(policy, "/whenDeleted"));
        text.field(1, "WhenScaled", text_at(policy, "/whenScaled"));
    }
    pods_status(text, pods);
    write_template(text, spec.get("template"));
    claim_templates(
        text,
        spec["volumeClaimTemplates"]
            .as_array()
            .map_or(&[], Vec::as_slice),
    );
    text.conditions(object, &[CONDITIONS, &[("Message", "/message")]].concat());
}

fn claim_templates(text: &mut PrefixWriter, claims: &[Value]) {
    text.line(
        0,
        if claims.is_empty() {
            "Volume Claims:\t<none>"
        } else {
            "Volume Claims:"
        },
    );
    for claim in claims {
        let spec = &claim["spec"];
        text.field(1, "Name", text_at(claim, "/metadata/name"));
        text.field(1, "StorageClass", text_at(spec, "/storageClassName"));
        text.pairs(1, "Labels", claim.pointer("/metadata/labels"));
        text.pairs(1, "Annotations", claim.pointer("/metadata/annotations"));
        text.field(
            1,
            "Capacity",
            spec["resources"]["requests"]["storage"]
                .as_str()
                .unwrap_or("<default>"),
        );
        let modes: Vec<String> = spec["accessModes"]
            .as_array()
            .into_iter()
            .flatten()
            .map(plain)
            .collect();
        text.field(1, "Access Modes", format!("[{}]", modes.join(" ")));
    }
}

/// Writes the controller of an object, if it has one.
pub fn controlled_by(text: &mut PrefixWriter, object: &Value) {
    if let Some(owner) = component::json::controller_of(object) {
        text.field(
            0,
            "Controlled By",
            format!("{}/{}", text_at(owner, "/kind"), text_at(owner, "/name")),
        );
    }
}

fn pods_status(text: &mut PrefixWriter, pods: &[Value]) {
    let count = |phase: &str| {
        pods.iter()
            .filter(|pod| text_at(pod, "/status/phase") == phase)
            .count()
    };
    let [running, waiting, succeeded, failed] =
        ["Running", "Pending", "Succeeded", "Failed"].map(count);
    let counts =
        format!("{running} Running / {waiting} Waiting / {succeeded} Succeeded / {failed} Failed");
    text.field(0, "Pods Status", counts);
}
