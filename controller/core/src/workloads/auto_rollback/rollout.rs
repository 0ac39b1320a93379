//! State machine of the rollout of a Deployment with automatic rollbacks.
//!
//! A rollout is *progressing* until only updated pods are left and all are available. It is then
//! *observed* for [`OBSERVATION_SECONDS`]. Crashes, errors at the gateway or a missed deadline fail
//! the rollout. Otherwise it succeeds, and its ReplicaSet is *good*: a target for later rollbacks.

use std::sync::Arc;

use api_typed::auto_rollback::{
    Failure, OBSERVING, PROGRESSING, RECORD, Record, SUCCEEDED_WITH_WARNING, State,
};
use api_typed::condition::HasConditions as _;
use api_typed::idle::is_scaled_to_zero;
use api_typed::object::Object as _;
use api_typed::pod_failure::FailedPod;
use api_typed::time::to_api_time;
use jiff::Timestamp;
use k8s_openapi::api::apps::v1::{Deployment, ReplicaSet};
use k8s_openapi::api::core::v1::Pod;

use super::{AutoRollbackController, Report, revision, routes};
use crate::framework::cache::Cache;
use crate::framework::controller::Context;
use crate::framework::plan::Plan;
use crate::framework::time::add_seconds;
use crate::workloads::deployment::annotations::REVISION_HISTORY;
use crate::workloads::release_health::{
    CRASHED, GATEWAY_ERRORS, Release, ReleaseNodes, RouteVerdict, have_recovered,
};

/// Seconds for which a finished rollout is observed.
const OBSERVATION_SECONDS: i64 = 60;
/// Maximum number of rollbacks from one template. A tool that keeps applying it would otherwise
/// never stop.
const MAX_ROLLBACKS: u32 = 3;
/// Reason of the condition `Progressing`, and of a failure.
const TIMED_OUT: &str = "ProgressDeadlineExceeded";
/// Kubernetes' default for `spec.progressDeadlineSeconds`.
const DEFAULT_DEADLINE_SECONDS: i32 = 600;

/// Suitability of a ReplicaSet as the target of a rollback, from worst to best.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum TargetRank {
    /// The ReplicaSet was replaced before its observation ended.
    PartlyObserved,
    /// The ReplicaSet is good, or was rolled out before automatic rollbacks were enabled.
    Good,
    /// Like `Good`, and the ReplicaSet still has available pods.
    Serving,
}

/// Deployment whose current template has a ReplicaSet with the highest revision.
pub(super) struct Rollout<'a> {
    pub(super) controller: &'a AutoRollbackController,
    pub(super) cache: &'a Cache<'a>,
    pub(super) deployment: &'a Deployment,
    pub(super) set: &'a ReplicaSet,
    /// Its other ReplicaSets, by revision.
    pub(super) earlier: &'a [&'a ReplicaSet],
}

impl Rollout<'_> {
    /// Returns the stored record, or an initial record if the rollout is new.
    pub(super) fn current_record(&self, now: Timestamp) -> Record {
        let stored = Record::of(self.set);
        let revision = revision(self.set);
        let (is_good, rollbacks) = match stored {
            Some(record) if record.revision == revision => return record,
            Some(ref record) => (record.is_good, record.rollbacks),
            None => (false, 0),
        };

        // A ReplicaSet that served an earlier revision is older than this rollout.
        let is_reused = self.set.annotation(REVISION_HISTORY).is_some();
        let began = match &self.set.metadata.creation_timestamp {
            Some(created) if !is_reused => created.clone(),
            _ => to_api_time(now),
        };

        let (state, is_good) = match self.failure_to_undo() {
            Some(failure) => (State::Restored(failure), true),
            None if stored.is_none() && self.has_finished_long_ago(now) => {
                (State::NotObserved, true)
            }
            None => (State::Progressing, is_good),
        };
        Record {
            revision,
            began,
            state,
            is_good,
            rollbacks,
        }
    }

    /// Returns the failure of the previous rollout, if this one is its rollback.
    fn failure_to_undo(&self) -> Option<Failure> {
        let previous = self.earlier.last()?;
        let State::Failed(failure) = Record::of(previous)?.state else {
            return None;
        };
        let is_rollback = failure.revision == revision(previous)
            && failure.replica_set.as_deref() == Some(self.set.name());
        is_rollback.then_some(failure)
    }

    /// Returns when the last rollback because of errors at the gateway began.
    fn last_rollback_for_errors(&self) -> Option<Timestamp> {
        let records = self.earlier.iter().filter_map(|set| Record::of(set));
        let rollbacks = records.filter(|record| match &record.state {
            State::Restored(failure) => failure.reason == GATEWAY_ERRORS,
            _ => false,
        });
        rollbacks.map(|record| record.began.0).max()
    }

    fn has_finished_long_ago(&self, now: Timestamp) -> bool {
        // With the strategy Recreate, the condition still describes the previous rollout when the
        // ReplicaSet appears, so an older condition is ignored.
        let finished = self.progress_since("NewReplicaSetAvailable");
        let finished = finished.filter(|time| *time >= self.set.creation_timestamp());
        self.earlier.iter().all(|set| replicas(set) == 0)
            && finished.is_some_and(|time| add_seconds(time, OBSERVATION_SECONDS) < now)
    }

    /// Returns when the condition `Progressing` was last updated. `None` if it has another reason.
    fn progress_since(&self, reason: &str) -> Option<Timestamp> {
        let condition = self.deployment.condition("Progressing")?;
        if condition.reason.as_deref() != Some(reason) {
            return None;
        }
        condition.last_update_time.as_ref().map(|time| time.0)
    }

    /// Returns the reason for which the rollout can be neither observed nor undone now.
    fn suspension_reason(&self) -> Option<&'static str> {
        let spec = &self.deployment.spec;
        if spec.paused == Some(true) {
            Some("Paused")
        } else if spec.replicas == Some(0) && !is_scaled_to_zero(self.deployment) {
            // An idle Deployment is still observed, because the next request starts its pods again.
            Some("NoReplicas")
        } else {
            None
        }
    }

    fn is_complete(&self) -> bool {
        let desired = self.deployment.spec.replicas.unwrap_or(1);
        replicas(self.set) == desired
            && available(self.set) >= desired
            && self.earlier.iter().all(|set| replicas(set) == 0)
    }

    /// Moves an unfinished rollout to its next state. Adds the live reads that it needs, or the
    /// time of the next check. Returns a message if the rollout waits for a node.
    pub(super) fn advance(
        &self,
        record: &mut Record,
        cx: &Context,
        plan: &mut Plan,
    ) -> Option<String> {
        if self.has_recovered(record, cx.now, plan) {
            record.began = to_api_time(cx.now);
            record.state = State::Progressing;
        }
        if !matches!(record.state, State::Progressing | State::Observing(_)) {
            return None;
        }
        if self.suspension_reason().is_some() {
            record.state = State::Progressing;
            return None;
        }

        if record.state == State::Progressing && self.is_complete() {
            record.state = State::Observing(to_api_time(cx.now));
        }

        let mut pods = self.pods();
        for set in self.earlier {
            pods.extend(self.cache.owned_by::<Pod>(set.uid()).map(Arc::as_ref));
        }
        let mut nodes = ReleaseNodes::new(&self.controller.outages, cx);
        let waiting = nodes.add_workload(self.cache, &pods, plan);

        match self.check(record, &nodes, cx, plan) {
            Ok(None) => return waiting,
            Ok(Some(state)) => {
                record.state = state;
                record.is_good = true;
                record.rollbacks = 0;
            }
            Err((reason, message)) => self.record_failure(record, reason, message, cx.now),
        }
        None
    }

    /// Marks the rollout as failed, and chooses the ReplicaSet to roll back to.
    fn record_failure(&self, record: &mut Record, reason: &str, message: String, now: Timestamp) {
        let target = if record.rollbacks < MAX_ROLLBACKS {
            self.rollback_target()
        } else {
            None
        };

        record.state = State::Failed(Failure {
            revision: record.revision,
            reason: reason.to_owned(),
            message,
            return_to: target.map(revision),
            replica_set: target.map(|set| set.name().to_owned()),
            pod: FailedPod::among(&self.pods(), now),
        });
        record.is_good = false;
        record.rollbacks = record.rollbacks.saturating_add(1);
    }

    /// Returns whether the rollout failed because of its pods, was not rolled back, and works now.
    fn has_recovered(&self, record: &Record, now: Timestamp, plan: &mut Plan) -> bool {
        let State::Failed(failure) = &record.state else {
            return false;
        };
        failure.return_to.is_none()
            && failure.reason != GATEWAY_ERRORS
            && self.is_complete()
            && have_recovered(&self.pods(), now, plan)
    }

    fn pods(&self) -> Vec<&Pod> {
        self.cache
            .owned_by::<Pod>(self.set.uid())
            .map(AsRef::as_ref)
            .collect()
    }

    /// Returns the final state if the rollout succeeded, or `None` if it is undecided. If the
    /// rollout failed, the error holds the reason and the message.
    fn check(
        &self,
        record: &Record,
        nodes: &ReleaseNodes,
        cx: &Context,
        plan: &mut Plan,
    ) -> Result<Option<State>, (&'static str, String)> {
        for (from, pods) in nodes.crashes_count_from(self.pods(), record.began.0) {
            if let Some(message) = self.controller.crashes.check(pods, from, cx.now) {
                return Err((CRASHED, message));
            }
        }

        let adjust = |time: Timestamp| self.controller.clock_steps.adjust(time, cx.now);
        let began = adjust(record.began.0);
        let deadline = i64::from(
            self.deployment
                .spec
                .progress_deadline_seconds
                .unwrap_or(DEFAULT_DEADLINE_SECONDS),
        );
        let timed_out = || {
            let available = available(self.set);
            let desired = self.deployment.spec.replicas.unwrap_or(1);
            (
                TIMED_OUT,
                format!(
                    "only {available} of {desired} updated pods were available after {deadline} \
                     seconds"
                ),
            )
        };

        // The Deployment controller counts all time since the last progress, and its condition may
        // still describe the previous rollout.
        let timed_out_at = self.progress_since(TIMED_OUT);
        let stuck_since = timed_out_at.map(|time| began.max(add_seconds(adjust(time), -deadline)));

        // Choose the period in which errors at the gateway count against the release.
        let (observed_from, observed_until) = match &record.state {
            State::Observing(ready) => (
                adjust(ready.0),
                add_seconds(adjust(ready.0), OBSERVATION_SECONDS),
            ),
            _ if stuck_since.is_some_and(|since| nodes.has_observed(since, deadline, plan)) => {
                return Err(timed_out());
            }
            // Pods of both revisions serve, so no downtime excuses errors: count them all.
            _ if available(self.set) > 0 && self.earlier.iter().any(|set| available(set) > 0) => {
                (began, Timestamp::MAX)
            }
            _ => return Ok(None),
        };

        let Some(routes) = routes::leading_to(self.cache, self.deployment) else {
            plan.requeue_at(add_seconds(cx.now, 1));
            return Ok(None);
        };
        let namespace = self.deployment.namespace();
        let last_rollback = self.last_rollback_for_errors();
        let release = Release {
            namespace,
            routes: &routes,
            began,
            observed_from,
            observed_until,
            last_rollback,
        };
        match nodes.check_routes(&release, cx.live_reads) {
            RouteVerdict::Read(read) => plan.live_reads.push(read),
            RouteVerdict::Observing(next) => {
                plan.requeue_at(next.min(add_seconds(cx.now, OBSERVATION_SECONDS)))
            }
            RouteVerdict::Failed { message, .. } => return Err((GATEWAY_ERRORS, message)),
            RouteVerdict::Passed(warning) if self.is_complete() => {
                return Ok(Some(State::Succeeded(warning)));
            }
            // The Deployment controller has no deadline for pods that were available once.
            RouteVerdict::Passed(_) if nodes.has_observed(observed_until, deadline, plan) => {
                return Err(timed_out());
            }
            RouteVerdict::Passed(_) => {}
        }
        Ok(None)
    }

    /// Returns the ReplicaSet to roll back to: the newest ReplicaSet with the best [`TargetRank`].
    fn rollback_target(&self) -> Option<&ReplicaSet> {
        let candidates = self.earlier.iter().filter(|set| !set.is_terminating());
        candidates
            .filter_map(|set| Some((target_rank(set)?, *set)))
            .max_by_key(|(rank, _)| *rank)
            .map(|(_, set)| set)
    }

    /// Returns the condition for a record. `target_exists` says whether the ReplicaSet to roll back
    /// to still exists.
    pub(super) fn report(&self, record: &Record, target_exists: bool) -> Report {
        let describe = |text: &str| format!("revision {} {text}", record.revision);
        let (status, reason, message) = match (&record.state, self.suspension_reason()) {
            (State::Progressing | State::Observing(_), Some(reason)) => {
                ("Unknown", reason, describe("is not observed now"))
            }
            (State::Progressing, _) => ("Unknown", PROGRESSING, describe("is being rolled out")),
            (State::Observing(_), _) => (
                "Unknown",
                OBSERVING,
                describe("is observed for crashes and errors"),
            ),
            (State::NotObserved, _) => (
                "Unknown",
                "NotObserved",
                describe("was rolled out before the annotation was set"),
            ),
            (State::Succeeded(None), _) => {
                ("True", "Succeeded", describe("was rolled out and observed"))
            }
            (State::Succeeded(Some(warning)), _) => {
                ("True", SUCCEEDED_WITH_WARNING, warning.clone())
            }
            (State::Failed(failure) | State::Restored(failure), _) => {
                let is_undone = target_exists || matches!(record.state, State::Restored(_));
                let result = match failure.return_to {
                    Some(target) if is_undone => format!("was rolled back to revision {target}"),
                    _ if record.rollbacks > MAX_ROLLBACKS => {
                        format!(
                            "stays, because its template was applied again after {MAX_ROLLBACKS} \
                             rollbacks"
                        )
                    }
                    _ => "stays, because there is no good ReplicaSet to return to".to_owned(),
                };
                let message = format!(
                    "revision {} has failed and {result}: {}",
                    failure.revision, failure.message
                );
                ("False", failure.reason.as_str(), message)
            }
        };
        Report {
            status,
            reason: reason.to_owned(),
            message,
        }
    }
}

/// Ranks a ReplicaSet as the target of a rollback. `None` means that it must not be used.
fn target_rank(set: &ReplicaSet) -> Option<TargetRank> {
    match Record::of(set) {
        // A record that cannot be decoded may describe a failure.
        None if set.annotation(RECORD).is_some() => None,
        None | Some(Record { is_good: true, .. }) => {
            if available(set) > 0 {
                Some(TargetRank::Serving)
            } else {
                Some(TargetRank::Good)
            }
        }
        Some(Record {
            state: State::Observing(_),
            ..
        }) => Some(TargetRank::PartlyObserved),
        Some(_) => None,
    }
}

fn replicas(set: &ReplicaSet) -> i32 {
    set.status.as_ref().map_or(0, |status| status.replicas)
}

fn available(set: &ReplicaSet) -> i32 {
    set.status
        .as_ref()
        .and_then(|status| status.available_replicas)
        .unwrap_or(0)
}
