//! Decides when a revision of an App is ready, has succeeded or has failed, and when a rollback is
//! over.

use api_typed::app::{
    AppObjects, AppStatus, ObjectId, Phase, Revision, WorkloadKind, WorkloadState,
};
use api_typed::object::Object as _;
use api_typed::pod::{is_active, is_ready, node_name};
use api_typed::time::to_api_time;
use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

use super::failure::{self, APPLY_FAILED, Failure, RevisionError};
use super::history::{self, set_phase};
use super::rollout::{Progress, Rollout};
use super::view::{Stage, View};
use super::{AppController, early_exits, failed_pod, jobs, kept, objects};
use crate::framework::controller::Context;
use crate::framework::plan::{Plan, PlannedWrite};
use crate::framework::time::add_seconds;
use crate::workloads::release_health::{
    CRASHED, GATEWAY_ERRORS, Outages, Release, ReleaseNodes, RouteVerdict, are_failing,
    have_recovered, route_name,
};

/// Reason of a failure: a Job has failed.
const JOB_FAILED: &str = "JobFailed";
/// Reason of a failure: a workload has missed its deadline.
const NOT_READY: &str = "NotReady";
/// Maximum time for which a rollback keeps what the failed revision has added, while the pods of
/// the rollback are missing or have no node. These pods may need the resources.
const MAX_OVERLAP_SECONDS: i64 = 60;

/// Input of the decision about the phase of an App.
pub(super) struct Phases<'a> {
    pub controller: &'a AppController,
    pub view: &'a View<'a>,
    pub rollout: &'a Rollout<'a>,
    pub nodes: &'a ReleaseNodes<'a>,
    /// Objects that are still to be pruned.
    pub removed: &'a [(ObjectId, Option<PlannedWrite>)],
    /// Why one of these objects cannot be pruned.
    pub obstacle: Option<&'a str>,
}

/// Returns the nodes of the rollout. Tells in the message of each workload for which node it waits.
pub(super) fn observe_nodes<'a>(
    outages: &'a Outages,
    view: &View,
    rollout: &mut Rollout,
    cx: &Context,
    plan: &mut Plan,
) -> ReleaseNodes<'a> {
    let mut nodes = ReleaseNodes::new(outages, cx);
    let phase = view.app.status.as_ref().and_then(|status| status.phase);
    let has_failed = phase == Some(Phase::Failed) && view.beginning().is_none();
    if view.stage == Stage::Settled || has_failed {
        return nodes;
    }

    for progress in &mut rollout.workloads {
        if progress.status.was_unhealthy && !progress.is_awaited {
            continue;
        }
        let pods = if progress.workload.kind == WorkloadKind::Job {
            progress.readiness.pods.clone()
        } else {
            view.pods(&progress.workload.id)
        };
        if let Some(waiting) = nodes.add_workload(view.cache, &pods, plan) {
            progress.status.message = format!("{waiting}; {}", progress.status.message);
        }
    }
    nodes
}

impl Phases<'_> {
    /// Moves the last revision to its next phase, or returns its failure. Adds live reads and
    /// deadlines to the plan.
    pub fn advance(&self, status: &mut AppStatus, plan: &mut Plan) -> Option<Failure> {
        let mut last = status.revisions.last()?.clone();
        match self.view.stage {
            Stage::Settled => return None,
            Stage::Stopped => {
                if self.has_recovered(&last, plan) {
                    history::resume(status, self.view.now);
                }
                return None;
            }
            Stage::RollingBack => {
                self.finish_rollback(status, &last, plan);
                return None;
            }
            Stage::Progressing | Stage::Observing => {}
        }

        let failure = self.check_workloads(status, &last, plan);
        if let Some(failure) = failure.or_else(|| self.check_objects(&last, plan)) {
            return Some(failure);
        }

        if self.view.stage == Stage::Progressing {
            if !self.rollout.is_ready() {
                return None;
            }
            last = self.begin_observation(status)?.clone();
        }
        self.observe(status, &last, plan)
    }

    /// Returns why the target revision is not ready, or why the rollback has not ended.
    pub fn problem(&self) -> Option<String> {
        if let Some(obstacle) = self.obstacle {
            return Some(obstacle.to_owned());
        }

        // Nothing is pruned while a task runs.
        if self.view.stage == Stage::RollingBack
            && !self.removed.is_empty()
            && let Some(job) = self.rollout.protected.first()
        {
            return Some(jobs::waiting_for(job));
        }
        self.rollout.problem(self.view)
    }

    /// Returns whether a rollback keeps an object of the failed revision, because pods of that
    /// revision may still use the object.
    pub fn is_needed_in_rollback(
        &self,
        id: &ObjectId,
        status: &AppStatus,
        plan: &mut Plan,
    ) -> bool {
        let Some(failed) = status.revisions.last() else {
            return false;
        };
        if Stage::of(status) != Stage::RollingBack || route_name(&id.kind, &id.name).is_some() {
            return false;
        }
        if !self.view.migrations.is_empty() {
            return true;
        }

        // The workload that has failed can still have the pods of a superseded revision.
        let is_cause = failed.workload.as_ref() == Some(&id.to_string());
        let is_useless = is_cause && !objects::may_have_ready_pod(self.view, id);
        let deadline = add_seconds(self.time(failed.failed_at.as_ref()), MAX_OVERLAP_SECONDS);
        !is_useless
            && !self.rollout.is_ready()
            && (!self.rollout.protected.is_empty()
                || !plan.is_due(deadline, self.view.now)
                || self.are_pods_starting())
    }

    /// Returns whether all pods of the target revision have a node, and some are not ready yet.
    fn are_pods_starting(&self) -> bool {
        let mut is_starting = false;
        for workload in &self.rollout.workloads {
            for pod in workload.readiness.pods.iter().filter(|pod| is_active(pod)) {
                if node_name(pod).is_none() {
                    return false;
                }
                is_starting |= !is_ready(pod);
            }
        }
        is_starting
    }

    /// Converts a time of the status to the current clock.
    fn time(&self, time: Option<&Time>) -> Timestamp {
        time.map_or(self.view.now, |time| {
            self.controller.clock_steps.adjust(time.0, self.view.now)
        })
    }

    /// Returns whether the progress deadline has passed since a time, in observed time.
    fn is_overdue(&self, since: Option<&Time>, plan: &mut Plan) -> bool {
        let seconds = self.view.spec.rollout.progress_deadline_seconds;
        self.nodes
            .has_observed(self.time(since), seconds.into(), plan)
    }

    /// Returns the first failure of a workload. A broken service with a new image on its volume
    /// comes before the other workloads, because they may only be waiting for its migration.
    fn check_workloads(
        &self,
        status: &AppStatus,
        revision: &Revision,
        plan: &mut Plan,
    ) -> Option<Failure> {
        let mut first = None;
        for progress in &self.rollout.workloads {
            let Some(failure) = self.check_workload(progress, revision, plan) else {
                continue;
            };

            let is_new = |image: &str| {
                status
                    .started_images
                    .is_new(&progress.status.service, image)
            };
            if !failure.broken.is_empty() && progress.workload.images().into_iter().any(is_new) {
                return Some(failure);
            }
            first.get_or_insert(failure);
        }
        first
    }

    fn check_workload(
        &self,
        progress: &Progress,
        revision: &Revision,
        plan: &mut Plan,
    ) -> Option<Failure> {
        let status = &progress.status;
        let (reason, message) = if status.state == WorkloadState::Failed && !progress.is_excused() {
            (
                JOB_FAILED,
                format!("{} {}", progress.name(), status.message),
            )
        } else if let Some(message) = self.check_crashes(progress, revision) {
            (CRASHED, message)
        } else {
            self.check_deadline(progress, revision, plan)?
        };

        // A service that lacks a dependency is not broken itself.
        let mut broken = Vec::new();
        if progress.workload.uses.is_empty() || status.dependencies_ready_at.is_some() {
            broken.push(status.service.clone());
        }
        Some(Failure {
            reason,
            message,
            workload: Some(progress.name()),
            pod: failed_pod::of_workload(self.view, progress),
            broken,
        })
    }

    /// Returns the reason and the message of the failure if a workload has missed the deadline.
    fn check_deadline(
        &self,
        progress: &Progress,
        revision: &Revision,
        plan: &mut Plan,
    ) -> Option<(&'static str, String)> {
        let status = &progress.status;
        if status.state != WorkloadState::Progressing || progress.is_excused() {
            return None;
        }

        // A restore or a recovery begins the revision again.
        let starts = [
            &status.started_at,
            &status.dependencies_ready_at,
            &revision.started_at,
            &revision.failed_at,
        ];
        let since = starts
            .into_iter()
            .flatten()
            .max_by_key(|time| self.time(Some(*time)));
        if !self.is_overdue(since, plan) {
            return None;
        }
        if !progress.is_applied {
            let why = self.rollout.write_problem(self.view);
            return Some((APPLY_FAILED, why.unwrap_or_else(|| progress.describe())));
        }

        let is_job = progress.workload.kind == WorkloadKind::Job;
        let missed = if is_job {
            "has not completed"
        } else {
            "is not ready"
        };
        let seconds = self.view.spec.rollout.progress_deadline_seconds;
        let mut message = format!(
            "{} {missed} after {seconds} seconds: {}",
            progress.name(),
            status.message
        );
        if is_job
            && progress
                .readiness
                .pods
                .iter()
                .any(|pod| jobs::is_running(pod))
        {
            message.push_str(", and is not stopped");
        }
        Some((NOT_READY, message))
    }

    fn check_crashes(&self, progress: &Progress, revision: &Revision) -> Option<String> {
        // A Job has its own limit.
        if progress.workload.kind == WorkloadKind::Job || progress.status.was_unhealthy {
            return None;
        }

        // An unchanged workload can crash in a good release too, while another service restarts.
        let began = if progress.is_changed() {
            revision.started_at.as_ref()?
        } else {
            revision.ready_at.as_ref()?
        };
        let since = match early_exits::end(self.view, progress, &self.rollout.workloads) {
            Some(end) => end.max(revision.failed_at.as_ref().unwrap_or(began).0),
            None => Timestamp::MAX,
        };

        let pods = progress.readiness.pods.iter().copied();
        let groups = self.nodes.crashes_count_from(pods, since);
        groups
            .into_iter()
            .find_map(|(from, pods)| self.controller.crashes.check(pods, from, self.view.now))
    }

    fn check_objects(&self, revision: &Revision, plan: &mut Plan) -> Option<Failure> {
        let since = revision.ready_at.as_ref().or(revision.started_at.as_ref());
        if self.rollout.has_objects() || !self.is_overdue(since, plan) {
            return None;
        }

        let mut message = self.rollout.write_problem(self.view)?;
        if self.rollout.pulls.waiting.is_some() {
            let seconds = self.view.spec.rollout.progress_deadline_seconds;
            message = format!(
                "an image is missing after {seconds} seconds, so no service was stopped: {message}"
            );
        }
        Some(Failure {
            reason: APPLY_FAILED,
            message,
            ..Failure::default()
        })
    }

    fn begin_observation<'s>(&self, status: &'s mut AppStatus) -> Option<&'s Revision> {
        let last = set_phase(status, Phase::Observing)?;
        last.ready_at = Some(to_api_time(self.view.now));
        Some(last)
    }

    fn observe(
        &self,
        status: &mut AppStatus,
        revision: &Revision,
        plan: &mut Plan,
    ) -> Option<Failure> {
        let view = self.view;
        let ids = view.spec.objects.iter().map(ObjectId::of);
        let mut routes: Vec<String> = ids
            .filter_map(|id| route_name(&id.kind, &id.name))
            .collect();
        let mut unobserved = None;
        if let Some(id) = view.spec.stopped_server()
            && !routes.is_empty()
        {
            unobserved = Some(format!("routes were not observed, because {id} is stopped"));
            routes.clear();
        }

        let observed_from = self.time(revision.ready_at.as_ref());
        let last_rollback = status
            .revisions
            .iter()
            .filter(|failed| failed.reason.as_deref() == Some(GATEWAY_ERRORS))
            .filter_map(|failed| Some(failed.failed_at.as_ref()?.0))
            .max();
        let release = Release {
            namespace: view.app.namespace(),
            routes: &routes,
            began: self.time(revision.started_at.as_ref()),
            observed_from,
            observed_until: add_seconds(
                observed_from,
                view.spec.rollout.observation_seconds.into(),
            ),
            last_rollback,
        };

        let workloads = &self.rollout.workloads;
        match self.nodes.check_routes(&release, view.reads) {
            RouteVerdict::Read(read) => plan.live_reads.push(read),
            RouteVerdict::Observing(next) => plan.requeue_at(next),
            RouteVerdict::Failed { .. } if early_exits::may_lack_service(view, workloads) => {
                self.begin_observation(status);
            }
            RouteVerdict::Failed { message, route } => {
                return Some(Failure {
                    reason: GATEWAY_ERRORS,
                    message,
                    workload: None,
                    pod: failed_pod::of_routes(view, workloads),
                    broken: self.backends(route.as_deref()),
                });
            }
            RouteVerdict::Passed(warning) if self.is_complete(revision, plan) => {
                set_phase(status, Phase::Succeeded)?.message =
                    self.warnings(warning.or(unobserved));
                status
                    .adopted
                    .retain(|id| self.removed.iter().any(|(removed, _)| removed == id));
            }
            RouteVerdict::Passed(_) => {}
        }
        None
    }

    /// Returns the services to which a route sends requests. `None` stands for all routes.
    fn backends(&self, route: Option<&str>) -> Vec<String> {
        let mut entries = self.view.spec.objects.clone();
        if let Some(route) = route {
            entries.retain(|entry| {
                let id = ObjectId::of(entry);
                route_name(&id.kind, &id.name).is_none_or(|name| name == route)
            });
        }

        // Error ignored: this reconcile has read the same entries already.
        let objects = AppObjects::parse_entries(&entries).unwrap_or_default();
        let owners = objects.pod_owners().iter();
        owners
            .filter(|owner| objects.has_route(owner))
            .map(|owner| owner.service.to_owned())
            .collect()
    }

    /// Returns whether a revision whose observation is over needs nothing more to succeed.
    fn is_complete(&self, revision: &Revision, plan: &mut Plan) -> bool {
        let workloads = &self.rollout.workloads;
        let ready_at = revision.ready_at.as_ref();
        let is_pruned = self.removed.is_empty() || self.is_overdue(ready_at, plan);

        // A pod without a probe is ready between its crashes.
        let is_failing = workloads.iter().any(|progress| {
            progress.is_changed() && are_failing(&progress.readiness.pods, self.view.now, plan)
        });
        let is_observed =
            early_exits::are_restarts_observed(self.view, workloads, self.time(ready_at), plan);
        is_pruned && is_observed && !is_failing && self.rollout.is_ready()
    }

    /// Returns what is wrong with a revision that succeeds.
    fn warnings(&self, of_routes: Option<String>) -> Option<String> {
        let workloads = &self.rollout.workloads;
        let mut warnings = Vec::from_iter(of_routes);
        if let Some(unready) = workloads
            .iter()
            .find(|progress| !progress.readiness.is_done())
        {
            warnings.push(format!(
                "{} is not ready, as before this revision",
                unready.name()
            ));
        }
        for progress in workloads {
            if progress.readiness.is_outdated {
                warnings.push(progress.describe());
            }
        }

        let unobserved = self.view.spec.objects.iter().map(ObjectId::of).find(|id| {
            id.is("", "Pod") || id.is("", "ReplicationController") || id.is("apps", "ReplicaSet")
        });
        if let Some(id) = unobserved {
            warnings.push(format!("{id} was not observed; use a Deployment or a Job"));
        }
        if let Some((id, _)) = self.removed.first() {
            warnings.push(format!("{id} could not be deleted"));
        }
        if let Some(job) = self.rollout.protected.first() {
            warnings.push(format!("Job/{} is still running", job.name()));
        }

        if warnings.is_empty() {
            return None;
        }
        Some(warnings.join("; "))
    }

    /// Returns whether a stopped revision can go on, because the workload that failed works by now.
    fn has_recovered(&self, failed: &Revision, plan: &mut Plan) -> bool {
        let workloads = &self.rollout.workloads;
        let cause = workloads
            .iter()
            .find(|progress| failed.workload == Some(progress.name()));
        let (Some(cause), Some(CRASHED | NOT_READY)) = (cause, failed.reason.as_deref()) else {
            return false;
        };

        // If only this service prevented the rollback, the failure of another workload can end in
        // a rollback. Otherwise that failure would only stop the revision a second time.
        let has_prevented_rollback = failed.stopped_for.as_ref() == Some(&cause.status.service);
        let are_all_up = workloads.iter().all(|progress| {
            let is_reached = progress.is_applied && progress.status.state != WorkloadState::Waiting;
            !is_reached || progress.readiness.is_done() || progress.is_excused()
        });

        (are_all_up || has_prevented_rollback && cause.readiness.is_done())
            && (cause.status.state == WorkloadState::Completed
                || have_recovered(&cause.readiness.pods, self.view.now, plan))
    }

    fn finish_rollback(&self, status: &mut AppStatus, failed: &Revision, plan: &mut Plan) {
        // A new image has yet to show that it works with the settings that have returned.
        let mut unproven = self
            .view
            .migrations
            .first()
            .map(|migration| &migration.service);
        let mut has_crashed = false;
        for progress in &self.rollout.workloads {
            let pods = &progress.readiness.pods;
            if !has_crashed
                && pods.iter().any(|pod| is_active(pod))
                && kept::has_new_image(status, &status.kept, progress.workload)
                && !have_recovered(pods, self.view.now, plan)
            {
                unproven = Some(&progress.status.service);
                has_crashed = self.check_crashes(progress, failed).is_some();
            }
        }

        if self.rollout.is_ready() && self.removed.is_empty() && unproven.is_none() {
            if let Some(last) = set_phase(status, Phase::RolledBack) {
                last.stopped_for = None;
            }
        } else if failed.phase == Phase::RollingBack
            && (has_crashed || self.is_overdue(failed.failed_at.as_ref(), plan))
        {
            set_phase(status, Phase::Failed);
            if let Some(obstacle) = self.obstacle {
                history::add_remark(status, obstacle);
            }
            if let Some(service) = unproven {
                failure::report(
                    self.view.app,
                    status,
                    &RevisionError::BrokenImage(service.clone()),
                );
            }
        }
    }
}
