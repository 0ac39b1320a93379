//! Volumes that a driver provides: the volumes of claims, and inline `csi` and `nfs` volumes.

pub mod auto_expand;
pub mod expansion;
pub mod mount_table;
pub mod policy;
pub mod release_snapshot;
pub mod spec;
pub mod usage;

use std::collections::BTreeSet;

use api_typed::app::{APP_LABEL, Location, overlap, written_locations};
use api_typed::object::Object as _;
use api_typed::pod::is_terminal;
use k8s_openapi::api::core::v1::{Pod, Volume};
use serde_json::json;

use crate::pod;

/// Returns whether a driver provides the volume.
pub fn has_driver(volume: &Volume) -> bool {
    volume.persistent_volume_claim.is_some()
        || volume.ephemeral.is_some()
        || volume.csi.is_some()
        || volume.nfs.is_some()
}

/// Returns whether a driver provides any volume of the pod.
pub fn uses_drivers(pod: &Pod) -> bool {
    pod::spec(pod).volumes.iter().flatten().any(has_driver)
}

/// Returns whether any container of the pod has the volume in its `volumeMounts` or
/// `volumeDevices`.
pub fn is_used(pod: &Pod, name: &str) -> bool {
    let regular = pod::all_containers(pod)
        .map(|container| (&container.volume_mounts, &container.volume_devices));
    let ephemeral = pod::ephemeral_containers(pod)
        .iter()
        .map(|container| (&container.volume_mounts, &container.volume_devices));

    regular.chain(ephemeral).any(|(mounts, devices)| {
        mounts.iter().flatten().any(|mount| mount.name == name)
            || devices.iter().flatten().any(|device| device.name == name)
    })
}

/// Returns a terminating pod among `others` that may still write to a `hostPath` that `pod` writes
/// to. A controller replaces a terminating pod at once, so `pod` must wait to avoid two writers.
pub fn stopping_host_writer<'a>(
    pod: &Pod,
    mut others: impl Iterator<Item = &'a Pod>,
) -> Option<&'a Pod> {
    // Only the pods of Apps wait.
    pod.label(APP_LABEL)?;
    let paths = written_host_paths(pod);

    others.find(|candidate| {
        let is_stopping = candidate.is_terminating() && !is_terminal(candidate);
        is_stopping
            && candidate.uid() != pod.uid()
            && candidate.namespace() == pod.namespace()
            && overlap(&paths, &written_host_paths(candidate)).is_some()
    })
}

fn written_host_paths(pod: &Pod) -> BTreeSet<Location> {
    let mut locations = written_locations(&json!({"spec": pod.spec}));
    locations.retain(|location| matches!(location, Location::Host(_)));
    locations
}

#[cfg(test)]
mod tests {
    use serde_json::from_value;

    use super::*;

    #[test]
    fn pod_of_an_app_waits_for_a_deleted_writer_of_its_path() {
        let pod = |uid: &str, path: &str, is_deleted: bool, phase: &str| -> Pod {
            let deleted = is_deleted.then_some("2026-01-01T00:00:00Z");
            let metadata =
                json!({"uid": uid, "labels": {APP_LABEL: "shop"}, "deletionTimestamp": deleted});
            let container =
                json!({"name": "c", "volumeMounts": [{"name": "v", "mountPath": "/data"}]});
            let spec = json!({"containers": [container], "volumes": [{"name": "v", "hostPath": {"path": path}}]});
            from_value(json!({"metadata": metadata, "spec": spec, "status": {"phase": phase}}))
                .unwrap()
        };
        let new = pod("new", "/srv/db", false, "Pending");
        let waits_for = |other: Pod| stopping_host_writer(&new, [&other].into_iter()).is_some();

        assert!(waits_for(pod("old", "/srv/db", true, "Running")));
        assert!(!waits_for(pod("old", "/srv/db", true, "Succeeded")));
        assert!(!waits_for(pod("old", "/srv/db", false, "Running")));
        assert!(!waits_for(pod("old", "/srv/web", true, "Running")));
    }

    #[test]
    fn volume_is_used_if_a_container_of_any_type_names_it() {
        let spec = json!({
            "initContainers": [{"name": "i", "volumeMounts": [{"name": "a", "mountPath": "/a"}]}],
            "containers": [{"name": "c", "volumeDevices": [{"name": "b", "devicePath": "/b"}]}],
            "ephemeralContainers": [{"name": "e", "volumeMounts": [{"name": "c", "mountPath": "/c"}]}],
        });
        let pod: Pod = from_value(json!({"spec": spec})).unwrap();
        assert_eq!(
            ["a", "b", "c", "d"].map(|name| is_used(&pod, name)),
            [true, true, true, false]
        );
    }
}
