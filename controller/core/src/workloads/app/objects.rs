//! Applies and prunes the objects of an App, except its Jobs.

use std::cell::LazyCell;
use std::collections::BTreeSet;

use api_typed::app::{
    self, APP_LABEL, APPLIED_DIGEST, App, AppSpec, AppStatus, CONTROLLER, DATA_FROM, ObjectId,
    RemovedObject, WorkloadKind,
};
use api_typed::object::{Object as _, TypedObject, controller_reference};
use k8s_openapi::Resource as _;
use k8s_openapi::api::apps::v1::{DaemonSet, Deployment, StatefulSet};
use k8s_openapi::api::core::v1::{Secret, Service};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use serde_json::{Value, json};

use super::history;
use super::live::{self, Live};
use super::view::{Stage, View};
use crate::framework::cache::Key;
use crate::framework::merge_patch::to_json;
use crate::framework::plan::{LiveRead, LiveReadResult, Plan, PlannedWrite};
use crate::framework::time::add_seconds;
use crate::framework::write::{ApiWrite, ObjectRef, PatchType, Precondition, Propagation};

/// Seconds after which an object that cannot be read or written yet is looked at again.
pub(super) const RETRY_SECONDS: i64 = 2;
/// Length of `status.pruned` from which it is cleared at the next revision.
const MAX_PRUNED: usize = 1000;

/// Reason why an object cannot be written now.
#[derive(Debug, thiserror::Error)]
pub(super) enum ApplyError {
    #[error("cannot read {0}: {1}")]
    Unreadable(ObjectId, String),
    #[error("{0} has not been read yet")]
    NotRead(ObjectId),
    #[error("{0} has no namespaced kind {1}")]
    UnknownKind(String, String),
    #[error("{0} is being deleted")]
    Terminating(ObjectId),
    #[error("{0} belongs to {1}; rename or delete it")]
    Foreign(ObjectId, String),
    #[error("{0} does not exist")]
    Missing(ObjectId),
    #[error("{0} does not exist; deploy again to create it")]
    MissingSecret(ObjectId),
    #[error("{0} must be in spec.secrets, be immutable, and have the label {APP_LABEL}")]
    UnlistedSecret(ObjectId),
}

/// Returns the objects whose state a reconcile needs.
pub(super) fn relevant(spec: &AppSpec, status: &AppStatus) -> BTreeSet<ObjectId> {
    listed(spec)
        .chain(status.objects.iter().chain(&status.pruned).cloned())
        .collect()
}

/// Returns the objects and Secrets of a revision, except Jobs.
fn listed(spec: &AppSpec) -> impl Iterator<Item = ObjectId> {
    let entries = spec
        .objects
        .iter()
        .map(ObjectId::of)
        .filter(|id| !id.is_job());
    entries.chain(spec.secrets.iter().map(|name| secret_id(name)))
}

fn secret_id(name: &str) -> ObjectId {
    ObjectId::new("", "Secret", name)
}

/// Adds the objects of the target revision to `status.objects`, and moves those that are gone to
/// `status.pruned`.
pub(super) fn update_inventory(view: &View, status: &mut AppStatus) {
    let needed: BTreeSet<ObjectId> = listed(view.spec).filter(|id| !id.is_claim()).collect();
    let all: BTreeSet<&ObjectId> = needed
        .iter()
        .chain(&status.objects)
        .chain(&status.pruned)
        .collect();

    let may_exist = |id: &ObjectId| match view.live(id) {
        Live::Found(meta) => is_prunable(view.app, &meta),
        live => live != Live::Absent,
    };
    let (objects, mut pruned): (Vec<ObjectId>, Vec<ObjectId>) = all
        .into_iter()
        .cloned()
        .partition(|id| needed.contains(id) || may_exist(id));

    // A pruned object stays listed for a while: a write of it whose response was lost can still
    // arrive.
    if view
        .beginning()
        .is_some_and(|was_settled| was_settled || pruned.len() > MAX_PRUNED)
    {
        pruned.clear();
    }

    status.removed.clear();
    for id in objects.iter().filter(|id| !needed.contains(id)) {
        let digest = view.applied_digest(id);
        if !digest.is_empty() {
            status.removed.push(RemovedObject {
                id: id.clone(),
                applied_digest: digest.to_owned(),
                has_exited_pods: view.has_exited_pods(id),
            });
        }
    }

    status.objects = objects;
    status.pruned = pruned;
    update_grants(view, status, &needed);
}

/// Records the Roles and RoleBindings that exist, and remembers those that were deleted.
fn update_grants(view: &View, status: &mut AppStatus, needed: &BTreeSet<ObjectId>) {
    // Admission has checked that the author of a new revision may create what is missing. A
    // rollback has no author.
    if view.beginning().is_some() && !history::is_rolled_back(status) {
        status.grants.retain(|id| !needed.contains(id));
    }

    let exists = |id: &ObjectId| matches!(view.live(id), Live::Found(_));
    let found = needed.iter().filter(|id| id.is_grant() && exists(id));
    let mut grants: BTreeSet<ObjectId> = found.chain(&status.grants).cloned().collect();
    // What the controller is going to prune is not revoked. What was deleted before must stay so in
    // a rollback.
    grants.retain(|id| needed.contains(id) || (!exists(id) && view.stage != Stage::Settled));
    status.grants = grants.into_iter().collect();
}

/// Returns whether an entry is a Role or RoleBinding that someone has deleted.
pub(super) fn is_revoked(view: &View, status: &AppStatus, entry: &Value) -> bool {
    let id = ObjectId::of(entry);
    status.grants.contains(&id) && view.live(&id) == Live::Absent
}

/// Returns what an entry of the target revision needs. Adds the live reads that the write depends
/// on. An error says why it cannot be written now; it is looked at again after [`RETRY_SECONDS`].
pub(super) fn apply(
    view: &View,
    entry: &Value,
    plan: &mut Plan,
) -> Result<Option<PlannedWrite>, ApplyError> {
    let id = ObjectId::of(entry);
    // An empty claim must not take the place of a claim that was deleted later.
    if id.is_claim() && view.stage != Stage::Progressing {
        return Ok(None);
    }
    let live = match view.live(&id) {
        Live::Unknown(error) => return Err(ApplyError::Unreadable(id, error)),
        Live::Found(meta) if is_applied(view, &id, &meta)? => return Ok(None),
        Live::Found(meta) => Some(meta),
        Live::Absent => None,
    };

    let api_version = entry["apiVersion"].as_str().unwrap_or_default();
    let resource = view
        .cache
        .resources()
        .of_kind(api_version, &id.kind)
        .filter(|resource| resource.namespaced);
    let resource =
        resource.ok_or_else(|| ApplyError::UnknownKind(api_version.to_owned(), id.kind.clone()))?;
    let target = ObjectRef {
        resource: resource.clone(),
        key: Key::new(view.app.namespace(), id.name.as_str()),
    };

    let mut body = app::desired_object(view.app, entry, view.target);
    if let Some(source) = entry["metadata"]["annotations"][DATA_FROM].as_str()
        && id == secret_id(&id.name)
    {
        body["data"] = secret_data(view, source, plan)?;
    }

    let precondition = live
        .as_deref()
        .map(Precondition::same_version)
        .unwrap_or_default();
    if live.is_some()
        && let Some(object) = complete_object(view, &id, &target, plan)?
    {
        if id.is("", "Service") && app::is_headless(&object) != app::is_headless(&body) {
            return Ok(Some(deletion(
                view,
                &id,
                target,
                precondition,
                Propagation::Background,
            )));
        }
        app::keep_live_fields(&mut body, &object);
    }

    let kind = PatchType::ForcedApply(CONTROLLER);
    let write = ApiWrite::Patch {
        target,
        subresource: None,
        precondition,
        kind,
        body,
    };
    let write = view.reported(write.into(), "FailedApply", &format!("apply {id}"));
    let is_owned = live.is_some_and(|meta| meta.is_controlled_by(view.app.uid()));
    Ok(Some(if is_owned { write } else { view.guarded(write) }))
}

/// Returns whether an existing object needs no write. The error says why the App cannot use it.
fn is_applied(view: &View, id: &ObjectId, live: &ObjectMeta) -> Result<bool, ApplyError> {
    if live.is_terminating() {
        return Err(ApplyError::Terminating(id.clone()));
    }

    let is_other_app = |name: &str| {
        name != view.app.name()
            && view
                .cache
                .named::<App>(view.app.namespace(), name)
                .is_some()
    };
    let has_digest = view
        .digests
        .get(id)
        .is_some_and(|digest| live.annotation(APPLIED_DIGEST) == Some(digest.as_str()));
    if id.is_claim() {
        return Ok(has_digest || live.label(APP_LABEL).is_some_and(is_other_app));
    }
    match live.controller() {
        Some(owner) if owner.uid == view.app.uid() => Ok(has_digest),
        Some(owner) if !is_app(owner) || is_other_app(&owner.name) => Err(ApplyError::Foreign(
            id.clone(),
            format!("{}/{}", owner.kind, owner.name),
        )),
        _ => Ok(false),
    }
}

/// Returns whether an owner is an App.
pub(super) fn is_app(owner: &OwnerReference) -> bool {
    owner.kind == "App" && owner.api_version.starts_with("orlop.dev/")
}

/// Returns an existing object, if the write of its kind depends on more than its metadata.
fn complete_object(
    view: &View,
    id: &ObjectId,
    target: &ObjectRef,
    plan: &mut Plan,
) -> Result<Option<Value>, ApplyError> {
    if id.is_claim() || id.is("", Service::KIND) {
        return Ok(Some(read(view, id, target.clone(), plan)?.clone()));
    }
    Ok(cached_workload(view, id))
}

/// Returns a Deployment, StatefulSet or DaemonSet of the App's namespace.
pub(super) fn cached_workload(view: &View, id: &ObjectId) -> Option<Value> {
    fn cached<K: TypedObject>(view: &View, name: &str) -> Option<Value> {
        view.cache
            .named::<K>(view.app.namespace(), name)
            .map(|object| to_json(object.as_ref()))
    }
    match id.workload_kind()? {
        WorkloadKind::Deployment => cached::<Deployment>(view, &id.name),
        WorkloadKind::StatefulSet => cached::<StatefulSet>(view, &id.name),
        WorkloadKind::DaemonSet => cached::<DaemonSet>(view, &id.name),
        WorkloadKind::Job => None,
    }
}

/// Returns `false` if a workload is known to have no ready pod, of any template.
pub(super) fn may_have_ready_pod(view: &View, id: &ObjectId) -> bool {
    let has_ready_pod = |status: &Value| {
        ["readyReplicas", "numberReady"]
            .iter()
            .any(|field| status[field].as_i64() > Some(0))
    };
    cached_workload(view, id).is_none_or(|workload| has_ready_pod(&workload["status"]))
}

fn read<'a>(
    view: &View<'a>,
    id: &ObjectId,
    target: ObjectRef,
    plan: &mut Plan,
) -> Result<&'a Value, ApplyError> {
    let read = LiveRead::GetObject(target);
    match view.reads.get(&read) {
        Some(LiveReadResult::Document(object)) => Ok(object),
        Some(LiveReadResult::Failed(error)) => {
            Err(ApplyError::Unreadable(id.clone(), error.clone()))
        }
        Some(_) => Err(ApplyError::Missing(id.clone())),
        None => {
            plan.live_reads.push(read);
            Err(ApplyError::NotRead(id.clone()))
        }
    }
}

/// Returns the data of an entry of `spec.secrets`. Any other Secret could be one that the author
/// may not read.
fn secret_data(view: &View, name: &str, plan: &mut Plan) -> Result<Value, ApplyError> {
    let id = secret_id(name);
    let secret = read(
        view,
        &id,
        ObjectRef::of::<Secret>(Key::new(view.app.namespace(), name)),
        plan,
    )?;
    let is_own = view.spec.secrets.iter().any(|listed| listed == name)
        && secret["immutable"] == true
        && secret["metadata"]["labels"][APP_LABEL] == view.app.name();
    if !is_own {
        return Err(ApplyError::UnlistedSecret(id));
    }
    Ok(secret.get("data").cloned().unwrap_or_else(|| json!({})))
}

/// Returns what an entry of `spec.secrets` needs, so that it is deleted with the App.
pub(super) fn adopt_secret(view: &View, name: &str) -> Result<Option<PlannedWrite>, ApplyError> {
    let id = secret_id(name);
    let live = match view.live(&id) {
        Live::Unknown(error) => return Err(ApplyError::Unreadable(id, error)),
        Live::Found(meta) if !meta.is_terminating() => meta,
        _ => return Err(ApplyError::MissingSecret(id)),
    };

    let is_free = live
        .controller()
        .is_none_or(|owner| is_app(owner) && owner.uid != view.app.uid());
    if !is_free || live.label(APP_LABEL) != Some(view.app.name()) {
        return Ok(None);
    }

    let others = live
        .owner_references
        .iter()
        .flatten()
        .filter(|owner| !is_app(owner))
        .cloned();
    let owners: Vec<_> = others.chain([controller_reference(view.app)]).collect();
    let write = ApiWrite::Patch {
        target: ObjectRef::of::<Secret>(Key::new(view.app.namespace(), name)),
        subresource: None,
        precondition: Precondition::same_version(live.as_ref()),
        kind: PatchType::Merge,
        body: json!({"metadata": {"ownerReferences": owners}}),
    };
    Ok(Some(view.guarded(view.reported(
        write.into(),
        "FailedApply",
        &format!("adopt {id}"),
    ))))
}

/// Returns the objects that are still to be pruned, and the `replaced` objects, which exist until
/// their pods are gone. An object whose state is unknown has no deletion.
pub(super) fn removed(
    view: &View,
    status: &AppStatus,
    replaced: &BTreeSet<ObjectId>,
    plan: &mut Plan,
) -> Vec<(ObjectId, Option<PlannedWrite>)> {
    let needed: BTreeSet<ObjectId> = listed(view.spec).collect();
    let kept_secrets = history::kept_secrets(view.cache, view.app, status);
    let is_intact = LazyCell::new(|| history::is_intact(view.cache, view.app, status));

    let mut removed = Vec::new();
    for id in status
        .objects
        .iter()
        .filter(|id| !needed.contains(id) && !id.is_claim() || replaced.contains(id))
    {
        let is_secret = id.is("", "Secret");
        if is_secret && kept_secrets.contains(&id.name.as_str()) {
            continue;
        }
        match view.live(id) {
            // A Secret without a digest is one of `spec.secrets`. A revision whose content is
            // unknown may need it.
            Live::Found(meta)
                if is_secret && meta.annotation(APPLIED_DIGEST).is_none() && !*is_intact => {}
            Live::Found(meta) if is_prunable(view.app, &meta) && !meta.is_terminating() => {
                let precondition = Precondition::same_version(meta.as_ref());
                let target = live::reference(view.cache, view.app, id);
                let propagation = if replaced.contains(id) {
                    Propagation::Foreground
                } else {
                    Propagation::Background
                };
                let write =
                    target.map(|target| deletion(view, id, target, precondition, propagation));
                removed.push((id.clone(), write));
            }
            Live::Unknown(_) => {
                plan.requeue_at(add_seconds(view.now, RETRY_SECONDS));
                removed.push((id.clone(), None));
            }
            Live::Found(_) | Live::Absent => {}
        }
    }
    removed
}

/// Returns whether an object belongs to the App. After a restore, objects have no owner for a
/// while.
pub(super) fn is_prunable(app: &App, object: &ObjectMeta) -> bool {
    object
        .controller()
        .map_or(object.label(APP_LABEL) == Some(app.name()), |owner| {
            owner.uid == app.uid()
        })
}

/// Returns the deletion of an object of the App.
pub(super) fn deletion(
    view: &View,
    id: &ObjectId,
    target: ObjectRef,
    precondition: Precondition,
    propagation: Propagation,
) -> PlannedWrite {
    let propagation = Some(propagation);
    let write = ApiWrite::Delete {
        target,
        precondition,
        grace_period_seconds: None,
        propagation,
    };
    view.reported(write.into(), "FailedDelete", &format!("delete {id}"))
        .ignore_missing_or_existing()
}
