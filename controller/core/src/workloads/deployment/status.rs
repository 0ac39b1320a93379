//! Status and conditions of a Deployment.

use api_typed::condition::{self, HasConditions as _};
use api_typed::object::Object as _;
use api_typed::time::to_api_time;
use jiff::Timestamp;
use k8s_openapi::api::apps::v1::{
    Deployment, DeploymentCondition, DeploymentStatus, ReplicaSetCondition,
};

use super::replica_sets::{PlannedReplicaSet, PlannedReplicaSets};
use crate::framework::merge_patch::non_zero;
use crate::framework::plan::{Plan, ReconcileFailure};
use crate::framework::time::{ClockSteps, add_seconds};

const PROGRESSING: &str = "Progressing";
const AVAILABLE: &str = "Available";
const REPLICA_FAILURE: &str = "ReplicaFailure";
const NEW_SET_AVAILABLE: &str = "NewReplicaSetAvailable";
const TIMED_OUT: &str = "ProgressDeadlineExceeded";
const PAUSED: &str = "DeploymentPaused";

/// Builds the new status.
pub struct StatusBuilder<'a> {
    deployment: &'a Deployment,
    status: DeploymentStatus,
    deadline_seconds: Option<i64>,
    clock_steps: &'a ClockSteps,
}

// === impl StatusBuilder ===

impl<'a> StatusBuilder<'a> {
    /// Starts with the current status.
    pub fn new(deployment: &'a Deployment, clock_steps: &'a ClockSteps) -> Self {
        let deadline = deployment.spec.progress_deadline_seconds;
        StatusBuilder {
            deployment,
            clock_steps,
            status: deployment.status.clone().unwrap_or_default(),
            // In Kubernetes, the maximum value means that there is no deadline.
            deadline_seconds: deadline
                .filter(|seconds| *seconds != i32::MAX)
                .map(i64::from),
        }
    }

    fn condition(&self, kind: &str) -> Option<&DeploymentCondition> {
        condition::find(self.status.conditions.as_ref()?, kind)
    }

    fn remove(&mut self, kind: &str) {
        if let Some(conditions) = &mut self.status.conditions {
            condition::remove(conditions, kind);
            if conditions.is_empty() {
                self.status.conditions = None;
            }
        }
    }

    /// Sets a condition. If status and reason are unchanged, the condition keeps its message and
    /// times.
    fn set_if_changed(
        &mut self,
        kind: &str,
        status: &str,
        reason: &str,
        message: String,
        now: Timestamp,
    ) {
        let current = self.condition(kind);
        if current.is_some_and(|current| {
            current.status.as_deref() == Some(status) && current.reason.as_deref() == Some(reason)
        }) {
            return;
        }
        self.replace(kind, status, reason, message, now);
    }

    /// Sets a condition with its message and its update time, also if status and reason are
    /// unchanged.
    fn replace(&mut self, kind: &str, status: &str, reason: &str, message: String, now: Timestamp) {
        let new = DeploymentCondition {
            type_: Some(kind.into()),
            status: Some(status.into()),
            reason: Some(reason.into()),
            message: Some(message),
            last_update_time: Some(to_api_time(now)),
            ..DeploymentCondition::default()
        };
        condition::set_last(self.status.conditions.get_or_insert_default(), new, now);
    }

    /// Updates the condition `Progressing` when the Deployment is paused or resumed. The progress
    /// deadline does not apply while it is paused.
    pub fn pause_or_resume(&mut self, now: Timestamp) {
        if self.deadline_seconds.is_none() {
            return;
        }

        let reason = self
            .condition(PROGRESSING)
            .and_then(|condition| condition.reason.as_deref());
        let was_paused = reason == Some(PAUSED);
        let timed_out = reason == Some(TIMED_OUT);
        let paused = self.deployment.spec.paused.unwrap_or(false);
        if timed_out || paused == was_paused {
            return;
        }

        if paused {
            self.set_if_changed(
                PROGRESSING,
                "Unknown",
                PAUSED,
                "Deployment is paused".into(),
                now,
            );
        } else {
            self.set_if_changed(
                PROGRESSING,
                "Unknown",
                "DeploymentResumed",
                "Deployment is resumed".into(),
                now,
            );
        }
    }

    /// Increments the collision count, because the name of the new ReplicaSet is taken. The next
    /// hash will differ.
    pub fn increment_collision_count(&mut self) {
        self.status.collision_count = Some(self.status.collision_count.unwrap_or(0) + 1);
    }

    /// Sets the condition `Progressing` when the new ReplicaSet is created or found.
    pub fn record_new_set(&mut self, sets: &PlannedReplicaSets, now: Timestamp) {
        if self.deadline_seconds.is_none() {
            return;
        }
        let Some(set) = sets.new_set() else {
            return;
        };

        if sets.is_creating() {
            let message = format!("Created new replica set \"{}\"", set.name);
            self.set_if_changed(PROGRESSING, "True", "NewReplicaSetCreated", message, now);
        } else if self.condition(PROGRESSING).is_none() {
            let message = format!("Found new replica set \"{}\"", set.name);
            self.set_if_changed(PROGRESSING, "True", "FoundNewReplicaSet", message, now);
        }
    }

    /// Updates the replica counts and the condition `Available`.
    pub fn update_counts(&mut self, sets: &PlannedReplicaSets, now: Timestamp) {
        let sum = |read: fn(&PlannedReplicaSet) -> i32| {
            sets.iter().map(read).fold(0i32, i32::saturating_add)
        };
        let available = sum(PlannedReplicaSet::available);
        let status = &mut self.status;
        status.observed_generation = self
            .deployment
            .metadata
            .generation
            .filter(|generation| *generation != 0);
        status.replicas = non_zero(sum(PlannedReplicaSet::current_replicas));
        status.updated_replicas = non_zero(
            sets.new_set()
                .map_or(0, PlannedReplicaSet::current_replicas),
        );
        status.ready_replicas = non_zero(sum(PlannedReplicaSet::ready));
        status.available_replicas = non_zero(available);
        status.unavailable_replicas = non_zero((sets.total() - available).max(0));

        let terminating: Vec<i32> = sets
            .iter()
            .filter_map(|set| set.object.as_ref()?.status.as_ref()?.terminating_replicas)
            .collect();
        status.terminating_replicas = if terminating.is_empty() {
            None
        } else {
            Some(terminating.iter().sum())
        };

        if available >= sets.desired_replicas() - sets.max_unavailable() {
            let message = "Deployment has minimum availability.".into();
            self.set_if_changed(AVAILABLE, "True", "MinimumReplicasAvailable", message, now);
        } else {
            let message = "Deployment does not have minimum availability.".into();
            self.set_if_changed(
                AVAILABLE,
                "False",
                "MinimumReplicasUnavailable",
                message,
                now,
            );
        }
    }

    /// Returns whether all pods have the new template and are available.
    pub fn is_complete(&self, sets: &PlannedReplicaSets) -> bool {
        let desired = non_zero(sets.desired_replicas());
        self.status.updated_replicas == desired
            && self.status.replicas == desired
            && self.status.available_replicas == desired
            && self.status.observed_generation >= self.deployment.metadata.generation
    }

    /// Updates the conditions `Progressing` and `ReplicaFailure`.
    pub fn update_rollout_conditions(
        &mut self,
        sets: &PlannedReplicaSets,
        failure: Option<&ReconcileFailure>,
        now: Timestamp,
    ) {
        match self.deadline_seconds {
            None => self.remove(PROGRESSING),
            Some(seconds) => self.update_progress(seconds, sets, now),
        }
        if let Some(failure) = failure.filter(|failure| failure.reason == "ReplicaSetCreateError") {
            self.set_if_changed(
                PROGRESSING,
                "False",
                failure.reason,
                failure.message.clone(),
                now,
            );
        }

        match replica_failure(sets) {
            Some(condition) => {
                let reason = condition.reason.clone().unwrap_or_default();
                let message = condition.message.clone().unwrap_or_default();
                let status = condition.status.clone().unwrap_or_default();
                self.set_if_changed(REPLICA_FAILURE, &status, &reason, message, now);
            }
            None => self.remove(REPLICA_FAILURE),
        }
    }

    fn update_progress(&mut self, seconds: i64, sets: &PlannedReplicaSets, now: Timestamp) {
        let current = self.condition(PROGRESSING).cloned();
        let reason = current
            .as_ref()
            .and_then(|current| current.reason.as_deref());
        let all_updated = self.status.replicas == self.status.updated_replicas;
        if all_updated && reason == Some(NEW_SET_AVAILABLE) {
            return;
        }

        let subject = match sets.new_set() {
            Some(set) => format!("ReplicaSet \"{}\"", set.name),
            None => format!("Deployment \"{}\"", self.deployment.name()),
        };
        if self.is_complete(sets) {
            let message = format!("{subject} has successfully progressed.");
            self.set_if_changed(PROGRESSING, "True", NEW_SET_AVAILABLE, message, now);
        } else if self.has_progressed() {
            self.replace(
                PROGRESSING,
                "True",
                "ReplicaSetUpdated",
                format!("{subject} is progressing."),
                now,
            );
        } else if current
            .as_ref()
            .is_some_and(|current| timed_out(current, seconds, self.clock_steps, now))
        {
            let message = format!("{subject} has timed out progressing.");
            self.set_if_changed(PROGRESSING, "False", TIMED_OUT, message, now);
        }
    }

    fn has_progressed(&self) -> bool {
        let empty_status = DeploymentStatus::default();
        let old = self.deployment.status.as_ref().unwrap_or(&empty_status);
        let new = &self.status;
        let number = |value: Option<i32>| value.unwrap_or(0);
        let outdated =
            |status: &DeploymentStatus| number(status.replicas) - number(status.updated_replicas);
        number(new.updated_replicas) > number(old.updated_replicas)
            || outdated(new) < outdated(old)
            || number(new.ready_replicas) > number(old.ready_replicas)
            || number(new.available_replicas) > number(old.available_replicas)
    }

    /// Returns when the progress deadline of an unfinished rollout expires.
    pub fn deadline(&self, now: Timestamp) -> Option<Timestamp> {
        let current = self.condition(PROGRESSING)?;
        let reason = current.reason.as_deref().unwrap_or_default();
        if matches!(reason, NEW_SET_AVAILABLE | TIMED_OUT | PAUSED) {
            return None;
        }

        let since = self
            .clock_steps
            .adjust(current.last_update_time.as_ref()?.0, now);
        let deadline = add_seconds(since, self.deadline_seconds?.saturating_add(1));
        if deadline > now { Some(deadline) } else { None }
    }

    /// Adds a write for the status if it has changed.
    pub fn write(self, plan: &mut Plan) {
        plan.push_status(self.deployment, &self.deployment.status, &Some(self.status));
    }
}

fn timed_out(
    current: &DeploymentCondition,
    seconds: i64,
    steps: &ClockSteps,
    now: Timestamp,
) -> bool {
    match current.reason.as_deref() {
        Some(NEW_SET_AVAILABLE) => false,
        Some(TIMED_OUT) => true,
        _ => current
            .last_update_time
            .as_ref()
            .is_some_and(|since| add_seconds(steps.adjust(since.0, now), seconds) < now),
    }
}

/// Returns the `ReplicaFailure` condition of the new ReplicaSet, or else of any old ReplicaSet.
fn replica_failure<'s>(sets: &'s PlannedReplicaSets) -> Option<&'s ReplicaSetCondition> {
    let find = |set: &'s PlannedReplicaSet| set.object.as_ref()?.condition(REPLICA_FAILURE);
    sets.new_set()
        .and_then(find)
        .or_else(|| sets.iter().find_map(find))
}
