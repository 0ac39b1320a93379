//! PersistentVolumes: their phase, and the claim that keeps one from being deleted.

use api_typed::object::Object as _;
use api_typed::storage::{claim_key, reclaim_policy, volume_phase};
use explain_types::fix::Fix;
use explain_types::{Finding, ObjectId};
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};

use super::volumes::RECENT;
use crate::context::{Context, ExplainResult};
use crate::view::last_seen;

pub fn explain(cx: &Context<'_>, volume: &PersistentVolume) -> ExplainResult {
    let id = ObjectId::of(volume);
    let claim = claim_key(volume)
        .map(|key| key.to_string())
        .unwrap_or_default();
    let finding = match volume_phase(volume) {
        "Bound" if volume.is_terminating() => {
            let key = claim_key(volume)
                .map(|key| ObjectId::named::<PersistentVolumeClaim>(&key.namespace, &key.name));
            let advice = key.map(|key| {
                Fix::guess(format!(
                    "delete {}, if its data is not needed",
                    key.arguments()
                ))
            });
            let message = format!("stays Terminating while it is bound to the claim {claim}");
            Finding::broken("InUse", id, message)
                .field("spec.claimRef")
                .optional_fix(advice)
        }
        "Bound" => Finding::healthy("Bound", id, format!("is bound to the claim {claim}")),
        "Available" if claim.is_empty() => {
            Finding::healthy("Available", id, "is available for a claim")
        }
        "Available" => {
            Finding::healthy("Reserved", id, format!("is reserved for the claim {claim}"))
        }
        "Released" if reclaim_policy(volume) == "Retain" => {
            let message = format!(
                "is Released: it keeps the data of the deleted claim {claim}, and no claim can bind to it"
            );
            Finding::notice("Released", id, message)
                .field("spec.claimRef")
                .fix(Fix::guess(
                    "to use it again, remove spec.claimRef; the next claim gets its data",
                ))
        }
        "Released" => match deletion_failure(cx, volume) {
            Some(failure) => Finding::broken(
                "VolumeFailedDelete",
                id,
                "is Released, and cannot be deleted",
            )
            .evidence(failure),
            None => Finding::starting(
                "Reclaiming",
                id,
                "is Released, and waits for its provisioner to delete it",
            ),
        },
        "Failed" => Finding::broken("ReclaimFailed", id, "cannot be reclaimed")
            .field("spec.persistentVolumeReclaimPolicy")
            .with_evidence(
                volume
                    .status
                    .as_ref()
                    .and_then(|status| status.message.clone()),
            ),
        _ => Finding::starting("Pending", id, "is not available yet"),
    };
    Ok(vec![finding])
}

fn deletion_failure(cx: &Context<'_>, volume: &PersistentVolume) -> Option<String> {
    let events = cx.events(volume).ok()?;
    let last = events
        .iter()
        .rfind(|event| event.reason.as_deref() == Some("VolumeFailedDelete"))?;
    if cx.age(last_seen(last)) >= RECENT {
        return None;
    }
    last.message.clone()
}
