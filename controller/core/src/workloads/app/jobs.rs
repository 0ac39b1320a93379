//! Runs each Job of an App once for each pod template (rule 2 of docs/reference/app-rules.md).
//!
//! A *run* is one execution of an entry, as a Job whose name ends with the revision. `status.jobs`
//! records a run before its Job is created, so a repeated create finds the Job. It also keeps the
//! result, so the Job can be deleted.
//!
//! A run of another revision is *protected* while its program runs: the controller then changes
//! nothing, because a migration must not be interrupted. An unfinished run is *obsolete* if the
//! target revision has no use for it. An obsolete run is deleted unless it is protected.

use std::collections::BTreeSet;

use api_typed::app::{
    self, APPLIED_DIGEST, App, AppStatus, JobRuns, ObjectId, RunState, Workload, WorkloadState,
    is_stopped, is_worker_job, job_name,
};
use api_typed::condition::HasConditions as _;
use api_typed::object::Object as _;
use api_typed::pod::{container_statuses, is_active, is_ready, node_name, phase};
use api_typed::pod_failure;
use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::{ContainerState, Pod};
use serde_json::{Value, json};

use super::live::Live;
use super::objects::{self, is_prunable};
use super::readiness::{Need, Readiness};
use super::view::{Stage, View};
use crate::framework::cache::Cache;
use crate::framework::plan::{Plan, PlannedWrite, create, patch_with_uid};
use crate::framework::pod::count;
use crate::framework::time::add_seconds;
use crate::framework::write::{ObjectRef, PatchType, Precondition, Propagation};
use crate::workloads::job::{finished_condition, has_succeeded};

/// Seconds after its creation in which a pending pod may have started without reporting that.
pub(super) const START_SECONDS: i64 = 60;

/// Job of a run.
enum Found<'a> {
    Own(&'a Job),
    /// Another Job has the name of the run.
    Foreign,
    Absent,
    /// The Job may exist, but is not in the cache. The text says why.
    Unknown(String),
}

fn job_id(name: &str) -> ObjectId {
    ObjectId::new("batch", "Job", name)
}

fn id_of(run: &JobRuns) -> ObjectId {
    job_id(&job_name(&run.name, run.revision))
}

fn entry_of<'a>(view: &View<'a>, run: &JobRuns) -> Option<&'a Value> {
    view.spec.entry(&job_id(&run.name))
}

/// Returns whether a run has the template that its entry has in the target revision.
fn is_current(view: &View, run: &JobRuns) -> bool {
    view.digests.get(&job_id(&run.name)) == Some(&run.digest)
}

/// Returns the Jobs of unfinished runs that the cache lacks. Only the API server knows that these
/// Jobs do not exist.
pub(super) fn uncached(cache: &Cache, app: &App, status: &AppStatus) -> Vec<ObjectId> {
    let runs = status.jobs.iter().filter(|run| run.is_unfinished());
    runs.map(id_of)
        .filter(|id| cache.named::<Job>(app.namespace(), &id.name).is_none())
        .collect()
}

fn find<'a>(view: &View<'a>, run: &JobRuns) -> Found<'a> {
    let id = id_of(run);
    if let Some(job) = view.cache.named::<Job>(view.app.namespace(), &id.name) {
        let is_own = is_prunable(view.app, &job.metadata)
            && job.annotation(APPLIED_DIGEST) == Some(run.digest.as_str());
        return if is_own {
            Found::Own(job)
        } else {
            Found::Foreign
        };
    }

    match view.live.get(&id) {
        Some(Live::Found(_)) => Found::Unknown(format!("waiting for the status of {id}")),
        Some(Live::Unknown(error)) => Found::Unknown(format!("cannot read {id}: {error}")),
        Some(Live::Absent) | None => Found::Absent,
    }
}

/// Records the states of the runs. Forgets old runs whose entry the target revision lacks.
pub(super) fn record(view: &View, status: &mut AppStatus) {
    for run in status.jobs.iter_mut().filter(|run| run.is_unfinished()) {
        run.state = match find(view, run) {
            Found::Own(job) if job.true_condition("Complete").is_some() => RunState::Completed,
            Found::Own(job) if finished_condition(job).is_some() => RunState::Failed,
            Found::Own(_) => RunState::Running,
            Found::Absent | Found::Foreign if run.state == RunState::Running => RunState::Failed,
            _ => run.state,
        };
        if run.state == RunState::Completed {
            run.completed_digest = Some(run.digest.clone());
        }
    }

    // The first kept revision is no measure of age, because a fallback is kept for any time.
    let latest = status.revisions.last().map_or(0, |last| last.number);
    let oldest = latest - app::MAX_REVISIONS as i64;
    status
        .jobs
        .retain(|run| run.revision > oldest || view.is_rollback || entry_of(view, run).is_some());
}

/// Returns the runs that have not ended, with their Jobs.
pub(super) fn unfinished<'a, 'r>(
    view: &View<'a>,
    runs: &'r [JobRuns],
) -> Vec<(&'r JobRuns, &'a Job)> {
    let mut found = Vec::new();
    for run in runs.iter().filter(|run| run.is_unfinished()) {
        if let Found::Own(job) = find(view, run) {
            found.push((run, job));
        }
    }
    found
}

/// Returns the Jobs of the protected runs.
pub(super) fn protected<'a>(view: &View<'a>, runs: &[JobRuns]) -> Vec<&'a Job> {
    let mut jobs = Vec::new();
    for (run, job) in unfinished(view, runs) {
        if is_protected(view, run, job) {
            jobs.push(job);
        }
    }
    jobs
}

fn is_protected(view: &View, run: &JobRuns, job: &Job) -> bool {
    let is_of_target = run.revision == view.target && !view.is_rollback;
    let stops_jobs =
        view.spec.stop_jobs && matches!(view.stage, Stage::Progressing | Stage::Observing);
    let is_stopped_by_user = is_current(view, run) && entry_of(view, run).is_some_and(is_stopped);
    if is_of_target || stops_jobs || is_stopped_by_user || is_worker_job(job) {
        return false;
    }

    // A Job reports its success a moment after its last pod.
    let pods = || view.cache.owned_by::<Pod>(job.uid());
    let completions = job.spec.as_ref().and_then(|spec| spec.completions);
    let succeeded = pods().filter(|pod| has_succeeded(pod));
    let is_completing = count(succeeded) >= completions.unwrap_or(1);
    is_completing || pods().any(|pod| is_running(pod) || is_about_to_run(view, pod))
}

/// Returns whether a container of a pod is running.
pub(super) fn is_running(pod: &Pod) -> bool {
    // Cached pods have only the states of containers that fail or have exited.
    let runs = |state: Option<&ContainerState>| state.is_none_or(|state| state.running.is_some());
    is_active(pod)
        && phase(pod) == "Running"
        && container_statuses(pod).any(|container| runs(container.state.as_ref()))
}

/// Returns whether a pod may have started without its status showing that yet.
pub(super) fn is_about_to_run(view: &View, pod: &Pod) -> bool {
    let is_failing = container_statuses(pod)
        .any(|container| pod_failure::of_container(pod, container, view.now).is_some());
    let is_recent = view.now < add_seconds(pod.creation_timestamp(), START_SECONDS);
    is_active(pod)
        && node_name(pod).is_some()
        && phase(pod) == "Pending"
        && is_recent
        && !is_failing
}

/// Returns the message for what waits for the Job of a protected run.
pub(super) fn waiting_for(job: &Job) -> String {
    let name = job.name();
    format!(
        "waiting until Job/{name} of an earlier revision has ended; to stop it, deploy with \
         --stop-jobs"
    )
}

/// Returns the name of the Job that has the template of an entry, or will have it.
pub(super) fn current_name(view: &View, workload: &Workload, runs: &[JobRuns]) -> String {
    let revision = match latest(workload, runs) {
        Some(run) if is_current(view, run) => run.revision,
        _ => view.target,
    };
    job_name(&workload.id.name, revision)
}

fn latest<'r>(workload: &Workload, runs: &'r [JobRuns]) -> Option<&'r JobRuns> {
    runs.iter().find(|run| run.name == workload.id.name)
}

/// Returns whether the target revision has yet to start a run of an entry.
pub(super) fn is_due(view: &View, workload: &Workload, runs: &[JobRuns]) -> bool {
    let may_start = match view.stage {
        Stage::Progressing | Stage::RollingBack => !view.is_rollback || workload.may_run_forever(),
        Stage::Observing | Stage::Settled | Stage::Stopped => false,
    };
    if !may_start || is_stopped(workload.entry) {
        return false;
    }
    let Some(run) = latest(workload, runs) else {
        return true;
    };

    // Each revision has one attempt. Only a worker Job that was deleted returns in a rollback.
    let is_returning = view.is_rollback && matches!(find(view, run), Found::Absent);
    run.runs_again(workload.entry) && (run.revision != view.target || is_returning)
}

/// Returns the state of a Job whose dependencies hold, and starts a run if a run is due.
pub(super) fn run<'a>(
    view: &View<'a>,
    workload: &Workload,
    runs: &mut Vec<JobRuns>,
    plan: &mut Plan,
) -> (Readiness<'a>, Need) {
    if is_due(view, workload, runs) {
        return start(view, workload, runs, plan);
    }

    let settled = |state, message: &str| (Readiness::new(state, message), Need::Nothing);
    let latest = latest(workload, runs);
    if is_stopped(workload.entry) {
        return match latest {
            Some(run) if is_current(view, run) && may_be_running(view, run) => stopping(run),
            _ => settled(WorkloadState::Completed, "is stopped"),
        };
    }

    let digest = view.digests.get(&workload.id);
    match latest {
        Some(run) if run.completed_digest.as_ref() == digest => {
            settled(WorkloadState::Completed, "has completed")
        }
        _ if view.is_rollback && !workload.may_run_forever() => {
            settled(WorkloadState::Completed, "does not run in a rollback")
        }
        Some(run) if is_current(view, run) && run.is_unfinished() => {
            follow(view, workload, run, plan)
        }
        Some(run) if is_current(view, run) => {
            settled(WorkloadState::Failed, &failure_message(view, run))
        }
        _ if view.stage == Stage::Stopped => {
            settled(WorkloadState::Waiting, "has not run in this revision")
        }
        _ => settled(WorkloadState::Completed, "has not run in this revision"),
    }
}

/// Records a run, and creates its Job. Waits until [`clean_up`] has removed an unfinished run.
fn start<'a>(
    view: &View<'a>,
    workload: &Workload,
    runs: &mut Vec<JobRuns>,
    plan: &mut Plan,
) -> (Readiness<'a>, Need) {
    let previous = latest(workload, runs);
    if let Some(previous) = previous
        && may_be_running(view, previous)
    {
        return stopping(previous);
    }

    let run = JobRuns {
        name: workload.id.name.clone(),
        revision: view.target,
        digest: app::entry_digest(workload.entry),
        state: RunState::Pending,
        completed_digest: previous.and_then(|run| run.completed_digest.clone()),
    };
    let result = follow(view, workload, &run, plan);
    runs.retain(|other| other.name != run.name);
    runs.push(run);
    result
}

fn may_be_running(view: &View, run: &JobRuns) -> bool {
    run.is_unfinished() && matches!(find(view, run), Found::Own(_) | Found::Unknown(_))
}

fn stopping<'a>(run: &JobRuns) -> (Readiness<'a>, Need) {
    let readiness = Readiness::new(WorkloadState::Progressing, "is being stopped");
    (readiness, Need::Wait(format!("stopping {}", id_of(run))))
}

/// Returns the state of an unfinished run, and creates its Job if the Job is missing.
fn follow<'a>(
    view: &View<'a>,
    workload: &Workload,
    run: &JobRuns,
    plan: &mut Plan,
) -> (Readiness<'a>, Need) {
    let id = id_of(run);
    let starting = Readiness::new(WorkloadState::Progressing, "is being created");
    let job = match find(view, run) {
        Found::Own(job) => job,
        Found::Foreign => {
            return (
                starting,
                Need::Wait(format!("another {id} exists; delete it")),
            );
        }
        Found::Unknown(why) => return (starting, Need::Wait(why)),
        Found::Absent => {
            let object = app::desired_object(view.app, workload.entry, run.revision);
            let write =
                create::<Job>(Some(view.app.namespace()), object).ignore_missing_or_existing();
            let write = view.guarded(view.reported(write, "FailedCreate", &format!("create {id}")));
            return (starting, Need::Write(Box::new(write)));
        }
    };

    let pods = view.cache.owned_by::<Pod>(job.uid());
    let pods: Vec<&Pod> = pods.map(AsRef::as_ref).collect();
    let has_ready_pod = pods.iter().any(|pod| is_active(pod) && is_ready(pod));
    let mut readiness = if !has_ready_pod || job.is_terminating() {
        Readiness::new(WorkloadState::Progressing, "has no ready pod")
    } else if workload.may_run_forever() {
        Readiness::new(WorkloadState::Ready, "is running")
    } else {
        Readiness::new(WorkloadState::Progressing, "is running")
    };
    readiness.pods = pods;
    (readiness.with_blocker(view, plan), Need::Nothing)
}

fn failure_message(view: &View, run: &JobRuns) -> String {
    let Found::Own(job) = find(view, run) else {
        return "has failed, or was deleted before its end".to_owned();
    };
    let cause = finished_condition(job)
        .and_then(|condition| condition.message.as_deref().or(condition.reason.as_deref()));
    format!(
        "has failed: {}",
        cause.unwrap_or("see the logs of its pods")
    )
}

/// Returns the writes that remove the Jobs of earlier and obsolete runs, the `replaced` Jobs, and
/// with `may_prune` the Jobs that the target revision lacks.
pub(super) fn clean_up(
    view: &View,
    status: &AppStatus,
    replaced: &BTreeSet<ObjectId>,
    may_prune: bool,
) -> Vec<PlannedWrite> {
    let mut writes = Vec::new();
    for job in view.cache.owned_by::<Job>(view.app.uid()) {
        if job.namespace() != view.app.namespace() || job.is_terminating() {
            continue;
        }
        let id = job_id(job.name());
        let Some(run) = status.jobs.iter().find(|run| id_of(run) == id) else {
            writes.push(deletion(view, job));
            continue;
        };

        let entry = entry_of(view, run);
        if run.is_unfinished() {
            let is_obsolete = match entry {
                // No run would replace the worker Job in this stage.
                Some(_) if is_worker_job(job) && view.stage == Stage::Settled => false,
                Some(entry) if is_stopped(entry) || !is_current(view, run) => true,
                // An undo copies the template of a task that it does not change.
                Some(_) => view.is_rollback && !is_worker_job(job),
                // A worker Job serves until its successor is ready.
                None => may_prune || !is_worker_job(job),
            };
            if (is_obsolete || replaced.contains(&id)) && !is_protected(view, run, job) {
                writes.push(deletion(view, job));
            }
        } else if let Some(entry) = entry {
            writes.extend(set_ttl(job, entry));
        } else if may_prune && !view.is_rollback {
            // A rollback keeps the logs of the run that caused it.
            writes.push(deletion(view, job));
        }
    }
    writes
}

/// Returns the write that gives a finished Job the TTL of its entry. With an earlier TTL, the Job
/// could be gone before its result is recorded.
fn set_ttl(job: &Job, entry: &Value) -> Option<PlannedWrite> {
    let seconds = entry["spec"]["ttlSecondsAfterFinished"].as_i64()?;
    if job.spec.as_ref()?.ttl_seconds_after_finished.is_some() {
        return None;
    }
    let body = json!({"spec": {"ttlSecondsAfterFinished": seconds}});
    Some(patch_with_uid::<Job>(
        &job.metadata,
        None,
        PatchType::Merge,
        body,
    ))
}

/// Returns the deletion of a Job. The deletion fails if the Job has a result that the cache lacks.
fn deletion(view: &View, job: &Job) -> PlannedWrite {
    // The Job exists until its pods have stopped, so two runs never overlap.
    objects::deletion(
        view,
        &job_id(job.name()),
        ObjectRef::to(job),
        Precondition::same_version(job),
        Propagation::Foreground,
    )
}
