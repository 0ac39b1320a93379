//! The revisions of `compose restart`, `stop` and `start`: the one that runs, with other
//! annotations.

use std::collections::BTreeSet;

use api::json::fields::text;
use api_typed::app::{
    self, App, AppSpec, JobRuns, ObjectId, RunState, SpecError, StartCondition, runs_of,
    skip_after_rollback,
};
use api_typed::object::Object as _;
use serde_json::Value;

use crate::names::service_label;

/// Annotation of a workload: the services whose restart also restarts it, separated by commas.
pub(crate) const RESTARTS_AFTER: &str = "app.orlop.dev/restarts-after";
/// Value of [`app::STOPPED`] after `compose stop`.
pub const BY_COMMAND: &str = "stop";

/// Command for deployed services.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Operation {
    /// Replaces the pods, and runs Jobs again.
    Restart,
    /// Removes the pods.
    Stop,
    /// Starts what is stopped or has exited, and runs Jobs again that have ended.
    Start,
}

/// Reason why an [`Operation`] is impossible.
#[derive(Debug, thiserror::Error)]
pub enum OperationError {
    /// No workload has this name. The second text lists the names that exist.
    #[error(
        "the service {0} is not deployed, or runs in the pod of another one; choose among: {1}"
    )]
    UnknownService(String, String),
    /// Stopping this migration would start the services that wait for it.
    #[error(
        "other services wait until {0} has completed; return to the last release with \
         `orlop rollout undo {1} --stop-jobs`"
    )]
    Awaited(String, String),
    /// The revision that runs is invalid.
    #[error(transparent)]
    Invalid(#[from] SpecError),
}

/// Returns the revision in which an operation is applied to the named services, or else to all.
///
/// With `follows_dependencies`, a start includes what they depend on, and a restart the services
/// that depend on them with `restart: true`. `now` is the time as text.
///
/// # Errors
/// If a name is unknown, or a stop would let services start whose migration has not completed.
pub fn operate(
    app: &App,
    running: &AppSpec,
    operation: Operation,
    names: &[String],
    follows_dependencies: bool,
    now: &str,
) -> Result<AppSpec, OperationError> {
    let workloads = running.workloads()?;
    let scheduled = running.objects.iter().filter_map(scheduled_service);
    let all: Vec<&str> = workloads
        .iter()
        .map(|workload| workload.service)
        .chain(scheduled)
        .collect();
    let labels: Vec<String> = names.iter().map(|name| service_label(name)).collect();
    let named: BTreeSet<&str> = labels.iter().map(String::as_str).collect();
    if let Some(unknown) = named.iter().find(|name| !all.contains(*name)) {
        return Err(OperationError::UnknownService(
            (*unknown).to_owned(),
            all.join(", "),
        ));
    }

    // Each workload comes after its dependencies, so one pass also finds the indirect ones.
    let mut affected = if named.is_empty() {
        all.iter().copied().collect()
    } else {
        named.clone()
    };
    if follows_dependencies && operation == Operation::Restart {
        for workload in &workloads {
            let followed = text(&workload.entry["metadata"]["annotations"][RESTARTS_AFTER]);
            if followed.split(',').any(|name| affected.contains(name)) {
                affected.insert(workload.service);
            }
        }
    } else if follows_dependencies && operation == Operation::Start {
        for workload in workloads.iter().rev() {
            if affected.contains(workload.service) {
                affected.extend(
                    workload
                        .dependencies
                        .iter()
                        .filter_map(|dependency| all.get(dependency.position).copied()),
                );
            }
        }
    }

    let others = workloads
        .iter()
        .filter(|workload| operation == Operation::Stop && !affected.contains(workload.service));
    let awaited = others
        .flat_map(|workload| &workload.dependencies)
        .filter(|dependency| dependency.condition == StartCondition::Completed);
    for job in awaited
        .filter_map(|dependency| workloads.get(dependency.position))
        .filter(|job| affected.contains(job.service))
    {
        if runs_of(app, job.entry)
            .is_some_and(|runs| runs.is_unfinished() && runs.digest == app::entry_digest(job.entry))
        {
            let argument = format!("app/{} -n {}", app.name(), app.namespace());
            return Err(OperationError::Awaited(job.service.to_owned(), argument));
        }
    }

    let mut spec = AppSpec {
        rollback_to: None,
        ..running.clone()
    };
    for entry in &mut spec.objects {
        let id = ObjectId::of(entry);
        if scheduled_service(entry).is_some_and(|service| affected.contains(service)) {
            match operation {
                Operation::Stop => app::stop(entry, BY_COMMAND),
                Operation::Start | Operation::Restart => app::restart(entry, now),
            }
        }

        let Some(workload) = workloads.iter().find(|workload| workload.id == id) else {
            continue;
        };
        let is_named = named.contains(workload.service);
        let is_over = app.has_exited_pods(&id) || runs_of(app, entry).is_some_and(has_ended);
        let runs_again = (is_named || named.is_empty()) && is_over;
        if (!is_named && skip_after_rollback(app, entry)) || !affected.contains(workload.service) {
            continue;
        }

        match operation {
            Operation::Stop => app::stop(entry, BY_COMMAND),
            Operation::Start if !app::is_stopped(entry) && !runs_again => {}
            Operation::Start | Operation::Restart => app::restart(entry, now),
        }
    }
    Ok(spec)
}

/// Returns the service of an entry that is a CronJob.
pub(crate) fn scheduled_service(entry: &Value) -> Option<&str> {
    if !ObjectId::of(entry).is_cron_job() {
        return None;
    }

    let metadata = &entry["metadata"];
    metadata["labels"][app::SERVICE_LABEL]
        .as_str()
        .or(metadata["name"].as_str())
}

fn has_ended(runs: &JobRuns) -> bool {
    matches!(runs.state, RunState::Completed | RunState::Failed)
}
