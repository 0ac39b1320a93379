//! Writes of the pods of a StatefulSet.

use api::component::revision::CONTROLLER_REVISION_HASH;
use api_typed::object::Object as _;
use api_typed::pod::is_active;
use k8s_openapi::api::apps::v1::ControllerRevision;
use k8s_openapi::api::core::v1::{PersistentVolumeClaimVolumeSource, Pod, Volume};
use serde_json::json;

use super::{SetState, claims};
use crate::framework::plan::{
    EventInfo, InvolvedObject, PlannedWrite, create, delete, patch_with_uid,
};
use crate::framework::write::PatchType;
use crate::workloads::blocker::Blocker;
use crate::workloads::controller_revision::template_of;
use crate::workloads::replica_set::pod_from_template;

const POD_NAME_LABEL: &str = "statefulset.kubernetes.io/pod-name";
const POD_INDEX_LABEL: &str = "apps.kubernetes.io/pod-index";

/// Returns the write that creates the pod of an ordinal. The pod gets the update revision, unless
/// `use_current_revision` is true.
pub(super) fn create_pod(
    state: &SetState,
    ordinal: i64,
    use_current_revision: bool,
) -> Result<PlannedWrite, Blocker> {
    let set = state.set;
    let pod_name = state.pod_name(ordinal);
    let (revision, mut template) = if use_current_revision {
        let revision = state.current_revision;
        let stored = state
            .cache
            .named::<ControllerRevision>(set.namespace(), revision);
        let Some(template) = stored.and_then(|stored| template_of(stored)) else {
            let message = format!("ControllerRevision {revision} has no valid pod template");
            return Err(Blocker::warning("InvalidRevision", message));
        };
        (revision, template)
    } else {
        (state.update_revision, set.spec.template.clone())
    };

    // Give the pod its stable identity.
    template
        .metadata
        .get_or_insert_default()
        .labels
        .get_or_insert_default()
        .extend([
            (CONTROLLER_REVISION_HASH.into(), revision.to_owned()),
            (POD_NAME_LABEL.into(), pod_name.clone()),
            (POD_INDEX_LABEL.into(), ordinal.to_string()),
        ]);
    let spec = template.spec.get_or_insert_default();
    spec.hostname = Some(pod_name.clone());
    spec.subdomain = set
        .spec
        .service_name
        .clone()
        .filter(|service| !service.is_empty());

    // The volumes of the claims come first, and replace template volumes with the same name.
    for claim in claims::for_ordinal(state, ordinal).into_iter().rev() {
        let volumes = spec.volumes.get_or_insert_default();
        let name = claim.template.name().to_owned();
        volumes.retain(|volume| volume.name != name);
        let source = PersistentVolumeClaimVolumeSource {
            claim_name: claim.name,
            read_only: None,
        };
        volumes.insert(
            0,
            Volume {
                name,
                persistent_volume_claim: Some(source),
                ..Volume::default()
            },
        );
    }

    let action = format!("Create Pod {pod_name} in StatefulSet {}", set.name());
    Ok(create::<Pod>(
        Some(set.namespace()),
        pod_from_template(set, Some(&template), &pod_name),
    )
    .on_success(EventInfo::normal(
        set,
        "SuccessfulCreate",
        format!("{action} successful"),
    ))
    .on_failure(EventInfo::warning(
        set,
        "FailedCreate",
        format!("{action} failed error: "),
    )))
}

/// Returns the write that deletes a pod gracefully.
pub(super) fn delete_pod(state: &SetState, pod: &Pod) -> PlannedWrite {
    let subject = InvolvedObject::new(state.set);
    let action = format!("Delete Pod {} in StatefulSet {}", pod.name(), subject.name);
    delete::<Pod>(&pod.metadata)
        .on_success(EventInfo::normal(
            &subject,
            "SuccessfulDelete",
            format!("{action} successful"),
        ))
        .on_failure(EventInfo::warning(
            &subject,
            "FailedDelete",
            format!("{action} failed error: "),
        ))
}

/// Returns the write that sets the labels with a pod's identity, if they are missing.
pub(super) fn restore_labels(ordinal: i64, pod: &Pod) -> Option<PlannedWrite> {
    if !is_active(pod) || pod.label(POD_NAME_LABEL) == Some(pod.name()) {
        return None;
    }

    let labels = json!({POD_NAME_LABEL: pod.name(), POD_INDEX_LABEL: ordinal.to_string()});
    let body = json!({"metadata": {"labels": labels}});
    Some(patch_with_uid::<Pod>(
        &pod.metadata,
        None,
        PatchType::Merge,
        body,
    ))
}
