//! Executes the actions of the scheduler's state machine. Each request runs in a task of its own.

use std::sync::Arc;

use api_typed::object::ObjectKey;
use client::core::event_correlator::EventInfo;
use client::core::packed_pod::PackedPod;
use client::core::writes::ApiWrite;
use client::event_recorder::EventRecorder;
use client::{Client, ClientError, InformerFactory, SharedInformer, clock};
use k8s_openapi::api::core::v1::Pod;
use scheduler_core::binding::{BindOutcome, BindProgress};
use scheduler_core::state_machine::{
    BindRequest, ClaimsRequest, DEFAULT_SCHEDULER_NAME, PodEvent, RequestResult, SchedulerAction,
    StatusUpdate, VictimDeletion, VolumeRequest,
};
use scheduler_core::{ClaimPatch, PodInfo};
use tokio::sync::{Semaphore, mpsc};
use tracing::{Instrument as _, Span};

use crate::device_claims::{self, DeviceChanges};
use crate::pod_reference::reference;
use crate::scheduling_metrics::SchedulerMetrics;

/// Maximum number of concurrent status updates.
const MAX_CONCURRENT_STATUS_UPDATES: usize = 16;

/// Executor of actions, with the events that result from them.
pub(crate) struct ActionExecutor {
    /// Results of the requests in flight.
    pub(crate) results: mpsc::UnboundedReceiver<RequestResult>,
    pub(crate) devices: DeviceChanges,
    pub(crate) metrics: SchedulerMetrics,
    pods: SharedInformer<PackedPod>,
    requests: Arc<RequestSender>,
}

/// What the tasks of all requests share.
struct RequestSender {
    client: Client,
    recorder: EventRecorder,
    results: mpsc::UnboundedSender<RequestResult>,
    status_updates: Semaphore,
}

// === impl ActionExecutor ===

impl ActionExecutor {
    pub(crate) fn new(
        client: Client,
        recorder: EventRecorder,
        informers: &InformerFactory,
    ) -> Self {
        let (sender, results) = mpsc::unbounded_channel();
        let status_updates = Semaphore::new(MAX_CONCURRENT_STATUS_UPDATES);

        Self {
            results,
            devices: DeviceChanges::new(informers.clone()),
            metrics: SchedulerMetrics::new(DEFAULT_SCHEDULER_NAME),
            pods: informers.packed_pods(),
            requests: Arc::new(RequestSender {
                client,
                recorder,
                results: sender,
                status_updates,
            }),
        }
    }

    /// Starts an action. Does not wait for requests.
    pub(crate) fn execute(&mut self, action: SchedulerAction) {
        let requests = || Arc::clone(&self.requests);

        match action {
            SchedulerAction::Bind(request) => {
                spawn(attempt_span(&request.pod), requests().bind(request))
            }
            SchedulerAction::PatchVolume(request) => {
                spawn(attempt_span(&request.pod), requests().patch_volume(request));
            }
            SchedulerAction::ReserveClaims(request) => {
                spawn(
                    attempt_span(&request.pod),
                    requests().reserve_claims(request),
                );
            }
            SchedulerAction::DeleteVictim(deletion) => {
                spawn(
                    attempt_span(&deletion.preemptor),
                    requests().delete_victim(deletion),
                );
            }
            SchedulerAction::UpdateStatus(update) => {
                if let Some(cached) = self.pods.find(&update.pod.key) {
                    spawn(
                        attempt_span(&update.pod),
                        requests().update_status(update, cached),
                    );
                }
            }
            SchedulerAction::WatchDevices => self.devices.start(&self.requests.client),
            SchedulerAction::DeleteStaleClaims { pod, claims } => {
                spawn(
                    attempt_span(&pod),
                    requests().delete_stale_claims(pod, claims),
                );
            }
            SchedulerAction::DeallocateClaims { pod, patches } => {
                spawn(
                    attempt_span(&pod),
                    requests().deallocate_claims(pod, patches),
                );
            }
            SchedulerAction::RecordEvent(event) => self.requests.recorder.record(event_info(event)),
            SchedulerAction::RecordAttempt { result, attempts } => {
                self.metrics.record_attempt(result, attempts)
            }
            SchedulerAction::RecordPreemption { preemption, .. } => {
                self.metrics
                    .record_preemption(preemption.map(|preemption| preemption.victims.len()));
            }
        }
    }
}

// === impl RequestSender ===

impl RequestSender {
    async fn bind(self: Arc<Self>, request: BindRequest) {
        let result = self.bind_until_certain(&request).await;
        if let Err(error) = &result {
            tracing::info!(pod = %request.pod.key, %error, "binding failed");
        }
        self.report_result(RequestResult::Bind(request, result));
    }

    /// Binds a pod. Retries while the result is unknown, until the scheduler exits.
    async fn bind_until_certain(&self, request: &BindRequest) -> Result<(), ClientError> {
        let mut progress = BindProgress::new(&request.pod.uid, &request.node);
        loop {
            let Err(error) = self.write(request.write()).await else {
                return Ok(());
            };

            tracing::debug!(%error, "bind request failed; checking whether the pod may be bound");
            let mut outcome = progress.failed(&error);
            if outcome == BindOutcome::Read {
                outcome = progress.on_pod_read(self.read_pod(&request.pod.key).await.as_ref());
            }

            match outcome {
                BindOutcome::Bound => return Ok(()),
                BindOutcome::Read | BindOutcome::Fail => return Err(error),
                BindOutcome::RetryAfter(delay) => tokio::select! {
                    biased;
                    () = self.results.closed() => return Err(error),
                    () = tokio::time::sleep(delay) => {}
                },
            }
        }
    }

    async fn patch_volume(self: Arc<Self>, request: Box<VolumeRequest>) {
        let result = self.write(request.write()).await;
        if let Err(error) = &result {
            tracing::info!(pod = %request.pod.key, %error, "binding failed");
        }
        self.report_result(RequestResult::Volume(request, result));
    }

    async fn reserve_claims(self: Arc<Self>, mut request: Box<ClaimsRequest>) {
        let extended = request.extended.take();
        let result = device_claims::reserve_all(
            &self.client,
            &request.pod,
            extended,
            &mut request.reservations,
        )
        .await;
        self.report_result(RequestResult::Claims(request, result.map_err(Into::into)));
    }

    async fn delete_victim(self: Arc<Self>, deletion: Box<VictimDeletion>) {
        let VictimDeletion { victim, writes, .. } = *deletion;
        for write in writes {
            if let Err(error) = self.write(write).await {
                if !error.is_not_found() {
                    tracing::warn!(victim = %victim.key, %error, "cannot delete preempted pod");
                }
                return;
            }
        }
    }

    async fn update_status(self: Arc<Self>, update: StatusUpdate, cached: Arc<PackedPod>) {
        // The semaphore is never closed.
        let Ok(_permit) = self.status_updates.acquire().await else {
            return;
        };

        // The future is boxed, so that the many tasks that wait for a permit do not each reserve
        // memory for an unpacked pod.
        if let Err(error) = Box::pin(self.write_status(update, &cached)).await
            && !error.is_not_found()
        {
            tracing::info!(%error, "cannot update PodScheduled condition");
        }
    }

    async fn write_status(
        &self,
        mut update: StatusUpdate,
        cached: &PackedPod,
    ) -> Result<(), ClientError> {
        let mut current = cached.unpack();
        while let Some(write) = update.write(&current, clock::now()) {
            match self.write(write).await {
                Err(error) if update.should_retry(&error) => {
                    current = self.read_pod(cached.key()).await?
                }
                result => return result,
            }
        }
        Ok(())
    }

    async fn delete_stale_claims(self: Arc<Self>, pod: Arc<PodInfo>, claims: Vec<ObjectKey>) {
        if let Err(error) = device_claims::delete_stale(&self.client, &pod, claims).await
            && !error.is_not_found()
        {
            tracing::warn!(%error, "cannot delete the ResourceClaim of an earlier attempt");
        }
    }

    async fn deallocate_claims(self: Arc<Self>, pod: Arc<PodInfo>, patches: Vec<ClaimPatch>) {
        if let Err(error) = device_claims::deallocate(&self.client, &pod, patches).await {
            tracing::info!(%error, "cannot deallocate the claims of an unschedulable pod");
        }
    }

    async fn write(&self, write: ApiWrite) -> Result<(), ClientError> {
        self.client.write(write, &self.recorder).await?;
        Ok(())
    }

    async fn read_pod(&self, key: &ObjectKey) -> Result<Pod, ClientError> {
        self.client.get::<Pod>(key.namespace_opt(), &key.name).await
    }

    fn report_result(&self, result: RequestResult) {
        // An error means that the scheduler has exited.
        let _ = self.results.send(result);
    }
}

/// Returns the span of an attempt to schedule a pod.
fn attempt_span(pod: &PodInfo) -> Span {
    let key = &pod.key;
    tracing::error_span!("schedule", namespace = %key.namespace, pod = %key.name, uid = %pod.uid)
}

fn spawn(span: Span, request: impl Future<Output = ()> + Send + 'static) {
    tokio::spawn(request.instrument(span));
}

fn event_info(event: PodEvent) -> EventInfo {
    EventInfo {
        regarding: reference(&event.pod.key, &event.pod.uid),
        kind: event.kind,
        reason: event.reason.to_owned(),
        action: event.action.to_owned(),
        message: event.message,
    }
}
