//! Decides which objects an App orphans instead of deleting them. An orphaned object stays, and belongs to no App.
//!
//! - An *adopted* object existed before a revision listed it. It is not pruned until a revision with it has succeeded.
//! - A rollback deletes no owner of a claim, because the garbage collector would then delete the claim.

use std::collections::BTreeSet;

use api_typed::app::{APP_LABEL, APPLIED_DIGEST, AppStatus, ObjectId, Workload};
use api_typed::object::Object as _;
use k8s_openapi::Resource as _;
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use serde_json::json;

use super::live::{self, Live};
use super::objects::{RETRY_SECONDS, is_app, is_prunable};
use super::view::View;
use super::{history, writers};
use crate::framework::plan::{EventInfo, LiveRead, LiveReadResult, Plan, PlannedWrite};
use crate::framework::time::add_seconds;
use crate::framework::write::{ApiWrite, PatchType, Precondition};

/// Maximum number of objects between a claim and an owner that is found. Each takes one round of live reads.
const MAX_INTERMEDIATE_OWNERS: usize = 3;

/// Updates `status.adopted`. Must run before the objects of the target revision are added to `status.objects`.
pub(super) fn record_adoptions(view: &View, status: &mut AppStatus) {
    let is_foreign = |id: &ObjectId| {
        let Live::Found(meta) = view.live(id) else {
            return false;
        };
        // After a restore, the App's own objects have its label, but no owner.
        let is_listed_as_own = is_prunable(view.app, &meta) && status.objects.contains(id);
        !meta.is_controlled_by(view.app.uid()) && !is_listed_as_own
    };
    let found = view
        .digests
        .keys()
        .filter(|id| !id.is_claim() && !id.is_job() && is_foreign(id));
    let earlier = status
        .adopted
        .iter()
        .filter(|id| status.objects.contains(id) && view.live(id) != Live::Absent);

    let adopted: BTreeSet<ObjectId> = found.chain(earlier).cloned().collect();
    status.adopted = adopted.into_iter().collect();
}

/// Replaces the deletions of the `removed` objects that must stay. `workloads` belong to the target revision.
pub(super) fn replace_deletions(
    view: &View,
    workloads: &[Workload],
    removed: &mut [(ObjectId, Option<PlannedWrite>)],
    status: &mut AppStatus,
    plan: &mut Plan,
) {
    if removed.is_empty() {
        return;
    }

    let claim_owners = if view.is_rollback {
        claim_owners(view, plan)
    } else {
        Some(BTreeSet::new())
    };
    let Some(claim_owners) = claim_owners else {
        removed.iter_mut().for_each(|(_, write)| *write = None);
        plan.requeue_at(add_seconds(view.now, RETRY_SECONDS));
        return;
    };

    let takeovers = writers::takeovers(view, workloads, &status.jobs);
    for (id, write) in removed {
        let Live::Found(meta) = view.live(id) else {
            continue;
        };
        let owns_claim = meta
            .uid
            .as_ref()
            .is_some_and(|uid| claim_owners.contains(uid));

        // An orphaned workload would keep writing the files that another workload takes over.
        if takeovers.iter().any(|takeover| takeover.from == *id) {
            if owns_claim {
                *write = None;
                add_remark(
                    status,
                    &format!("{id} must stop, but is not deleted, because it owns a claim"),
                );
            }
        } else if owns_claim || status.adopted.contains(id) {
            let reason = if owns_claim {
                "it owns a claim"
            } else {
                "it existed before the release"
            };
            let remark = format!("{id} is kept as it is, outside of the App, because {reason}");
            add_remark(status, &remark);
            *write = orphan(view, id, &meta, remark);
        }
    }
}

/// Returns the UIDs of the objects whose deletion would delete a claim, or `None` while an owner has not been read.
fn claim_owners(view: &View, plan: &mut Plan) -> Option<BTreeSet<String>> {
    let claims = view
        .cache
        .in_namespace::<PersistentVolumeClaim>(view.app.namespace());
    let mut owners: Vec<&OwnerReference> = claims
        .flat_map(|claim| lasting_owners(&claim.metadata))
        .collect();
    let mut uids = BTreeSet::new();

    for _ in 0..MAX_INTERMEDIATE_OWNERS {
        owners.retain(|owner| uids.insert(owner.uid.clone()));
        owners = read_owners(view, &owners, plan)?;
    }

    uids.extend(owners.into_iter().map(|owner| owner.uid.clone()));
    Some(uids)
}

/// Returns the owners of these objects, or `None` if a live read is pending or has failed.
fn read_owners<'a>(
    view: &View<'a>,
    objects: &[&OwnerReference],
    plan: &mut Plan,
) -> Option<Vec<&'a OwnerReference>> {
    let mut owners = Vec::new();
    let mut is_complete = true;
    for object in objects {
        let group = object
            .api_version
            .split_once('/')
            .map_or("", |(group, _)| group);
        let id = ObjectId::new(group, &object.kind, &object.name);
        let Some(read) = live::reference(view.cache, view.app, &id).map(LiveRead::Get) else {
            continue;
        };

        match view.reads.get(&read) {
            Some(LiveReadResult::Found(meta)) => owners.extend(lasting_owners(meta)),
            Some(LiveReadResult::Absent) => {}
            Some(_) => is_complete = false,
            None => {
                plan.live_reads.push(read);
                is_complete = false;
            }
        }
    }
    is_complete.then_some(owners)
}

/// Returns the owners of an object, except pods: the claim of an ephemeral volume is meant to end with its pod.
fn lasting_owners(object: &ObjectMeta) -> impl Iterator<Item = &OwnerReference> {
    object
        .owner_references
        .iter()
        .flatten()
        .filter(|owner| !(owner.api_version == "v1" && owner.kind == Pod::KIND))
}

/// Returns the patch that removes the App's marks from an object. `remark` is the message of its event.
fn orphan(view: &View, id: &ObjectId, object: &ObjectMeta, remark: String) -> Option<PlannedWrite> {
    let owners: Vec<_> = object
        .owner_references
        .iter()
        .flatten()
        .filter(|owner| !is_app(owner))
        .collect();
    let metadata = json!({"ownerReferences": owners, "labels": {APP_LABEL: null}, "annotations": {APPLIED_DIGEST: null}});
    let patch = ApiWrite::Patch {
        target: live::reference(view.cache, view.app, id)?,
        subresource: None,
        precondition: Precondition::same_version(object),
        kind: PatchType::Merge,
        body: json!({"metadata": metadata}),
    };

    let write = view.reported(patch.into(), "FailedApply", &format!("orphan {id}"));
    Some(
        write
            .ignore_missing_or_existing()
            .on_success(EventInfo::warning(view.app, "Orphaned", remark)),
    )
}

/// Adds a remark, once, to the failure that an automatic rollback reports.
fn add_remark(status: &mut AppStatus, remark: &str) {
    if history::is_rolled_back(status)
        && let Some(message) = status
            .revisions
            .last_mut()
            .and_then(|failed| failed.message.as_mut())
        && !message.contains(remark)
    {
        message.extend(["; ", remark]);
    }
}
