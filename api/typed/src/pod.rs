//! Accessors for pods and their containers.

use api::component::pod_status::{self, ReadyCondition};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Container, ContainerStatus, Pod, Volume};

use crate::condition::{Condition as _, HasConditions as _};
use crate::network_attachment::has_networks;
use crate::object::Object as _;

/// Returns whether the `/etc/hosts` of a pod has a name with the addresses of its node.
pub fn is_host_gateway(pod: &Pod, host: &str) -> bool {
    let names = pod
        .metadata
        .annotations
        .as_ref()
        .and_then(|all| all.get(crate::annotations::HOST_GATEWAY));
    names.is_some_and(|names| names.split(',').any(|name| name.trim() == host))
}

/// Returns the condition `Ready` of a pod.
pub fn ready_condition(pod: &Pod) -> ReadyCondition {
    pod.condition("Ready")
        .map_or_else(ReadyCondition::default, |ready| ReadyCondition {
            is_ready: ready.is_true(),
            last_transition: ready.transition_time(),
        })
}

/// Returns whether a pod has finished.
pub fn is_terminal(pod: &Pod) -> bool {
    let phase = pod
        .status
        .as_ref()
        .and_then(|status| status.phase.as_deref());
    phase.is_some_and(pod_status::is_terminal)
}

/// Returns whether a pod is being deleted, and has no grace period left.
pub fn is_shut_down(pod: &Pod) -> bool {
    pod.metadata.deletion_timestamp.is_some()
        && pod.metadata.deletion_grace_period_seconds == Some(0)
}

/// Returns whether the reason of a waiting container is a failure, and not a step of its start.
pub fn is_start_failure(reason: &str) -> bool {
    !matches!(reason, "ContainerCreating" | "PodInitializing")
}

/// Returns whether an init container is a sidecar.
pub fn is_sidecar(container: &Container) -> bool {
    container.restart_policy.as_deref() == Some("Always")
}

/// Returns the phase, or `Pending` if it is not set yet.
pub fn phase(pod: &Pod) -> &str {
    pod.status
        .as_ref()
        .and_then(|status| status.phase.as_deref())
        .unwrap_or("Pending")
}

/// Returns whether the pod counts as a replica of its owner.
pub fn is_active(pod: &Pod) -> bool {
    !is_terminal(pod) && !pod.is_terminating()
}

/// Returns whether a pod may run at the same time as its replacement: it has neither data nor an address on the LAN.
pub fn is_stateless(pod: &Pod) -> bool {
    is_replica_without_data(pod) && !has_networks(pod)
}

/// Returns whether a ReplicaSet or a ReplicationController controls a pod, and none of its volumes holds state.
pub fn is_replica_without_data(pod: &Pod) -> bool {
    let is_replica = pod.controller().is_some_and(|owner| {
        matches!(
            (owner.api_version.as_str(), owner.kind.as_str()),
            ("apps/v1", "ReplicaSet") | ("v1", "ReplicationController")
        )
    });
    is_replica
        && !pod
            .spec
            .iter()
            .flat_map(|spec| spec.volumes.iter().flatten())
            .any(holds_state)
}

/// Returns whether a volume can hold data that its pod needs to keep, or shares with others. A type that is not listed
/// here does.
pub fn holds_state(volume: &Volume) -> bool {
    volume.config_map.is_none()
        && volume.secret.is_none()
        && volume.downward_api.is_none()
        && volume.projected.is_none()
        && volume.empty_dir.is_none()
        && volume.image.is_none()
}

/// Returns whether a pod has packets that do not pass its veth pair, where its node could drop them.
pub fn cannot_be_isolated(pod: &Pod) -> bool {
    has_networks(pod)
        || pod
            .spec
            .as_ref()
            .is_some_and(|spec| spec.host_network == Some(true))
}

/// Returns whether the pod is ready.
pub fn is_ready(pod: &Pod) -> bool {
    ready_condition(pod).is_ready
}

/// Returns the time since which the pod is ready.
pub fn ready_since(pod: &Pod) -> Option<Timestamp> {
    let ready = ready_condition(pod);
    if ready.is_ready {
        ready.last_transition
    } else {
        None
    }
}

/// Returns whether the pod has been ready for `min_ready_seconds`.
pub fn is_available(pod: &Pod, min_ready_seconds: i32, now: Timestamp) -> bool {
    ready_condition(pod).is_available(min_ready_seconds, now)
}

/// Returns the node that the pod is bound to.
pub fn node_name(pod: &Pod) -> Option<&str> {
    pod.spec
        .as_ref()?
        .node_name
        .as_deref()
        .filter(|name| !name.is_empty())
}

/// Returns the statuses of the containers, then the statuses of the init containers.
pub fn container_statuses(pod: &Pod) -> impl Iterator<Item = &ContainerStatus> {
    pod.status
        .iter()
        .flat_map(|status| {
            status
                .container_statuses
                .iter()
                .chain(&status.init_container_statuses)
        })
        .flatten()
}

/// Returns the IPs of the pod, primary IP first.
pub fn addresses(pod: &Pod) -> Vec<&str> {
    let Some(status) = pod.status.as_ref() else {
        return Vec::new();
    };
    let mut all: Vec<&str> = status
        .pod_ips
        .iter()
        .flatten()
        .map(|ip| ip.ip.as_str())
        .collect();
    if all.is_empty() {
        all.extend(status.pod_ip.as_deref());
    }
    all.retain(|ip| !ip.is_empty());
    all
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// `owner` is `apiVersion kind`, and `volume` a field of a volume.
    fn check(owner: &str, volume: &str, expected: bool) {
        let owners = owner.split_once(' ').map(|(version, kind)| {
            json!([{"apiVersion": version, "kind": kind, "name": "o", "uid": "o", "controller": true}])
        });
        let source = json!({"claimName": "c", "path": "/p", "server": "s", "driver": "d"});
        let volumes = json!([{"name": "token", "projected": {}}, {"name": "v", volume: source}]);
        let pod = json!({"metadata": {"ownerReferences": owners}, "spec": {"containers": [], "volumes": volumes}});
        assert_eq!(
            is_stateless(&serde_json::from_value(pod).unwrap()),
            expected,
            "{owner}, {volume}"
        );
    }

    #[test]
    fn pod_on_the_lan_is_neither_doubled_nor_isolated() {
        let owner = json!({"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": "o", "uid": "o", "controller": true});
        let metadata =
            json!({"ownerReferences": [owner], "annotations": {cni_core::NETWORKS: "lan"}});
        let pod: Pod = serde_json::from_value(json!({"metadata": metadata})).unwrap();
        assert!(is_replica_without_data(&pod) && !is_stateless(&pod) && cannot_be_isolated(&pod));
    }

    #[test]
    fn only_replicas_without_state_are_stateless() {
        for volume in ["configMap", "secret", "downwardAPI", "emptyDir", "image"] {
            check("apps/v1 ReplicaSet", volume, true);
        }
        for volume in [
            "persistentVolumeClaim",
            "hostPath",
            "nfs",
            "csi",
            "ephemeral",
            "unknown",
        ] {
            check("apps/v1 ReplicaSet", volume, false);
        }
        check("v1 ReplicationController", "emptyDir", true);
        for owner in [
            "",
            "apps/v1 StatefulSet",
            "apps/v1 DaemonSet",
            "batch/v1 Job",
            "a.io/v1 ReplicaSet",
        ] {
            check(owner, "emptyDir", false);
        }
    }
}
