//! Decides what follows the failure of a revision: a rollback, or a stop.
//!
//! A *stopped* revision has the phase `Failed`, and stays the target. The controller then writes
//! no objects.

use std::collections::BTreeSet;

use api_typed::app::snapshots::DataReturn;
use api_typed::app::{
    App, AppObjects, AppStatus, KeptImage, Location, LostRevision, Phase, SpecError,
    VolumeTakenOver, WorkloadKind, WorkloadState, written_locations,
};
use api_typed::object::Object as _;
use api_typed::pod_failure::FailedPod;
use api_typed::time::to_api_time;
use jiff::Timestamp;
use k8s_openapi::api::apps::v1::ControllerRevision;

use super::history::{self, set_phase};
use super::kept;
use crate::framework::cache::Cache;
use crate::workloads::release_health::GATEWAY_ERRORS;

/// Reason of a failure: an object cannot be written.
pub(super) const APPLY_FAILED: &str = "ApplyFailed";

/// Cause of the failure of a revision, or of the rollback from a revision.
#[derive(Default)]
pub(super) struct Failure {
    pub reason: &'static str,
    pub message: String,
    /// Workload as `KIND/NAME`.
    pub workload: Option<String>,
    pub pod: Option<FailedPod>,
    /// Services that crash, have missed their deadline, or get the requests that fail.
    pub broken: Vec<String>,
}

/// Reason why a revision cannot be applied.
#[derive(Debug, thiserror::Error)]
pub(super) enum RevisionError {
    #[error(transparent)]
    Lost(#[from] LostRevision),
    #[error(transparent)]
    Invalid(#[from] SpecError),
    #[error(transparent)]
    TakenOver(#[from] VolumeTakenOver),
    #[error("the new image of {0} stays, because it may have converted its data")]
    BrokenImage(String),
}

/// Records the failure of a rollout, and begins the rollback if there can be one. The failure of a
/// rollback leaves the reason for that rollback in place.
pub(super) fn record(
    cache: &Cache,
    app: &App,
    status: &mut AppStatus,
    failure: Failure,
    now: Timestamp,
) {
    for workload in &mut status.workloads {
        if failure.workload == Some(format!("{}/{}", workload.kind, workload.name)) {
            workload.state = WorkloadState::Failed;
        }
    }

    if status.phase == Some(Phase::RollingBack) {
        set_phase(status, Phase::Failed);
    }
    if !status.phase.is_some_and(Phase::is_rolling_out) {
        return;
    }

    if let Some(last) = set_phase(status, Phase::Failed) {
        last.reason = Some(failure.reason.to_owned());
        last.message = Some(failure.message.clone());
        last.workload.clone_from(&failure.workload);
        last.pod.clone_from(&failure.pod);
        last.failed_at = Some(to_api_time(now));
    }

    if let Some(fallback) = fallback(app, status)
        && let Err(error) = begin_rollback(cache, app, status, fallback, &failure)
    {
        report(app, status, &error);
    }
}

/// Returns the number of the revision to which a failure of the target revision returns.
fn fallback(app: &App, status: &AppStatus) -> Option<i64> {
    // After `undo --with-data`, the image of the fallback may not belong to the data.
    if !app.spec.rollout.auto_rollback || DataReturn::from_app(app).is_some() {
        return None;
    }
    Some(status.fallback(status.target_revision)?.number)
}

/// Updates `status.kept` during a rollback, because a pod of the failed revision can start after
/// the failure. Returns whether the target has changed.
///
/// # Errors
/// If the target revision is unknown or unreadable.
pub(super) fn revise_rollback(
    cache: &Cache,
    app: &App,
    status: &mut AppStatus,
) -> Result<bool, RevisionError> {
    if status.kept.iter().any(KeptImage::is_whole_workload) {
        return Ok(false);
    }

    let spec = history::content(cache, app, status, status.target_revision)?;
    match status.started_images.kept_in(&AppObjects::parse(&spec)?) {
        Ok(kept) if kept == status.kept => return Ok(false),
        Ok(kept) => status.kept = kept,
        Err(takeover) => {
            if let Some(number) = set_phase(status, Phase::Failed).map(|last| last.number) {
                status.target_revision = number;
            }
            status.kept.clear();
            report(app, status, &takeover.into());
        }
    }
    Ok(true)
}

/// Adds to the failure of the last revision why there is no rollback, or why the rollback does not
/// help. If data is the obstacle, also adds the command that returns the data.
pub(super) fn report(app: &App, status: &mut AppStatus, error: &RevisionError) {
    history::add_remark(status, &error.to_string());

    let service = match error {
        RevisionError::TakenOver(takeover) => &takeover.successor,
        RevisionError::BrokenImage(service) => service,
        RevisionError::Lost(_) | RevisionError::Invalid(_) => return,
    };
    if let Some(last) = status.revisions.last_mut() {
        last.stopped_for = Some(service.clone());
    }
    let command = app.undo_with_data_command();
    history::add_remark(
        status,
        &format!("to return image and data together, run `{command}`"),
    );
}

/// Makes the `fallback` revision the target. Changes nothing if it fails.
fn begin_rollback(
    cache: &Cache,
    app: &App,
    status: &mut AppStatus,
    fallback: i64,
    failure: &Failure,
) -> Result<(), RevisionError> {
    let spec = history::content(cache, app, status, fallback)?;
    let kept = status.started_images.kept_in(&AppObjects::parse(&spec)?)?;

    // A revision that could not be applied may be unreadable, and has no broken service.
    if failure.reason != APPLY_FAILED {
        // The errors of a proxy can come from a service behind it.
        let is_only_change =
            failure.reason == GATEWAY_ERRORS && kept::returns_nothing(&app.spec, &spec, &kept);
        for owner in AppObjects::parse(&app.spec)?.pod_owners() {
            let is_broken = failure
                .broken
                .iter()
                .any(|service| service == owner.service);
            if (is_broken || is_only_change) && kept::has_new_image(status, &kept, owner) {
                return Err(RevisionError::BrokenImage(owner.service.to_owned()));
            }
        }
    }

    let used = spec.objects.iter().flat_map(written_locations).collect();
    for location in written(cache, app, status)? {
        if !location.is_among(&used) {
            let remark = format!("{location} is no longer used, and keeps what was written to it");
            history::add_remark(status, &remark);
        }
    }

    status.target_revision = fallback;
    status.kept = kept;
    set_phase(status, Phase::RollingBack);
    Ok(())
}

/// Returns what the applied workloads can write to, including workloads of superseded revisions.
fn written(
    cache: &Cache,
    app: &App,
    status: &AppStatus,
) -> Result<BTreeSet<Location>, RevisionError> {
    // Without the states of its workloads, the revision could not be applied at all.
    let mut locations = BTreeSet::new();
    if status.workloads.is_empty() {
        return Ok(locations);
    }

    let stored: Vec<ControllerRevision> = cache
        .owned_by::<ControllerRevision>(app.uid())
        .map(|stored| ControllerRevision::clone(stored))
        .collect();
    let current = App {
        status: Some(status.clone()),
        ..app.clone()
    };
    let applied = current.applied_spec(&stored)?;

    for workload in AppObjects::parse(&applied)?.workloads() {
        let is_reached = status.workloads.iter().any(|other| {
            other.service == workload.service && other.state != WorkloadState::Waiting
        });
        if is_reached || workload.kind != WorkloadKind::Job {
            locations.extend(workload.owner.locations);
        }
    }
    Ok(locations)
}
