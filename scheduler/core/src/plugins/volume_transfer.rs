//! VolumeTransfer: a pod waits while the files of its claim are imported or exported. Kubernetes
//! does not have this plugin.

use api_typed::object::Object as _;
use api_typed::shared_volume::SERVER_POD_LABEL;
use api_typed::volume_transfer::IMPORTING;

use super::{Candidate, Plugin, SchedulingCycle};
use crate::diagnosis::{ClusterEvents, Reason, Rule};
use crate::pod::PodInfo;

static IN_TRANSFER: Rule = Rule {
    plugin: "VolumeTransfer",
    message: "node(s) unavailable until the import or export of a PersistentVolumeClaim is finished",
    resolved_by: ClusterEvents::POD_REMOVED
        .with(ClusterEvents::NODE_REMOVED)
        .with(ClusterEvents::STORAGE),
    resolved_by_preemption: false,
};

/// Filter that rejects all nodes during a transfer, and after an interrupted import.
pub(crate) struct VolumeTransfer;

impl Plugin for VolumeTransfer {
    type Cached = ();
    /// Whether the pod must wait.
    type State<'a> = bool;

    fn pre_filter<'a>(cycle: &SchedulingCycle<'a>) -> Self::State<'a> {
        // A transfer reaches a shared volume through its NFS server.
        if cycle.pod.claims.is_empty() || cycle.pod.labels.contains_key(SERVER_POD_LABEL) {
            return false;
        }

        let storage = &cycle.cluster.storage;
        cycle.pod.claims.iter().any(|claim_use| {
            let claim = storage.claim(&claim_use.key);
            let is_incomplete = claim.is_some_and(|claim| claim.annotation(IMPORTING).is_some());
            storage.is_transferred(&claim_use.key)
                || (is_incomplete && !cycle.pod.is_exclusive_transfer())
        })
    }

    fn filter(must_wait: &bool, _: &PodInfo, _: &Candidate<'_>, reject: &mut impl FnMut(&Reason)) {
        if *must_wait {
            reject(&IN_TRANSFER.violated());
        }
    }
}
