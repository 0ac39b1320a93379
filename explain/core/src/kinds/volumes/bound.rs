//! Bound claims: a volume that is lost, full, attached elsewhere, or cannot grow.

use std::sync::Arc;

use api::quantity::{Quantity, QuantityFormat};
use api_typed::condition::HasConditions as _;
use api_typed::local_volume::node_of;
use api_typed::object::Object as _;
use api_typed::observation::VolumeUsage;
use api_typed::pod::{container_statuses, is_ready, node_name, phase};
use api_typed::size::human_size;
use api_typed::storage::{
    bound_volume_name, claim_access_modes, claim_class, claim_phase, csi_source, find_class,
    pod_claims, requested_bytes, storage_bytes, volume_access_modes,
};
use explain_types::fix::{Fix, Risk, Write};
use explain_types::{Finding, ObjectId};
use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim, Pod};
use k8s_openapi::api::storage::v1::{CSIDriver, StorageClass};
use serde_json::json;

use super::replicas::Replicated;
use super::{files, last_warning, size, users};
use crate::context::{Context, ExplainResult};

/// Percentage from which writes are likely to fail.
const FULL: u64 = 98;
/// Percentage from which a volume is worth a notice, as for the event `VolumeNearlyFull`.
pub(super) const NEARLY_FULL: u64 = 85;
/// Minimum size to which a full volume is expanded. A smaller file system needs much of its space for itself.
const MIN_EXPANDED_BYTES: i64 = 64 << 20;
pub(super) const REQUEST: &str = "spec.resources.requests.storage";

pub(super) fn explain(
    cx: &Context<'_>,
    claim: &PersistentVolumeClaim,
    name: &str,
) -> ExplainResult {
    let id = ObjectId::of(claim);
    if claim_phase(claim) == "Lost" {
        let message =
            format!("has lost its volume {name}, which was deleted or given to another claim");
        let finding = Finding::broken("Lost", id, message);
        return Ok(vec![
            finding
                .field("spec.volumeName")
                .fix(Fix::guess("restore the volume from a backup")),
        ]);
    }
    // The phase is enough for a verdict. The answer names a permission that is missing.
    let volume = cx.get::<PersistentVolume>("", name).ok().flatten();
    let missing = volume
        .as_deref()
        .and_then(|volume| files::missing(cx, claim, volume));
    if let Some(finding) = missing.or_else(|| Replicated::of(cx, claim)?.unusable(cx, claim)) {
        return Ok(vec![finding]);
    }

    let is_local = volume.as_deref().and_then(node_of).is_some();
    let mut findings: Vec<Finding> = space(cx, claim, is_local).into_iter().collect();
    if findings.is_empty()
        && let Some(error) = resize_error(claim)
    {
        let message = format!("cannot grow to {}", size(requested_bytes(claim)));
        let fix =
            Fix::guess("remove the cause that the error names; the expansion is then tried again");
        findings.push(
            Finding::notice("ResizeFailed", id, message)
                .field(REQUEST)
                .evidence(error)
                .fix(fix),
        );
    }
    Ok(findings)
}

/// Returns the finding that a volume for one node is attached to a node other than the pod's node.
pub(super) fn attached_elsewhere(
    cx: &Context<'_>,
    pod: &Pod,
    claim: &PersistentVolumeClaim,
) -> Option<Finding> {
    let node = node_name(pod)?;
    let volume = cx
        .get::<PersistentVolume>("", bound_volume_name(claim)?)
        .ok()??;
    let driver = cx.get::<CSIDriver>("", &csi_source(&volume)?.driver).ok()?;
    if driver.is_some_and(|driver| driver.spec.attach_required == Some(false))
        || volume_access_modes(&volume)
            .iter()
            .any(|mode| mode.ends_with("Many"))
    {
        return None;
    }
    let users = users(cx, claim).ok()?;
    let other = users.iter().find(|other| {
        has_run(other) && node_name(other).is_some_and(|other_node| other_node != node)
    })?;
    let id = ObjectId::of(claim);
    let other_node = node_name(other)?;
    let message = format!(
        "can be attached to one node only, and pod {} uses it on {other_node}",
        other.name()
    );
    if other.is_terminating() {
        return Some(Finding::waiting(
            "WaitsForDetach",
            id,
            message,
            cx.node_causes(other_node),
        ));
    }
    let mut finding = Finding::broken("AttachedElsewhere", id, message).field("spec.accessModes");
    let workload = cx.pod_template(pod).object;
    if workload.is::<Deployment>()
        && cx.pod_template(other).object == workload
        && pod.controller() != other.controller()
    {
        let fix = Fix::guess("stop the old pod first, with the strategy Recreate")
            .risk(Risk::RestartsPods);
        let message = "keeps the old pod, which has the volume, until the new one is available";
        let root = Finding::broken("RolloutKeepsVolume", workload, message).field("spec.strategy");
        finding = finding.because([root.fix_field(fix, json!({"type": "Recreate"}))]);
    }
    Some(finding.fix(Fix::guess(
        "run its pods on one node, or give each a claim of its own",
    )))
}

fn resize_error(claim: &PersistentVolumeClaim) -> Option<&str> {
    ["ControllerResizeError", "NodeResizeError"]
        .into_iter()
        .find_map(|kind| claim.true_condition(kind)?.message.as_deref())
}

/// Returns a pod that can write to a claim; one that is not ready, if there is one.
pub(super) fn writer(cx: &Context<'_>, claim: &PersistentVolumeClaim) -> Option<Arc<Pod>> {
    let mut writers = users(cx, claim).ok()?;
    writers.retain(|pod| node_name(pod).is_some() && !pod.is_terminating() && has_run(pod));
    let pod = writers.into_iter().min_by_key(|pod| is_ready(pod))?;

    let used = pod_claims(&pod).find(|used| used.name == claim.name())?;
    let is_read_only = used
        .volume
        .persistent_volume_claim
        .as_ref()
        .is_some_and(|source| source.read_only == Some(true));
    let is_writable = !is_read_only
        && claim_access_modes(claim)
            .iter()
            .any(|mode| mode != "ReadOnlyMany");
    is_writable.then(|| Arc::clone(&pod))
}

/// Whether a local volume cannot use its whole size, because the disk of its node is short of space.
pub(super) fn is_limited_by_disk(usage: &VolumeUsage) -> bool {
    usage.used_bytes.saturating_add(usage.available_bytes) < usage.capacity_bytes / 4 * 3
}

/// Returns the finding that a volume is full, or nearly so.
fn space(cx: &Context<'_>, claim: &PersistentVolumeClaim, is_local: bool) -> Option<Finding> {
    let writer = writer(cx, claim)?;
    let pod: &Pod = &writer;
    let used = pod_claims(pod).find(|used| used.name == claim.name())?;
    let warning = last_warning(cx, claim, "VolumeNearlyFull");
    // The number of observations is limited, so nodes are asked only if there is a sign of a problem.
    if is_ready(pod) && warning.is_none() {
        return None;
    }
    let id = ObjectId::of(claim);
    let usage = cx.usage(pod).ok().and_then(|usage| {
        usage
            .volumes
            .iter()
            .find(|volume| volume.name == used.volume.name)
    });
    let Some(usage) = usage else {
        return warning.map(|warning| {
            Finding::notice("NearlyFull", id, "was nearly full recently").evidence(warning)
        });
    };
    let usable = usage.used_bytes.saturating_add(usage.available_bytes);
    let percent = usage.used_bytes.saturating_mul(100).checked_div(usable)?;
    let free = human_size(usage.available_bytes);
    let amounts = format!(
        "{percent}% of {} is used, and {free} is free",
        human_size(usable)
    );
    // A large volume with a few percent free still has room, and a program that is ready still works.
    let is_full = percent >= FULL && (usage.available_bytes < 1 << 20 || !is_ready(pod));
    let finding = if usage.free_inodes == Some(0) {
        Finding::broken(
            "VolumeFull",
            id,
            "is full: it has no inodes left for new files",
        )
    } else if is_full {
        Finding::broken("VolumeFull", id, format!("is full: {amounts}"))
    } else if percent >= NEARLY_FULL {
        Finding::notice("NearlyFull", id, format!("is nearly full: {amounts}"))
    } else {
        return None;
    };
    Some(with_more_space(
        cx,
        finding.field(REQUEST),
        claim,
        pod,
        usage,
        is_local,
    ))
}

/// Whether a pod has had its volumes mounted, and can still write to them.
fn has_run(pod: &Pod) -> bool {
    match phase(pod) {
        "Running" => true,
        "Pending" => container_statuses(pod).any(|status| status.restart_count > 0),
        _ => false,
    }
}

pub(super) fn with_more_space(
    cx: &Context<'_>,
    mut finding: Finding,
    claim: &PersistentVolumeClaim,
    pod: &Pod,
    usage: &VolumeUsage,
    is_local: bool,
) -> Finding {
    let delete_files = Fix::guess("delete files that are not needed");
    if is_local && is_limited_by_disk(usage) {
        let node = node_name(pod).unwrap_or_default();
        let finding = finding.evidence(format!(
            "it cannot use its whole size, because the disk of {node} is short of space"
        ));
        return finding
            .fix(Fix::guess(format!("free space on the disk of {node}")))
            .fix(delete_files);
    }
    let capacity = storage_bytes(
        claim
            .status
            .as_ref()
            .and_then(|status| status.capacity.as_ref()),
    );
    if requested_bytes(claim) > capacity {
        finding = finding.evidence(format!(
            "it has not grown to the requested {} yet",
            size(requested_bytes(claim))
        ));
        finding
            .evidence
            .extend(resize_error(claim).map(str::to_owned));
        if claim.true_condition("NodeResizeError").is_some() {
            finding = finding.fix(remount(
                cx,
                Fix::guess("mount the volume again, so that it grows"),
                pod,
            ));
        }
        return finding.fix(delete_files);
    }
    let classes = cx.list::<StorageClass>("");
    let can_grow = classes.as_ref().ok().is_none_or(|classes| {
        let class = find_class(
            claim_class(claim).unwrap_or_default(),
            classes.iter().map(AsRef::as_ref),
        );
        class.is_some_and(|class| class.allow_volume_expansion == Some(true))
    });
    if !can_grow {
        return finding
            .evidence("it has no StorageClass with allowVolumeExpansion")
            .fix(delete_files);
    }
    let larger = Quantity::from_value(
        capacity.saturating_mul(2).max(MIN_EXPANDED_BYTES),
        QuantityFormat::BinarySi,
    );
    let fix = Fix::guess(format!("expand the volume to {larger}"));
    let mut fix = fix.set(ObjectId::of(claim), REQUEST, larger.to_string());
    // Not every agent may grow a mounted file system, and a pod that fails loses nothing by a restart.
    if is_local && !is_ready(pod) {
        fix = remount(cx, fix, pod);
    }
    finding.fix(fix).fix(delete_files)
}

/// Adds the writes that replace a pod in such a way that its volumes are unmounted in between.
fn remount(cx: &Context<'_>, mut fix: Fix, pod: &Pod) -> Fix {
    let template = cx.pod_template(pod);
    if template.object.kind == "StatefulSet" {
        return fix.write(Write::delete(ObjectId::of(pod)));
    }
    let Some(deployment) = cx.find::<Deployment>(&template.object) else {
        return fix;
    };
    if deployment
        .spec
        .strategy
        .as_ref()
        .and_then(|strategy| strategy.type_.as_deref())
        != Some("Recreate")
    {
        fix.summary.push_str(", with the strategy Recreate");
        fix = fix.write(Write::set(
            template.object.clone(),
            "spec.strategy",
            json!({"type": "Recreate"}),
        ));
    }
    // Unlike the present time, this value is the same when `--fix` asks again.
    let field = template.field("metadata.annotations[orlop.dev/replaced-pod]");
    fix.write(Write::set(template.object, field, pod.name()))
        .risk(Risk::RestartsPods)
}
