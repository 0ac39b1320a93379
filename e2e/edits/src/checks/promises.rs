//! The promises Data, Uptime and Result, and the exactness of plans.

use anyhow::{Result, bail, ensure};
use api_typed::app::{DEPENDS_ON, Location};
use command_plan::{Action, Step};

use crate::cluster::Failure;
use crate::episode::{Episode, Record, has_settings};
use crate::image::{Behavior, Role};
use crate::programs::Directory;
use crate::project::Service;
use crate::script::Action::Undo;

/// Fields in the steps of a plan that do not belong to pods.
const WORKLOAD_FIELDS: [&str; 8] = [
    DEPENDS_ON,
    "app.orlop.dev/rollback",
    "annotations",
    "maxSurge",
    "maxUnavailable",
    "minReadySeconds",
    "rollingUpdate",
    "type",
];

/// The application leaves a directory only if a plan has named it. A rollback may leave a directory
/// that the failed release added, if its message names the directory.
pub fn only_announced_writes_are_lost(episode: &Episode) -> Result<()> {
    for loss in &episode.client.losses {
        let location = match &loss.directory {
            Directory::Claim(claim) => Location::Claim(claim.clone()),
            Directory::Host(_, path) => Location::Host(path.clone()),
            Directory::Pod(_) => bail!("writes to an anonymous volume are lost"),
        };

        let mut texts: Vec<&String> = Vec::new();
        for step in episode.records {
            if step.moment <= loss.noticed
                && step.closed.is_none_or(|closed| closed > loss.last_write)
            {
                texts.extend(step.plan.data_loss.iter().map(|impact| &impact.reason));
                let revision = step
                    .revision
                    .and_then(|number| episode.status.revision(number));
                texts.extend(revision.and_then(|revision| revision.message.as_ref()));
            }
        }
        let is_announced = ["is kept", "at ", "is no longer used"].iter().any(|end| {
            let phrase = format!("{location} {end}");
            texts.iter().any(|text| text.contains(&phrase))
        });
        ensure!(is_announced, "writes are lost, and no plan says so");
    }
    Ok(())
}

/// A service is down only after an incident, or if a plan has announced its interruption.
pub fn only_announced_requests_fail(episode: &Episode) -> Result<()> {
    for (moment, failure) in &episode.client.outages {
        let service = match failure {
            Failure::Down(service) => service,
            Failure::NoEntrance => bail!("the route or the published port is missing"),
            // The promise excludes a release that is healthy, but answers with errors.
            Failure::Errors => continue,
        };
        let Some(role) = Role::from_name(service) else {
            bail!("an unknown service is down");
        };

        // A plan announces the interruption of a renamed service under its earlier name.
        let explains = |step: &Record| {
            step.plan
                .interruptions
                .iter()
                .any(|impact| Role::from_name(&impact.object.name) == Some(role))
                || step.action.victim() == Some(role)
                || starts_unprobed(step, role)
        };
        let fallback = moment
            .rollback_to
            .and_then(|number| episode.numbered(number));
        // A release that continues a rollback has no step for the pods that the rollback started.
        let never_answers = episode.numbered(moment.revision).is_some_and(|release| {
            let service = release.project.service(role);
            is_ready_early(release, role)
                && service.is_some_and(|service| service.image.behavior == Behavior::Hangs)
        });
        let is_explained = episode
            .open_steps()
            .any(|step| step.moment < *moment && explains(step))
            || never_answers
            || fallback.is_some_and(|fallback| is_ready_early(fallback, role));
        ensure!(
            is_explained,
            "{role} is down, and the plan has no interruption for it"
        );
    }
    Ok(())
}

/// Returns whether a step starts pods that get requests before they answer.
fn starts_unprobed(step: &Record, role: Role) -> bool {
    let is_replaced = step.plan.steps.iter().any(|planned| {
        replaces_pods(planned) && Role::from_name(&planned.object.name) == Some(role)
    });
    is_replaced && is_ready_early(step, role)
}

/// Returns whether rule 5 calls a service ready that does not answer: it has no probe, and outlasts
/// the limited wait for its port.
fn is_ready_early(step: &Record, role: Role) -> bool {
    let project = &step.project;
    let Some(service) = project.service(role) else {
        return false;
    };
    let outlasts_wait = matches!(service.image.behavior, Behavior::Hangs | Behavior::Converts);
    !project.is_probed(service) && outlasts_wait
}

/// Also an announced outage ends, if the programs can work.
pub fn outage_ends(episode: &Episode) -> Result<()> {
    let has_defect = episode.pods.iter().any(|program| {
        program.role().serves_requests() && episode.cluster.programs.is_defective(program)
    });
    if episode.running_project().is_some() && !has_defect && !episode.stays_exited(Role::Web) {
        ensure!(
            episode.client.failure.is_none(),
            "requests still fail after the rollout"
        );
    }
    Ok(())
}

/// After a release has succeeded, only its programs run, each once.
pub fn successful_release_runs(episode: &Episode) -> Result<()> {
    if !episode.has_succeeded() {
        return Ok(());
    }
    let project = &episode.release.project;
    for program in &episode.pods {
        // The message names what was broken before, and what could not be removed.
        if episode.says(&format!("/{}", program.service)) {
            continue;
        }

        let role = program.role();
        let is_current = project.service(role).is_some_and(|service| {
            program.image == service.image && has_settings(program, project, service)
        });
        let count = episode
            .pods
            .iter()
            .filter(|other| other.role() == role)
            .count();
        ensure!(
            is_current && count == 1,
            "a release has succeeded, but another release of {role} runs"
        );
    }
    Ok(())
}

/// A release succeeds if Docker would run its project, and nothing is in its way.
pub fn sound_release_succeeds(episode: &Episode) -> Result<()> {
    let release = episode.release;
    if episode.has_succeeded()
        || release.moment < episode.began
        || release.project.services.values().any(Service::is_broken)
    {
        return Ok(());
    }

    // An image can be too old for its files, or need longer than the deadline.
    let cannot_be_ready = episode.containers.iter().any(|container| {
        let program = &container.program;
        let is_declared = release
            .project
            .service(program.role())
            .is_some_and(|service| service.image == program.image);
        is_declared
            && (episode.cluster.programs.is_too_old(program)
                || program.image.behavior == Behavior::Converts)
    });
    let waits_for_earlier_task = episode.says("--stop-jobs") && !release.stops_jobs;
    let leaves_web_exited = episode.stays_exited(Role::Web)
        && !release.action.starts(Role::Web)
        && episode.revision.reason.as_deref() == Some("GatewayErrors");
    if cannot_be_ready
        || leaves_web_exited
        || waits_for_earlier_task
        || episode.has_incident_in_request_path()
        || episode.has_exited_server()
    {
        return Ok(());
    }
    bail!(
        "a sound release fails: {}",
        episode.revision.reason.as_deref().unwrap_or("no reason")
    )
}

/// The plan names exactly the workloads whose pods are replaced.
pub fn plan_names_replaced_pods(episode: &Episode) -> Result<()> {
    let mut replaced = Vec::new();
    for (moment, service) in &episode.cluster.replaced {
        if *moment > episode.began {
            replaced.push(service);
        }
    }

    for &service in &replaced {
        // Another `x-orlop.rollback` replaces pods only in a rollback.
        let is_rolled_back = episode.status.target_revision != episode.revision.number;
        let names_service = |planned: &Step| {
            planned.object.name == *service && (replaces_pods(planned) || is_rolled_back)
        };
        let is_named = episode.open_steps().any(|step| {
            step.action.victim() == Role::from_name(service)
                || step.plan.steps.iter().any(names_service)
        });
        ensure!(is_named, "pods are replaced that the plan does not name");
    }

    // A release that fails or is superseded stops early. What is deleted may have had no pod.
    let steps: Vec<&Record> = episode.steps().collect();
    if let [only] = steps[..]
        && episode.has_succeeded()
    {
        for planned in &only.plan.steps {
            let has_pod = episode
                .pods
                .iter()
                .any(|program| program.service == planned.object.name);
            let stays_exited = matches!(only.action, Undo) && !has_pod;
            if replaces_pods(planned) && planned.action != Action::Delete && !stays_exited {
                ensure!(
                    replaced.contains(&&planned.object.name),
                    "the plan names pods that are not replaced"
                );
            }
        }
    }
    Ok(())
}

fn replaces_pods(step: &Step) -> bool {
    match (step.object.kind.as_str(), step.action) {
        // This step starts a service that has exited.
        ("Deployment", Action::Update) if step.fields.is_empty() => true,
        ("Deployment", Action::Update) => step
            .fields
            .iter()
            .any(|field| !WORKLOAD_FIELDS.contains(&field.as_str())),
        ("Deployment" | "Job", Action::Create | Action::Run | Action::Delete) => true,
        _ => false,
    }
}
