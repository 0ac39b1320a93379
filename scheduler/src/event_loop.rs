//! Event loop of the scheduler: feeds informer events to the core, schedules pods, and limits the number of bindings
//! in flight.

use std::sync::Arc;

use api::component::disruption::disruption_target;
use api_typed::condition::{Condition as _, HasConditions as _};
use api_typed::object::Object;
use client::core::clock::MonotonicTime;
use client::core::event_correlator::{EventInfo, EventType};
use client::core::packed_pod::PackedPod;
use client::core::reflector::CacheChange;
use client::core::writes::{PatchType, Precondition};
use client::event_recorder::EventRecorder;
use client::params::{DeleteOptions, Patch};
use client::{ChangeStream, Client, SharedInformer, clock};
use k8s_openapi::api::core::v1::{Namespace, Node, Pod, PodCondition};
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use rand::SeedableRng;
use rand::rngs::StdRng;
use scheduler_core::binding::{BindAttempt, BindOutcome};
use scheduler_core::preemption::{NoPreemption, Preemption};
use scheduler_core::{
    ClusterEvents, DeviceEvent, Diagnosis, NodeEvent, PodInfo, Reservation, ScheduleResult, SchedulerCache,
    SchedulingAttempts, SchedulingQueue, StorageChange, VolumePatch, VolumeWaitResult,
};
use serde_json::json;
use tokio::sync::{Semaphore, mpsc};
use tokio_util::sync::CancellationToken;
use tracing::{Instrument as _, Span};

use crate::device_claims::{self, DeviceChanges};
use crate::pod_reference::reference;
use crate::rebalancing::Rebalancing;
use crate::scheduling_metrics::{AttemptResult, SchedulerMetrics};
use crate::storage_changes::StorageChanges;
use crate::usage_reader::UsageReader;
use crate::{Config, Error};

/// Number of decisions between two checks for new events.
const MAX_BATCH: usize = 64;

/// Number of pod changes after which other tasks get the thread. At the start, there is a change for each pod.
const MAX_CHANGES_WITHOUT_YIELD: usize = 1024;

/// Maximum number of concurrent status updates.
const MAX_CONCURRENT_STATUS_UPDATES: usize = 16;

/// Maximum number of retries of a status update that conflicts with other writes.
const MAX_CONFLICT_RETRIES: usize = 5;

/// Informers of the scheduler.
pub(crate) struct WatchSources {
    pub(crate) pods: SharedInformer<PackedPod>,
    pub(crate) budgets: SharedInformer<PodDisruptionBudget>,
    pub(crate) pod_changes: ChangeStream<PackedPod>,
    pub(crate) node_changes: ChangeStream<Node>,
    pub(crate) namespace_changes: ChangeStream<Namespace>,
    pub(crate) storage_changes: StorageChanges,
}

/// Scheduler with its core and the bindings in flight.
pub(crate) struct Scheduler {
    name: String,
    client: Client,
    recorder: EventRecorder,
    cluster: SchedulerCache,
    queue: SchedulingQueue,
    usage: UsageReader,
    devices: DeviceChanges,
    rebalancing: Option<Rebalancing>,
    rng: StdRng,
    max_in_flight: usize,
    in_flight: usize,
    binding_sender: mpsc::UnboundedSender<BindingResult>,
    binding_results: mpsc::UnboundedReceiver<BindingResult>,
    status_updates: Arc<Semaphore>,
    metrics: SchedulerMetrics,
}

/// Result of a request in flight.
enum BindingResult {
    /// Result of binding a pod to a node.
    Pod {
        pod: Arc<PodInfo>,
        node: Arc<str>,
        attempts: Option<SchedulingAttempts>,
        result: Result<(), client::ClientError>,
    },
    /// Result of reserving the ResourceClaims of a pod.
    Devices { pod: Arc<PodInfo>, node: Arc<str>, reservations: Vec<Reservation>, result: Result<(), String> },
    /// Result of a patch that binds a claim of a pod.
    Volume { pod: Arc<PodInfo>, patch: Box<VolumePatch>, result: Result<(), client::ClientError> },
}

// === impl Scheduler ===

impl Scheduler {
    pub(crate) fn new(
        config: &Config,
        client: Client,
        recorder: EventRecorder,
        rebalancing: Option<Rebalancing>,
        devices: DeviceChanges,
    ) -> Self {
        let (binding_sender, binding_results) = mpsc::unbounded_channel();
        Self {
            name: config.name.clone(),
            usage: UsageReader::new(client.clone()),
            devices,
            rebalancing,
            client,
            recorder,
            cluster: SchedulerCache::new(),
            queue: SchedulingQueue::new(),
            rng: config.seed.map_or_else(StdRng::from_os_rng, StdRng::seed_from_u64),
            max_in_flight: config.max_inflight_bindings.max(1),
            in_flight: 0,
            binding_sender,
            binding_results,
            status_updates: Arc::new(Semaphore::new(MAX_CONCURRENT_STATUS_UPDATES)),
            metrics: SchedulerMetrics::new(&config.name),
        }
    }

    /// Runs until shutdown.
    pub(crate) async fn run(
        &mut self,
        mut sources: WatchSources,
        shutdown: &CancellationToken,
    ) -> Result<(), Error> {
        shutdown.run_until_cancelled(self.load_pods(&mut sources)).await.transpose()?;
        while !shutdown.is_cancelled() {
            self.process_pending_events(&mut sources).await;
            let now = clock::monotonic_now();
            let rebalancing = self.rebalancing.as_mut().filter(|it| it.poll_timeout() <= now);
            let has_pods = self.queue.has_ready() || self.queue.poll_timeout().is_some_and(|at| at <= now);
            if has_pods || rebalancing.is_some() {
                self.usage.refresh(&mut self.cluster).await;
            }
            self.cluster.expire_usage(now);
            if let Some(rebalancing) = rebalancing {
                rebalancing.poll(&mut self.cluster, &mut self.rng);
            }
            self.schedule_batch(&sources);
            self.metrics.set_pending_pods(&self.queue);
            if self.can_schedule() {
                tokio::task::yield_now().await;
                continue;
            }
            // If the maximum number of bindings is in flight, only their results matter.
            let timeout = self.queue.poll_timeout().filter(|_| self.in_flight < self.max_in_flight);
            let rebalancing = self.rebalancing.as_ref().map(Rebalancing::poll_timeout);
            let timeout =
                [timeout, self.cluster.volume_wait_timeout(), rebalancing].into_iter().flatten().min();
            tokio::select! {
                change = sources.node_changes.next() => self.node(change.ok_or(Error::CacheEnded("nodes"))?),
                change = sources.namespace_changes.next() => {
                    self.namespace(change.ok_or(Error::CacheEnded("namespaces"))?);
                }
                change = sources.pod_changes.next() => self.pod(change.ok_or(Error::CacheEnded("pods"))?),
                change = sources.storage_changes.next() => self.storage(&change?),
                Some(change) = self.devices.next() => {
                    let event = self.cluster.apply_devices(&change);
                    self.requeue_for_devices(&event);
                }
                Some(outcome) = self.binding_results.recv() => self.on_binding_finished(outcome),
                () = clock::sleep_until(timeout) => {}
                () = shutdown.cancelled() => {}
            }
        }
        Ok(())
    }

    /// Waits for the bindings in flight.
    pub(crate) async fn wait_for_bindings(&mut self) {
        while self.in_flight > 0 {
            let Some(outcome) = self.binding_results.recv().await else { return };
            self.on_binding_finished(outcome);
        }
    }

    /// Processes changes until the cache has all pods of the first list. Before that, nodes would seem to have room.
    async fn load_pods(&mut self, sources: &mut WatchSources) -> Result<(), Error> {
        loop {
            // An informer sends all changes of a list before it is synced.
            let is_synced = sources.pods.is_synced();
            self.process_pending_events(sources).await;
            if is_synced {
                return Ok(());
            }
            tokio::select! {
                change = sources.pod_changes.next() => self.pod(change.ok_or(Error::CacheEnded("pods"))?),
                () = sources.pods.synced() => {}
            }
        }
    }

    fn can_schedule(&self) -> bool {
        self.queue.has_ready() && self.in_flight < self.max_in_flight
    }

    async fn process_pending_events(&mut self, sources: &mut WatchSources) {
        while let Some(change) = sources.node_changes.try_next() {
            self.node(change);
        }
        while let Some(change) = sources.namespace_changes.try_next() {
            self.namespace(change);
        }
        while let Some(change) = sources.storage_changes.try_next() {
            self.storage(&change);
        }
        while let Some(change) = self.devices.try_next() {
            let event = self.cluster.apply_devices(&change);
            self.requeue_for_devices(&event);
        }
        let mut count = 0_usize;
        while let Some(change) = sources.pod_changes.try_next() {
            self.pod(change);
            count += 1;
            if count.is_multiple_of(MAX_CHANGES_WITHOUT_YIELD) {
                tokio::task::yield_now().await;
            }
        }
        while let Ok(outcome) = self.binding_results.try_recv() {
            self.on_binding_finished(outcome);
        }
        for VolumeWaitResult { pod, node, result } in self.cluster.poll_volume_waits(clock::monotonic_now()) {
            let _span = attempt_span(&pod).entered();
            match result {
                Ok(()) => self.bind(pod, node),
                Err(error) => self.fail(&pod, &node, error.to_string()),
            }
        }
    }

    /// Reports why an assumed pod cannot be bound, and returns it to the queue.
    fn fail(&mut self, pod: &PodInfo, node: &str, message: String) {
        self.metrics.record_attempt(AttemptResult::Error, self.queue.attempts(&pod.key));
        self.retry(pod, node);
        self.record_event(pod, EventType::Warning, "FailedScheduling", "Scheduling", message);
    }

    fn requeue_for_devices(&mut self, event: &DeviceEvent) {
        let now = clock::monotonic_now();
        self.queue.move_to_active_or_backoff(ClusterEvents::DEVICES, now, |pod, _| event.may_help(pod));
    }

    fn storage(&mut self, change: &StorageChange) {
        self.cluster.apply_storage(change);
        self.queue.move_to_active_or_backoff(ClusterEvents::STORAGE, clock::monotonic_now(), |pod, _| {
            change.may_help(pod)
        });
    }

    fn node(&mut self, change: CacheChange<Node>) {
        let NodeEvent { node, changes } = match change {
            CacheChange::Applied { new, .. } => self.cluster.set_node(&new),
            CacheChange::Deleted { last } => self.cluster.remove_node(last.name()),
            CacheChange::Synced | CacheChange::Relisted { .. } => return,
        };
        let cluster = &self.cluster;
        self.queue.move_to_active_or_backoff(changes, clock::monotonic_now(), |pod, resolved_by| {
            cluster.queueing_hint(&node, pod, resolved_by)
        });
    }

    fn namespace(&mut self, change: CacheChange<Namespace>) {
        let changes = match change {
            CacheChange::Applied { new, .. } => {
                self.cluster.set_namespace(new.name(), new.metadata.labels.clone().unwrap_or_default())
            }
            CacheChange::Deleted { last } => {
                self.cluster.remove_namespace(last.name());
                ClusterEvents::none()
            }
            CacheChange::Synced | CacheChange::Relisted { .. } => ClusterEvents::none(),
        };
        self.queue.move_to_active_or_backoff(changes, clock::monotonic_now(), |_, _| true);
    }

    fn pod(&mut self, change: CacheChange<PackedPod>) {
        let now = clock::monotonic_now();
        let (changes, node) = match change {
            CacheChange::Synced | CacheChange::Relisted { .. } => return,
            CacheChange::Deleted { last } => {
                let key = last.key();
                self.queue.remove(key);
                let node = self.cluster.node_of(key).cloned();
                (self.cluster.remove_pod(key), node)
            }
            CacheChange::Applied { new, .. } => {
                let info = self.cluster.pod_info(&new.unpack());
                let is_pending = info.node.is_none() && !info.terminating && !info.finished;
                if is_pending && info.scheduler == self.name {
                    if info.may_use_claims() {
                        self.devices.start(&self.client);
                    }
                    self.queue.set(Arc::clone(&info), now);
                } else {
                    self.queue.remove(&info.key);
                }
                let node = self.cluster.node_of(&info.key).cloned();
                // The nominations of other schedulers are only known from the status.
                let is_outdated = is_pending
                    && info.scheduler != self.name
                    && self.cluster.nominated_node(&info.key) != info.nominated_node.as_ref();
                let released =
                    if is_outdated { self.cluster.remove_pod(&info.key) } else { ClusterEvents::none() };
                (self.cluster.set_pod(info).with(released), node)
            }
        };
        self.requeue_pods(changes, node.as_deref(), now);
    }

    fn requeue_pods(&mut self, changes: ClusterEvents, node: Option<&str>, now: MonotonicTime) {
        let cluster = &self.cluster;
        self.queue.move_to_active_or_backoff(changes, now, |pod, resolved_by| {
            node.is_none_or(|node| cluster.queueing_hint(node, pod, resolved_by))
        });
    }

    /// Schedules up to [`MAX_BATCH`] active pods.
    fn schedule_batch(&mut self, sources: &WatchSources) {
        for _ in 0..MAX_BATCH {
            if self.in_flight >= self.max_in_flight {
                return;
            }
            let start = clock::monotonic_now();
            let Some(pod) = self.queue.pop(start) else { return };
            let _span = attempt_span(&pod).entered();
            let nominated = self.cluster.nominated_node(&pod.key).cloned();
            match self.cluster.schedule(&pod, &mut self.rng) {
                (ScheduleResult::Bind { node }, _) => self.assume(Arc::clone(&pod), node),
                (ScheduleResult::Unschedulable, diagnosis) => {
                    self.on_unschedulable(&pod, &diagnosis, sources)
                }
            }
            self.metrics.record_algorithm(clock::monotonic_now().saturating_sub(start));
            if nominated.is_some() && self.cluster.nominated_node(&pod.key) != nominated.as_ref() {
                self.requeue_pods(ClusterEvents::POD_REMOVED, nominated.as_deref(), clock::monotonic_now());
            }
        }
    }

    /// Tries to preempt other pods, and returns the pod to the queue.
    fn on_unschedulable(&mut self, pod: &Arc<PodInfo>, diagnosis: &Diagnosis, sources: &WatchSources) {
        let now = clock::monotonic_now();
        let mut message = diagnosis.message();
        let stale = self.cluster.stale_claims(pod);
        if !stale.is_empty() {
            // The next attempt repeats deletions that have failed.
            self.queue.failed(&pod.key, &pod.uid, now);
            self.report_unschedulable(pod, message, &sources.pods);
            let (client, pod) = (self.client.clone(), Arc::clone(pod));
            return spawn_in_span(async move {
                if let Err(error) = device_claims::delete_stale(&client, &pod, stale).await
                    && !error.is_not_found()
                {
                    tracing::warn!(%error, "cannot delete the ResourceClaim of an earlier attempt");
                }
            });
        }
        let budgets = sources.budgets.store();
        let preemption = self.cluster.preempt(pod, budgets.iter());
        self.metrics.record_preemption(preemption.as_ref().ok().map(|preemption| preemption.victims.len()));
        self.metrics.record_attempt(AttemptResult::Unschedulable, self.queue.attempts(&pod.key));
        match preemption {
            Ok(preemption) => {
                self.delete_victims(pod, preemption);
                // The next attempt repeats deletions that have failed.
                self.queue.failed(&pod.key, &pod.uid, now);
            }
            Err(reason) => {
                self.queue.unschedulable(&pod.key, &pod.uid, reason.resolved_by(diagnosis), now);
                if reason != NoPreemption::NoVictims {
                    message = format!("{message} preemption: {reason}");
                }
            }
        }
        self.report_unschedulable(pod, message, &sources.pods);
        let patches = self.cluster.deallocations(pod, diagnosis);
        // A nominated node will have room for the pod, and its claims are allocated for that node.
        if !patches.is_empty() && self.cluster.nominated_node(&pod.key).is_none() {
            let (client, pod) = (self.client.clone(), Arc::clone(pod));
            spawn_in_span(async move {
                if let Err(error) = device_claims::deallocate(&client, &pod, patches).await {
                    tracing::info!(%error, "cannot deallocate the claims of an unschedulable pod");
                }
            });
        }
    }

    fn delete_victims(&self, preemptor: &PodInfo, preemption: Preemption) {
        for victim in preemption.victims.into_iter().filter(|victim| !victim.terminating) {
            // The name of the preemptor is not for users of other namespaces.
            let message = format!("Preempted by pod {} on node {}", preemptor.uid, preemption.node);
            self.record_event(&victim, EventType::Normal, "Preempted", "Preempting", message);
            let (client, scheduler) = (self.client.clone(), self.name.clone());
            spawn_in_span(async move {
                if let Err(error) = delete_victim(&client, &victim, &scheduler).await
                    && !error.is_not_found()
                {
                    tracing::warn!(victim = %victim.key, %error, "cannot delete preempted pod");
                }
            });
        }
    }

    /// Reserves a node for a pod. Binds the pod, or first its claims.
    fn assume(&mut self, pod: Arc<PodInfo>, node: Arc<str>) {
        self.cluster.assume(&pod, &node);
        if let Err(reason) = self.cluster.assume_devices(&pod, &node, &mut self.rng) {
            return self.fail(&pod, &node, reason.to_string());
        }
        let Some(patches) = self.cluster.assume_volumes(&pod, &node, clock::monotonic_now()) else {
            return self.bind(pod, node);
        };
        for patch in patches {
            self.in_flight += 1;
            let (client, sender, pod) = (self.client.clone(), self.binding_sender.clone(), Arc::clone(&pod));
            spawn_in_span(async move {
                let request = Patch::new(PatchType::Merge, patch.body.clone());
                let result = client.patch_object(&patch.target, &request).await.map(drop);
                // An error means that the scheduler has exited.
                let _ = sender.send(BindingResult::Volume { pod, patch: Box::new(patch), result });
            });
        }
    }

    /// Binds a pod, or first reserves its ResourceClaims.
    fn bind(&mut self, pod: Arc<PodInfo>, node: Arc<str>) {
        self.in_flight += 1;
        let client = self.client.clone();
        let sender = self.binding_sender.clone();
        let mut reservations = self.cluster.take_reservations(&pod);
        let extended = self.cluster.take_extended_claim(&pod);
        if !reservations.is_empty() || extended.is_some() {
            return spawn_in_span(async move {
                let result = device_claims::reserve_all(&client, &pod, extended, &mut reservations).await;
                // An error means that the scheduler has exited.
                let _ = sender.send(BindingResult::Devices { pod, node, reservations, result });
            });
        }
        // Read now, because the pod can leave the queue before the result arrives.
        let attempts = self.queue.attempts(&pod.key);
        spawn_in_span(async move {
            let result = bind(&client, &pod, &node, &sender).await;
            // An error means that the scheduler has exited.
            let _ = sender.send(BindingResult::Pod { pod, node, attempts, result });
        });
    }

    fn on_binding_finished(&mut self, outcome: BindingResult) {
        self.in_flight = self.in_flight.saturating_sub(1);
        let (pod, error) = match outcome {
            BindingResult::Pod { pod, node, attempts, result: Ok(()) } => {
                self.metrics.record_attempt(AttemptResult::Scheduled, attempts);
                self.queue.bound(&pod.key, &pod.uid);
                let message = format!("Successfully assigned {} to {node}", pod.key);
                return self.record_event(&pod, EventType::Normal, "Scheduled", "Binding", message);
            }
            BindingResult::Pod { pod, node, attempts, result: Err(error) } => {
                self.metrics.record_attempt(AttemptResult::Error, attempts);
                self.retry(&pod, &node);
                (pod, error)
            }
            BindingResult::Devices { pod, node, reservations, result } => {
                let event = self.cluster.finish_reservations(&reservations);
                self.requeue_for_devices(&event);
                let _span = attempt_span(&pod).entered();
                return match result {
                    Ok(()) => self.bind(pod, node),
                    Err(message) => self.fail(&pod, &node, message),
                };
            }
            BindingResult::Volume { result: Ok(()), .. } => return,
            BindingResult::Volume { pod, patch, result: Err(error) } => {
                self.cluster.forget_volume_patch(&patch);
                self.requeue_pods(ClusterEvents::STORAGE, None, clock::monotonic_now());
                (pod, error)
            }
        };
        tracing::info!(pod = %pod.key, %error, "binding failed");
        if !error.is_not_found() && !error.is_conflict() {
            self.record_event(&pod, EventType::Warning, "FailedScheduling", "Scheduling", error.to_string());
        }
    }

    /// Frees the node of an assumed pod that was not bound, and returns the pod to the queue.
    fn retry(&mut self, pod: &PodInfo, node: &str) {
        let now = clock::monotonic_now();
        let changes = self.cluster.forget(&pod.key, &pod.uid);
        self.requeue_pods(changes, Some(node), now);
        self.queue.failed(&pod.key, &pod.uid, now);
    }

    /// Reports why a pod is unschedulable: with an event and the PodScheduled condition.
    fn report_unschedulable(&self, pod: &Arc<PodInfo>, message: String, pods: &SharedInformer<PackedPod>) {
        let nominated = self.cluster.nominated_node(&pod.key).cloned();
        self.record_event(pod, EventType::Warning, "FailedScheduling", "Scheduling", message.clone());
        let Some(current) = pods.find(&pod.key) else { return };
        let (client, permits) = (self.client.clone(), Arc::clone(&self.status_updates));
        spawn_in_span(async move {
            let Ok(_permit) = permits.acquire().await else { return };
            let result =
                write_condition(&client, Arc::new(current.unpack()), &message, nominated.as_deref()).await;
            if let Err(error) = result
                && !error.is_not_found()
            {
                tracing::info!(%error, "cannot update PodScheduled condition");
            }
        });
    }

    fn record_event(&self, pod: &PodInfo, kind: EventType, reason: &str, action: &str, message: String) {
        self.recorder.record(EventInfo {
            regarding: reference(&pod.key, &pod.uid),
            kind,
            reason: reason.to_owned(),
            action: action.to_owned(),
            message,
        });
    }
}

/// Returns the span of an attempt to schedule a pod.
fn attempt_span(pod: &PodInfo) -> Span {
    tracing::error_span!("schedule", namespace = %pod.key.namespace, pod = %pod.key.name, uid = %pod.uid)
}

fn spawn_in_span(request: impl Future<Output = ()> + Send + 'static) {
    tokio::spawn(request.in_current_span());
}

/// Binds a pod. Retries while the result is unknown, until the scheduler exits.
async fn bind(
    client: &Client,
    pod: &PodInfo,
    node: &str,
    scheduler: &mpsc::UnboundedSender<BindingResult>,
) -> Result<(), client::ClientError> {
    let mut binding = BindAttempt::new(&pod.uid, node);
    loop {
        let Err(error) = client.bind(&pod.key, &pod.uid, node).await else { return Ok(()) };
        let mut next = binding.failed(&error);
        if next == BindOutcome::Read {
            let found = client.get::<Pod>(pod.key.namespace_opt(), &pod.key.name).await;
            next = binding.read(found.as_ref());
        }
        match next {
            BindOutcome::Bound => return Ok(()),
            BindOutcome::Read | BindOutcome::Fail => return Err(error),
            BindOutcome::RetryAfter(delay) => tokio::select! {
                biased;
                () = scheduler.closed() => return Err(error),
                () = tokio::time::sleep(delay) => {}
            },
        }
    }
}

/// Writes the PodScheduled condition of an unschedulable pod, unless the pod was bound in the meantime.
async fn write_condition(
    client: &Client,
    mut pod: Arc<Pod>,
    message: &str,
    nominated: Option<&str>,
) -> Result<(), client::ClientError> {
    let key = pod.key();
    let is_bound = |pod: &Pod| pod.spec.as_ref().is_some_and(|spec| spec.node_name.is_some());
    let mut retries = 0..MAX_CONFLICT_RETRIES;
    while let Some(patch) = condition(&pod, message, nominated).filter(|_| !is_bound(&pod)) {
        match client.patch::<Pod>(key.namespace_opt(), &key.name, &patch).await {
            Err(error) if error.is_conflict() && retries.next().is_some() => {
                pod = Arc::new(client.get::<Pod>(key.namespace_opt(), &key.name).await?);
            }
            result => return result.map(drop),
        }
    }
    Ok(())
}

/// Sets the condition DisruptionTarget of a preempted pod, and deletes it.
async fn delete_victim(
    client: &Client,
    victim: &PodInfo,
    scheduler: &str,
) -> Result<(), client::ClientError> {
    let (namespace, name) = (victim.key.namespace_opt(), &victim.key.name);
    let message = format!("{scheduler}: preempting to accommodate a higher priority pod");
    let condition =
        disruption_target("PreemptionByScheduler", &message, victim.generation, clock::now().wall);
    let body = json!({"metadata": {"uid": victim.uid}, "status": {"conditions": [condition]}});
    client
        .patch::<Pod>(namespace, name, &Patch::new(PatchType::Strategic, body).with_subresource("status"))
        .await?;
    let precondition = Precondition { uid: Some(victim.uid.clone()), resource_version: None };
    client.delete::<Pod>(namespace, name, &DeleteOptions { precondition, ..DeleteOptions::default() }).await
}

/// Returns the patch that sets the PodScheduled condition and the nominated node, or `None` if they are already set.
pub(crate) fn condition(pod: &Pod, message: &str, nominated: Option<&str>) -> Option<Patch> {
    let known = pod.condition("PodScheduled");
    let current = known.filter(|known| known.status == "False");
    let is_unchanged = |known: &PodCondition| {
        known.reason.as_deref() == Some("Unschedulable")
            && known.message.as_deref() == Some(message)
            && known.observed_generation == pod.metadata.generation
    };
    let reported = pod.status.as_ref().and_then(|status| status.nominated_node_name.as_deref());
    if current.is_some_and(is_unchanged) && reported == nominated {
        return None;
    }
    let condition = PodCondition {
        type_: "PodScheduled".into(),
        status: "False".into(),
        reason: Some("Unschedulable".into()),
        message: Some(message.into()),
        observed_generation: pod.metadata.generation,
        ..PodCondition::default()
    };
    let mut condition = json!(condition.replacing(known, clock::now().wall));
    condition["lastProbeTime"] = serde_json::Value::Null;
    let body = json!({
        "metadata": {"uid": pod.uid(), "resourceVersion": pod.metadata.resource_version},
        "status": {"conditions": [condition], "nominatedNodeName": nominated},
    });
    Some(Patch::new(PatchType::Strategic, body).with_subresource("status"))
}
