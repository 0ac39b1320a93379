//! Binding cycle of a pod that has a node: binds its volumes, reserves its ResourceClaims, and then
//! binds the pod. After a failure, the node is freed and the pod returns to the queue.

use std::sync::Arc;

use client_core::clock::MonotonicTime;
use client_core::error::ClientError;
use rand::RngCore;

use super::{
    AttemptResult, BindRequest, ClaimsRequest, PodEvent, RequestResult, Scheduler, SchedulerAction,
    VolumeRequest,
};
use crate::cache::VolumeWaitResult;
use crate::diagnosis::ClusterEvents;
use crate::pod::PodInfo;

// === impl Scheduler ===

impl Scheduler {
    /// Reserves a node for a pod. Binds the pod, or first its volumes.
    pub(super) fn assume(
        &mut self,
        pod: Arc<PodInfo>,
        node: Arc<str>,
        now: MonotonicTime,
        rng: &mut dyn RngCore,
    ) {
        self.cache.assume(&pod, &node);
        if let Err(reason) = self.cache.assume_devices(&pod, &node, rng) {
            return self.fail_attempt(pod, &node, reason.to_string(), now);
        }

        let Some(patches) = self.cache.assume_volumes(&pod, &node, now) else {
            return self.reserve_claims_or_bind(pod, node);
        };
        for patch in patches {
            let request = VolumeRequest {
                pod: Arc::clone(&pod),
                patch,
            };
            self.start_request(SchedulerAction::PatchVolume(Box::new(request)));
        }
    }

    /// Continues with the pods that no longer wait for their volumes.
    pub(super) fn end_volume_waits(&mut self, now: MonotonicTime) {
        for VolumeWaitResult { pod, node, result } in self.cache.poll_volume_waits(now) {
            match result {
                Ok(()) => self.reserve_claims_or_bind(pod, node),
                Err(error) => self.fail_attempt(pod, &node, error.to_string(), now),
            }
        }
    }

    pub(super) fn finish_request(&mut self, result: RequestResult, now: MonotonicTime) {
        self.in_flight = self.in_flight.saturating_sub(1);

        match result {
            RequestResult::Bind(request, result) => self.finish_binding(request, result, now),
            // The pod waits until the watch shows its claims as bound.
            RequestResult::Volume(_, Ok(())) => {}
            RequestResult::Volume(request, Err(error)) => {
                self.cache.forget_volume_patch(&request.patch);
                self.requeue(ClusterEvents::STORAGE, None, now);
                self.report_request_error(request.pod, &error);
            }
            RequestResult::Claims(request, result) => {
                let ClaimsRequest {
                    pod,
                    node,
                    reservations,
                    ..
                } = *request;
                let event = self.cache.finish_reservations(&reservations);
                self.requeue_for_devices(&event, now);

                match result {
                    Ok(()) => self.reserve_claims_or_bind(pod, node),
                    Err(error) => self.fail_attempt(pod, &node, error.to_string(), now),
                }
            }
        }
    }

    fn finish_binding(
        &mut self,
        request: BindRequest,
        result: Result<(), ClientError>,
        now: MonotonicTime,
    ) {
        let BindRequest {
            pod,
            node,
            attempts,
        } = request;

        match result {
            Ok(()) => {
                self.queue.bound(&pod.key, &pod.uid);
                self.actions.push_back(SchedulerAction::RecordAttempt {
                    result: AttemptResult::Scheduled,
                    attempts,
                });
                let event = PodEvent::scheduled(pod, &node);
                self.actions.push_back(SchedulerAction::RecordEvent(event));
            }
            Err(error) => {
                self.actions.push_back(SchedulerAction::RecordAttempt {
                    result: AttemptResult::Error,
                    attempts,
                });
                self.forget_and_requeue(&pod, &node, now);
                self.report_request_error(pod, &error);
            }
        }
    }

    /// Binds a pod, or first reserves its ResourceClaims.
    fn reserve_claims_or_bind(&mut self, pod: Arc<PodInfo>, node: Arc<str>) {
        let reservations = self.cache.take_reservations(&pod);
        let extended = self.cache.take_extended_claim(&pod);

        if reservations.is_empty() && extended.is_none() {
            let attempts = self.queue.attempts(&pod.key);
            self.start_request(SchedulerAction::Bind(BindRequest {
                pod,
                node,
                attempts,
            }));
        } else {
            let request = ClaimsRequest {
                pod,
                extended,
                reservations,
                node,
            };
            self.start_request(SchedulerAction::ReserveClaims(Box::new(request)));
        }
    }

    fn start_request(&mut self, request: SchedulerAction) {
        self.in_flight += 1;
        self.actions.push_back(request);
    }

    /// Reports why an assumed pod cannot be bound, and returns it to the queue.
    fn fail_attempt(&mut self, pod: Arc<PodInfo>, node: &str, message: String, now: MonotonicTime) {
        let attempts = self.queue.attempts(&pod.key);
        self.actions.push_back(SchedulerAction::RecordAttempt {
            result: AttemptResult::Error,
            attempts,
        });

        self.forget_and_requeue(&pod, node, now);
        let event = PodEvent::failed_scheduling(pod, message);
        self.actions.push_back(SchedulerAction::RecordEvent(event));
    }

    /// Frees the node of an assumed pod that was not bound, and returns the pod to the queue.
    fn forget_and_requeue(&mut self, pod: &PodInfo, node: &str, now: MonotonicTime) {
        let changes = self.cache.forget(&pod.key, &pod.uid);
        self.requeue(changes, Some(node), now);
        self.queue.failed(&pod.key, &pod.uid, now);
    }

    /// Records an event, unless the request has only lost a race with another write.
    fn report_request_error(&mut self, pod: Arc<PodInfo>, error: &ClientError) {
        if !error.is_not_found() && !error.is_conflict() {
            let event = PodEvent::failed_scheduling(pod, error.to_string());
            self.actions.push_back(SchedulerAction::RecordEvent(event));
        }
    }
}
