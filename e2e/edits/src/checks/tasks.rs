//! Rule 2: when a task runs, and what waits for it.

use anyhow::{Result, ensure};
use api_typed::app::Phase;
use command_plan::Action::{Create, Delete, Update};

use crate::episode::Episode;
use crate::image::Role;
use crate::programs::{Container, Moment, State};
use crate::project::{Project, Storage};
use crate::script::Action;

/// After a deployment, the task has run on the volume in use. It ran once in this very deployment if
/// the deployment changed something.
pub fn task_runs_in_each_deployment(episode: &Episode) -> Result<()> {
    let release = episode.release;
    let (Some(task), Some(database)) = (
        release.project.service(Role::Migration),
        episode.pod(Role::Database),
    ) else {
        return Ok(());
    };
    if !task.is_task() || !episode.has_succeeded() || !matches!(release.action, Action::Deploy(_)) {
        return Ok(());
    }

    let mut runs = Vec::new();
    for container in tasks(episode) {
        if let State::Migrating(_, directory) = &container.state
            && *directory == database.directory
            && container.program.image == task.image
            && container.exit_code == Some(0)
            && !container.was_interrupted
        {
            runs.push(container);
        }
    }
    ensure!(
        !runs.is_empty(),
        "the task has not run on the volume in use"
    );

    let requested = first_request(episode);
    runs.retain(|run| job_created(episode, run) > requested);
    // Starting a service that has exited changes no field, and so is no change of the project.
    let changes_something = release.plan.steps.iter().any(|step| match step.action {
        Create | Delete => step.object.kind != "Job",
        Update => !step.fields.is_empty(),
        _ => false,
    });
    ensure!(
        !runs.is_empty() || !changes_something,
        "a deployment changes something without running the task"
    );

    runs.retain(|run| !run.was_evicted && job_created(episode, run) > release.moment);
    ensure!(runs.len() <= 1, "a deployment runs the task twice");
    Ok(())
}

/// Returns when the project of the last release was asked for. A release that supersedes a release
/// of the same project only continues the rollout, although its plan lists the pending steps.
fn first_request(episode: &Episode) -> Moment {
    let mut requested = episode.release.moment;
    for number in (1..episode.revision.number).rev() {
        let Some(earlier) = episode.numbered(number) else {
            break;
        };
        if episode.phase_of(number) != Some(Phase::Superseded)
            || with_default_order(&earlier.project) != with_default_order(&episode.release.project)
            || matches!(earlier.action, Action::Undo)
        {
            break;
        }
        requested = earlier.moment;
    }
    requested
}

/// Returns a project in which each service without a volume declares `start-first`. That is the
/// default of such a service (rule 3), so declaring it changes nothing.
fn with_default_order(project: &Project) -> Project {
    let mut project = project.clone();
    for service in project.services.values_mut() {
        service.starts_first |= service.storage == Storage::None;
    }
    project
}

/// Neither an automatic rollback nor an undo begins a run.
pub fn task_does_not_run_in_rollback(episode: &Episode) -> Result<()> {
    for task in tasks(episode) {
        let created = job_created(episode, task);
        let is_undo = episode
            .numbered(created.revision)
            .is_some_and(|release| matches!(release.action, Action::Undo));
        ensure!(
            created.rollback_to.is_none() && !is_undo,
            "the task runs in a rollback"
        );
    }
    Ok(())
}

/// Only `--stop-jobs` and evictions stop a task, or the database on which it works.
pub fn running_task_is_not_stopped(episode: &Episode) -> Result<()> {
    let is_stopped_unasked = |container: &Container| {
        !container.was_evicted
            && container
                .stopped
                .is_some_and(|moment| !stops_jobs(episode, moment))
    };

    for task in tasks(episode) {
        // A task that is about to fail has no work to lose.
        if matches!(task.state, State::Exiting(_)) {
            continue;
        }
        ensure!(!is_stopped_unasked(task), "a running task is stopped");

        if let State::Migrating(pod, _) = &task.state
            && task.exit_code == Some(1)
        {
            let is_cut_off = episode
                .containers
                .iter()
                .any(|database| database.program.pod == *pod && is_stopped_unasked(database));
            ensure!(!is_cut_off, "db is stopped under a running task");
        }
    }
    Ok(())
}

/// While a task runs, a later release or a rollback changes no service, and starts no other run.
pub fn next_release_waits_for_task(episode: &Episode) -> Result<()> {
    let mut changes = episode.cluster.updates.clone();
    changes.extend(tasks(episode).map(|task| job_created(episode, task)));

    for task in tasks(episode) {
        if matches!(task.state, State::Exiting(_)) {
            continue;
        }
        let revision = job_created(episode, task).revision;
        for &change in &changes {
            let is_later = change.revision > revision || change.rollback_to.is_some();
            let is_working =
                task.runs_at(change) && task.stopped.is_none_or(|stopped| change < stopped);
            ensure!(
                !is_later || !is_working || stops_jobs(episode, change),
                "a release or rollback does not wait for a running task"
            );
        }
    }
    Ok(())
}

fn tasks<'a>(episode: &Episode<'a>) -> impl Iterator<Item = &'a Container> {
    episode
        .containers
        .iter()
        .copied()
        .filter(|container| container.program.job.is_some())
}

/// Returns when the run began to which a container belongs. A retry is no new run.
fn job_created(episode: &Episode, task: &Container) -> Moment {
    let first = tasks(episode).find(|other| other.program.job == task.program.job);
    first.unwrap_or(task).program.created
}

fn stops_jobs(episode: &Episode, moment: Moment) -> bool {
    episode
        .numbered(moment.revision)
        .is_some_and(|release| release.stops_jobs)
}
