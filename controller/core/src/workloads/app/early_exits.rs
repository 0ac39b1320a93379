//! Decides from when the exits of a workload count as crashes.
//!
//! Many programs exit until another service answers, and rely on being restarted. So an exit is
//! *early*, and no crash, while a workload that the program may need is starting. If a workload
//! declares dependencies, it may need these. Otherwise it may need any workload that the revision
//! starts. A workload without a probe is ready at once, so it counts as starting for another
//! minute.

use api_typed::app::{START_PERIOD, Workload, WorkloadKind, WorkloadState, stops_first};
use api_typed::awaited_ports::AWAITED_PORTS;
use api_typed::object::Object as _;
use api_typed::pod::{container_statuses, is_active, ready_since};
use api_typed::pod_failure;
use api_typed::time::to_api_time;
use jiff::Timestamp;
use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::Pod;

use super::jobs::is_running;
use super::rollout::Progress;
use super::view::View;
use crate::framework::plan::{Plan, PlannedWrite, delete};
use crate::framework::time::add_seconds;

/// Seconds for which a workload without a probe may still be starting, although it is ready.
const UNPROBED_SECONDS: i64 = 60;

/// Records for each workload since when its dependencies are ready.
pub(super) fn record(view: &View, workloads: &mut [Progress]) {
    let is_up: Vec<bool> = workloads
        .iter()
        .map(|progress| progress.readiness.is_done() || progress.is_excused())
        .collect();

    for progress in workloads {
        let uses = &progress.workload.uses;
        let ready_at = &mut progress.status.dependencies_ready_at;
        if !uses.is_empty()
            && uses
                .iter()
                .all(|position| is_up.get(*position) == Some(&true))
        {
            ready_at.get_or_insert_with(|| to_api_time(view.now));
        } else {
            *ready_at = None;
        }
    }
}

/// Returns the time until which the exits of a workload are early, or `None` if that is still open.
pub(super) fn end(view: &View, progress: &Progress, all: &[Progress]) -> Option<Timestamp> {
    if progress.workload.uses.is_empty() {
        return end_without_dependencies(view, progress, all);
    }

    let mut seconds = 0;
    for other in progress
        .workload
        .uses
        .iter()
        .filter_map(|position| all.get(*position))
    {
        if other.is_changed() && other.status.state == WorkloadState::Ready {
            seconds = seconds
                .max(unprobed_seconds(other.workload))
                .max(start_period(progress.workload).unwrap_or(0));
        }
    }
    let ready_at = progress.status.dependencies_ready_at.as_ref()?;
    Some(add_seconds(ready_at.0, seconds))
}

fn end_without_dependencies(
    view: &View,
    progress: &Progress,
    all: &[Progress],
) -> Option<Timestamp> {
    let position = all
        .iter()
        .position(|other| other.workload.id == progress.workload.id)?;

    let mut end = Timestamp::MIN;
    for other in all {
        let may_be_needed =
            other.workload.id != progress.workload.id && !other.workload.uses.contains(&position);
        // A program that has been running lacks only the services that the revision has stopped.
        let may_be_missed = progress.is_changed() || stops_first(other.workload.entry);
        if may_be_needed && may_be_missed {
            end = end.max(end_of_start(view, other));
        }
    }

    // Without a limit, two broken workloads could excuse each other with each new pod.
    let revision = view.app.status.as_ref()?.revisions.last()?;
    let began = revision
        .failed_at
        .as_ref()
        .or(revision.started_at.as_ref())?;
    let deadline = view.spec.rollout.progress_deadline_seconds;
    Some(end.min(add_seconds(began.0, deadline.into())))
}

/// Returns until when a workload counts as starting. That is [`Timestamp::MAX`] while it is not
/// ready, and [`Timestamp::MIN`] if the revision does not start it, or if it fails itself.
fn end_of_start(view: &View, progress: &Progress) -> Timestamp {
    let pods = &progress.readiness.pods;
    let has_failed = pods.iter().any(|pod| {
        container_statuses(pod).any(|status| {
            status.restart_count > 0 || pod_failure::of_container(pod, status, view.now).is_some()
        })
    });
    if has_failed || !progress.is_changed() {
        return Timestamp::MIN;
    }

    let end = match progress.status.state {
        WorkloadState::Waiting | WorkloadState::Failed => None,
        WorkloadState::Progressing => Some(Timestamp::MAX),
        WorkloadState::Ready => {
            let ready_at = pods.iter().filter_map(|pod| ready_since(pod)).max();
            ready_at.map(|time| add_seconds(time, unprobed_seconds(progress.workload)))
        }
        WorkloadState::Completed if progress.workload.kind == WorkloadKind::Job => {
            let job = view
                .cache
                .named::<Job>(view.app.namespace(), &progress.status.name);
            job.and_then(|job| Some(job.status.as_ref()?.completion_time.as_ref()?.0))
        }
        // The pods of a service that has exited are gone, and the time of the exit with them.
        WorkloadState::Completed => {
            let started_at = progress.status.started_at.as_ref();
            started_at.map(|time| add_seconds(time.0, UNPROBED_SECONDS))
        }
    };
    end.unwrap_or(Timestamp::MIN)
}

/// Returns whether requests may fail only because the revision has stopped a service behind the
/// routed services, and nothing shows whether that service answers again.
pub(super) fn may_lack_service(view: &View, all: &[Progress]) -> bool {
    all.iter().any(|progress| {
        progress.status.state == WorkloadState::Ready
            && !progress.workload.has_route
            && stops_first(progress.workload.entry)
            && view.now < end_of_start(view, progress)
    })
}

/// Returns the seconds for which a workload that is ready may still be starting.
fn unprobed_seconds(workload: &Workload) -> i64 {
    let has_probe = workload
        .main_containers()
        .iter()
        .any(|container| container.startup_probe.is_some() || container.readiness_probe.is_some());
    if has_probe || workload.pod_annotation(AWAITED_PORTS).is_some() {
        0
    } else {
        UNPROBED_SECONDS
    }
}

fn start_period(workload: &Workload) -> Option<i64> {
    // Error ignored: another value declares no period.
    workload.annotation(START_PERIOD)?.parse().ok()
}

/// Returns the deletions of the pods that wait for a restart after early exits. Their backoff can
/// have grown to five minutes.
pub(super) fn restarts(view: &View, all: &[Progress], plan: &mut Plan) -> Vec<PlannedWrite> {
    let mut deletions = Vec::new();
    for progress in all {
        // The deadline also applies to an unchanged workload, unless it was already unhealthy.
        let is_awaited = progress.is_changed() || !progress.status.was_unhealthy;
        if !is_awaited || progress.workload.kind == WorkloadKind::Job {
            continue;
        }

        for pod in &progress.readiness.pods {
            // Another container of the pod may be migrating its data.
            let may_migrate = !progress.workload.locations.is_empty() && is_running(pod);
            if is_active(pod)
                && !may_migrate
                && is_backing_off(pod)
                && let Some(end) = end(view, progress, all)
                && pod.creation_timestamp() < end
                && plan.is_due(end, view.now)
            {
                deletions.push(delete::<Pod>(&pod.metadata));
            }
        }
    }
    deletions
}

fn is_backing_off(pod: &Pod) -> bool {
    container_statuses(pod)
        .filter_map(|status| status.state.as_ref()?.waiting.as_ref())
        .any(|waiting| waiting.reason.as_deref() == Some("CrashLoopBackOff"))
}

/// Returns whether the pods that [`restarts`] has replaced since `observed_from` have been observed
/// for the whole time.
pub(super) fn are_restarts_observed(
    view: &View,
    all: &[Progress],
    observed_from: Timestamp,
    plan: &mut Plan,
) -> bool {
    let mut last_replacement = None;
    for progress in all {
        if progress.is_changed()
            && let Some(end) = end(view, progress, all)
            && end > observed_from
        {
            let created = progress
                .readiness
                .pods
                .iter()
                .map(|pod| pod.creation_timestamp());
            last_replacement = last_replacement.max(created.filter(|time| *time >= end).max());
        }
    }

    let seconds = view.spec.rollout.observation_seconds.into();
    last_replacement.is_none_or(|created| plan.is_due(add_seconds(created, seconds), view.now))
}
