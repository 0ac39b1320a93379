//! Selects the volumes of a backup, and groups the volumes that must be read at the same time.

use std::collections::BTreeSet;

pub use api_typed::backup::{EXCLUDE, is_excluded};
use api_typed::local_volume::node_of;
use api_typed::object::{Object as _, ObjectKey};
use api_typed::pod::node_name;
use api_typed::storage;
use k8s_openapi::Resource as _;
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim, Pod};

/// Volumes of one node that are read at one point in time.
#[derive(Debug)]
pub struct Group<'a> {
    /// Name of the node.
    pub node: &'a str,
    /// Volumes.
    pub volumes: Vec<&'a PersistentVolume>,
}

/// Returns whether a volume has lost its claim, and its data is being deleted.
pub fn is_being_deleted(volume: &PersistentVolume) -> bool {
    storage::reclaim_policy(volume) == "Delete" && storage::is_released(volume)
}

/// Returns the names of the volumes whose claim is deleted with its pod.
pub fn ephemeral(claims: &[PersistentVolumeClaim]) -> BTreeSet<String> {
    let owned = claims.iter().filter(|claim| {
        claim
            .controller()
            .is_some_and(|owner| owner.kind == Pod::KIND)
    });
    owned
        .filter_map(storage::volume_name)
        .map(str::to_owned)
        .collect()
}

/// Returns the local volumes to back up. File systems that a pod uses together are in one group, so
/// that for example a database and its log match.
pub fn groups<'a>(
    volumes: &'a [PersistentVolume],
    claims: &[PersistentVolumeClaim],
    pods: &[Pod],
) -> Vec<Group<'a>> {
    let excluded: BTreeSet<_> = claims
        .iter()
        .filter(|claim| is_excluded(claim))
        .filter_map(storage::volume_name)
        .collect();

    // Start with one group for each volume.
    let mut groups = Vec::new();
    for volume in volumes {
        if excluded.contains(volume.name()) || is_being_deleted(volume) {
            continue;
        }
        if let Some(node) = node_of(volume) {
            groups.push(Group {
                node,
                volumes: vec![volume],
            });
        }
    }

    // Merge the groups whose file systems the same pod uses.
    for pod in pods {
        let keys: BTreeSet<ObjectKey> = storage::pod_claim_keys(pod).collect();
        let node = node_name(pod);
        let is_used = |volume: &&PersistentVolume| {
            !storage::is_block(volume)
                && storage::claim_key(volume).is_some_and(|key| keys.contains(&key))
        };
        if keys.len() > 1 {
            let used = groups.extract_if(.., |group| {
                Some(group.node) == node && group.volumes.iter().any(is_used)
            });
            let merged = used.reduce(|mut merged, group| {
                merged.volumes.extend(group.volumes);
                merged
            });
            if let Some(merged) = merged {
                groups.push(merged);
            }
        }
    }
    groups
}

#[cfg(test)]
mod tests {
    use api_typed::local_volume::DRIVER;
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn volumes_are_grouped_by_the_pods_that_share_them() {
        let volumes = ["a", "b", "c", "alone", "excluded", "foreign"].map(|name| {
            let driver = if name == "foreign" { "nfs.csi.k8s.io" } else { DRIVER };
            from_value(json!({
                "metadata": {"name": name, "annotations": {"pv.kubernetes.io/provisioned-by": driver}},
                "spec": {
                    "csi": {"driver": driver, "volumeHandle": name, "volumeAttributes": {"node": "n"}},
                    "claimRef": {"namespace": "shop", "name": name},
                },
            }))
            .unwrap()
        });
        let claim = json!({"metadata": {"annotations": {EXCLUDE: "true"}}, "spec": {"volumeName": "excluded"}});
        let pods = [["a", "b"], ["b", "c"]].map(|claims| {
            let volumes = claims
                .map(|name| json!({"name": name, "persistentVolumeClaim": {"claimName": name}}));
            let spec = json!({"nodeName": "n", "containers": [], "volumes": volumes});
            from_value(json!({"metadata": {"namespace": "shop"}, "spec": spec})).unwrap()
        });
        let groups = groups(&volumes, &[from_value(claim).unwrap()], &pods);
        let names: Vec<BTreeSet<_>> = groups
            .iter()
            .map(|group| group.volumes.iter().map(|volume| volume.name()).collect())
            .collect();
        assert_eq!(names, [["alone"].into(), ["a", "b", "c"].into()]);
    }
}
