//! Volumes of a pod: its claims, and the volumes that its node cannot mount.
//!
//! The state of a claim never depends on the explanation of a pod, so that the pods of one claim do not blame each other.

mod bound;
pub(super) mod damage;
pub(super) mod files;
pub(crate) mod replicas;
pub(super) mod shortage;
mod unbound;

use std::collections::BTreeMap;
use std::sync::Arc;

use api_typed::local_volume::node_of;
use api_typed::object::Object as _;
use api_typed::pod::{container_statuses, holds_state, is_terminal, node_name, phase};
use api_typed::size::human_size;
use api_typed::storage::{PodClaim, bound_volume_name, pod_claims};
use explain_types::fix::Fix;
use explain_types::{Finding, ObjectId, Verdict};
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::{Event, PersistentVolume, PersistentVolumeClaim, Pod, Volume};

pub(super) use self::unbound::class_problem;
use super::alternatives;
use super::scheduling::change;
use crate::context::{Context, ExplainResult};
use crate::view::{Unreadable, last_seen};

/// Age up to which a warning can describe the present. Controllers repeat theirs every 10 minutes.
pub(super) const RECENT: SignedDuration = SignedDuration::from_secs(660);
/// Time in which a controller is expected to create the claim of an ephemeral volume.
const CLAIM_CREATION: SignedDuration = SignedDuration::from_secs(30);
/// Number of failures after which a mount is not expected to succeed by itself.
const MOUNT_ATTEMPTS: i32 = 3;
/// Replaces [`MOUNT_ATTEMPTS`] for a shared volume, whose server starts after its first client.
const NFS_MOUNT_ATTEMPTS: i32 = 15;

/// Pods of a namespace, by the names of their claims.
struct Users(Result<BTreeMap<String, Vec<Arc<Pod>>>, Unreadable>);

/// Time and message of the last warning about each claim of a namespace, by UID and reason.
struct Warnings(BTreeMap<(String, String), (Timestamp, String)>);

/// Findings about a claim, which all its pods share.
struct ClaimState(Vec<Finding>);

/// Returns what is wrong with the volumes of a pod, except for those with the data of API objects; nothing if all is
/// well. The findings are causes: they are about claims, volumes, or the pod's template.
pub fn problems_of_pod(cx: &Context<'_>, pod: &Pod) -> ExplainResult {
    let mut findings = Vec::new();
    if is_terminal(pod) {
        return Ok(findings);
    }
    let is_pending = phase(pod) == "Pending";
    for used in pod_claims(pod) {
        let id = ObjectId::named::<PersistentVolumeClaim>(pod.namespace(), &used.name);
        match cx.get::<PersistentVolumeClaim>(pod.namespace(), &used.name) {
            Ok(Some(claim)) if is_pending => {
                findings.extend(
                    unusable(cx, pod, &used, &claim)
                        .map_or_else(|| state_of(cx, &claim), |finding| vec![finding]),
                );
            }
            Ok(Some(claim)) => findings.extend(state_of(cx, &claim)),
            Ok(None) => findings.push(missing(cx, pod, &used, id)),
            Err(error) if is_pending => findings.push(error.finding(id)),
            // The volume of a running pod is mounted. The answer names the missing permission.
            Err(_) => {}
        }
    }
    if findings.is_empty() && is_pending {
        findings.extend(mount_failure(cx, pod));
    }
    Ok(findings)
}

/// Returns the finding that a pod waits for a volume. After a reboot, its containers show only how they have ended.
pub(super) fn unmounted(cx: &Context<'_>, pod: &Pod) -> Option<Finding> {
    if container_statuses(pod).any(|status| {
        status
            .state
            .as_ref()
            .is_some_and(|state| state.running.is_some())
    }) {
        return None;
    }

    let mut causes: Vec<Finding> = claims_of(cx, pod)
        .iter()
        .flat_map(|claim| state_of(cx, claim))
        .collect();
    causes.retain(files::is_about_data);
    // A pending pod has other reasons to wait, which `problems_of_pod` knows.
    if causes.is_empty()
        && phase(pod) != "Pending"
        && pod
            .spec
            .iter()
            .flat_map(|spec| spec.volumes.iter().flatten())
            .any(holds_state)
    {
        causes.extend(mount_failure(cx, pod));
    }
    if causes.is_empty() {
        return None;
    }

    let message = "cannot mount its volumes";
    let finding = Finding::new(
        Verdict::of(&causes),
        "VolumesNotMounted",
        ObjectId::of(pod),
        message,
    );
    Some(finding.because(causes))
}

/// Returns the findings about the claims of a pod that are about to be full.
pub(super) fn shortages_of_pod(cx: &Context<'_>, pod: &Pod) -> Vec<Finding> {
    let claims = claims_of(cx, pod);
    claims
        .iter()
        .filter_map(|claim| shortage::of_claim(cx, claim, local_volume(cx, claim).is_some()))
        .collect()
}

/// Returns the volume of a claim, if it is one of the built-in provisioner. The answer names a permission that is missing.
pub(super) fn local_volume(
    cx: &Context<'_>,
    claim: &PersistentVolumeClaim,
) -> Option<Arc<PersistentVolume>> {
    let Ok(volume) = cx.get::<PersistentVolume>("", bound_volume_name(claim)?) else {
        return None;
    };
    volume.filter(|volume| node_of(volume).is_some())
}

/// Returns the claims of a pod that exist. The answer names a permission that is missing.
fn claims_of(cx: &Context<'_>, pod: &Pod) -> Vec<Arc<PersistentVolumeClaim>> {
    let claims = pod_claims(pod)
        .flat_map(|used| cx.get::<PersistentVolumeClaim>(pod.namespace(), &used.name));
    claims.flatten().collect()
}

/// Returns what is wrong with a claim, whichever pod uses it. A claim that only waits for the scheduler has no findings.
pub(super) fn state_of(cx: &Context<'_>, claim: &PersistentVolumeClaim) -> Vec<Finding> {
    let state = cx.cached(claim.uid(), || {
        let findings = match bound_volume_name(claim) {
            Some(volume) => bound::explain(cx, claim, volume),
            None => unbound::explain(cx, claim),
        };
        ClaimState(findings.unwrap_or_else(|error| vec![error.finding(ObjectId::of(claim))]))
    });
    state.0.clone()
}

/// Returns the pods that name a claim.
pub(super) fn users(
    cx: &Context<'_>,
    claim: &PersistentVolumeClaim,
) -> Result<Vec<Arc<Pod>>, Unreadable> {
    let index = cx.cached(claim.namespace(), || {
        Users(cx.list::<Pod>(claim.namespace()).map(|pods| {
            let mut users: BTreeMap<String, Vec<Arc<Pod>>> = BTreeMap::new();
            for pod in &pods {
                for used in pod_claims(pod) {
                    users
                        .entry(used.name.into_owned())
                        .or_default()
                        .push(Arc::clone(pod));
                }
            }
            users
        }))
    });
    let users = index.0.as_ref().map_err(Unreadable::clone)?;
    Ok(users.get(claim.name()).cloned().unwrap_or_default())
}

/// Returns the message of the last warning with this reason, if it is recent.
pub(super) fn last_warning(
    cx: &Context<'_>,
    claim: &PersistentVolumeClaim,
    reason: &str,
) -> Option<String> {
    let index = cx.cached(claim.namespace(), || {
        let mut warnings = BTreeMap::new();
        // The answer names a permission that is missing.
        let mut events = cx.list::<Event>(claim.namespace()).unwrap_or_default();
        events.retain(|event| {
            event.type_.as_deref() == Some("Warning")
                && event.involved_object.kind.as_deref() == Some("PersistentVolumeClaim")
        });
        events.sort_by_key(|event| last_seen(event));
        for event in &events {
            let key = (
                event.involved_object.uid.clone().unwrap_or_default(),
                event.reason.clone().unwrap_or_default(),
            );
            warnings.insert(
                key,
                (last_seen(event), event.message.clone().unwrap_or_default()),
            );
        }
        Warnings(warnings)
    });
    let (time, message) = index.0.get(&(claim.uid().to_owned(), reason.to_owned()))?;
    (cx.age(*time) < RECENT).then(|| message.clone())
}

/// Returns a number of bytes for a message.
pub(super) fn size(bytes: i64) -> String {
    human_size(bytes.unsigned_abs())
}

fn volume_path(pod: &Pod, volume: &Volume) -> String {
    let mut volumes = pod
        .spec
        .iter()
        .flat_map(|spec| spec.volumes.iter().flatten());
    format!(
        "spec.volumes[{}]",
        volumes
            .position(|other| other.name == volume.name)
            .unwrap_or(0)
    )
}

fn missing(cx: &Context<'_>, pod: &Pod, used: &PodClaim<'_>, id: ObjectId) -> Finding {
    if used.is_ephemeral {
        if cx.age(pod.creation_timestamp()) < CLAIM_CREATION {
            return Finding::starting("Creating", id, "is about to be created for the pod");
        }
        let events = cx.events(pod).unwrap_or_default();
        let failure = events
            .iter()
            .rev()
            .find(|event| event.reason.as_deref() == Some("FailedBinding"));
        let finding = Finding::broken(
            "NotCreated",
            id,
            "has not been created for the pod's ephemeral volume",
        );
        return finding.with_evidence(failure.and_then(|event| event.message.clone()));
    }
    let mut finding = cx.not_found(&id).with_evidence(alternatives::of(cx, &id));
    if let Some(meant) = cx.similar_name(&id) {
        let field = format!(
            "{}.persistentVolumeClaim.claimName",
            volume_path(pod, used.volume)
        );
        let summary = format!("use the claim {meant}");
        finding = finding.fix(change(
            &cx.pod_template(pod),
            &summary,
            &field,
            Some(meant.as_str().into()),
        ));
    }
    finding.fix(Fix::guess(format!(
        "create the claim {} in the namespace {}",
        id.name, id.namespace
    )))
}

/// Returns why a pod that has not started cannot have a claim that others may have.
fn unusable(
    cx: &Context<'_>,
    pod: &Pod,
    used: &PodClaim<'_>,
    claim: &PersistentVolumeClaim,
) -> Option<Finding> {
    let id = ObjectId::of(claim);
    if used.is_ephemeral && !claim.is_controlled_by(pod.uid()) {
        let message = "has the name for the pod's ephemeral volume, but another owner";
        let finding = Finding::broken("ForeignClaim", id, message);
        return Some(
            finding
                .field("metadata.ownerReferences")
                .fix(Fix::guess("rename the pod or its volume")),
        );
    }
    if claim.is_terminating() {
        let finding = Finding::broken(
            "ClaimTerminating",
            id,
            "is being deleted, so no new pod can use it",
        );
        return Some(finding.fix(Fix::guess(
            "stop the pods that still use it, then create it again",
        )));
    }
    bound::attached_elsewhere(cx, pod, claim)
}

/// Returns the error with which the node currently fails to mount a volume.
fn mount_failure(cx: &Context<'_>, pod: &Pod) -> Option<Finding> {
    // The sandbox starts while the volumes are mounted, so only the start of a container shows that they are.
    let states =
        || container_statuses(pod).flat_map(|status| status.state.iter().chain(&status.last_state));
    let is_running = states().any(|state| state.running.is_some());
    let last_start = states()
        .filter_map(|state| Some(state.terminated.as_ref()?.started_at.as_ref()?.0))
        .max();
    if is_running {
        return None;
    }
    let node = node_name(pod)?;

    let events = cx.events(pod).ok()?;
    // Any later event shows that the node got further.
    let last = events
        .iter()
        .rfind(|event| event.reason.as_deref() != Some("Scheduled"));
    let event = last.filter(|event| event.reason.as_deref() == Some("FailedMount"))?;
    if last_start.is_some_and(|start| start >= last_seen(event)) {
        return None;
    }

    let failure = event
        .message
        .as_deref()?
        .strip_prefix("MountVolume.SetUp failed for volume \"")?;
    let (name, cause) = failure.split_once("\" : ")?;
    let volume = pod
        .spec
        .as_ref()?
        .volumes
        .iter()
        .flatten()
        .find(|volume| volume.name == name)?;
    let attempts = event
        .series
        .as_ref()
        .and_then(|series| series.count)
        .or(event.count)
        .unwrap_or(1);
    let awaits_nfs_server = cause.contains("exports the volume") || cause.contains(" with NFS: ");
    if volume.config_map.is_some()
        || volume.secret.is_some()
        || volume.projected.is_some()
        || cause.starts_with("waiting until the deleted pod")
        || cause.starts_with("volume is not attached yet")
        || cause.contains("is not bound")
        || (volume.host_path.is_none() && attempts < MOUNT_ATTEMPTS)
        || (awaits_nfs_server && attempts < NFS_MOUNT_ATTEMPTS)
    {
        return None;
    }
    if let Some(used) = pod_claims(pod).find(|used| used.volume.name == name) {
        return Some(unmountable_claim(cx, pod.namespace(), &used.name, node).evidence(cause));
    }
    let template = cx.pod_template(pod);
    let field = template.field(&volume_path(pod, volume));
    let message = format!("has the volume {name}, which {node} cannot mount");
    let finding = Finding::broken("MountFailed", template.object, message)
        .field(field)
        .evidence(cause);
    let Some(host) = &volume.host_path else {
        return Some(finding);
    };
    Some(finding.advice(format!(
        "create {} on {node}, or correct the path or its type",
        host.path
    )))
}

/// Returns the finding that a node cannot mount the volume of a claim. The volume says what is mounted, not the pod.
fn unmountable_claim(cx: &Context<'_>, namespace: &str, name: &str, node: &str) -> Finding {
    // The answer names a permission that is missing.
    let claim = cx
        .get::<PersistentVolumeClaim>(namespace, name)
        .ok()
        .flatten();
    let volume = claim.and_then(|claim| {
        cx.get::<PersistentVolume>("", bound_volume_name(&claim)?)
            .ok()?
    });
    let Some(volume) = volume else {
        let id = ObjectId::named::<PersistentVolumeClaim>(namespace, name);
        return Finding::broken(
            "MountFailed",
            id,
            format!("has a volume that {node} cannot mount"),
        );
    };
    let message = format!("is the volume of the claim {name}, and {node} cannot mount it");
    let finding = Finding::broken(
        "MountFailed",
        ObjectId::of::<PersistentVolume>(&volume),
        message,
    );
    let path = volume.spec.as_ref().and_then(|spec| {
        let local = spec
            .local
            .as_ref()
            .map(|local| ("spec.local.path", &local.path));
        local.or(spec
            .host_path
            .as_ref()
            .map(|host| ("spec.hostPath.path", &host.path)))
    });
    let Some((field, path)) = path else {
        return finding;
    };
    let advice = format!(
        "create {path} on {node} or mount its disk; another path needs a new PersistentVolume"
    );
    finding.field(field).fix(Fix::guess(advice))
}

#[test]
fn fixtures() {
    crate::fixture::check(include_str!("testdata/volumes.txt"));
}
