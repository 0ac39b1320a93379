//! Finds Deployments and DaemonSets that run several pods on one ReadWriteOnce claim.
//!
//! This access mode limits a volume to one node, not to one pod. A local volume draws all its pods to its node, where
//! they all write to it. Kubernetes has no such warning.

use serde_json::Value;

use crate::int_or_string::IntOrString;
use crate::json::fields::items;

/// Returns the warning for a Deployment or DaemonSet. `is_read_write_once` tells whether a claim of its namespace exists
/// and has this access mode.
pub fn warning(workload: &Value, is_read_write_once: impl Fn(&str) -> bool) -> Option<String> {
    let spec = &workload["spec"];
    let claim =
        written_claims(&spec["template"]["spec"]).find(|claim| is_read_write_once(claim))?;
    let surges = |strategy: &Value| {
        let max_surge = IntOrString::from_value(&strategy["rollingUpdate"]["maxSurge"]);
        strategy["type"] == "RollingUpdate"
            && max_surge.is_some_and(|surge| surge.scaled(1, true).is_some_and(|pods| pods > 0))
    };
    let (cause, advice) = if spec["replicas"].as_i64() > Some(1) {
        (
            "its replicas",
            "`replicas: 1` and `strategy: Recreate`, or a StatefulSet",
        )
    } else if surges(&spec["strategy"]) {
        (
            "the old and the new pod of a rolling update",
            "`strategy: Recreate` (spec.strategy.type)",
        )
    } else if surges(&spec["updateStrategy"]) {
        (
            "the old and the new pod of a rolling update",
            "`maxSurge: 0`, which acts like a Deployment's `strategy: Recreate`",
        )
    } else {
        return None;
    };
    Some(format!(
        "{cause} can write to the ReadWriteOnce claim {claim} at the same time, which corrupts a database; use {advice}. \
         If the pods can share their files, use a ReadWriteMany claim"
    ))
}

/// Returns the claims that a container of a pod can write to.
fn written_claims(pod: &Value) -> impl Iterator<Item = &str> {
    items(&pod["volumes"]).iter().filter_map(move |volume| {
        let source = &volume["persistentVolumeClaim"];
        if source["readOnly"] == true {
            return None;
        }
        let claim = source["claimName"].as_str()?;
        writable_mounts(pod)
            .any(|mount| mount["name"] == volume["name"])
            .then_some(claim)
    })
}

/// Returns the `volumeMounts` and `volumeDevices` of the containers in the spec of a pod that are not read-only.
pub fn writable_mounts(pod: &Value) -> impl Iterator<Item = &Value> {
    let containers = items(&pod["containers"])
        .iter()
        .chain(items(&pod["initContainers"]));
    let mounts = containers.flat_map(|container| {
        items(&container["volumeMounts"])
            .iter()
            .chain(items(&container["volumeDevices"]))
    });
    mounts.filter(|mount| mount["readOnly"] != true)
}
