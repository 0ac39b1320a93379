//! How long a workload may take to start, and from when its exits are crashes.

use std::collections::BTreeMap;

use api_typed::app::{START_PERIOD, Workload, WorkloadKind, WorkloadState, stops_first};
use api_typed::awaited_ports::AWAITED_PORTS;
use api_typed::object::Object as _;
use api_typed::pod::{is_active, is_ready, phase, ready_since};
use api_typed::time::to_api_time;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;

use super::rollout::Progress;
use super::view::View;
use crate::framework::controller::ControllerState;
use crate::framework::plan::{Plan, PlannedWrite, delete};
use crate::framework::time::add_seconds;
use crate::workloads::blocker::Blocker;

/// Multiple of its usual start time after which a workload with a route has failed.
const START_FACTOR: u32 = 4;
/// Least deadline of such a workload while no pod answers its requests.
const MIN_SECONDS_WHILE_STOPPED: u32 = 15;
/// Least deadline of such a workload while its previous pods answer.
const MIN_SECONDS: u32 = 60;
/// Seconds for which a workload without a probe may still be starting, although it is ready.
const UNPROBED_SECONDS: i64 = 60;
/// Seconds after which the start of a pod is forgotten.
const KEPT_SECONDS: i64 = 3600;

/// Records since when the workloads that each one uses are ready.
pub(super) fn record(view: &View, workloads: &mut [Progress]) {
    let is_up: Vec<bool> = workloads
        .iter()
        .map(|it| it.readiness.is_done() || it.is_excused())
        .collect();
    for Progress {
        workload, status, ..
    } in workloads
    {
        let are_up = workload
            .uses
            .iter()
            .all(|position| is_up.get(*position) == Some(&true));
        let since = status
            .dependencies_ready_at
            .take()
            .unwrap_or_else(|| to_api_time(view.now));
        status.dependencies_ready_at = (are_up && !workload.uses.is_empty()).then_some(since);
    }
}

/// Times at which the pods of workloads with routes were first seen running but not ready, by uid. Cached pods lack the
/// start of their containers. A new leader counts from the start of its own term.
#[derive(Default)]
pub(super) struct Starts(ControllerState<BTreeMap<String, Timestamp>>);

impl Starts {
    /// Returns since when the containers of a pod that is starting have been running. Pulls and init containers come before.
    fn of(&self, pod: &Pod, now: Timestamp) -> Option<Timestamp> {
        let mut all = self.0.lock();
        if phase(pod) == "Running" && !is_ready(pod) && !all.contains_key(pod.uid()) {
            all.retain(|_, seen| now < add_seconds(*seen, KEPT_SECONDS));
            all.insert(pod.uid().to_owned(), now);
        }
        all.get(pod.uid()).copied()
    }
}

/// Returns the usual start time of a workload, with that of these pods if they are ready. One slow start is forgotten
/// gradually.
pub(super) fn usual_seconds(view: &View, pods: &[&Pod], earlier: Option<u32>) -> Option<u32> {
    let seconds = |pod: &&Pod| {
        let accepted = pod.status.as_ref()?.start_time.as_ref().map(|time| time.0);
        let started = view.starts.of(pod, view.now).or(accepted)?;
        // Error ignored: a start of more than a century is a step of the clock.
        u32::try_from(ready_since(pod)?.duration_since(started).as_secs().max(0)).ok()
    };
    let latest = pods.iter().filter_map(seconds).max();
    latest
        .map(|latest| latest.max(earlier.unwrap_or(0) * 3 / 4))
        .or(earlier)
}

/// Returns the time from which a workload has no excuse for exiting or not answering. `None` while one that it uses
/// is starting: programs exit until their database answers.
pub(super) fn unexcused_from(progress: &Progress, all: &[Progress]) -> Option<Timestamp> {
    let workload = progress.workload;
    if workload.uses.is_empty() {
        return Some(Timestamp::MIN);
    }

    let grace = |other: &Progress| {
        let is_started = other.is_changed() && other.status.state == WorkloadState::Ready;
        let annotations = &other.workload.entry["spec"]["template"]["metadata"]["annotations"];
        let has_probe = annotations[AWAITED_PORTS].is_string()
            || other.workload.containers().iter().any(|container| {
                container["startupProbe"].is_object() || container["readinessProbe"].is_object()
            });
        let unprobed = if has_probe { 0 } else { UNPROBED_SECONDS };
        is_started.then(|| unprobed.max(start_period(workload).unwrap_or(0)))
    };
    let seconds = workload
        .uses
        .iter()
        .filter_map(|position| grace(all.get(*position)?))
        .max();
    Some(add_seconds(
        progress.status.dependencies_ready_at.as_ref()?.0,
        seconds.unwrap_or(0),
    ))
}

fn start_period(workload: &Workload) -> Option<i64> {
    // Error ignored: another value declares no period.
    workload.entry["metadata"]["annotations"][START_PERIOD]
        .as_str()?
        .parse()
        .ok()
}

/// Returns whether the author of a workload has said how long it may take to start.
fn declares_start_time(workload: &Workload) -> bool {
    let has_delay = workload.containers().iter().any(|container| {
        let threshold = &container["startupProbe"]["failureThreshold"];
        threshold
            .as_i64()
            .is_some_and(|failures| failures < i32::MAX.into())
            || ["startupProbe", "readinessProbe"]
                .iter()
                .any(|it| container[it]["initialDelaySeconds"].as_i64() > Some(0))
    });
    has_delay
        || start_period(workload).is_some()
        || workload.entry["spec"]["progressDeadlineSeconds"].is_i64()
}

/// Returns since when a workload with a route has been starting, and the seconds that it may take. `None` if it has the
/// full deadline.
pub(super) fn short_deadline(
    view: &View,
    progress: &Progress,
    plan: &mut Plan,
) -> Option<(Timestamp, u32)> {
    let workload = progress.workload;
    if !view.spec.rollout.adaptive_deadline
        || !progress.is_changed()
        || declares_start_time(workload)
    {
        return None;
    }
    let least = if stops_first(workload.entry) {
        MIN_SECONDS_WHILE_STOPPED
    } else {
        MIN_SECONDS
    };
    let seconds = progress
        .status
        .start_seconds?
        .saturating_mul(START_FACTOR)
        .max(least);

    // A pull may take long, and so may the wait for the room of a pod that is stopping.
    let is_recreated = workload.entry["spec"]["strategy"]["type"] == "Recreate";
    let unready = progress
        .readiness
        .pods
        .iter()
        .filter(|pod| is_active(pod) && !is_ready(pod));
    let since = unready.filter_map(|pod| {
        let is_stuck = |it: &Blocker| it.reason != "PodUnschedulable" || is_recreated;
        view.starts.of(pod, view.now).or_else(|| {
            Blocker::of_pod(pod, view.now, plan)
                .filter(is_stuck)
                .map(|_| pod.creation_timestamp())
        })
    });
    Some((
        since.min()?.max(progress.status.started_at.as_ref()?.0),
        seconds,
    ))
}

/// Returns the deletions of the pods that wait for a restart because they have exited while their
/// database was starting. Their backoff can have grown to five minutes.
pub(super) fn restarts(view: &View, all: &[Progress], plan: &mut Plan) -> Vec<PlannedWrite> {
    let is_backing_off = |pod: &Pod| {
        let statuses = pod
            .status
            .iter()
            .flat_map(|status| status.container_statuses.iter().flatten());
        let mut waiting = statuses.filter_map(|status| status.state.as_ref()?.waiting.as_ref());
        waiting.any(|waiting| waiting.reason.as_deref() == Some("CrashLoopBackOff"))
    };

    let mut deletions = Vec::new();
    for progress in all
        .iter()
        .filter(|it| it.is_changed() && it.workload.kind != WorkloadKind::Job)
    {
        let Some(end) = unexcused_from(progress, all) else {
            continue;
        };
        for pod in progress
            .readiness
            .pods
            .iter()
            .filter(|pod| is_active(pod) && is_backing_off(pod))
        {
            if pod.creation_timestamp() < end && plan.is_due(end, view.now) {
                deletions.push(delete::<Pod>(&pod.metadata));
            }
        }
    }
    deletions
}

/// Returns whether the pods that [`restarts`] has replaced since `observed_from` have been observed for the whole time.
pub(super) fn are_restarts_observed(
    view: &View,
    all: &[Progress],
    observed_from: Timestamp,
    plan: &mut Plan,
) -> bool {
    let replacements = all
        .iter()
        .filter(|it| it.is_changed())
        .flat_map(|progress| {
            let end = unexcused_from(progress, all).filter(|end| *end > observed_from);
            let created = progress
                .readiness
                .pods
                .iter()
                .map(|pod| pod.creation_timestamp());
            created.filter(move |created| end.is_some_and(|end| *created >= end))
        });
    let seconds = view.spec.rollout.observation_seconds.into();
    replacements
        .max()
        .is_none_or(|created| plan.is_due(add_seconds(created, seconds), view.now))
}
