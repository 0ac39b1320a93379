//! Applies the target revision of an App: first all that is no workload, then each workload when its dependencies hold.

use std::collections::BTreeSet;

use api_typed::app::{
    AppStatus, Dependency, JobInputs, JobRuns, ObjectId, SERVICE_LABEL, StartCondition, Workload,
    WorkloadKind, WorkloadState, WorkloadStatus, has_completed, is_stopped,
};
use api_typed::backup::data_identity;
use api_typed::object::Object as _;
use api_typed::pod::{container_statuses, is_ready};
use api_typed::time::to_api_time;
use k8s_openapi::Resource as _;
use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::api::batch::v1::Job;

use super::live::Live;
use super::objects::{self, RETRY_SECONDS};
use super::readiness::Readiness;
use super::view::{Stage, View};
use super::writers::{self, Takeover};
use super::{jobs, start_times};
use crate::framework::plan::{Plan, PlannedWrite};
use crate::framework::time::add_seconds;

/// State of the objects of the target revision, and the writes that they need.
#[derive(Default)]
pub(super) struct Rollout<'a> {
    /// Workloads, each after its dependencies.
    pub workloads: Vec<Progress<'a>>,
    /// Workloads that are deleted now, because another one takes over their files. Those that the revision has are
    /// then created again.
    pub replaced: BTreeSet<ObjectId>,
    /// Jobs of other revisions that must end first.
    pub protected: Vec<&'a Job>,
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

        let entries = view
            .spec
            .objects
            .iter()
            .filter(|entry| ObjectId::of(entry).workload_kind().is_none());
        let entries = entries.filter(|entry| !objects::is_revoked(view, status, entry));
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
                    rollout.blocker.get_or_insert(why);
                }
            }
        }

        for workload in workloads {
            let previous = status
                .workloads
                .iter()
                .find(|status| is_status_of(status, workload));
            let record = carry_over(view, workload, previous, plan);
            let progress =
                rollout.plan_workload(view, workload, workloads, record, &mut status.jobs, plan);
            rollout.workloads.push(progress);
        }
        start_times::record(view, &mut rollout.workloads);
        rollout
    }

    fn plan_workload(
        &mut self,
        view: &View<'a>,
        workload: &'a Workload<'a>,
        all: &[Workload],
        mut status: WorkloadStatus,
        runs: &mut Vec<JobRuns>,
        plan: &mut Plan,
    ) -> Progress<'a> {
        let claim_uid =
            |name: &str| match view.live(&ObjectId::new("", "PersistentVolumeClaim", name)) {
                Live::Found(meta) => Some(data_identity(&meta)),
                Live::Absent | Live::Unknown(_) => None,
            };
        let inputs = || JobInputs::of(workload, all, &claim_uid);

        let wait = || {
            self.wait(view, workload, &status)
                .or_else(|| jobs::wait_for_databases(view, workload, all, plan))
        };
        let waiting = status.started_at.is_none().then(wait).flatten();
        let applying = || Readiness::new(WorkloadState::Progressing, "is being applied");
        let (mut readiness, change) = if let Some(why) = waiting {
            let is_job = workload.kind == WorkloadKind::Job;
            let deletion = if is_job {
                jobs::stop_superseded(view, workload, &inputs(), runs)
            } else {
                None
            };
            (Readiness::new(WorkloadState::Waiting, why), Ok(deletion))
        } else if let Some(why) = self.wait_for_others(view, workload, plan) {
            (applying(), Err(why))
        } else if jobs::has_just_become_one_shot(workload, runs) {
            (applying(), Err("has completed".to_owned()))
        } else if workload.kind == WorkloadKind::Job && is_stopped(workload.entry) {
            jobs::stop(view, workload, runs)
        } else if workload.kind == WorkloadKind::Job {
            jobs::run(view, workload, inputs(), runs, plan)
        } else {
            match objects::apply(view, workload.entry, plan) {
                Ok(None) => (Readiness::of(view, workload, plan), Ok(None)),
                change => (applying(), change),
            }
        };
        if readiness.pods.iter().any(|pod| has_completed(pod)) {
            jobs::record_one_shot(view, workload, inputs(), runs);
        }

        if workload.kind != WorkloadKind::Job && matches!(change, Ok(Some(_))) {
            jobs::forget_inputs(
                view,
                workload,
                &JobInputs::of(workload, &[], &claim_uid),
                runs,
            );
        }

        let is_applied = matches!(change, Ok(None));
        match change {
            Ok(write) => self
                .workload_writes
                .extend(write.filter(|_| self.blocker.is_none())),
            Err(why) => {
                plan.requeue_at(add_seconds(view.now, RETRY_SECONDS));
                readiness.message = why;
            }
        }

        if workload.kind == WorkloadKind::Job {
            status.name = jobs::current_name(view, workload, runs);
        }
        // A worker may fail only because its database is stopped.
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

    /// Returns why a workload cannot be written yet: a migration may be connected to it, or its files have another writer.
    fn wait_for_others(
        &mut self,
        view: &View,
        workload: &Workload,
        plan: &mut Plan,
    ) -> Option<String> {
        let mut must_end = |job: &Job| {
            job.label(SERVICE_LABEL) == Some(workload.service)
                || jobs::may_use(job, workload)
                    && Readiness::of(view, workload, plan)
                        .pods
                        .iter()
                        .any(|pod| is_ready(pod))
        };
        if workload.kind != WorkloadKind::Job
            && !view.is_applied(workload)
            && let Some(job) = self.protected.iter().find(|job| must_end(job))
        {
            return Some(jobs::waiting_for(job));
        }

        let own = self
            .takeovers
            .iter()
            .filter(|it| it.to == workload.id || it.from == workload.id);
        let Takeover { from, to, location } = own.clone().next()?;

        // A migration can be waiting for this very workload, if its predecessor does not answer.
        let may_be_used = objects::may_have_ready_pod(view, from);
        // The gateway already sends requests to a successor with a route, so that one waits only for a Job that needs it.
        let must_wait = |job: &Job| {
            !workload.has_route
                || from.is_job()
                || jobs::may_use(job, workload)
                || jobs::depends_on(job, &from.name)
        };
        let needs_successor =
            |job: &Job| jobs::depends_on(job, &to.name) && !jobs::depends_on(job, &from.name);
        if let Some(job) = self
            .protected
            .iter()
            .find(|job| may_be_used && must_wait(job) && !needs_successor(job))
        {
            return Some(jobs::waiting_for(job));
        }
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
            // A run records the uids of its claims, so they are created first.
            Stage::Progressing
                if self.blocker.is_some()
                    || workload.kind == WorkloadKind::Job && !self.has_objects() =>
            {
                return Some("waiting for other objects".to_owned());
            }
            Stage::Progressing => {}
            _ => return None,
        }
        let is_unchanged = status.earlier_restarts.is_some();
        workload.dependencies.iter().find_map(
            |&Dependency {
                 position,
                 condition,
             }| {
                let other = self.workloads.get_mut(position)?;
                let is_reached = other.status.state != WorkloadState::Waiting;
                if other.meets(condition)
                    || is_reached && is_unchanged && other.status.was_unhealthy
                {
                    return None;
                }
                other.is_awaited = true;
                let verb = if condition == StartCondition::Healthy {
                    "is"
                } else {
                    "has"
                };
                Some(format!(
                    "waiting until {} {verb} {condition}",
                    other.status.service
                ))
            },
        )
    }

    /// Returns whether all objects that are no workloads are those of the revision.
    pub fn has_objects(&self) -> bool {
        self.blocker.is_none() && self.object_writes.is_empty()
    }

    /// Returns whether the revision needs nothing more to be ready.
    pub fn is_ready(&self) -> bool {
        self.has_objects()
            && self
                .workloads
                .iter()
                .all(|it| it.readiness.is_done() || it.is_excused())
    }

    /// Returns why an object cannot be written.
    pub fn write_problem(&self, view: &View) -> Option<String> {
        let has_writes = !self.object_writes.is_empty() || !self.workload_writes.is_empty();
        self.blocker
            .clone()
            .or_else(|| view.write_error.filter(|_| has_writes).map(str::to_owned))
    }

    /// Returns the first reason why not everything is ready.
    pub fn problem(&self, view: &View) -> Option<String> {
        let unready = || {
            self.workloads
                .iter()
                .find(|it| !it.readiness.is_done())
                .map(Progress::describe)
        };
        let outdated = || {
            self.workloads
                .iter()
                .find(|it| it.readiness.is_outdated)
                .map(Progress::describe)
        };
        let unapplied = || (!self.has_objects()).then(|| "applying its objects".to_owned());
        self.write_problem(view)
            .or_else(unready)
            .or_else(unapplied)
            .or_else(outdated)
    }

    /// Returns the writes of the objects that are no workloads, and those of the workloads.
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

    /// Returns whether the revision is not to blame if the workload is unhealthy, and does not need it.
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

    let is_starting = view.stage == Stage::Progressing
        && status.earlier_restarts.is_none()
        && status.state != WorkloadState::Ready;
    if !workload.has_route {
        status.start_seconds = None;
    } else if is_starting || status.start_seconds.is_none() {
        let usual = start_times::usual_seconds(view, &readiness.pods, status.start_seconds);
        status.start_seconds = usual
            .filter(|_| readiness.state == WorkloadState::Ready)
            .or(status.start_seconds);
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
    // A Deployment can turn out to be a one-shot service.
    let is_one_shot = status.kind == Deployment::KIND && workload.may_run_forever();
    (status.kind == workload.id.kind || is_one_shot) && name == workload.id.name
}

/// Returns the stored status of a workload, or at the beginning of a revision its first one.
fn carry_over(
    view: &View,
    workload: &Workload,
    previous: Option<&WorkloadStatus>,
    plan: &mut Plan,
) -> WorkloadStatus {
    let beginning = view.beginning();
    let mut status = WorkloadStatus {
        kind: workload.id.kind.clone(),
        name: workload.id.name.clone(),
        service: workload.service.to_owned(),
        start_seconds: previous.and_then(|previous| previous.start_seconds),
        ..previous
            .filter(|_| beginning.is_none())
            .cloned()
            .unwrap_or_default()
    };
    // What fails while a server is stopped may only lack that server. A rollback would start it again.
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
        .map(|it| i64::from(it.restart_count))
        .sum()
}
