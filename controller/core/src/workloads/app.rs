//! Rolls out the revisions of Apps, and returns to the last good one after a failure
//! (docs/adr/055-apps.md).
//!
//! The status of an App has every decision: the target revision, the objects that may exist, and
//! the name of each Job. A plan writes the status first, at the cached resourceVersion, and then
//! what follows from it. So the next leader continues where this leader has stopped.

mod early_exits;
mod exits;
mod failed_pod;
mod failure;
mod history;
mod jobs;
mod kept;
mod live;
mod objects;
mod orphans;
mod phases;
mod pulls;
mod readiness;
mod rollout;
mod snapshots;
#[cfg(test)]
mod tests;
mod view;
mod writers;

use api::rbac::Rule;
use api_typed::app::{
    self, APP_LABEL, App, AppObjects, AppSpec, AppStatus, ObjectId, Phase, READY,
};
use api_typed::condition;
use api_typed::object::Object as _;
use api_typed::time::to_api_time;
use client_core::clock::ClockStep;
use jiff::Timestamp;
use k8s_openapi::api::apps::v1::{
    ControllerRevision, DaemonSet, Deployment, ReplicaSet, StatefulSet,
};
use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod, ServiceAccount};

use self::failure::{APPLY_FAILED, Failure, RevisionError};
use self::live::LiveObjects;
use self::phases::Phases;
use self::rollout::Rollout;
use self::view::{Stage, View};
use crate::framework::cache::{Cache, Key};
use crate::framework::controller::{Context, Controller, rule};
use crate::framework::merge_patch::diff_field;
use crate::framework::plan::{EventInfo, Plan, PlannedWrite, status_patch};
use crate::framework::settings::ControllerSettings;
use crate::framework::time::ClockSteps;
use crate::framework::watches::Watches;
use crate::workloads::release_health::{CrashCounter, Outages, route_name};

/// Controller of Apps.
pub struct AppController {
    awaits_nodes: bool,
    live: LiveObjects,
    crashes: CrashCounter,
    outages: Outages,
    clock_steps: ClockSteps,
}

/// Writes that an App needs, and the reason why it is not ready.
#[derive(Default)]
struct Outcome {
    /// Batches of writes. Each needs the status and the previous batch.
    writes: Vec<Vec<PlannedWrite>>,
    /// Why the target revision is not ready.
    problem: Option<String>,
}

impl Controller for AppController {
    const NAME: &'static str = app::CONTROLLER;
    // An App has objects of any kind, Roles too. Admission has authorized each of them for its
    // author.
    const RULES: &'static [Rule] = &[rule(
        "*",
        &["*"],
        &[
            "bind", "create", "delete", "escalate", "get", "list", "patch", "update", "watch",
        ],
    )];

    fn watches(w: &mut impl Watches<Self>) {
        w.reconciles::<App>()
            .owns::<ControllerRevision>()
            .owns::<Deployment>()
            .owns::<StatefulSet>()
            .owns::<DaemonSet>()
            .owns::<Job>()
            .maps::<Pod>(|_, change| {
                observing_app(&change.cache, change.object)
                    .into_iter()
                    .collect()
            })
            .reads::<PersistentVolumeClaim>()
            .reads::<ReplicaSet>()
            .reads::<ServiceAccount>();
        Outages::watch(w);
        w.all_metadata(|this, change| this.live.changed(change));
        w.api_resources(|_, cache, _| cache.all::<App>().map(|app| app.key()).collect());
    }

    fn reconcile(&self, cache: &Cache, key: &Key, cx: &mut Context) -> Plan {
        let mut plan = Plan::default();
        let Some(app) = cache.get::<App>(key).filter(|app| !app.is_terminating()) else {
            self.live.forget(key);
            return plan;
        };

        let mut status = app.status.clone().unwrap_or_default();
        if !history::is_recorded(cache, app, &status) {
            history::begin_revision(app, &mut status, cx.now);
            history::store_revision(cache, app, &status, &mut plan);
        }
        self.correct_times(&mut status, cx.now);

        // A revision that cannot be applied at all fails like a revision that does not become
        // ready.
        let outcome = history::target_spec(cache, app, &status)
            .map_err(RevisionError::from)
            .and_then(|spec| self.roll_out(cache, app, &spec, &mut status, cx, &mut plan))
            .unwrap_or_else(|error| {
                let message = error.to_string();
                status.workloads.clear();
                let failure = Failure {
                    reason: APPLY_FAILED,
                    message: message.clone(),
                    ..Failure::default()
                };
                failure::record(cache, app, &mut status, failure, cx.now);
                Outcome {
                    writes: Vec::new(),
                    problem: Some(message),
                }
            });
        if !plan.live_reads.is_empty() {
            return Plan::with_live_reads(plan.live_reads);
        }

        set_ready_condition(&mut status, outcome.problem.as_deref(), cx.now);
        let expired = history::delete_expired(cache, app, &status);
        write_status(app, status, &mut plan);
        for batch in outcome.writes.into_iter().chain([expired]) {
            batch
                .iter()
                .for_each(|write| self.live.written(key, &write.write));
            plan.push_parallel(batch);
        }
        plan.has_next_stage = !plan.is_empty();
        plan
    }

    fn clock_stepped(&self, step: ClockStep) {
        self.clock_steps.record(step);
    }
}

impl AsRef<Outages> for AppController {
    fn as_ref(&self) -> &Outages {
        &self.outages
    }
}

impl AppController {
    /// Creates the controller.
    pub fn new(settings: &ControllerSettings) -> Self {
        Self {
            awaits_nodes: settings.awaits_nodes,
            live: LiveObjects::default(),
            crashes: CrashCounter::default(),
            outages: Outages::new(settings),
            clock_steps: ClockSteps::default(),
        }
    }

    /// Replaces the times of a rollout that are in the future, and would delay its deadlines. The
    /// previous leader can have had a wrong clock.
    fn correct_times(&self, status: &mut AppStatus, now: Timestamp) {
        if matches!(Stage::of(status), Stage::Settled | Stage::Stopped) {
            return;
        }

        let last = status.revisions.last_mut().map(|last| {
            [
                &mut last.started_at,
                &mut last.ready_at,
                &mut last.failed_at,
            ]
        });
        let workloads = status.workloads.iter_mut().flat_map(|workload| {
            [
                &mut workload.started_at,
                &mut workload.dependencies_ready_at,
            ]
        });
        let times = last.into_iter().flatten().chain(workloads);
        for time in times
            .flatten()
            .filter(|time| self.clock_steps.adjust(time.0, now) > now)
        {
            *time = to_api_time(now);
        }
    }

    /// Brings the status up to date, and returns the writes for the target revision, whose content
    /// is `spec`. Adds live reads and deadlines to the plan. The error says why the revision cannot
    /// be applied at all.
    fn roll_out(
        &self,
        cache: &Cache,
        app: &App,
        spec: &AppSpec,
        status: &mut AppStatus,
        cx: &Context,
        plan: &mut Plan,
    ) -> Result<Outcome, RevisionError> {
        // Read the objects of the App. If that needs live reads, continue when their results are
        // there.
        let parsed = AppObjects::parse(spec)?;
        let workloads = parsed.start_order()?;
        let ids = objects::relevant(spec, status)
            .into_iter()
            .chain(jobs::uncached(cache, app, status));
        let live = self
            .live
            .read(cache, app, ids.collect(), cx.live_reads, plan);
        if !plan.live_reads.is_empty() {
            return Ok(Outcome::default());
        }

        let stage = Stage::of(status);
        let digests = spec
            .objects
            .iter()
            .map(|entry| (ObjectId::of(entry), app::entry_digest(entry)))
            .collect();
        let mut view = View {
            cache,
            app,
            spec,
            objects: &parsed,
            digests,
            live,
            migrations: Vec::new(),
            now: cx.now,
            reads: cx.live_reads,
            write_error: cx.failure.map(|failure| failure.message.as_str()),
            stage,
            target: status.target_revision,
            is_rollback: spec.rollback_to.is_some() || history::is_rolled_back(status),
            awaits_nodes: self.awaits_nodes,
        };

        // If an image has started that must stay, the next reconcile continues with that image.
        let live_workloads = kept::record(&view, status)?;
        if stage == Stage::RollingBack && failure::revise_rollback(cache, app, status)? {
            return Ok(Outcome::default());
        }
        view.migrations = kept::migrations(&view, status, &live_workloads);

        // Bring the status up to date, and advance the rollout.
        orphans::record_adoptions(&view, status);
        objects::update_inventory(&view, status);
        jobs::record(&view, status);

        let mut rollout = Rollout::plan(&view, &workloads, status, plan);
        let mut removed = objects::removed(&view, status, &rollout.replaced, plan);
        let obstacle = orphans::replace_deletions(&view, &workloads, &mut removed, status, plan);
        let nodes = phases::observe_nodes(&self.outages, &view, &mut rollout, cx, plan);
        let phases = Phases {
            nodes: &nodes,
            controller: self,
            view: &view,
            rollout: &rollout,
            removed: &removed,
            obstacle: obstacle.as_deref(),
        };
        let failure = phases.advance(status, plan);
        let problem = phases.problem();
        status.workloads = rollout
            .workloads
            .iter()
            .map(|each| each.status.clone())
            .collect();

        if let Some(failure) = failure {
            failure::record(cache, app, status, failure, cx.now);
            // The next reconcile applies the revision that it returns to.
            return Ok(Outcome {
                writes: Vec::new(),
                problem,
            });
        }
        if stage == Stage::Stopped {
            return Ok(Outcome {
                writes: vec![rollout.pulls.writes],
                problem,
            });
        }

        let (routes, deletions) = deletions(&phases, status, plan);
        let (requests, stops) = snapshots::writes(&view, status);
        let (objects, workloads) = rollout.take_writes();
        let pulls = rollout.pulls.writes;
        Ok(Outcome {
            writes: vec![
                requests, objects, workloads, stops, routes, deletions, pulls,
            ],
            problem,
        })
    }
}

/// Returns the deletions that are due: first the deletions of routes, and then all others.
fn deletions(
    phases: &Phases,
    status: &AppStatus,
    plan: &mut Plan,
) -> (Vec<PlannedWrite>, Vec<PlannedWrite>) {
    let Phases {
        view,
        rollout,
        removed,
        ..
    } = *phases;

    // Objects that the revision no longer has are deleted only after the rollout, unless they must
    // be replaced.
    let may_prune = Stage::of(status) != Stage::Progressing;
    let mut deletions = jobs::clean_up(view, status, &rollout.replaced, may_prune);

    // A running task may use any object.
    let mut is_unused = |id: &ObjectId| {
        rollout.protected.is_empty() && !phases.is_needed_in_rollback(id, status, plan)
    };
    let is_due =
        |(id, _): &&(ObjectId, _)| may_prune && is_unused(id) || rollout.replaced.contains(id);
    let removed = removed.iter().filter(is_due).cloned();

    // Routes go first: a route whose Service is missing would fail the requests that its successor
    // is about to get.
    let (routes, others): (Vec<_>, Vec<_>) =
        removed.partition(|(id, _)| route_name(&id.kind, &id.name).is_some());
    let routes: Vec<PlannedWrite> = routes
        .into_iter()
        .filter_map(|(_, deletion)| deletion)
        .collect();
    deletions.extend(others.into_iter().filter_map(|(_, deletion)| deletion));

    if matches!(
        status.phase,
        Some(Phase::Progressing | Phase::Observing | Phase::RollingBack)
    ) {
        deletions.extend(early_exits::restarts(view, &rollout.workloads, plan));
    }
    (routes, deletions)
}

/// Returns the App of a pod while its pods matter. At other times, the status of the workloads is
/// enough.
fn observing_app(cache: &Cache, pod: &Pod) -> Option<Key> {
    let key = Key::new(pod.namespace(), pod.label(APP_LABEL)?);
    let stage = Stage::of(cache.get::<App>(&key)?.status.as_ref()?);
    (stage != Stage::Settled || app::has_exited(pod)).then_some(key)
}

fn set_ready_condition(status: &mut AppStatus, problem: Option<&str>, now: Timestamp) {
    let phase = status.phase.unwrap_or_default();
    let number = status.target_revision;
    let reason = format!("{phase:?}");
    let (value, reason, message) = match (status.failure(), problem) {
        (Some(failure), Some(problem)) if history::is_rolled_back(status) => {
            ("False", reason.as_str(), format!("{failure}; {problem}"))
        }
        (Some(failure), _) => ("False", reason.as_str(), failure),
        (None, _) if phase == Phase::Progressing => {
            let problem = problem.unwrap_or("applying its objects");
            (
                "False",
                reason.as_str(),
                format!("revision {number} is being rolled out: {problem}"),
            )
        }
        (None, Some(problem)) => ("False", "Degraded", problem.to_owned()),
        (None, None) => (
            "True",
            reason.as_str(),
            format!("revision {number} is ready"),
        ),
    };

    let mut ready = condition::standard(READY, value, reason, message);
    ready.observed_generation = Some(status.observed_generation);
    condition::set(&mut status.conditions, ready, now);
}

/// Adds the write of the status if it has changed, with an event if the phase has.
fn write_status(app: &App, status: AppStatus, plan: &mut Plan) {
    let last = |status: &AppStatus| {
        status
            .revisions
            .last()
            .map(|last| (last.number, last.phase))
    };
    let event = if app.status.as_ref().and_then(last) == last(&status) {
        None
    } else {
        event(app, &status)
    };

    if let Some(body) = diff_field("status", &app.status, &Some(status)) {
        let write = status_patch::<App>(&app.metadata, body);
        // It also reports that the ControllerRevision cannot be created.
        plan.push_finally(PlannedWrite {
            succeeded: event,
            ..write
        });
    }
}

/// Returns the event for the phase of the last revision.
fn event(app: &App, status: &AppStatus) -> Option<EventInfo> {
    let last = status.revisions.last()?;
    let text = |text: &str| format!("revision {} {text}", last.number);

    Some(match (last.phase, &last.message) {
        (Phase::Progressing, _) => {
            EventInfo::normal(app, "RolloutStarted", text("is being rolled out"))
        }
        (Phase::Observing, _) => {
            EventInfo::normal(app, "RolloutReady", text("is ready, and being observed"))
        }
        (Phase::Succeeded, None) => {
            EventInfo::normal(app, "RolloutSucceeded", text("has succeeded"))
        }
        (Phase::Succeeded, Some(warning)) => EventInfo::warning(
            app,
            "RolloutSucceeded",
            text(&format!("has succeeded, but {warning}")),
        ),
        (Phase::RollingBack, _) => EventInfo::warning(app, "RollingBack", status.failure()?),
        (Phase::RolledBack, _) => EventInfo::warning(app, "RolledBack", status.failure()?),
        (Phase::Failed, _) => EventInfo::warning(app, "RolloutFailed", status.failure()?),
        (Phase::Superseded, _) => return None,
    })
}
