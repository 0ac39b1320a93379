//! Scheduling cycle: selects a node for the next pod of the queue, or pods to preempt for it.

use std::sync::Arc;

use client_core::clock::ClockReading;
use rand::RngCore;

use super::{AttemptResult, PodEvent, Scheduler, SchedulerAction, StatusUpdate, VictimDeletion};
use crate::diagnosis::{ClusterEvents, Diagnosis};
use crate::pod::PodInfo;
use crate::preemption::{NoPreemption, Preemption};
use crate::schedule::ScheduleResult;

// === impl Scheduler ===

impl Scheduler {
    /// Makes the decision for the next pod. Returns false if there is none, or if no further
    /// request may be in flight.
    pub fn schedule_one(&mut self, now: ClockReading, mut rng: &mut dyn RngCore) -> bool {
        if !self.may_start_attempt() {
            return false;
        }
        let Some(pod) = self.queue.pop(now.moment) else {
            return false;
        };
        let previous_nomination = self.cache.nominated_node(&pod.key).cloned();

        let (result, diagnosis) = self.cache.schedule(&pod, &mut rng);
        match result {
            ScheduleResult::Bind { node } => self.assume(Arc::clone(&pod), node, now.moment, rng),
            ScheduleResult::Unschedulable => self.handle_unschedulable(&pod, &diagnosis, now),
        }

        // Other pods may fit into the room that was reserved for this one.
        if previous_nomination.is_some()
            && self.cache.nominated_node(&pod.key) != previous_nomination.as_ref()
        {
            self.requeue(
                ClusterEvents::POD_REMOVED,
                previous_nomination.as_deref(),
                now.moment,
            );
        }
        true
    }

    /// Removes what keeps a pod from the nodes, if possible, and returns the pod to the queue.
    fn handle_unschedulable(
        &mut self,
        pod: &Arc<PodInfo>,
        diagnosis: &Diagnosis,
        now: ClockReading,
    ) {
        let claims = self.cache.stale_claims(pod);
        if !claims.is_empty() {
            // The next attempt repeats deletions that have failed.
            self.queue.failed(&pod.key, &pod.uid, now.moment);
            self.report_unschedulable(pod, diagnosis.message());
            self.actions.push_back(SchedulerAction::DeleteStaleClaims {
                pod: Arc::clone(pod),
                claims,
            });
            return;
        }

        let message = match self.preempt(pod, diagnosis, now) {
            Ok(()) | Err(NoPreemption::NoVictims) => diagnosis.message(),
            Err(reason) => format!("{} preemption: {reason}", diagnosis.message()),
        };
        self.report_unschedulable(pod, message);

        // Free the claims that tie the pod to full nodes. A pod with a nominated node keeps its
        // claims, because it will use them there once the victims are gone.
        let patches = self.cache.deallocations(pod, diagnosis);
        if !patches.is_empty() && self.cache.nominated_node(&pod.key).is_none() {
            self.actions.push_back(SchedulerAction::DeallocateClaims {
                pod: Arc::clone(pod),
                patches,
            });
        }
    }

    /// Tries to preempt other pods, and ends the attempt of the pod either way.
    fn preempt(
        &mut self,
        pod: &Arc<PodInfo>,
        diagnosis: &Diagnosis,
        now: ClockReading,
    ) -> Result<(), NoPreemption> {
        let result = self
            .cache
            .preempt(pod, self.budgets.values().map(Arc::as_ref));

        let preemption = result.as_ref().ok().cloned();
        let attempts = self.queue.attempts(&pod.key);
        self.actions.extend([
            SchedulerAction::RecordPreemption {
                preemptor: Arc::clone(pod),
                preemption,
            },
            SchedulerAction::RecordAttempt {
                result: AttemptResult::Unschedulable,
                attempts,
            },
        ]);

        match result {
            Ok(preemption) => {
                self.delete_victims(pod, &preemption, now);
                // Retry after a backoff instead of waiting for a cluster change, so that the next
                // attempt can repeat deletions that have failed.
                self.queue.failed(&pod.key, &pod.uid, now.moment);
                Ok(())
            }
            Err(reason) => {
                let resolved_by = reason.resolved_by(diagnosis);
                self.queue
                    .unschedulable(&pod.key, &pod.uid, resolved_by, now.moment);
                Err(reason)
            }
        }
    }

    fn delete_victims(
        &mut self,
        preemptor: &Arc<PodInfo>,
        preemption: &Preemption,
        now: ClockReading,
    ) {
        for victim in &preemption.victims {
            if victim.terminating {
                continue;
            }

            let event = PodEvent::preempted(Arc::clone(victim), preemptor, &preemption.node);
            self.actions.push_back(SchedulerAction::RecordEvent(event));

            let deletion = VictimDeletion::new(&self.name, preemptor, victim, now);
            self.actions
                .push_back(SchedulerAction::DeleteVictim(Box::new(deletion)));
        }
    }

    /// Reports why a pod is unschedulable: with an event and in its status.
    fn report_unschedulable(&mut self, pod: &Arc<PodInfo>, message: String) {
        let event = PodEvent::failed_scheduling(Arc::clone(pod), message.clone());
        self.actions.push_back(SchedulerAction::RecordEvent(event));

        let nominated_node = self.cache.nominated_node(&pod.key).cloned();
        let update = StatusUpdate::new(Arc::clone(pod), message, nominated_node);
        self.actions
            .push_back(SchedulerAction::UpdateStatus(update));
    }
}
