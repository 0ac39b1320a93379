//! Whether the pods and the update revision of a StatefulSet work.

use std::collections::BTreeSet;

use api_typed::condition::{Condition as _, HasConditions as _};
use api_typed::object::Object as _;
use api_typed::pod::{container_statuses, is_active, is_ready};
use k8s_openapi::api::apps::v1::ControllerRevision;
use k8s_openapi::api::core::v1::Pod;
use serde_json::json;

use super::{SetState, revision_of};
use crate::framework::plan::{Plan, patch_with_uid};
use crate::framework::pod::count;
use crate::framework::time::add_seconds;
use crate::framework::write::PatchType;

/// Annotation of a ControllerRevision of which a pod has been ready. Kubernetes does not have it.
const HAS_BEEN_READY: &str = "orlop.dev/has-been-ready";

/// Returns whether an outdated pod is replaced without waiting until it is ready: it is from an
/// update that was never completed, it has never been ready, or it keeps crashing. Kubernetes waits
/// for ever (kubernetes #67250).
///
/// Any other pod has worked with its revision and may recover, so the update waits for it, as in
/// Kubernetes.
pub(super) fn is_broken(state: &SetState, pod: &Pod) -> bool {
    is_failing(pod) || (!is_ready(pod) && revision_of(pod) != state.current_revision)
}

/// Returns whether a rolling update has begun from a revision that has worked to one that never
/// has. The other ordinals then keep the current revision, also when their pod crashes or is
/// deleted (kubernetes #70442).
pub(super) fn is_update_stuck(state: &SetState) -> bool {
    if !state.is_rolling()
        || !has_worked(state, state.current_revision)
        || has_worked(state, state.update_revision)
    {
        return false;
    }

    let active = || {
        state
            .pods
            .range(state.ordinals())
            .map(|(_, pod)| *pod)
            .filter(|pod| is_active(pod))
    };
    let updated = count(active().filter(|pod| revision_of(pod) == state.update_revision));
    if state.is_parallel() {
        // Parallel pods may become ready only together. If no pod is ready, all must get the
        // update.
        updated >= state.max_unavailable() && active().any(is_ready)
    } else {
        updated > 0
    }
}

/// Adds the writes that record in the current and the update revision that one of their pods is
/// ready.
pub(super) fn record_working_revisions(state: &SetState, plan: &mut Plan) {
    for name in BTreeSet::from([state.current_revision, state.update_revision]) {
        if let Some(revision) = stored_revision(state, name)
            && revision.annotation(HAS_BEEN_READY).is_none()
            && has_ready_pod(state, name)
        {
            let body = json!({"metadata": {"annotations": {HAS_BEEN_READY: "true"}}});
            let write = patch_with_uid::<ControllerRevision>(
                &revision.metadata,
                None,
                PatchType::Merge,
                body,
            );
            plan.push_finally(write.ignore_missing_or_existing());
        }
    }
}

/// Returns whether a pod of a revision has ever been ready. Such a pod may have changed the data on
/// its volumes, so it must not be replaced by a pod of an earlier revision.
fn has_worked(state: &SetState, revision: &str) -> bool {
    has_ready_pod(state, revision)
        || stored_revision(state, revision)
            .is_some_and(|revision| revision.annotation(HAS_BEEN_READY).is_some())
}

fn has_ready_pod(state: &SetState, revision: &str) -> bool {
    state
        .pods
        .values()
        .any(|pod| revision_of(pod) == revision && is_ready(pod))
}

fn stored_revision<'a>(state: &SetState<'a>, revision: &str) -> Option<&'a ControllerRevision> {
    state
        .cache
        .named::<ControllerRevision>(state.set.namespace(), revision)
        .map(AsRef::as_ref)
}

/// Returns whether a pod has never been ready, or keeps crashing.
fn is_failing(pod: &Pod) -> bool {
    let start = pod
        .status
        .as_ref()
        .and_then(|status| status.start_time.as_ref());
    let unready_since = pod
        .condition("Ready")
        .and_then(|ready| ready.transition_time());

    // The kubelet sets both times in its first status, so a later transition means that the pod was
    // ready in between. One second of difference can be due to rounding.
    let has_been_ready = match (start, unready_since) {
        (Some(start), Some(since)) => since > add_seconds(start.0, 1),
        _ => false,
    };

    let mut waiting = container_statuses(pod).filter_map(|container| {
        container
            .state
            .as_ref()?
            .waiting
            .as_ref()?
            .reason
            .as_deref()
    });
    !is_ready(pod) && (!has_been_ready || waiting.any(|reason| reason == "CrashLoopBackOff"))
}
