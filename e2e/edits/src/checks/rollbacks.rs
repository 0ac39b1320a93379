//! Rule 4: what an automatic rollback returns, and what it leaves.

use anyhow::{Result, bail, ensure};
use api_typed::app::Phase;

use crate::episode::{Episode, Record, has_settings};
use crate::image::Image;
use crate::programs::{Moment, Program, State};
use crate::project::Rollback;
use crate::script::Action;

/// A failed release returns to the last successful release. It stops instead only for a broken service
/// whose image stays, and then names the way back.
pub fn failed_release_is_rolled_back(episode: &Episode) -> Result<()> {
    let successful = episode
        .status
        .revisions
        .iter()
        .rfind(|revision| revision.phase == Phase::Succeeded);
    let Some(fallback) = successful.and_then(|revision| episode.numbered(revision.number)) else {
        return Ok(());
    };
    let has_returned = fallback.revision == Some(episode.status.target_revision);
    if episode.revision.phase != Phase::Failed {
        ensure!(
            has_returned,
            "a rollback returns to another release than the last successful release"
        );
        return Ok(());
    }

    let is_defective = |program: &Program| episode.cluster.programs.is_defective(program);
    if has_returned {
        // A rollback cannot repair a program that it must keep, or that it returns to.
        let is_beyond_repair = episode.pods.iter().any(|program| {
            is_defective(program)
                && (has_staying_image(episode, fallback, program)
                    || image_in(fallback, program) == Some(program.image))
        });
        ensure!(
            is_beyond_repair || episode.waits_for_stuck_task(),
            "a rollback fails, although its services could run"
        );
        return Ok(());
    }

    let mut staying = episode.pods.clone();
    staying.retain(|program| has_staying_image(episode, fallback, program));
    let is_broken = staying.iter().any(|program| {
        is_defective(program)
            || !episode.cluster.programs.answers(&program.pod)
            || failed_requests_while_converting(episode, program)
    });
    ensure!(
        is_broken || episode.has_incident_in_request_path(),
        "a release is not rolled back, although no broken service keeps its image"
    );
    ensure!(
        episode.says("rollout undo"),
        "a release stops without naming the way back"
    );
    Ok(())
}

/// After a rollback, all services are as in the earlier release, except for the images that stay.
pub fn everything_else_returns(episode: &Episode) -> Result<()> {
    let (Phase::RolledBack, Some(fallback)) = (
        episode.revision.phase,
        episode.numbered(episode.status.target_revision),
    ) else {
        return Ok(());
    };
    // A task that still runs is not stopped (rule 2).
    for program in episode.pods.iter().filter(|program| program.job.is_none()) {
        let role = program.role();
        let Some(service) = fallback.project.service(role) else {
            bail!("{role} of the failed release still runs");
        };
        ensure!(
            has_settings(program, &fallback.project, service),
            "the settings of {role} do not return"
        );
        ensure!(
            program.image == service.image || has_staying_image(episode, fallback, program),
            "the image of {role} does not return"
        );
    }
    Ok(())
}

/// A rollback never starts the earlier image on data that another image has had since.
pub fn started_image_stays(episode: &Episode) -> Result<()> {
    for container in episode.started() {
        let program = &container.program;
        let fallback = program
            .created
            .rollback_to
            .and_then(|number| episode.numbered(number));
        let (Some(fallback), Some(failed)) = (fallback, episode.numbered(program.created.revision))
        else {
            continue;
        };
        // The failed release can itself have asked for the earlier image.
        if image_in(fallback, program) != Some(program.image)
            || image_in(failed, program) == Some(program.image)
        {
            continue;
        }

        let policies = policies(fallback, failed, program);
        let previous = episode.last_before(container.started, |other| {
            policies
                .iter()
                .all(|policy| has_same_data(*policy, program, other))
        });
        if let Some(previous) = previous {
            ensure!(
                previous.program.image == program.image,
                "a rollback returns the image of {}, which must stay",
                program.role()
            );
        }
    }

    // With a rolling update, the pod with the earlier image may never have stopped.
    if episode.revision.phase == Phase::RolledBack
        && let Some(fallback) = episode.numbered(episode.status.target_revision)
    {
        for program in &episode.pods {
            let policies = policies(fallback, episode.release, program);
            let last = episode.containers.iter().rfind(|other| {
                policies
                    .iter()
                    .all(|policy| has_same_data(*policy, program, &other.program))
            });
            ensure!(
                last.is_none_or(|last| last.program.image == program.image
                    || is_requested_since(episode, program, last.program.created)),
                "a rollback removes the image of {}, which must stay",
                program.role()
            );
        }
    }
    Ok(())
}

/// If an image stays, the plan of a deployment with that image has said so.
pub fn plan_names_staying_image(episode: &Episode) -> Result<()> {
    let release = episode.release;
    let Some(fallback) = episode.numbered(episode.revision.number - 1) else {
        return Ok(());
    };
    let has_returned = episode.revision.phase == Phase::RolledBack
        && fallback.revision == Some(episode.status.target_revision);
    if !has_returned || !matches!(release.action, Action::Deploy(_)) {
        return Ok(());
    }

    for program in &episode.pods {
        let role = program.role();
        let is_announced = release
            .plan
            .warnings
            .iter()
            .any(|warning| warning.contains(role.name()) && warning.contains("image"));
        ensure!(
            is_announced || !has_staying_image(episode, fallback, program),
            "the plan does not say that the image of {role} stays"
        );
    }
    Ok(())
}

/// A failure does not stop a service that is converting its data, if its image stays.
pub fn deadline_stops_no_conversion(episode: &Episode) -> Result<()> {
    for container in episode.started() {
        let program = &container.program;
        let (State::Converting, Some(stopped)) = (&container.state, container.stopped) else {
            continue;
        };
        let fallback = stopped
            .rollback_to
            .and_then(|number| episode.numbered(number));
        let (Some(fallback), Some(failed)) = (fallback, episode.numbered(stopped.revision)) else {
            continue;
        };

        // Without a probe, the service counts as ready (rule 5), and so misses no deadline.
        let is_probed = failed
            .project
            .service(program.role())
            .is_some_and(|service| failed.project.is_probed(service));
        let returns_to_same_data =
            fallback
                .project
                .service(program.role())
                .is_some_and(|service| {
                    let earlier = episode.last_before(
                        fallback.closed.unwrap_or(container.started),
                        |other| {
                            Some(other.created.revision) <= fallback.revision
                                && has_settings(other, &fallback.project, service)
                        },
                    );
                    let policies = policies(fallback, failed, program);
                    earlier.is_some_and(|earlier| {
                        policies
                            .iter()
                            .all(|policy| has_same_data(*policy, program, &earlier.program))
                    })
                });
        ensure!(
            container.was_evicted || !is_probed || !returns_to_same_data,
            "a rollback stops {} while it converts its data",
            program.role()
        );
    }
    Ok(())
}

/// Returns whether the release failed for its requests while a program converted its data. Without
/// a probe, that program counted as ready (rule 5), so it was broken then, even if it answers now.
fn failed_requests_while_converting(episode: &Episode, program: &Program) -> bool {
    let revision = episode.revision;
    let (Some("GatewayErrors"), Some(&failed)) = (
        revision.reason.as_deref(),
        episode.cluster.failures.get(&revision.number),
    ) else {
        return false;
    };

    program.role().serves_requests()
        && episode.containers.iter().any(|container| {
            container.program.image == program.image
                && container.runs_at(failed)
                && container.converted > Some(failed)
        })
}

/// Returns whether the developer has asked for the image of a program after `moment`.
fn is_requested_since(episode: &Episode, program: &Program, moment: Moment) -> bool {
    episode.records.iter().any(|step| {
        step.moment > moment
            && matches!(step.action, Action::Deploy(_) | Action::Undo)
            && image_in(step, program) == Some(program.image)
    })
}

/// Returns the image that a release declares for the role of a program.
fn image_in(release: &Record, program: &Program) -> Option<Image> {
    Some(release.project.service(program.role())?.image)
}

/// Returns the values of `x-orlop.rollback` that can apply to a program. The failed release decides. If
/// that release renamed or removed the service, the rules do not say which release does.
fn policies(fallback: &Record, failed: &Record, program: &Program) -> Vec<Rollback> {
    let earlier = fallback.project.service(program.role());
    let later = failed.project.service(program.role());
    match (earlier, later) {
        (Some(earlier), Some(later)) if earlier.name() == later.name() => vec![later.rollback],
        (Some(earlier), Some(later)) => vec![earlier.rollback, later.rollback],
        (Some(only), None) | (None, Some(only)) => vec![only.rollback, Rollback::Default],
        (None, None) => vec![Rollback::Default],
    }
}

/// Returns whether `other` may have converted data that `program` needs.
fn has_same_data(policy: Rollback, program: &Program, other: &Program) -> bool {
    match policy {
        Rollback::Always => false,
        Rollback::Default => program.shares_directory(other),
        Rollback::Never => program.shares_directory(other) || program.service == other.service,
    }
}

/// Returns whether a program has an image that is new since `fallback`, and has started on its data.
fn has_staying_image(episode: &Episode, fallback: &Record, program: &Program) -> bool {
    let policies = policies(fallback, episode.release, program);
    let has_started = episode.containers.iter().any(|other| {
        other.program.image == program.image
            && policies
                .iter()
                .any(|policy| has_same_data(*policy, program, &other.program))
    });
    has_started && image_in(fallback, program) != Some(program.image)
}
