//! Decides which objects an App orphans instead of deleting them. An orphaned object stays, and
//! belongs to no App.
//!
//! - An *adopted* object existed before a revision listed it. It is not pruned until a revision
//!   with it has succeeded.
//! - A rollback deletes no owner of a claim, because the garbage collector would then delete the
//!   claim.
//! - An orphaned object keeps the Secrets, ConfigMaps, Services and ServiceAccounts that it may
//!   need. The references of a custom resource are unknown, so it may need all of them.

use std::collections::{BTreeMap, BTreeSet};

use api_typed::app::{
    APP_LABEL, APPLIED_DIGEST, AppObjects, AppStatus, ObjectId, PodOwner, Workload, WorkloadKind,
};
use api_typed::object::Object as _;
use k8s_openapi::Resource as _;
use k8s_openapi::api::core::v1::{
    ConfigMap, PersistentVolumeClaim, Pod, Secret, Service, ServiceAccount,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use serde_json::json;

use super::live::{self, Live};
use super::objects::{RETRY_SECONDS, is_app, is_prunable};
use super::view::View;
use super::{history, writers};
use crate::framework::plan::{EventInfo, LiveRead, LiveReadResult, Plan, PlannedWrite};
use crate::framework::time::add_seconds;
use crate::framework::write::{ApiWrite, PatchType, Precondition};
use crate::workloads::release_health::route_name;

/// Maximum number of objects between a claim and an owner that is found. Each takes one round of
/// live reads.
const MAX_INTERMEDIATE_OWNERS: usize = 3;

/// Objects whose deletion would delete a claim.
#[derive(Default)]
struct ClaimOwners {
    uids: BTreeSet<String>,
    /// Why an owner could not be read. The owners of that owner are then missing from `uids`.
    read_problem: Option<String>,
}

/// Updates `status.adopted`. Must run before the objects of the target revision are added to
/// `status.objects`.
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

/// Replaces the deletions of the `removed` objects that must stay. `workloads` belong to the target
/// revision. Returns why an object can be neither deleted nor orphaned yet.
pub(super) fn replace_deletions(
    view: &View,
    workloads: &[Workload],
    removed: &mut [(ObjectId, Option<PlannedWrite>)],
    status: &mut AppStatus,
    plan: &mut Plan,
) -> Option<String> {
    if removed.is_empty() {
        return None;
    }

    let owners = claim_owners(view, plan);
    let takeovers = writers::takeovers(view, workloads, &status.jobs);
    let mut orphans = BTreeMap::new();
    let mut obstacle = None;
    for (id, write) in removed.iter_mut() {
        let Live::Found(meta) = view.live(id) else {
            continue;
        };
        let owns_claim = meta
            .uid
            .as_ref()
            .is_some_and(|uid| owners.uids.contains(uid));

        // An orphaned workload would keep writing the files that another workload takes over.
        if takeovers.iter().any(|takeover| takeover.from == *id) {
            if owns_claim {
                *write = None;
                obstacle = Some(format!(
                    "{id} must stop, but is not deleted, because it owns a claim"
                ));
            }
        } else if let Some(problem) = &owners.read_problem
            && may_own_other_kinds(id)
        {
            *write = None;
            obstacle = Some(format!(
                "{id} is not deleted yet, because it may own a claim: {problem}"
            ));
            plan.requeue_at(add_seconds(view.now, RETRY_SECONDS));
        } else if owns_claim {
            orphans.insert(id.clone(), "it owns a claim".to_owned());
        } else if status.adopted.contains(id) {
            orphans.insert(id.clone(), "it existed before the release".to_owned());
        }
    }

    // An orphan leaves last, because nothing says afterwards why its companions must stay.
    let companions = companions(view, status, removed, &orphans);
    for (id, write) in removed {
        if orphans.contains_key(&*id) && !companions.is_empty() {
            *write = None;
        } else if let Some(reason) = orphans.get(&*id).or(companions.get(&*id))
            && let Live::Found(meta) = view.live(id)
        {
            let remark = format!("{id} is kept as it is, outside of the App, because {reason}");
            history::add_remark(status, &remark);
            *write = orphan(view, id, &meta, remark);
        }
    }
    obstacle
}

/// Returns `false` for the kinds that own at most pods, ReplicaSets, ControllerRevisions and Jobs.
fn may_own_other_kinds(id: &ObjectId) -> bool {
    let owns_only_pods = id.has_pods() && id.workload_kind() != Some(WorkloadKind::StatefulSet);
    !owns_only_pods && route_name(&id.kind, &id.name).is_none()
}

/// Returns the `removed` objects that the `orphans` may need, each with the reason.
fn companions(
    view: &View,
    status: &AppStatus,
    removed: &[(ObjectId, Option<PlannedWrite>)],
    orphans: &BTreeMap<ObjectId, String>,
) -> BTreeMap<ObjectId, String> {
    let mut companions = BTreeMap::new();
    if orphans.is_empty() {
        return companions;
    }

    let entries = history::last_entries(view.cache, view.app, status);
    // Error ignored: an orphan whose entry is unknown keeps everything.
    let objects = AppObjects::parse_entries(&entries).unwrap_or_default();
    let selects = |id: &ObjectId, owner: &PodOwner| {
        let mut services = objects.services().iter();
        id.is_a::<Service>()
            && services.any(|service| service.name() == id.name && owner.is_selected_by(service))
    };
    let may_need = |orphan: &ObjectId, id: &ObjectId| {
        let owners = objects.pod_owners();
        if let Some(owner) = owners.iter().find(|owner| owner.id == *orphan) {
            return owner.inputs().contains(id) || selects(id, owner);
        }
        let runs_nothing =
            is_companion_kind(orphan) || route_name(&orphan.kind, &orphan.name).is_some();
        !runs_nothing && !owners.iter().any(|owner| selects(id, owner))
    };

    for (id, _) in removed {
        // A Secret without a digest is no entry, but has the data of an expired revision.
        let is_entry = !view.applied_digest(id).is_empty();
        if is_entry
            && is_companion_kind(id)
            && !orphans.contains_key(id)
            && let Some(orphan) = orphans.keys().find(|orphan| may_need(orphan, id))
        {
            companions.insert(id.clone(), format!("{orphan} may need it"));
        }
    }
    companions
}

fn is_companion_kind(id: &ObjectId) -> bool {
    id.is_a::<ConfigMap>()
        || id.is_a::<Secret>()
        || id.is_a::<Service>()
        || id.is_a::<ServiceAccount>()
}

/// Returns the owners of claims in a rollback. Adds the live reads that it needs to the plan.
fn claim_owners(view: &View, plan: &mut Plan) -> ClaimOwners {
    let mut found = ClaimOwners::default();
    if !view.is_rollback {
        return found;
    }

    let claims = view
        .cache
        .in_namespace::<PersistentVolumeClaim>(view.app.namespace());
    let mut owners: Vec<&OwnerReference> = claims
        .flat_map(|claim| lasting_owners(&claim.metadata))
        .collect();
    for _ in 0..MAX_INTERMEDIATE_OWNERS {
        owners.retain(|owner| found.uids.insert(owner.uid.clone()));
        owners = read_owners(view, &owners, &mut found.read_problem, plan);
    }

    found
        .uids
        .extend(owners.into_iter().map(|owner| owner.uid.clone()));
    found
}

/// Returns the owners of these objects. Sets `problem` if a live read is pending or has failed.
fn read_owners<'a>(
    view: &View<'a>,
    objects: &[&OwnerReference],
    problem: &mut Option<String>,
    plan: &mut Plan,
) -> Vec<&'a OwnerReference> {
    let mut owners = Vec::new();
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
            Some(LiveReadResult::Failed(error)) => {
                *problem = Some(format!("cannot read {id}: {error}"))
            }
            Some(_) => *problem = Some(format!("cannot read {id}")),
            None => {
                plan.live_reads.push(read);
                *problem = Some(format!("{id} has not been read yet"));
            }
        }
    }
    owners
}

/// Returns the owners of an object, except pods: the claim of an ephemeral volume is meant to end
/// with its pod.
fn lasting_owners(object: &ObjectMeta) -> impl Iterator<Item = &OwnerReference> {
    object
        .owner_references
        .iter()
        .flatten()
        .filter(|owner| !(owner.api_version == "v1" && owner.kind == Pod::KIND))
}

/// Returns the patch that removes the App's marks from an object. `remark` is the message of its
/// event.
fn orphan(view: &View, id: &ObjectId, object: &ObjectMeta, remark: String) -> Option<PlannedWrite> {
    let owners: Vec<_> = object
        .owner_references
        .iter()
        .flatten()
        .filter(|owner| !is_app(owner))
        .collect();
    let metadata = json!({
        "ownerReferences": owners,
        "labels": {APP_LABEL: null},
        "annotations": {APPLIED_DIGEST: null},
    });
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
