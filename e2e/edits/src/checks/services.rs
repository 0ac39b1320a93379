//! Rules 1, 3, 5 and 6: how a service runs, is replaced, becomes ready and keeps its volumes.

use anyhow::{Result, bail, ensure};

use crate::episode::{Episode, has_settings};
use crate::image::Behavior;
use crate::programs::{Container, Directory};
use crate::project::Storage;
use crate::script::Action;

const DEADLINE_SECONDS: i64 = 300;

/// Each service has a pod, unless its program exited with 0 by itself, and may stay exited.
pub fn service_runs(episode: &Episode) -> Result<()> {
    let Some(project) = episode.running_project() else {
        return Ok(());
    };
    for (&role, service) in &project.services {
        if service.is_task() {
            continue;
        }
        let mut pods = episode.pods.iter();
        if let Some(program) = pods.find(|pod| pod.role() == role && !episode.is_declared_task(pod))
        {
            ensure!(program.job.is_none(), "{role} is taken for a task");
            continue;
        }

        let last = episode.last_container(|program| program.service == service.name());
        ensure!(last.is_some(), "{role} never started");

        // The exit of a failed release says nothing about the program that the rollback returns to.
        let exited_as_declared = episode.containers.iter().any(|container| {
            container.has_exited_by_itself() && has_settings(&container.program, project, service)
        });
        let exit = match episode.exit_of(project, service) {
            Some(exit) if exited_as_declared => exit,
            _ => bail!("{role} was stopped or failed, and does not return"),
        };
        ensure!(
            !service.always_restarts(),
            "{role} has `restart`, but stays exited"
        );

        let is_requested = episode.steps().any(|step| {
            step.action.starts(role)
                && step.moment >= episode.release.moment
                && Some(step.moment) > exit.ended
        });
        ensure!(
            !(is_requested && episode.has_succeeded()),
            "{role} stays exited after a command that starts it"
        );
    }
    Ok(())
}

/// Neither time, an eviction nor the restart of another service starts a service that has exited.
/// This is not checked while the App has failed, because its services can then be of any release.
pub fn exited_service_starts_only_on_request(episode: &Episode) -> Result<()> {
    for container in episode.started() {
        let program = &container.program;
        let role = program.role();
        let previous =
            episode.last_before(container.started, |other| other.service == program.service);
        if program.job.is_some() || !previous.is_some_and(Container::has_exited_by_itself) {
            continue;
        }

        let Some(service) = episode
            .running_project()
            .and_then(|project| project.service(role))
        else {
            continue;
        };
        let is_requested = episode
            .open_steps()
            .any(|step| step.action.starts(role) || matches!(step.action, Action::Undo));
        ensure!(
            is_requested || service.always_restarts(),
            "{role} has exited, and starts again unasked"
        );
    }
    Ok(())
}

/// Two containers have one directory only if the project asks for `start-first`.
pub fn writer_is_stopped_first(episode: &Episode) -> Result<()> {
    for container in episode.started() {
        let program = &container.program;
        let role = program.role();
        let has_other_writer = episode.containers.iter().any(|other| {
            other.runs_at(container.started) && other.program.shares_directory(program)
        });
        if !has_other_writer {
            continue;
        }

        let fallback = program
            .created
            .rollback_to
            .and_then(|number| episode.numbered(number));
        let is_wanted = episode.open_steps().chain(fallback).any(|step| {
            step.project
                .service(role)
                .is_some_and(|service| service.starts_first)
        });
        ensure!(is_wanted, "two containers of {role} have one directory");
    }
    Ok(())
}

/// A service that is stopped first has the same host name in each pod.
pub fn writer_keeps_host_name(episode: &Episode) -> Result<()> {
    for container in episode.started() {
        let program = &container.program;
        let role = program.role();
        let has_started_first = episode.records.iter().any(|step| {
            step.project
                .service(role)
                .is_some_and(|service| service.starts_first)
        });
        let previous = episode.last_before(container.started, |other| {
            other.service == program.service && other.shares_directory(program)
        });
        if let Some(previous) = previous
            && !has_started_first
        {
            ensure!(
                previous.program.host_name == program.host_name,
                "{role} gets another host name"
            );
        }
    }
    Ok(())
}

/// A release misses its deadline neither early, nor long after its last pod was created.
pub fn deadline_is_five_minutes(episode: &Episode) -> Result<()> {
    let revision = episode.revision;
    let (Some("NotReady"), Some(failed)) = (
        revision.reason.as_deref(),
        episode.cluster.failures.get(&revision.number),
    ) else {
        return Ok(());
    };
    let since = |second: u64| failed.second.cast_signed() - second.cast_signed();
    ensure!(
        since(episode.release.moment.second) >= DEADLINE_SECONDS,
        "a release fails before its deadline"
    );

    // The deadline of a service begins when its dependencies are ready, which has a deadline too.
    let last_change = episode
        .cluster
        .replaced
        .iter()
        .rfind(|(moment, _)| moment < failed);
    let began = last_change
        .map_or(0, |(moment, _)| moment.second)
        .max(episode.release.moment.second);
    ensure!(
        since(began) <= 2 * DEADLINE_SECONDS,
        "a release fails long after its deadline"
    );
    Ok(())
}

/// A release does not silently succeed with a service that crashes, or that fails its probe.
pub fn ready_service_answers(episode: &Episode) -> Result<()> {
    if !episode.has_succeeded() {
        return Ok(());
    }
    let project = &episode.release.project;
    for (role, service) in &project.services {
        let is_never_ready = match service.image.behavior {
            Behavior::Crashes | Behavior::Missing => true,
            Behavior::Hangs => project.is_probed(service),
            _ => false,
        };
        let is_reported = episode.says(&format!("/{}", service.name()));
        ensure!(
            !is_never_ready || is_reported || service.is_task(),
            "a release succeeds, although {role} is never ready"
        );
    }
    Ok(())
}

/// Each service has the volume that the project declares, and no volume ends with its pod.
pub fn every_volume_is_kept(episode: &Episode) -> Result<()> {
    let Some(project) = episode.running_project() else {
        return Ok(());
    };
    for (&role, service) in &project.services {
        let Some(program) = episode.pod(role) else {
            continue;
        };
        let is_declared = match (service.storage, &program.directory) {
            (Storage::None, None) => true,
            (Storage::Named, Some(Directory::Claim(source)))
            | (Storage::Host, Some(Directory::Host(_, source))) => {
                service.source().as_ref() == Some(source)
            }
            (Storage::Anonymous | Storage::Image, Some(Directory::Claim(claim))) => {
                *claim == format!("anonymous-{}-0", service.name())
            }
            _ => false,
        };
        ensure!(is_declared, "{role} does not have its volume");
    }
    Ok(())
}
