//! Applies the target revision of an App.
//!
//! The objects that are no workloads come first. Each workload follows when its dependencies hold.
//! Nothing is written while a task of another revision runs, and only Secrets are written while
//! nodes pull the new images.

use std::collections::BTreeSet;

use api_typed::app::{
    AppStatus, JobRuns, ObjectId, StartCondition, Workload, WorkloadKind, WorkloadState,
    WorkloadStatus, is_stopped,
};
use api_typed::pod::{container_statuses, is_ready};
use api_typed::time::to_api_time;
use k8s_openapi::Resource as _;
use k8s_openapi::api::batch::v1::Job;

use super::objects::{self, RETRY_SECONDS};
use super::pulls::{self, Pulls};
use super::readiness::{Need, Readiness};
use super::view::{Stage, View};
use super::writers::{self, Takeover};
use super::{early_exits, exits, jobs, kept};
use crate::framework::plan::{Plan, PlannedWrite};
use crate::framework::time::add_seconds;

/// State of the objects of the target revision, and the writes that they need.
#[derive(Default)]
pub(super) struct Rollout<'a> {
    /// Workloads, each after its dependencies.
    pub workloads: Vec<Progress<'a>>,
    /// Workloads that are deleted now, because another one takes over their files. Those that the
    /// revision has are then created again.
    pub replaced: BTreeSet<ObjectId>,
    /// Jobs of other revisions that must end first.
    pub protected: Vec<&'a Job>,
    /// Pulls that must end first.
    pub pulls: Pulls,
    takeovers: Vec<Takeover>,
    /// Why an object that is no workload cannot be written. No workload is written meanwhile.
    blocker: Option<String>,
    object_writes: Vec<PlannedWrite>,
    workload_writes: Vec<PlannedWrite>,
}

/// State of one workload.
pub(super) struct Progress<'a> {
    pub workload: &'a Workload<'a>,
    pub status: WorkloadStatus,
    pub readiness: Readiness<'a>,
    /// Whether it needs no write.
    pub is_applied: bool,
    /// Whether another workload waits for it.
    pub is_awaited: bool,
}

// === impl Rollout ===

impl<'a> Rollout<'a> {
    /// Decides about each object. Adds the runs of Jobs that start to the status.
    pub fn plan(
        view: &View<'a>,
        workloads: &'a [Workload<'a>],
        status: &mut AppStatus,
        plan: &mut Plan,
    ) -> Self {
        let mut rollout = Self {
            protected: jobs::protected(view, &status.jobs),
            takeovers: writers::takeovers(view, workloads, &status.jobs),
            ..Self::default()
        };
        rollout.pulls = pulls::plan(view, workloads, &rollout.takeovers, status);
        let is_pulling = rollout.pulls.waiting.is_some();

        let entries = view
            .spec
            .objects
            .iter()
            .filter(|entry| ObjectId::of(entry).workload_kind().is_none());
        let entries = entries.filter(|entry| !objects::is_revoked(view, status, entry));
        let entries = entries.filter(|entry| !is_pulling || ObjectId::of(entry).is("", "Secret"));
        let mut changes: Vec<_> = view
            .spec
            .secrets
            .iter()
            .map(|name| objects::adopt_secret(view, name))
            .collect();
        changes.extend(entries.map(|entry| objects::apply(view, entry, plan)));
        for change in changes {
            match change {
                Ok(write) => rollout.object_writes.extend(write),
                Err(why) => {
                    plan.requeue_at(add_seconds(view.now, RETRY_SECONDS));
                    rollout.blocker.get_or_insert_with(|| why.to_string());
                }
            }
        }

        if !rollout.object_writes.is_empty() && rollout.wait_for_task(view, plan).is_some() {
            rollout.object_writes.clear();
        }

        if rollout.blocker.is_none() {
            rollout.blocker.clone_from(&rollout.pulls.waiting);
        }

        for workload in workloads {
            let previous = status
                .workloads
                .iter()
                .find(|status| is_status_of(status, workload));
            let record = carry_over(view, workload, previous, plan);
            let progress = rollout.plan_workload(view, workload, record, &mut status.jobs, plan);
            if view.is_applied(workload) && progress.status.state != WorkloadState::Waiting {
                exits::record(view, &progress.status, status);
            }
            rollout.workloads.push(progress);
        }
        early_exits::record(view, &mut rollout.workloads);
        rollout
    }

    fn plan_workload(
        &mut self,
        view: &View<'a>,
        workload: &'a Workload<'a>,
        mut status: WorkloadStatus,
        runs: &mut Vec<JobRuns>,
        plan: &mut Plan,
    ) -> Progress<'a> {
        let is_job = workload.kind == WorkloadKind::Job;
        let needs_write = if is_job {
            jobs::is_due(view, workload, runs)
        } else {
            !view.is_applied(workload)
        };

        // The deadline of a workload begins only after these waits.
        let mut waiting = self.pulls.waiting.clone();
        if waiting.is_none() && needs_write {
            waiting = self.wait_for_task(view, plan);
        }
        if waiting.is_none() && status.started_at.is_none() {
            waiting = self.wait(view, workload, &status);
        }

        let (mut readiness, need) = if let Some(why) = waiting {
            (Readiness::new(WorkloadState::Waiting, why), Need::Nothing)
        } else if let Some(why) = self.wait_for_others(view, workload) {
            (applying(), Need::Wait(why))
        } else if is_job {
            jobs::run(view, workload, runs, plan)
        } else {
            self.apply_service(view, workload, plan)
        };

        let is_applied = matches!(need, Need::Nothing);
        match need {
            Need::Write(write) if self.blocker.is_none() => self.workload_writes.push(*write),
            Need::Write(_) | Need::Nothing => {}
            Need::Wait(why) => {
                plan.requeue_at(add_seconds(view.now, RETRY_SECONDS));
                readiness.message = why;
            }
        }

        if is_job {
            status.name = jobs::current_name(view, workload, runs);
        }
        // A workload that waits for its dependencies can still be exited from an earlier revision.
        status.has_exited_pods =
            readiness.has_exited_pods || exits::is_stopped_by_exit(view, workload);
        if readiness.state == WorkloadState::Waiting && !is_job {
            status.has_exited_pods |= Readiness::of(view, workload, plan).has_exited_pods;
        }
        // A worker Job may fail only because its database is stopped.
        status.was_unhealthy |= workload.may_run_forever() && view.spec.stopped_server().is_some();
        update_status(view, workload, &mut status, &mut readiness);
        Progress {
            workload,
            status,
            readiness,
            is_applied,
            is_awaited: false,
        }
    }

    /// Returns the state of a workload that is no Job, and what the workload needs.
    fn apply_service(
        &mut self,
        view: &View<'a>,
        workload: &Workload,
        plan: &mut Plan,
    ) -> (Readiness<'a>, Need) {
        match objects::apply(view, workload.entry, plan) {
            Err(why) => (applying(), Need::Wait(why.to_string())),
            Ok(Some(mut write)) => {
                if exits::stays_exited(view, workload)
                    && let Some(exited) = exits::apply_exited(view, workload)
                {
                    write = exited;
                }
                (applying(), Need::Write(Box::new(write)))
            }
            Ok(None) => {
                let readiness = Readiness::of(view, workload, plan);
                if readiness.state == WorkloadState::Completed
                    && !exits::is_stopped_by_exit(view, workload)
                {
                    self.workload_writes
                        .extend(exits::apply_exited(view, workload));
                }
                self.workload_writes.extend(exits::clean_up(view, workload));
                (readiness, Need::Nothing)
            }
        }
    }

    /// Blocks all writes if a task of another revision runs, and returns the message about that.
    fn wait_for_task(&mut self, view: &View, plan: &mut Plan) -> Option<String> {
        // In these stages, a write can only repair what the task may need.
        if matches!(view.stage, Stage::Settled | Stage::Stopped) {
            return None;
        }

        let why = jobs::waiting_for(self.protected.first()?);
        plan.requeue_at(add_seconds(view.now, RETRY_SECONDS));
        self.blocker = Some(why.clone());
        Some(why)
    }

    /// Returns why a workload cannot be written yet: its files have another writer.
    fn wait_for_others(&mut self, view: &View, workload: &Workload) -> Option<String> {
        if let Some(why) = kept::wait_for_migration(view, workload) {
            return Some(why);
        }

        let own = self
            .takeovers
            .iter()
            .filter(|takeover| takeover.to == workload.id || takeover.from == workload.id);
        let Takeover { from, to, location } = own.clone().next()?;

        if self.blocker.is_none() {
            self.replaced
                .extend(own.map(|takeover| takeover.from.clone()));
        }
        Some(format!(
            "waiting until {from} has stopped, because {to} takes over {location}"
        ))
    }

    /// Returns why a workload that the rollout has not reached yet must wait.
    fn wait(
        &mut self,
        view: &View,
        workload: &Workload,
        status: &WorkloadStatus,
    ) -> Option<String> {
        match view.stage {
            Stage::Stopped => {
                return Some("was not applied, because the revision has failed".to_owned());
            }
            _ if is_stopped(workload.entry) => return None,
            Stage::Progressing => {}
            _ => return None,
        }

        // A Job has only one attempt, so it must find all its objects.
        let lacks_objects = workload.kind == WorkloadKind::Job && !self.has_objects();
        if self.blocker.is_some() || lacks_objects {
            return Some(match self.protected.first() {
                Some(job) => jobs::waiting_for(job),
                None => "waiting for other objects".to_owned(),
            });
        }

        let is_unchanged = status.earlier_restarts.is_some();
        for dependency in &workload.dependencies {
            let condition = dependency.condition;
            let Some(other) = self.workloads.get_mut(dependency.position) else {
                continue;
            };
            let is_reached = other.status.state != WorkloadState::Waiting;
            if other.meets(condition) || is_reached && is_unchanged && other.status.was_unhealthy {
                continue;
            }

            other.is_awaited = true;
            let verb = if condition == StartCondition::Healthy {
                "is"
            } else {
                "has"
            };
            return Some(format!(
                "waiting until {} {verb} {condition}",
                other.status.service
            ));
        }
        None
    }

    /// Returns whether all objects that are no workloads are applied.
    pub fn has_objects(&self) -> bool {
        self.blocker.is_none() && self.object_writes.is_empty()
    }

    /// Returns whether the revision needs nothing more to be ready.
    pub fn is_ready(&self) -> bool {
        self.has_objects()
            && self
                .workloads
                .iter()
                .all(|progress| progress.readiness.is_done() || progress.is_excused())
    }

    /// Returns why an object cannot be written.
    pub fn write_problem(&self, view: &View) -> Option<String> {
        let has_writes = !self.object_writes.is_empty() || !self.workload_writes.is_empty();
        if self.blocker.is_some() || !has_writes {
            return self.blocker.clone();
        }
        view.write_error.map(str::to_owned)
    }

    /// Returns the first reason why not everything is ready.
    pub fn problem(&self, view: &View) -> Option<String> {
        let unready = || {
            self.workloads
                .iter()
                .find(|progress| !progress.readiness.is_done())
                .map(Progress::describe)
        };
        let outdated = || {
            self.workloads
                .iter()
                .find(|progress| progress.readiness.is_outdated)
                .map(Progress::describe)
        };
        let unapplied = || (!self.has_objects()).then(|| "applying its objects".to_owned());
        self.write_problem(view)
            .or_else(unready)
            .or_else(unapplied)
            .or_else(outdated)
    }

    /// Returns the writes of the objects that are no workloads, and the writes of the workloads.
    pub fn take_writes(&mut self) -> (Vec<PlannedWrite>, Vec<PlannedWrite>) {
        (
            std::mem::take(&mut self.object_writes),
            std::mem::take(&mut self.workload_writes),
        )
    }
}

// === impl Progress ===

impl Progress<'_> {
    fn meets(&self, condition: StartCondition) -> bool {
        let Readiness { state, pods, .. } = &self.readiness;
        match condition {
            StartCondition::Started => self.readiness.has_started(),
            StartCondition::Healthy => {
                self.readiness.is_done()
                    || self.workload.kind == WorkloadKind::Job
                        && pods.iter().any(|pod| is_ready(pod))
            }
            StartCondition::Completed => *state == WorkloadState::Completed,
        }
    }

    /// Returns whether the revision is not to blame if the workload is unhealthy, and does not need
    /// it.
    pub fn is_excused(&self) -> bool {
        let is_reached = self.status.state != WorkloadState::Waiting;
        self.status.was_unhealthy && is_reached && self.is_applied && !self.is_awaited
    }

    /// Returns whether the revision changes the workload, or an earlier one that has not succeeded.
    pub fn is_changed(&self) -> bool {
        self.status.earlier_restarts.is_none()
    }

    /// Returns the workload as `KIND/NAME`.
    pub fn name(&self) -> String {
        format!("{}/{}", self.status.kind, self.status.name)
    }

    pub fn describe(&self) -> String {
        format!("{}: {}", self.name(), self.status.message)
    }
}

fn applying<'a>() -> Readiness<'a> {
    Readiness::new(WorkloadState::Progressing, "is being applied")
}

/// Brings the status of a workload up to date.
fn update_status(
    view: &View,
    workload: &Workload,
    status: &mut WorkloadStatus,
    readiness: &mut Readiness,
) {
    // A workload that was ready gets the whole deadline to become ready again.
    let is_unready =
        status.state == WorkloadState::Ready && readiness.state == WorkloadState::Progressing;
    if is_unready || status.started_at.is_none() && readiness.state != WorkloadState::Waiting {
        status.started_at = Some(to_api_time(view.now));
    }

    let has_failed = view.stage == Stage::Stopped && status.state == WorkloadState::Failed;
    if has_failed && readiness.state == WorkloadState::Progressing {
        readiness.state = WorkloadState::Failed;
    }

    let is_applied = workload.kind == WorkloadKind::Job || view.is_applied(workload);
    status.applied_digest = (!is_applied).then(|| view.applied_digest(&workload.id).to_owned());
    status.state = readiness.state;
    status.message.clone_from(&readiness.message);
}

fn is_status_of(status: &WorkloadStatus, workload: &Workload) -> bool {
    let name = match status.kind.as_str() {
        Job::KIND => status.name.rsplit_once('-').map_or("", |(name, _)| name),
        _ => &status.name,
    };
    status.kind == workload.id.kind && name == workload.id.name
}

/// Returns the stored status of a workload, or at the beginning of a revision its first one.
fn carry_over(
    view: &View,
    workload: &Workload,
    previous: Option<&WorkloadStatus>,
    plan: &mut Plan,
) -> WorkloadStatus {
    let beginning = view.beginning();
    let stored = match previous {
        Some(previous) if beginning.is_none() => previous.clone(),
        _ => WorkloadStatus::default(),
    };
    let mut status = WorkloadStatus {
        kind: workload.id.kind.clone(),
        name: workload.id.name.clone(),
        service: workload.service.to_owned(),
        ..stored
    };
    // What fails while a server is stopped may only lack that server. A rollback would start it
    // again.
    let has_stopped_server = view.spec.stopped_server().is_some();
    // A workload counts as changed if an earlier revision has changed it and has not succeeded.
    if let Some((was_settled, previous)) = beginning.zip(previous)
        && (was_settled || has_stopped_server || previous.earlier_restarts.is_some())
        && workload.kind != WorkloadKind::Job
        && matches!(objects::apply(view, workload.entry, plan), Ok(None))
    {
        let readiness = Readiness::of(view, workload, plan);
        status.earlier_restarts = Some(restarts(&readiness));
        status.was_unhealthy =
            has_stopped_server || (!readiness.is_done() && (was_settled || previous.was_unhealthy));
    }
    status
}

/// Returns the number of restarts of all containers of a workload.
fn restarts(readiness: &Readiness) -> i64 {
    readiness
        .pods
        .iter()
        .flat_map(|pod| container_statuses(pod))
        .map(|container| i64::from(container.restart_count))
        .sum()
}
