//! PersistentVolumeClaims of a StatefulSet.
//!
//! The retention policy (KEP-1847) only sets the owner of a claim. The garbage collector deletes it
//! with its owner.

use api_typed::object::{Object as _, controller_reference};
use k8s_openapi::Resource as _;
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use serde_json::json;

use super::SetState;
use crate::framework::plan::{EventInfo, Plan, PlannedWrite, create, merge_patch_at_revision};
use crate::workloads::blocker::Blocker;

/// Claim of one pod.
pub(super) struct Claim<'a> {
    pub template: &'a PersistentVolumeClaim,
    pub name: String,
    stored: Option<&'a PersistentVolumeClaim>,
}

/// Returns the claims of the pod with this ordinal.
pub(super) fn for_ordinal<'a>(state: &SetState<'a>, ordinal: i64) -> Vec<Claim<'a>> {
    let mut claims = Vec::new();
    for template in state.set.spec.volume_claim_templates.iter().flatten() {
        let name = format!("{}-{}", template.name(), state.pod_name(ordinal));
        let stored = state
            .cache
            .named::<PersistentVolumeClaim>(state.set.namespace(), &name);
        claims.push(Claim {
            template,
            name,
            stored: stored.map(AsRef::as_ref),
        });
    }
    claims
}

/// When the claims of a StatefulSet are deleted. By default, they are retained.
#[derive(Default)]
struct RetentionPolicy {
    delete_with_set: bool,
    delete_on_scale_down: bool,
}

fn retention_policy(state: &SetState) -> RetentionPolicy {
    let Some(policy) = &state.set.spec.persistent_volume_claim_retention_policy else {
        return RetentionPolicy::default();
    };
    RetentionPolicy {
        delete_with_set: policy.when_deleted.as_deref() == Some("Delete"),
        delete_on_scale_down: policy.when_scaled.as_deref() == Some("Delete"),
    }
}

/// Returns why the pod of an ordinal cannot be created: a claim of its predecessor is about to be
/// deleted.
pub(super) fn blocker(state: &SetState, ordinal: i64) -> Option<Blocker> {
    let pod = state.pod_name(ordinal);
    let claim = for_ordinal(state, ordinal)
        .into_iter()
        .filter_map(|claim| claim.stored)
        .find(|claim| {
            let mut owners = claim.metadata.owner_references.iter().flatten();
            claim.is_terminating()
                || owners.any(|owner| owner.kind == Pod::KIND && owner.name == pod)
        })?;
    Some(Blocker::normal(
        "ClaimTerminating",
        format!(
            "Pod {pod} is created when its previous claim {} is deleted",
            claim.name()
        ),
    ))
}

/// Returns the writes that create the missing claims of a pod.
pub(super) fn create_missing(state: &SetState, ordinal: i64) -> Vec<PlannedWrite> {
    for_ordinal(state, ordinal)
        .into_iter()
        .filter(|claim| claim.stored.is_none())
        .map(|claim| create_claim(state, ordinal, claim))
        .collect()
}

fn create_claim(state: &SetState, ordinal: i64, claim: Claim) -> PlannedWrite {
    let set = state.set;
    let pod = format!(
        "Pod {} in StatefulSet {}",
        state.pod_name(ordinal),
        set.name()
    );
    let success = format!("Create Claim {} {pod} success", claim.name);
    let failure = format!("Create Claim {} for {pod} failed error: ", claim.name);

    let mut metadata = ObjectMeta {
        name: Some(claim.name),
        namespace: set.metadata.namespace.clone(),
        ..claim.template.metadata.clone()
    };
    metadata
        .labels
        .get_or_insert_default()
        .extend(set.spec.selector.match_labels.clone().unwrap_or_default());
    create::<PersistentVolumeClaim>(
        Some(set.namespace()),
        json!({"metadata": metadata, "spec": claim.template.spec}),
    )
    .ignore_missing_or_existing()
    .on_success(EventInfo::normal(set, "SuccessfulCreate", success))
    .on_failure(EventInfo::warning(set, "FailedCreate", failure))
}

/// Adds the writes that give the claims of all pods the owner that the retention policy requires.
pub(super) fn apply_retention_policy(state: &SetState, plan: &mut Plan) {
    let mut writes = Vec::new();
    for (ordinal, pod) in &state.pods {
        let claims = for_ordinal(state, *ordinal)
            .into_iter()
            .filter_map(|claim| claim.stored);
        writes.extend(claims.filter_map(|claim| set_owner(state, *ordinal, pod, claim, plan)));
    }
    plan.push_parallel(writes);
}

/// Returns the write that corrects the owner of a claim, or `None` if the claim is left as it is.
fn set_owner(
    state: &SetState,
    ordinal: i64,
    pod: &Pod,
    claim: &PersistentVolumeClaim,
    plan: &mut Plan,
) -> Option<PlannedWrite> {
    let set = state.set;
    let set_reference = controller_reference(set);
    let pod_reference = controller_reference(pod);
    let (managed, mut owners): (Vec<&OwnerReference>, Vec<_>) = claim
        .metadata
        .owner_references
        .iter()
        .flatten()
        .partition(|owner| {
            [&set_reference, &pod_reference].iter().any(|reference| {
                (&reference.api_version, &reference.kind, &reference.name)
                    == (&owner.api_version, &owner.kind, &owner.name)
            })
        });

    // The claim of a deleted StatefulSet or pod with the same name is left to the garbage
    // collector.
    if managed
        .iter()
        .any(|owner| owner.uid != set_reference.uid && owner.uid != pod_reference.uid)
    {
        return None;
    }

    let policy = retention_policy(state);
    let mut desired = if policy.delete_on_scale_down && !state.ordinals().contains(&ordinal) {
        Some(&pod_reference)
    } else if policy.delete_with_set {
        Some(&set_reference)
    } else {
        None
    };
    if let Some(controller) = owners.iter().find(|owner| owner.controller == Some(true))
        && desired.is_some()
    {
        desired = None;
        let message = format!(
            "The retention policy is ignored for claim {}: {} {} controls it",
            claim.name(),
            controller.kind,
            controller.name
        );
        plan.events
            .push(EventInfo::warning(set, "ConflictingController", message));
    }

    if managed == desired.as_slice() {
        return None;
    }
    owners.extend(desired);
    let failure = EventInfo::warning(
        set,
        "FailedUpdate",
        format!("Error setting the owner of claim {}: ", claim.name()),
    );
    let body = json!({"metadata": {"ownerReferences": owners}});
    let write = merge_patch_at_revision::<PersistentVolumeClaim>(&claim.metadata, None, body);
    // After a deletion with `--cascade=orphan`, a stale cache must not set the owner again: the
    // data would be lost.
    Some(write.guarded_by(set).on_failure(failure))
}
