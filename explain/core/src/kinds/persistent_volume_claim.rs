//! PersistentVolumeClaims: their own state, the pods that they wait for, and the pods that keep them from being deleted.

use api::component::storage::PVC_PROTECTION;
use api_typed::anonymous_volume::{ANONYMOUS_LABEL, ANONYMOUS_VOLUME};
use api_typed::condition::HasConditions as _;
use api_typed::local_volume::node_of;
use api_typed::object::Object as _;
use api_typed::pod::{is_terminal, node_name, phase};
use api_typed::storage::{
    blocks_deletion, bound_volume_name, pod_claims, requested_bytes, storage_bytes,
};
use explain_types::fix::{Fix, Risk, Write};
use explain_types::{Finding, ObjectId, Verdict};
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim, Pod};

use super::backups;
use super::overlay_network::add;
use super::volumes::damage::Diagnosis;
use super::volumes::replicas::{Replicated, outage};
use super::volumes::{files, local_volume, shortage, size, state_of, users};
use crate::context::{Context, ExplainResult};

/// Used space from which the claim of anonymous volumes needs a backup. An empty file system uses some too.
const MIN_DATA_BYTES: u64 = 8 << 20;

pub fn explain(cx: &Context<'_>, claim: &PersistentVolumeClaim) -> ExplainResult {
    if claim.is_terminating() {
        return in_use(cx, claim);
    }
    let findings = state_of(cx, claim);
    if !findings.is_empty() {
        return Ok(findings);
    }
    let id = ObjectId::of(claim);
    if let Some(name) = bound_volume_name(claim) {
        let volume = local_volume(cx, claim);
        let causes = volume
            .as_deref()
            .and_then(node_of)
            .map(|node| outage(cx, node))
            .unwrap_or_default();
        return Ok(vec![if causes.is_empty() {
            not_grown(claim).unwrap_or_else(|| {
                Finding::healthy("Bound", id, format!("is bound to the volume {name}"))
            })
        } else {
            Finding::broken(
                files::UNAVAILABLE,
                id,
                "has a local volume that is not available",
            )
            .because(causes)
        }]);
    }
    let users = users(cx, claim)?;
    let Some(pod) = users
        .iter()
        .find(|pod| node_name(pod).is_none() && !is_terminal(pod))
    else {
        let message = "is Pending because no pod uses it yet; it gets its volume with the first one (WaitForFirstConsumer)";
        return Ok(vec![Finding::healthy("WaitForFirstConsumer", id, message)]);
    };
    let causes = cx.causes(&ObjectId::of::<Pod>(pod));
    let message = format!("gets its volume when the pod {} is scheduled", pod.name());
    Ok(vec![Finding::waiting(
        "WaitForPodScheduled",
        id,
        message,
        causes,
    )])
}

/// Adds what endangers the data of a bound claim, although its pods work.
pub fn amend(cx: &Context<'_>, id: &ObjectId, findings: &mut Vec<Finding>) {
    if Verdict::of(findings) > Verdict::Notice {
        return;
    }
    let Some(claim) = cx.find::<PersistentVolumeClaim>(id) else {
        return;
    };
    if claim.is_terminating() || bound_volume_name(&claim).is_none() {
        return;
    }

    // Pods can go on with the present size, but the claim does not get what it requests without help.
    for finding in findings
        .iter_mut()
        .filter(|finding| finding.reason == "ResizeFailed")
    {
        finding.verdict = Verdict::Broken;
    }

    let volume = local_volume(cx, &claim);
    let mut more = Vec::from_iter(shortage::of_claim(cx, &claim, volume.is_some()));
    findings.retain(|finding| more.iter().all(|other| other.reason != finding.reason));
    more.extend(
        volume
            .as_deref()
            .and_then(|volume| files::second_file(cx, &claim, volume)),
    );
    if let Some(volume) = &volume {
        more.extend(about_copies(cx, &claim, volume));
    }
    if let Some(finding) = backups::of_claim(cx, &claim, volume.is_some())
        && has_data(cx, &claim)
    {
        more.push(finding);
    }
    add(findings, more);
}

/// Returns the findings about the replica and the kept files of a local volume.
fn about_copies(
    cx: &Context<'_>,
    claim: &PersistentVolumeClaim,
    volume: &PersistentVolume,
) -> Vec<Finding> {
    let Some(replicated) = Replicated::of(cx, claim) else {
        return Vec::from_iter(files::kept_data(cx, claim, volume));
    };

    // Damage is then the only alert, and nothing advises deleting a file that may be the good copy.
    let diagnosis = Diagnosis::new(cx, claim, &replicated);
    let mut findings = Vec::from_iter(diagnosis.problem());
    if findings.is_empty() {
        findings.extend(files::kept_data(cx, claim, volume));
        findings.extend(replicated.unprotected(cx, claim));
    }
    findings.extend(diagnosis.notices());
    findings
}

/// Returns whether a claim counts as data. Nobody has asked for the claim for an image's `VOLUME`,
/// and many stay empty.
fn has_data(cx: &Context<'_>, claim: &PersistentVolumeClaim) -> bool {
    if claim.label(ANONYMOUS_LABEL).is_none() {
        return true;
    }
    let Ok(pods) = users(cx, claim) else {
        return true;
    };

    let running = pods.iter().filter(|pod| phase(pod) == "Running");
    let mut volumes = running
        .filter_map(|pod| cx.optional_usage(pod))
        .flat_map(|usage| &usage.volumes);
    volumes.any(|volume| volume.name == ANONYMOUS_VOLUME && volume.used_bytes >= MIN_DATA_BYTES)
}

/// Returns the finding that a bound claim is smaller than its request.
fn not_grown(claim: &PersistentVolumeClaim) -> Option<Finding> {
    let capacity = storage_bytes(claim.status.as_ref()?.capacity.as_ref());
    let requested = requested_bytes(claim);
    if capacity <= 0 || requested <= capacity {
        return None;
    }
    let waits_for = if claim.true_condition("FileSystemResizePending").is_some() {
        "its file system grows when a pod has it mounted"
    } else {
        "it waits for the driver of its volume"
    };
    let message = format!(
        "has {}, and has not grown to {} yet",
        size(capacity),
        size(requested)
    );
    let finding = Finding::notice("ResizePending", ObjectId::of(claim), message);
    Some(
        finding
            .field("spec.resources.requests.storage")
            .evidence(waits_for),
    )
}

fn in_use(cx: &Context<'_>, claim: &PersistentVolumeClaim) -> ExplainResult {
    let mut pods = users(cx, claim)?;
    pods.retain(|pod| claim.has_finalizer(PVC_PROTECTION) && blocks_deletion(pod, claim));
    if pods.is_empty() {
        let message = "is being deleted, and no pod uses it";
        return Ok(vec![Finding::starting(
            "Deleting",
            ObjectId::of(claim),
            message,
        )]);
    }
    let causes: Vec<Finding> = pods.iter().map(|pod| user(cx, claim, pod)).collect();
    let message = "stays Terminating while it is in use";
    let finding = Finding::new(Verdict::of(&causes), "InUse", ObjectId::of(claim), message);
    Ok(vec![finding.field("metadata.finalizers").because(causes)])
}

/// Returns the finding about a pod that keeps a deleted claim.
fn user(cx: &Context<'_>, claim: &PersistentVolumeClaim, pod: &Pod) -> Finding {
    let id = ObjectId::of(pod);
    if pod.is_terminating() {
        let causes = cx.causes(&id);
        return Finding::waiting(
            "StopsUsingClaim",
            id,
            "uses the claim until it has stopped",
            causes,
        );
    }
    let volume = pod_claims(pod)
        .find(|used| used.name == claim.name())
        .map(|used| used.volume.name.as_str());
    let mut volumes = pod
        .spec
        .iter()
        .flat_map(|spec| spec.volumes.iter().flatten());
    let index = volumes
        .position(|other| Some(other.name.as_str()) == volume)
        .unwrap_or(0);
    let workload = cx.pod_template(pod).object;
    let mut finding = Finding::broken(
        "UsesClaim",
        id.clone(),
        format!("still uses the claim, and is {}", phase(pod)),
    )
    .field(format!("spec.volumes[{index}]"));
    if workload != id && !is_terminal(pod) {
        finding = finding.evidence(format!(
            "it belongs to {workload}, whose next pod will lack the claim"
        ));
    }
    let fix = Fix::simulated(format!(
        "delete the pod {}, which completes the deletion of the claim",
        pod.name()
    ));
    finding.fix(fix.write(Write::delete(id)).risk(Risk::DeletesData))
}
