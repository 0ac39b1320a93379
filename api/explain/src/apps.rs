//! Findings that need only the status of an App. `why`, `status` and the web page share them.

use std::collections::BTreeSet;

use api_typed::app::{self, App, AppStatus, Phase, READY, Revision, WorkloadState, WorkloadStatus};
use api_typed::condition::Condition as _;
use api_typed::object::Object as _;
use jiff::{SignedDuration, Timestamp};

use crate::finding::{Finding, Verdict};
use crate::object_id::ObjectId;

/// Time in which the controller is expected to act on a change or on a deadline.
const CONTROLLER_DELAY: SignedDuration = SignedDuration::from_secs(90);
/// Reason of the finding about an App whose last revision has succeeded, and that is ready.
pub const SUCCEEDED: &str = "Succeeded";
/// Reason of the finding about a failed revision. It identifies an alert, so it stays the same during the rollback.
pub const REVISION_FAILED: &str = "RevisionFailed";
/// Start of the evidence about what a failed revision has changed.
pub const CHANGED_SINCE: &str = "changed since revision";

/// Returns the state of the last revision, without a look at the objects. A failed one is broken also after its rollback:
/// what its owner has asked for does not run.
pub fn state(app: &App, now: Timestamp) -> Finding {
    let id = ObjectId::of(app);
    if app.is_terminating() {
        return Finding::starting("Terminating", id, "is being deleted");
    }
    let status = app
        .status
        .as_ref()
        .filter(|status| status.observed_generation >= app.metadata.generation.unwrap_or(0));
    let Some((status, last)) = status.and_then(|status| Some((status, status.revisions.last()?)))
    else {
        let writes = app
            .metadata
            .managed_fields
            .iter()
            .flatten()
            .filter_map(|entry| Some(entry.time.as_ref()?.0));
        return if now.duration_since(writes.fold(app.creation_timestamp(), Timestamp::max))
            < CONTROLLER_DELAY
        {
            Finding::starting(
                "Pending",
                id,
                "has a change whose rollout is about to begin",
            )
        } else {
            Finding::unknown(
                "NoProgress",
                id,
                "has a change that the App controller has not seen",
            )
        };
    };
    let number = last.number;
    match last.phase {
        Phase::Progressing | Phase::Observing | Phase::Superseded => {
            rolling_out(app, status, last, now)
        }
        Phase::RollingBack | Phase::RolledBack | Phase::Failed => {
            unfinished(status).fold(failed(id, status, last), Finding::evidence)
        }
        Phase::Succeeded => match status
            .conditions
            .iter()
            .find(|condition| condition.type_ == READY)
        {
            Some(ready) if ready.status == "True" => {
                let finding = Finding::healthy(SUCCEEDED, id, format!("runs revision {number}"));
                last.message.iter().fold(finding, Finding::evidence)
            }
            Some(ready) => {
                // Pods are replaced, or an idle service starts. The workloads say earlier if they are broken.
                let limit =
                    SignedDuration::from_secs(app.spec.rollout.progress_deadline_seconds.into());
                let is_overdue = ready
                    .transition_time()
                    .is_some_and(|since| now.duration_since(since) > limit);
                let verdict = if is_overdue {
                    Verdict::Broken
                } else {
                    Verdict::Starting
                };
                Finding::new(
                    verdict,
                    "NotReady",
                    id,
                    format!("has revision {number}, but is not ready"),
                )
                .evidence(&ready.message)
            }
            None => Finding::unknown(
                "NoCondition",
                id,
                format!("has revision {number}, which was not checked"),
            ),
        },
    }
}

fn rolling_out(app: &App, status: &AppStatus, last: &Revision, now: Timestamp) -> Finding {
    let id = ObjectId::of(app);
    let number = last.number;
    let policy = &app.spec.rollout;
    let (reason, message, since, seconds) = if last.phase == Phase::Observing {
        let message =
            format!("runs revision {number}, which is still observed for crashes and errors");
        (
            "Observing",
            message,
            last.ready_at.as_ref(),
            policy.observation_seconds,
        )
    } else {
        let started = status
            .workloads
            .iter()
            .map(|workload| workload.started_at.as_ref())
            .max()
            .flatten();
        let message = format!("is rolling out revision {number}");
        (
            "Progressing",
            message,
            started.max(last.started_at.as_ref()),
            policy.progress_deadline_seconds,
        )
    };
    let limit = SignedDuration::from_secs(seconds.into()) + CONTROLLER_DELAY;
    let finding =
        if now.duration_since(since.map_or(app.creation_timestamp(), |time| time.0)) > limit {
            Finding::unknown(
                "NoProgress",
                id,
                format!("{message}, for longer than its limit of {seconds} s"),
            )
        } else {
            Finding::starting(reason, id, message)
        };
    unfinished(status).fold(finding, Finding::evidence)
}

/// Returns the finding about a revision that has failed.
pub fn failed(id: ObjectId, status: &AppStatus, revision: &Revision) -> Finding {
    let number = revision.number;
    let target = status.target_revision;
    let outcome = match revision.phase {
        _ if status
            .revisions
            .last()
            .is_some_and(|last| last.number != number) =>
        {
            "was replaced".to_owned()
        }
        Phase::RollingBack => format!("is being rolled back to revision {target}"),
        Phase::RolledBack => format!("was rolled back to revision {target}"),
        _ if target == number && revision.stopped_for.is_some() => {
            "was stopped with its new image".to_owned()
        }
        _ if target == number => "was not rolled back".to_owned(),
        _ => format!("could not be rolled back to revision {target}"),
    };

    let cause = revision
        .reason
        .as_ref()
        .map(|reason| format!(" ({reason})"))
        .unwrap_or_default();
    let message = format!("has failed in revision {number}{cause}, and {outcome}");
    let finding = Finding::broken(REVISION_FAILED, id, message);
    let change = revision
        .change_cause
        .as_ref()
        .map(|cause| format!("the change was: {cause}"));
    let is_latest = status.revisions.last() == Some(revision);
    let kept = if is_latest {
        status.kept_services().collect()
    } else {
        Vec::new()
    };
    revision
        .message
        .clone()
        .into_iter()
        .chain(kept)
        .chain(change)
        .fold(finding, Finding::evidence)
}

/// Describes the workloads that are neither ready nor complete, in the order in which they start.
fn unfinished(status: &AppStatus) -> impl Iterator<Item = String> {
    let open = status.workloads.iter().filter(|workload| {
        !matches!(
            workload.state,
            WorkloadState::Ready | WorkloadState::Completed
        )
    });
    open.map(|workload| {
        format!(
            "{}/{} ({:?}): {}",
            workload.kind.to_lowercase(),
            workload.name,
            workload.state,
            workload.message
        )
    })
}

/// Returns the identity of a workload in the status of an App.
pub fn workload_id(app: &App, kind: &str, name: &str) -> ObjectId {
    ObjectId::new(
        if kind == "Job" { "batch" } else { "apps" },
        kind,
        app.namespace(),
        name,
    )
}

/// Returns the objects of an App: those that its controller has written, its claims, and the Jobs that still matter.
pub fn objects(app: &App) -> BTreeSet<ObjectId> {
    let written = app
        .status
        .iter()
        .flat_map(|status| status.objects.iter().cloned());
    let claims = app
        .spec
        .objects
        .iter()
        .map(app::ObjectId::of)
        .filter(app::ObjectId::is_claim);
    let ids = written
        .chain(claims)
        .map(|id| ObjectId::new(&id.group, &id.kind, app.namespace(), &id.name));
    ids.chain(
        active_workloads(app).map(|workload| workload_id(app, &workload.kind, &workload.name)),
    )
    .collect()
}

/// Returns the workloads of the target revision that are applied, except Jobs that have completed or do not run.
pub fn active_workloads(app: &App) -> impl Iterator<Item = &WorkloadStatus> {
    let all = app.status.iter().flat_map(|status| &status.workloads);
    all.filter(|workload| {
        !matches!(
            workload.state,
            WorkloadState::Waiting | WorkloadState::Completed
        )
    })
}
