//! ControllerRevisions of a DaemonSet: one for each template it had.

use std::collections::BTreeSet;
use std::sync::Arc;

use api::component::revision::CONTROLLER_REVISION_HASH;
use api_typed::object::Object as _;
use k8s_openapi::api::apps::v1::{ControllerRevision, DaemonSet};
use k8s_openapi::api::core::v1::Pod;

use crate::framework::plan::Plan;
use crate::workloads::controller_revision::{History, truncate};

/// Finds or creates the revision of the current template. Returns its hash, or `None` if another
/// revision has taken its name.
pub fn sync(
    set: &DaemonSet,
    revisions: &[Arc<ControllerRevision>],
    plan: &mut Plan,
) -> Option<String> {
    let collision_count = set
        .status
        .as_ref()
        .and_then(|status| status.collision_count);
    let history = History {
        owner: set,
        revisions,
        hash_label: CONTROLLER_REVISION_HASH,
        collision_count,
    };

    let is_taken = |wanted: &str| revisions.iter().any(|revision| revision.name() == wanted);
    history
        .sync(&set.spec.template, is_taken, plan)
        .map(|revision| revision.hash)
}

/// Deletes the oldest unused revisions beyond `revisionHistoryLimit`.
pub fn delete_old_revisions(
    set: &DaemonSet,
    revisions: &[Arc<ControllerRevision>],
    pods: &[Arc<Pod>],
    current: &str,
    plan: &mut Plan,
) {
    let mut used_hashes: BTreeSet<&str> = pods
        .iter()
        .filter_map(|pod| pod.label(CONTROLLER_REVISION_HASH))
        .collect();
    used_hashes.insert(current);

    let is_used = |revision: &ControllerRevision| {
        revision
            .label(CONTROLLER_REVISION_HASH)
            .is_some_and(|hash| used_hashes.contains(hash))
    };
    truncate(
        revisions.iter().filter(|revision| !is_used(revision)),
        set.spec.revision_history_limit,
        plan,
    );
}
