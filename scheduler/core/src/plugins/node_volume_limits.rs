//! NodeVolumeLimits: a node has at most as many volumes of a CSI driver as its CSINode allows.
//! <https://kubernetes.io/docs/concepts/storage/storage-limits/>

use std::collections::{BTreeMap, BTreeSet};

use api_typed::object::Object;
use api_typed::storage::csi_source;

use super::{Candidate, Plugin, SchedulingCycle};
use crate::cluster::{NodeState, StorageCache, VolumeInfo};
use crate::diagnosis::{ClusterEvents, Reason, Rule};
use crate::pod::PodInfo;

static TOO_MANY: Rule = Rule::new(
    "NodeVolumeLimits",
    "node(s) exceed max volume count",
    ClusterEvents::POD_REMOVED.with(ClusterEvents::STORAGE),
)
.or_preemption();

static NO_DRIVER: Rule = Rule::new(
    "NodeVolumeLimits",
    "{} CSI driver is not installed on the node",
    ClusterEvents::STORAGE,
);

/// Filter for pods with CSI volumes.
pub(crate) struct NodeVolumeLimits;

/// Driver of a volume, and its handle. For a volume that does not exist yet, the uid of its claim
/// is the handle.
type VolumeId<'a> = (&'a str, &'a str);

impl Plugin for NodeVolumeLimits {
    type Cached = ();
    /// Handles of the pod's volumes by driver; `None` without any.
    type State<'a> = Option<(&'a StorageCache, BTreeMap<&'a str, BTreeSet<&'a str>>)>;

    fn pre_filter<'a>(cycle: &SchedulingCycle<'a>) -> Self::State<'a> {
        let storage = &cycle.cluster.storage;
        let mut by_driver: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
        for (driver, handle) in volumes_of(storage, cycle.pod) {
            by_driver.entry(driver).or_default().insert(handle);
        }

        if by_driver.is_empty() {
            return None;
        }
        Some((storage, by_driver))
    }

    fn filter(
        state: &Self::State<'_>,
        _: &PodInfo,
        candidate: &Candidate<'_>,
        reject: &mut impl FnMut(&Reason),
    ) {
        let Some((storage, by_driver)) = state else {
            return;
        };
        let node = candidate.node;
        let installed_drivers = match storage.csi_nodes.get(&*node.info.name) {
            Some(csi_node) => csi_node.spec.drivers.as_slice(),
            None => &[],
        };

        for (driver, pod_handles) in by_driver {
            let Some(installed) = installed_drivers.iter().find(|entry| entry.name == *driver)
            else {
                if let Some(csi_driver) = storage.drivers.get(*driver)
                    && csi_driver.spec.prevent_pod_scheduling_if_missing == Some(true)
                {
                    reject(&NO_DRIVER.violated_for(*driver));
                    return;
                }
                continue;
            };

            // A driver that reports no count has no limit.
            let count = installed
                .allocatable
                .as_ref()
                .and_then(|allocatable| allocatable.count);
            let Some(Ok(limit)) = count.map(usize::try_from) else {
                continue;
            };

            // Volumes that are on the node already do not count again.
            let node_handles = handles_on_node(storage, node, driver);
            let added = pod_handles.difference(&node_handles).count();
            if added > 0 && node_handles.len() + added > limit {
                reject(&TOO_MANY.violated());
                return;
            }
        }
    }
}

/// Returns the handles of a driver's volumes that the pods of a node use, or that are still
/// attached to the node.
fn handles_on_node<'a>(
    storage: &'a StorageCache,
    node: &'a NodeState,
    driver: &str,
) -> BTreeSet<&'a str> {
    let used = node.pods.iter().flat_map(|pod| volumes_of(storage, pod));
    let attached = storage.attached_to(&node.info.name).filter_map(volume_id);
    used.chain(attached)
        .filter(|(volume_driver, _)| *volume_driver == driver)
        .map(|(_, handle)| handle)
        .collect()
}

fn volumes_of<'a>(
    storage: &'a StorageCache,
    pod: &'a PodInfo,
) -> impl Iterator<Item = VolumeId<'a>> {
    pod.claims.iter().filter_map(|claim_use| {
        let claim = storage.claim(&claim_use.key)?;
        match storage.volume_of(claim) {
            Some(volume) => volume_id(volume),
            None => Some((&*storage.class_of(claim)?.provisioner, claim.uid())),
        }
    })
}

fn volume_id(volume: &VolumeInfo) -> Option<VolumeId<'_>> {
    csi_source(&volume.object).map(|source| (&*source.driver, &*source.volume_handle))
}
