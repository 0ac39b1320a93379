//! VolumeRestrictions: a claim with the access mode `ReadWriteOncePod` has at most one pod in the
//! cluster.

use api_typed::storage::claim_access_modes;

use super::{Candidate, Plugin, SchedulingCycle};
use crate::diagnosis::{ClusterEvents, Reason, Rule};
use crate::pod::PodInfo;

static IN_USE: Rule = Rule {
    plugin: "VolumeRestrictions",
    message: "node(s) unavailable due to PersistentVolumeClaim with ReadWriteOncePod access mode \
              already in-use by another pod",
    resolved_by: ClusterEvents::POD_REMOVED
        .with(ClusterEvents::NODE_REMOVED)
        .with(ClusterEvents::STORAGE),
    resolved_by_preemption: true,
};

/// Filter that rejects all nodes while another pod uses an exclusive claim.
pub(crate) struct VolumeRestrictions;

impl Plugin for VolumeRestrictions {
    type Cached = ();
    /// Whether another pod uses such a claim of the pod.
    type State<'a> = bool;

    fn pre_filter<'a>(cycle: &SchedulingCycle<'a>) -> Self::State<'a> {
        let storage = &cycle.cluster.storage;
        for claim_use in &cycle.pod.claims {
            if storage.is_used(&claim_use.key)
                && let Some(claim) = storage.claim(&claim_use.key)
                && claim_access_modes(claim)
                    .iter()
                    .any(|mode| mode == "ReadWriteOncePod")
            {
                return true;
            }
        }
        false
    }

    fn filter(is_in_use: &bool, _: &PodInfo, _: &Candidate<'_>, reject: &mut impl FnMut(&Reason)) {
        if *is_in_use {
            reject(&IN_USE.violated());
        }
    }
}
