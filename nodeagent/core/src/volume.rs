//! Volumes that a driver provides: those of claims, and inline `csi` and `nfs` volumes.

pub mod auto_expand;
pub mod expansion;
pub mod mount_table;
pub mod policy;
pub mod spec;
pub mod usage;

use k8s_openapi::api::core::v1::{Pod, Volume};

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

/// Returns whether any container of the pod has the volume in its `volumeMounts` or `volumeDevices`.
pub fn is_used(pod: &Pod, name: &str) -> bool {
    let regular = pod::all_containers(pod).map(|it| (&it.volume_mounts, &it.volume_devices));
    let ephemeral = pod::ephemeral_containers(pod).iter().map(|it| (&it.volume_mounts, &it.volume_devices));
    regular.chain(ephemeral).any(|(mounts, devices)| {
        mounts.iter().flatten().any(|it| it.name == name)
            || devices.iter().flatten().any(|it| it.name == name)
    })
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn volume_is_used_if_a_container_of_any_type_names_it() {
        let spec = json!({
            "initContainers": [{"name": "i", "volumeMounts": [{"name": "a", "mountPath": "/a"}]}],
            "containers": [{"name": "c", "volumeDevices": [{"name": "b", "devicePath": "/b"}]}],
            "ephemeralContainers": [{"name": "e", "volumeMounts": [{"name": "c", "mountPath": "/c"}]}],
        });
        let pod: Pod = from_value(json!({"spec": spec})).unwrap();
        assert_eq!(["a", "b", "c", "d"].map(|name| is_used(&pod, name)), [true, true, true, false]);
    }
}
