//! Runs each Job of an App once for each change of its template, and again when what it works on is new.
//!
//! `status.jobs` has the name of a run before its Job is created, so a repeated create finds the Job. It keeps the
//! result, so the Job can be deleted.

use std::collections::BTreeSet;

use api_typed::app::{
    self, APPLIED_DIGEST, App, AppStatus, DEPENDS_ON, JobInputs, JobRuns, ObjectId, RunState,
    WAIT_FOR, Workload, WorkloadKind, WorkloadState, job_name,
};
use api_typed::condition::HasConditions as _;
use api_typed::object::Object as _;
use api_typed::pod::{container_statuses, is_active, is_ready, node_name, phase};
use api_typed::pod_failure;
use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::{ContainerState, Pod};
use serde_json::json;

use super::live::Live;
use super::objects::{self, cached_workload, is_prunable};
use super::readiness::Readiness;
use super::view::{Stage, View};
use crate::framework::cache::Cache;
use crate::framework::plan::{Plan, PlannedWrite, create, patch_with_uid};
use crate::framework::time::add_seconds;
use crate::framework::write::{ObjectRef, PatchType, Precondition, Propagation};
use crate::workloads::job::finished_condition;

/// Seconds after its creation in which a pod that does not run yet is expected to.
pub(super) const START_SECONDS: i64 = 60;

/// Job of a run.
enum Found<'a> {
    Own(&'a Job),
    /// Another Job has its name.
    Foreign,
    Absent,
    /// It may exist, but is not in the cache. The text says why.
    Unknown(String),
}

fn id_of(run: &JobRuns) -> ObjectId {
    ObjectId::new("batch", "Job", &job_name(&run.name, run.revision))
}

/// Returns the Jobs of unfinished runs that the cache lacks. Only the API server knows that they do not exist.
pub(super) fn uncached(cache: &Cache, app: &App, status: &AppStatus) -> Vec<ObjectId> {
    let ids = status
        .jobs
        .iter()
        .filter(|run| run.is_unfinished())
        .map(id_of);
    ids.filter(|id| cache.named::<Job>(app.namespace(), &id.name).is_none())
        .collect()
}

fn find<'a>(view: &View<'a>, run: &JobRuns) -> Found<'a> {
    let id = id_of(run);
    match (
        view.cache.named::<Job>(view.app.namespace(), &id.name),
        view.live.get(&id),
    ) {
        (Some(job), _) if !is_prunable(view.app, &job.metadata) => Found::Foreign,
        (Some(job), _) if job.annotation(APPLIED_DIGEST) != Some(run.digest.as_str()) => {
            Found::Foreign
        }
        (Some(job), _) => Found::Own(job),
        (None, Some(Live::Found(_))) => Found::Unknown(format!("waiting for the status of {id}")),
        (None, Some(Live::Unknown(error))) => Found::Unknown(format!("cannot read {id}: {error}")),
        (None, Some(Live::Absent) | None) => Found::Absent,
    }
}

/// Records the states of the runs. Forgets those that no kept revision has started, unless the target has their Job.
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
            run.is_one_shot = true;
            run.was_stopped = false;
        }
    }
    // The oldest kept revision can be one that stays only as the fallback.
    let oldest = status.revisions.last().map_or(0, |last| last.number) - app::MAX_REVISIONS as i64;
    let is_wanted = |run: &JobRuns| entry_of(view, run).is_some() || view.is_rollback;
    status
        .jobs
        .retain(|run| run.revision > oldest || is_wanted(run));
}

fn entry_of<'a>(view: &View<'a>, run: &JobRuns) -> Option<&'a serde_json::Value> {
    view.spec.entry(&ObjectId::new("batch", "Job", &run.name))
}

/// Returns the runs that have not ended, with their Jobs.
pub(super) fn unfinished<'a, 'r>(
    view: &View<'a>,
    runs: &'r [JobRuns],
) -> Vec<(&'r JobRuns, &'a Job)> {
    let own = |run| {
        if let Found::Own(job) = find(view, run) {
            Some((run, job))
        } else {
            None
        }
    };
    runs.iter()
        .filter(|run| run.is_unfinished())
        .filter_map(own)
        .collect()
}

/// Returns the Jobs of other revisions that are running and will end. Such a migration must not be stopped halfway,
/// and neither must its database, unless the revision has `stopJobs`.
pub(super) fn protected<'a>(view: &View<'a>, runs: &[JobRuns]) -> Vec<&'a Job> {
    if stops_jobs(view) {
        return Vec::new();
    }

    let is_protected = |(run, job): &(&JobRuns, &Job)| {
        let mut pods = view.cache.owned_by::<Pod>(job.uid());
        (view.is_rollback || run.revision != view.target)
            && is_migration(run, job)
            && pods.any(|pod| is_running(pod) || is_about_to_run(view, pod))
            && !has_lost_dependencies(view, job)
    };
    unfinished(view, runs)
        .into_iter()
        .filter(is_protected)
        .map(|(_, job)| job)
        .collect()
}

/// Returns whether a run has not ended, and is expected to.
fn is_migration(run: &JobRuns, job: &Job) -> bool {
    run.is_unfinished() && run.will_end(job.annotation(WAIT_FOR) != Some("started"))
}

/// Returns whether all dependencies of a Job are gone, and the target does not have them either. That happens if its
/// database is renamed before it answers. Such a Job could wait for ever.
fn has_lost_dependencies(view: &View, job: &Job) -> bool {
    let runs = view
        .app
        .status
        .iter()
        .flat_map(|status| &status.jobs)
        .map(|run| run.name.as_str());
    let mut known = runs.chain(view.spec.objects.iter().filter_map(Workload::service_of));
    let mut live = view.live.keys().filter_map(|id| cached_workload(view, id));

    dependencies(job).next().is_some()
        && dependencies(job).all(|(_, condition)| condition != "completed")
        && !known.any(|service| depends_on(job, service))
        && !live.any(|it| Workload::service_of(&it).is_some_and(|service| depends_on(job, service)))
}

/// Returns whether the user has told the revision that is being rolled out to stop running Jobs.
fn stops_jobs(view: &View) -> bool {
    view.spec.stop_jobs && matches!(view.stage, Stage::Progressing | Stage::Observing)
}

/// Returns the Job of an earlier run that `stopJobs` ends, because a workload has another template or other inputs.
fn superseded<'a>(
    view: &View<'a>,
    workload: &Workload,
    inputs: &JobInputs,
    runs: &[JobRuns],
) -> Option<&'a Job> {
    if !view.spec.stop_jobs || view.stage != Stage::Progressing || view.is_rollback {
        return None;
    }

    let (run, job) = unfinished(view, runs)
        .into_iter()
        .find(|(run, _)| run.name == workload.id.name)?;
    let is_outdated =
        view.digests.get(&workload.id) != Some(&run.digest) || run.has_new_inputs(inputs);
    (run.revision != view.target && is_migration(run, job) && is_outdated).then_some(job)
}

/// Returns the deletion of a [`superseded`] run while its successor waits. It would begin to migrate as soon as its
/// database answers.
pub(super) fn stop_superseded(
    view: &View,
    workload: &Workload,
    inputs: &JobInputs,
    runs: &[JobRuns],
) -> Option<PlannedWrite> {
    deletion(view, superseded(view, workload, inputs, runs)?)
}

/// Returns whether a container of a pod is running.
pub(super) fn is_running(pod: &Pod) -> bool {
    // Cached pods have only the states of containers that fail or have exited.
    let runs = |state: Option<&ContainerState>| state.is_none_or(|state| state.running.is_some());
    is_active(pod)
        && phase(pod) == "Running"
        && container_statuses(pod).any(|it| runs(it.state.as_ref()))
}

/// Returns whether a pod may have started without its status showing that yet.
fn is_about_to_run(view: &View, pod: &Pod) -> bool {
    let is_failing =
        container_statuses(pod).any(|it| pod_failure::of_container(pod, it, view.now).is_some());
    let is_recent = view.now < add_seconds(pod.creation_timestamp(), START_SECONDS);
    is_active(pod)
        && node_name(pod).is_some()
        && phase(pod) == "Pending"
        && is_recent
        && !is_failing
}

/// Returns the reason for which something waits for a [`protected`] Job.
pub(super) fn waiting_for(job: &Job) -> String {
    let name = job.name();
    format!(
        "waiting until Job/{name} of an earlier revision has ended; to stop it, deploy with --stop-jobs"
    )
}

/// Returns why a Job without dependencies cannot start yet: it would migrate the files of a database that is about to be
/// replaced. The successor is not awaited, because it may wait for the Job.
pub(super) fn wait_for_databases(
    view: &View,
    job: &Workload,
    all: &[Workload],
    plan: &mut Plan,
) -> Option<String> {
    if job.kind != WorkloadKind::Job
        || !job.dependencies.is_empty()
        || view.stage != Stage::Progressing
    {
        return None;
    }

    let mut has_earlier_pod = |database: &Workload| {
        let Some(labels) = database.entry["spec"]["selector"]["matchLabels"].as_object() else {
            return false;
        };
        let is_selected = |pod: &Pod| {
            labels
                .iter()
                .all(|(key, value)| pod.label(key) == value.as_str())
        };
        let has_started =
            view.is_applied(database) && Readiness::of(view, database, plan).has_started();
        let mut pods = view.cache.in_namespace::<Pod>(view.app.namespace());
        !has_started && pods.any(|pod| phase(pod) == "Running" && is_selected(pod))
    };
    let used = job.uses.iter().filter_map(|position| all.get(*position));
    let mut stopping = used.filter(|it| it.dependencies.is_empty() && app::stops_first(it.entry));
    let database = stopping.find(|it| has_earlier_pod(it))?;
    Some(format!(
        "waiting until the earlier pods of {} have stopped",
        database.service
    ))
}

/// Returns whether a Job may be connected to a workload.
pub(super) fn may_use(job: &Job, workload: &Workload) -> bool {
    workload.is_database() || depends_on(job, workload.service)
}

/// Returns whether a Job declares a dependency on a service.
pub(super) fn depends_on(job: &Job, service: &str) -> bool {
    dependencies(job).any(|(name, _)| name == service)
}

/// Returns the names and conditions of the dependencies that a Job declares.
fn dependencies(job: &Job) -> impl Iterator<Item = (&str, &str)> {
    let items = job
        .annotation(DEPENDS_ON)
        .unwrap_or_default()
        .split(',')
        .map(str::trim);
    items
        .filter(|item| !item.is_empty())
        .map(|item| item.split_once('=').unwrap_or((item, "")))
}

/// Clears the inputs of the unfinished runs that can reach a workload which now gets others, `inputs`. A Job that waits
/// for its database connects to the next one, so it is unknown what it has worked on.
pub(super) fn forget_inputs(
    view: &View,
    workload: &Workload,
    inputs: &JobInputs,
    runs: &mut [JobRuns],
) {
    let earlier = runs
        .iter_mut()
        .filter(|run| run.revision != view.target && run.is_unfinished());
    for run in earlier.filter(|run| run.has_new_inputs(inputs)) {
        let Found::Own(job) = find(view, run) else {
            continue;
        };
        let uses_all = dependencies(job).next().is_none();
        if depends_on(job, workload.service) || uses_all && workload.is_database() {
            run.inputs = Some(JobInputs::default());
        }
    }
}

/// Returns whether the next reconcile treats a Deployment as a Job, because a run of its service has just completed.
pub(super) fn has_just_become_one_shot(workload: &Workload, runs: &[JobRuns]) -> bool {
    runs.iter()
        .any(|run| run.is_one_shot && run.name == workload.id.name)
        && app::as_job(workload.entry).is_some()
}

/// Records that a Deployment has turned out to be a one-shot service. The next reconcile treats it as a Job.
pub(super) fn record_one_shot(
    view: &View,
    workload: &Workload,
    inputs: JobInputs,
    runs: &mut Vec<JobRuns>,
) {
    let Some(job) = app::as_job(workload.entry) else {
        return;
    };
    let digest = app::entry_digest(&job);

    runs.retain(|other| other.name != workload.id.name);
    runs.push(JobRuns {
        name: workload.id.name.clone(),
        revision: view.target,
        state: RunState::Completed,
        completed_digest: Some(digest.clone()),
        digest,
        inputs: Some(inputs),
        is_one_shot: true,
        was_stopped: false,
    });
}

/// Returns the name of the Job of the latest run with the template of an entry, or else of the next one.
pub(super) fn current_name(view: &View, workload: &Workload, runs: &[JobRuns]) -> String {
    let is_current = |run: &&JobRuns| {
        run.name == workload.id.name && run.digest == app::entry_digest(workload.entry)
    };
    job_name(
        &workload.id.name,
        runs.iter()
            .find(is_current)
            .map_or(view.target, |run| run.revision),
    )
}

/// Starts a run if a Job whose dependencies hold needs one. Returns its state, and what it needs.
pub(super) fn run<'a>(
    view: &View<'a>,
    workload: &Workload,
    inputs: JobInputs,
    runs: &mut Vec<JobRuns>,
    plan: &mut Plan,
) -> (Readiness<'a>, Result<Option<PlannedWrite>, String>) {
    let without_change = |state, message: &str| (Readiness::new(state, message), Ok(None));
    let digest = app::entry_digest(workload.entry);
    let may_start = view.stage == Stage::Progressing && !view.is_rollback;
    let may_go_on = superseded(view, workload, &inputs, runs).is_none();
    let mut latest = runs.iter_mut().find(|run| run.name == workload.id.name);
    // An earlier release of Orlop has recorded no inputs.
    if let Some(run) = latest.as_mut().filter(|_| view.stage == Stage::Settled) {
        run.inputs.get_or_insert_with(|| inputs.clone());
    }

    // No run has completed on inputs that are new.
    let latest = latest.cloned();
    let is_outdated =
        |run: &&JobRuns| may_start && run.revision != view.target && run.has_new_inputs(&inputs);
    let completed_digest = latest
        .as_ref()
        .filter(|run| !is_outdated(run))
        .and_then(|run| run.completed_digest.clone());
    let has_completed = completed_digest.as_ref() == Some(&digest);
    if view.is_rollback && !has_completed {
        let running = latest.filter(|run| run.digest == digest && run.state == RunState::Running);
        return (
            in_rollback(view, workload, running.as_ref(), plan),
            Ok(None),
        );
    }

    match &latest {
        Some(run) if run.digest == digest && run.is_unfinished() && may_go_on => {
            return follow(view, workload, run, plan);
        }
        Some(run)
            if run.digest == digest
                && !has_completed
                && (run.revision == view.target || !may_start) =>
        {
            return without_change(WorkloadState::Failed, &failure_message(view, run));
        }
        Some(run) if run.is_unfinished() && may_start => {
            if let Some(change) = end_earlier(view, run) {
                return (
                    Readiness::new(
                        WorkloadState::Progressing,
                        format!("stopping {}", id_of(run)),
                    ),
                    change,
                );
            }
        }
        _ => {}
    }
    if has_completed {
        return without_change(WorkloadState::Completed, "has completed");
    }
    if !may_start {
        let state = if view.stage == Stage::Stopped {
            WorkloadState::Waiting
        } else {
            WorkloadState::Completed
        };
        return without_change(state, "has not run in this revision");
    }

    let run = JobRuns {
        name: workload.id.name.clone(),
        revision: view.target,
        digest,
        state: RunState::Pending,
        completed_digest,
        inputs: Some(inputs),
        was_stopped: latest.as_ref().is_some_and(|run| {
            run.was_stopped || view.spec.stop_jobs && run.state != RunState::Completed
        }),
        is_one_shot: latest.is_some_and(|run| run.is_one_shot || run.completed_digest.is_some()),
    };
    let result = follow(view, workload, &run, plan);
    runs.retain(|other| other.name != run.name);
    runs.push(run);
    result
}

/// Returns what an unfinished run needs before the next one can start. `None` if its Job is gone.
fn end_earlier(view: &View, run: &JobRuns) -> Option<Result<Option<PlannedWrite>, String>> {
    match find(view, run) {
        Found::Own(job) if protected(view, std::slice::from_ref(run)).is_empty() => {
            Some(Ok(deletion(view, job)))
        }
        Found::Own(job) => Some(Err(waiting_for(job))),
        Found::Unknown(why) => Some(Err(why)),
        Found::Absent | Found::Foreign => None,
    }
}

/// Returns the state of a stopped Job, and the deletion of its run. The migration of another revision goes on.
pub(super) fn stop<'a>(
    view: &View<'a>,
    workload: &Workload,
    runs: &[JobRuns],
) -> (Readiness<'a>, Result<Option<PlannedWrite>, String>) {
    let digest = app::entry_digest(workload.entry);
    let running = runs.iter().find(|run| {
        run.name == workload.id.name
            && run.is_unfinished()
            && (run.digest == digest || workload.may_run_forever())
    });

    let stopping = Readiness::new(WorkloadState::Progressing, "is being stopped");
    match running.map(|run| find(view, run)) {
        Some(Found::Own(job)) => (stopping, Ok(deletion(view, job))),
        Some(Found::Unknown(why)) => (stopping, Err(why)),
        _ => (
            Readiness::new(WorkloadState::Completed, "is stopped"),
            Ok(None),
        ),
    }
}

/// Returns the state of a Job that a rollback does not start. `running` is a run with its template.
fn in_rollback<'a>(
    view: &View<'a>,
    workload: &Workload,
    running: Option<&JobRuns>,
    plan: &mut Plan,
) -> Readiness<'a> {
    if !workload.may_run_forever() {
        return Readiness::new(WorkloadState::Completed, "does not run in a rollback");
    }
    running.map(|run| follow(view, workload, run, plan).0).filter(Readiness::is_done).unwrap_or_else(|| {
        let message =
            "has no ready pod of this revision, and a rollback starts no Job; deploy a change to start it";
        Readiness { is_outdated: true, ..Readiness::new(WorkloadState::Completed, message) }
    })
}

/// Returns the state of an unfinished run, and creates its Job if that is missing.
fn follow<'a>(
    view: &View<'a>,
    workload: &Workload,
    run: &JobRuns,
    plan: &mut Plan,
) -> (Readiness<'a>, Result<Option<PlannedWrite>, String>) {
    let id = id_of(run);
    let starting = Readiness::new(WorkloadState::Progressing, "is being created");
    let job = match find(view, run) {
        Found::Own(job) => job,
        Found::Foreign => return (starting, Err(format!("another {id} exists; delete it"))),
        Found::Unknown(why) => return (starting, Err(why)),
        Found::Absent => {
            let object = app::desired_object(view.app, workload.entry, run.revision);
            let write =
                create::<Job>(Some(view.app.namespace()), object).ignore_missing_or_existing();
            let write = view.guarded(view.reported(write, "FailedCreate", &format!("create {id}")));
            return (starting, Ok(Some(write)));
        }
    };
    let pods: Vec<&Pod> = view
        .cache
        .owned_by::<Pod>(job.uid())
        .map(AsRef::as_ref)
        .collect();
    let is_ready = pods.iter().any(|pod| is_active(pod) && is_ready(pod));
    let state = if is_ready && workload.may_run_forever() {
        WorkloadState::Ready
    } else {
        WorkloadState::Progressing
    };
    let message = if is_ready {
        "is running"
    } else {
        "has no ready pod"
    }
    .to_owned();
    (
        Readiness {
            state,
            message,
            pods,
            is_outdated: false,
        }
        .with_blocker(view, plan),
        Ok(None),
    )
}

fn failure_message(view: &View, run: &JobRuns) -> String {
    let Found::Own(job) = find(view, run) else {
        return "has failed, or was deleted before its end".to_owned();
    };
    let cause =
        finished_condition(job).and_then(|it| it.message.as_deref().or(it.reason.as_deref()));
    format!(
        "has failed: {}",
        cause.unwrap_or("see the logs of its pods")
    )
}

/// Returns the writes that remove the Jobs of earlier runs, those that are `replaced`, and with `may_prune` those that
/// the target does not have. A Job gets its TTL when its result is recorded.
pub(super) fn clean_up(
    view: &View,
    status: &AppStatus,
    replaced: &BTreeSet<ObjectId>,
    may_prune: bool,
) -> Vec<PlannedWrite> {
    let protected = protected(view, &status.jobs);
    let write = |job: &Job| {
        if protected.iter().any(|other| other.uid() == job.uid()) {
            return None;
        }
        if replaced.contains(&ObjectId::new("batch", "Job", job.name())) {
            return deletion(view, job);
        }
        let Some(run) = status.jobs.iter().find(|run| id_of(run).name == job.name()) else {
            return deletion(view, job);
        };

        // No run replaces this one in an undo, or if its Job is removed.
        let digest = view.digests.get(&ObjectId::new("batch", "Job", &run.name));
        let is_unwanted = digest.is_none_or(|digest| view.is_rollback && *digest != run.digest);
        if stops_jobs(view) && is_migration(run, job) && is_unwanted {
            return deletion(view, job);
        }

        let Some(entry) = entry_of(view, run) else {
            // A rollback neither interrupts a migration nor removes its logs.
            let is_service = run.is_unfinished() && job.annotation(WAIT_FOR) == Some("started");
            return deletion(view, job).filter(|_| may_prune && (is_service || !view.is_rollback));
        };
        let ttl = entry["spec"]["ttlSecondsAfterFinished"]
            .as_i64()
            .filter(|_| !run.is_unfinished())?;
        let body = json!({"spec": {"ttlSecondsAfterFinished": ttl}});
        let has_ttl = job.spec.as_ref()?.ttl_seconds_after_finished.is_some();
        (!has_ttl).then(|| patch_with_uid::<Job>(&job.metadata, None, PatchType::Merge, body))
    };
    let jobs = view
        .cache
        .owned_by::<Job>(view.app.uid())
        .filter(|job| job.namespace() == view.app.namespace());
    jobs.filter_map(|job| write(job)).collect()
}

/// Returns the deletion of a Job, unless it has begun. It fails if the Job has a result that the cache lacks.
fn deletion(view: &View, job: &Job) -> Option<PlannedWrite> {
    let id = ObjectId::new("batch", "Job", job.name());
    let precondition = Precondition::same_version(job);
    // The Job exists until its pods have stopped, so two runs never overlap.
    let write = objects::deletion(
        view,
        &id,
        ObjectRef::to(job),
        precondition,
        Propagation::Foreground,
    );
    (!job.is_terminating()).then_some(write)
}
