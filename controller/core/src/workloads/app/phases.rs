//! Decides when a revision of an App is ready, has succeeded or has failed, and when a rollback is over.

use api_typed::app::{AppStatus, ObjectId, Phase, Revision, WorkloadKind, WorkloadState};
use api_typed::object::Object as _;
use api_typed::time::to_api_time;
use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

use super::history::{self, APPLY_FAILED, Failure, set_phase};
use super::rollout::{Progress, Rollout};
use super::view::{Stage, View};
use super::{AppController, failed_pod, jobs, kept, objects, start_times};
use crate::framework::plan::{Plan, PlannedWrite};
use crate::framework::time::add_seconds;
use crate::workloads::release_health::{
    CRASHED, GATEWAY_ERRORS, Release, RouteVerdict, are_failing, check_routes, have_recovered,
    route_name,
};

/// Reason of a failure: a Job has failed.
const JOB_FAILED: &str = "JobFailed";
/// Reason of a failure: a workload has missed its deadline.
const NOT_READY: &str = "NotReady";
/// Maximum time for which a rollback keeps what the failed revision has added. Its pods may need those resources.
const MAX_OVERLAP_SECONDS: i64 = 60;

/// Input of the decision about the phase of an App.
pub(super) struct Phases<'a> {
    pub controller: &'a AppController,
    pub view: &'a View<'a>,
    pub rollout: &'a Rollout<'a>,
    /// Objects that are still to be pruned.
    pub removed: &'a [(ObjectId, Option<PlannedWrite>)],
}

impl Phases<'_> {
    /// Moves the last revision to its next phase, or returns its failure. Adds live reads and deadlines to the plan.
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
        let mut workloads = self.rollout.workloads.iter();
        let failure = workloads.find_map(|workload| self.check_workload(workload, &last, plan));
        if let Some(failure) = failure.or_else(|| self.check_objects(&last, plan)) {
            return Some(failure);
        }
        if self.view.stage == Stage::Progressing {
            if !self.rollout.is_ready() {
                return None;
            }
            last.ready_at = Some(to_api_time(self.view.now));
            set_phase(status, Phase::Observing)?
                .ready_at
                .clone_from(&last.ready_at);
        }
        self.observe(status, &last, plan)
    }

    /// Returns whether a rollback keeps an object of the failed revision, because pods of that revision may still use it.
    pub fn is_needed_in_rollback(
        &self,
        id: &ObjectId,
        status: &AppStatus,
        plan: &mut Plan,
    ) -> bool {
        let Some(failed) = status
            .revisions
            .last()
            .filter(|_| Stage::of(status) == Stage::RollingBack)
        else {
            return false;
        };

        // The workload that has failed can still have the pods of a superseded revision.
        let is_cause = failed.workload.as_ref() == Some(&id.to_string());
        let is_useless = is_cause && !objects::may_have_ready_pod(self.view, id);
        let deadline = add_seconds(self.time(failed.failed_at.as_ref()), MAX_OVERLAP_SECONDS);
        !is_useless
            && route_name(&id.kind, &id.name).is_none()
            && !self.rollout.is_ready()
            && (!self.rollout.protected.is_empty() || !plan.is_due(deadline, self.view.now))
    }

    /// Converts a time of the status to the current clock.
    fn time(&self, time: Option<&Time>) -> Timestamp {
        time.map_or(self.view.now, |time| {
            self.controller.clock_steps.adjust(time.0, self.view.now)
        })
    }

    /// Returns whether the progress deadline has passed since a time.
    fn is_overdue(&self, since: Option<&Time>, plan: &mut Plan) -> bool {
        let seconds = self.view.spec.rollout.progress_deadline_seconds;
        plan.is_due(add_seconds(self.time(since), seconds.into()), self.view.now)
    }

    fn check_workload(
        &self,
        workload: &Progress,
        revision: &Revision,
        plan: &mut Plan,
    ) -> Option<Failure> {
        let failure = |reason, message| {
            let pod = failed_pod::of_workload(self.view, workload);
            Some(Failure {
                reason,
                message,
                workload: Some(workload.name()),
                pod,
            })
        };
        let status = &workload.status;
        if status.state == WorkloadState::Failed && !workload.is_excused() {
            return failure(
                JOB_FAILED,
                format!("{} {}", workload.name(), status.message),
            );
        }
        if let Some(message) = self.check_crashes(workload, revision) {
            return failure(CRASHED, message);
        }
        if status.state != WorkloadState::Progressing || workload.is_excused() {
            return None;
        }
        if let Some(message) = self.check_start_time(workload, plan) {
            return failure(NOT_READY, message);
        }

        let policy = &self.view.spec.rollout;
        let is_job = workload.workload.kind == WorkloadKind::Job;
        let is_running = is_job
            && workload
                .readiness
                .pods
                .iter()
                .any(|pod| jobs::is_running(pod));
        let waits_for_job = !workload.is_applied && !self.rollout.protected.is_empty();
        let seconds = if is_running || waits_for_job {
            policy.job_deadline_seconds()
        } else {
            policy.progress_deadline_seconds
        };

        // A restore begins the revision again.
        let times = [&status.started_at, &revision.started_at].map(|time| self.time(time.as_ref()));
        let later = [&status.dependencies_ready_at, &revision.failed_at]
            .into_iter()
            .flatten();
        let since = times
            .into_iter()
            .chain(later.map(|time| self.time(Some(time))))
            .max()?;
        if !plan.is_due(add_seconds(since, seconds.into()), self.view.now) {
            return None;
        }

        if !workload.is_applied {
            let why = self.rollout.write_problem(self.view);
            return failure(APPLY_FAILED, why.unwrap_or_else(|| workload.describe()));
        }
        let missed = if is_job {
            "has not completed"
        } else {
            "is not ready"
        };
        let outcome = if is_running {
            ", and is not stopped"
        } else {
            ""
        };
        let name = workload.name();
        failure(
            NOT_READY,
            format!(
                "{name} {missed} after {seconds} seconds: {}{outcome}",
                status.message
            ),
        )
    }

    /// Returns the message of the failure if a workload with a route takes much longer to start than usual.
    fn check_start_time(&self, workload: &Progress, plan: &mut Plan) -> Option<String> {
        // Without a rollback, waiting costs nothing.
        let status = self.view.app.status.as_ref()?;
        status
            .fallback(self.view.target)
            .filter(|_| self.view.app.spec.rollout.auto_rollback)?;

        let (since, seconds) = start_times::short_deadline(self.view, workload, plan)?;
        let since = since.max(start_times::unexcused_from(
            workload,
            &self.rollout.workloads,
        )?);
        let deadline = add_seconds(self.time(Some(&Time(since))), seconds.into());

        let usual = workload.status.start_seconds?.max(1);
        plan.is_due(deadline, self.view.now).then(|| {
            format!(
                "{} is not ready after {seconds} seconds, and usually is after {usual}: {}; if it needs longer, give \
                 it a start_period or a startup probe",
                workload.name(),
                workload.status.message
            )
        })
    }

    fn check_crashes(&self, workload: &Progress, revision: &Revision) -> Option<String> {
        // A Job has its own limit.
        if workload.workload.kind == WorkloadKind::Job || workload.status.was_unhealthy {
            return None;
        }
        let since = match workload.status.earlier_restarts {
            None => revision.started_at.as_ref()?,
            // An unchanged workload can crash in a good release too, while its database is recreated.
            Some(_) => revision.ready_at.as_ref()?,
        };
        let unexcused = start_times::unexcused_from(workload, &self.rollout.workloads)
            .unwrap_or(Timestamp::MAX);
        let pods = workload.readiness.pods.iter().copied();
        self.controller
            .crashes
            .check(pods, since.0.max(unexcused), self.view.now)
    }

    fn check_objects(&self, revision: &Revision, plan: &mut Plan) -> Option<Failure> {
        let since = revision.ready_at.as_ref().or(revision.started_at.as_ref());
        if self.rollout.has_objects() || !self.is_overdue(since, plan) {
            return None;
        }
        Some(Failure {
            reason: APPLY_FAILED,
            message: self.rollout.write_problem(self.view)?,
            workload: None,
            pod: None,
        })
    }

    fn observe(
        &self,
        status: &mut AppStatus,
        revision: &Revision,
        plan: &mut Plan,
    ) -> Option<Failure> {
        let View {
            app,
            spec,
            now,
            reads,
            ..
        } = *self.view;
        let ids = spec.objects.iter().map(ObjectId::of);
        let mut routes: Vec<String> = ids
            .filter_map(|id| route_name(&id.kind, &id.name))
            .collect();
        let stopped = spec.stopped_server().filter(|_| !routes.is_empty());
        routes.retain(|_| stopped.is_none());
        let observed_from = self.time(revision.ready_at.as_ref());
        let with_errors = status
            .revisions
            .iter()
            .filter(|it| it.reason.as_deref() == Some(GATEWAY_ERRORS));
        let release = Release {
            namespace: app.namespace(),
            routes: &routes,
            began: self.time(revision.started_at.as_ref()),
            observed_from,
            observed_until: add_seconds(observed_from, spec.rollout.observation_seconds.into()),
            last_rollback: with_errors
                .filter_map(|it| Some(it.failed_at.as_ref()?.0))
                .max(),
        };
        match check_routes(&release, now, reads) {
            RouteVerdict::Read(read) => plan.live_reads.push(read),
            RouteVerdict::Observing(next) => plan.requeue_at(next),
            RouteVerdict::Failed(message) => {
                let pod = failed_pod::of_routes(self.view, &self.rollout.workloads);
                return Some(Failure {
                    reason: GATEWAY_ERRORS,
                    message,
                    workload: None,
                    pod,
                });
            }
            RouteVerdict::Passed(warning) => {
                let warning = warning
                    .or(stopped
                        .map(|id| format!("routes were not observed, because {id} is stopped")));
                let is_pruned =
                    self.removed.is_empty() || self.is_overdue(revision.ready_at.as_ref(), plan);
                // A pod without a probe is ready between its crashes.
                let mut changed = self.rollout.workloads.iter().filter(|it| it.is_changed());
                let is_failing = changed.any(|it| are_failing(&it.readiness.pods, now, plan));
                let is_observed = start_times::are_restarts_observed(
                    self.view,
                    &self.rollout.workloads,
                    observed_from,
                    plan,
                );
                let is_settled = self.rollout.is_ready();
                if is_pruned && is_settled && !is_failing && is_observed {
                    let last = set_phase(status, Phase::Succeeded)?;
                    last.message = self.warnings(warning);
                    status
                        .revisions
                        .iter_mut()
                        .for_each(|revision| revision.started_with_data.clear());
                    status
                        .adopted
                        .retain(|id| self.removed.iter().any(|(removed, _)| removed == id));
                }
            }
        }
        None
    }

    /// Returns what is wrong with a revision that succeeds.
    fn warnings(&self, of_routes: Option<String>) -> Option<String> {
        let unready = self
            .rollout
            .workloads
            .iter()
            .find(|workload| !workload.readiness.is_done());
        let unready =
            unready.map(|it| format!("{} is not ready, as before this revision", it.name()));
        let unpruned = self
            .removed
            .first()
            .map(|(id, _)| format!("{id} could not be deleted"));
        let outdated = self
            .rollout
            .workloads
            .iter()
            .filter(|it| it.readiness.is_outdated);
        let outdated = outdated
            .map(Progress::describe)
            .reduce(|all, next| format!("{all}; {next}"));
        let unobserved = self.view.spec.objects.iter().map(ObjectId::of).find(|id| {
            id.is("", "Pod") || id.is("", "ReplicationController") || id.is("apps", "ReplicaSet")
        });
        let unobserved =
            unobserved.map(|id| format!("{id} was not observed; use a Deployment or a Job"));
        let running = self
            .rollout
            .protected
            .first()
            .map(|job| format!("Job/{} is still running", job.name()));
        let warnings: Vec<String> = [of_routes, unready, outdated, unobserved, unpruned, running]
            .into_iter()
            .flatten()
            .collect();
        (!warnings.is_empty()).then(|| warnings.join("; "))
    }

    /// Returns whether the workload that has failed a revision works by now, as do the others that were applied.
    fn has_recovered(&self, failed: &Revision, plan: &mut Plan) -> bool {
        let workloads = &self.rollout.workloads;
        // A Deployment can have turned out to be a one-shot service.
        let names = |it: &Progress| [it.name(), format!("Deployment/{}", it.workload.id.name)];
        let cause = workloads.iter().find(|it| {
            failed
                .workload
                .as_ref()
                .is_some_and(|name| names(it).contains(name))
        });
        let Some(cause) =
            cause.filter(|_| matches!(failed.reason.as_deref(), Some(CRASHED | NOT_READY)))
        else {
            return false;
        };

        let mut applied = workloads
            .iter()
            .filter(|it| it.is_applied && it.status.state != WorkloadState::Waiting);
        applied.all(|workload| workload.readiness.is_done() || workload.is_excused())
            && (cause.status.state == WorkloadState::Completed
                || have_recovered(&cause.readiness.pods, self.view.now, plan))
    }

    fn finish_rollback(&self, status: &mut AppStatus, failed: &Revision, plan: &mut Plan) {
        let mut are_kept_stable = true;
        for workload in &self.rollout.workloads {
            let service = &workload.status.service;
            let Some(revision) = kept::last_start(status, service) else {
                continue;
            };

            // Long after the rollback, a failure has other causes than the release.
            let may_return = failed.phase == Phase::RollingBack && workload.is_applied;
            let kept = status.kept.clone();
            // Its own deadline counts from when its dependencies were ready, so it ends after that of the rollback.
            let is_late = workload.status.state == WorkloadState::Progressing
                && workload.status.dependencies_ready_at.is_some()
                && !workload.is_excused()
                && self.is_overdue(failed.failed_at.as_ref(), plan);
            if may_return && (is_late || self.check_workload(workload, failed, plan).is_some()) {
                kept::release(self.view, status, service, revision);
            }
            if status.kept != kept {
                // The rollback of this service begins now.
                if let Some(last) = status.revisions.last_mut() {
                    last.failed_at = Some(to_api_time(self.view.now));
                }
                return;
            }
            if kept.iter().all(|it| it.service != *service) {
                continue;
            }

            let pods = &workload.readiness.pods;
            are_kept_stable &= pods.is_empty() || have_recovered(pods, self.view.now, plan);
        }

        if self.rollout.is_ready() && self.removed.is_empty() && are_kept_stable {
            set_phase(status, Phase::RolledBack);
        } else if self.is_overdue(failed.failed_at.as_ref(), plan) {
            set_phase(status, Phase::Failed);
        }
    }
}
