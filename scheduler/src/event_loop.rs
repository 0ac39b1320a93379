//! Event loop of the scheduler: passes changes and results to the state machine, and lets it
//! schedule pods in batches.

use client::core::packed_pod::PackedPod;
use client::core::reflector::CacheChange;
use client::{ChangeStream, SharedInformer, clock};
use k8s_openapi::api::core::v1::{Namespace, Node};
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use rand::SeedableRng;
use rand::rngs::StdRng;
use scheduler_core::state_machine::{DEFAULT_SCHEDULER_NAME, Scheduler, SchedulerEvent};
use tokio_util::sync::CancellationToken;

use crate::Error;
use crate::action_executor::ActionExecutor;
use crate::rebalancing::Rebalancing;
use crate::storage_changes::StorageChanges;
use crate::usage_reader::UsageReader;

/// Maximum number of bindings in flight.
const MAX_IN_FLIGHT: usize = 128;

/// Number of decisions between two checks for new events.
const MAX_BATCH: usize = 64;

/// Number of pod changes after which other tasks get the thread. At the start, there is a change
/// for each pod.
const MAX_CHANGES_WITHOUT_YIELD: usize = 1024;

/// Informers of the scheduler. Only the informer for pods may not be synced yet.
pub(crate) struct WatchSources {
    pub(crate) pods: SharedInformer<PackedPod>,
    pub(crate) pod_changes: ChangeStream<PackedPod>,
    pub(crate) node_changes: ChangeStream<Node>,
    pub(crate) namespace_changes: ChangeStream<Namespace>,
    pub(crate) budget_changes: ChangeStream<PodDisruptionBudget>,
    pub(crate) storage_changes: StorageChanges,
}

/// State machine of the scheduler with its I/O.
pub(crate) struct EventLoop {
    scheduler: Scheduler,
    executor: ActionExecutor,
    usage: UsageReader,
    rebalancing: Option<Rebalancing>,
    rng: StdRng,
}

// === impl EventLoop ===

impl EventLoop {
    pub(crate) fn new(
        executor: ActionExecutor,
        usage: UsageReader,
        rebalancing: Option<Rebalancing>,
    ) -> Self {
        Self {
            scheduler: Scheduler::new(DEFAULT_SCHEDULER_NAME, MAX_IN_FLIGHT),
            executor,
            usage,
            rebalancing,
            rng: StdRng::from_os_rng(),
        }
    }

    /// Runs until shutdown.
    pub(crate) async fn run(
        &mut self,
        mut sources: WatchSources,
        shutdown: &CancellationToken,
    ) -> Result<(), Error> {
        let loading = self.load_pods(&mut sources);
        match shutdown.run_until_cancelled(loading).await {
            Some(result) => result?,
            None => return Ok(()),
        }

        while !shutdown.is_cancelled() {
            self.process_pending_events(&mut sources).await;
            self.scheduler.handle_timeout(clock::monotonic_now());
            self.execute_actions();

            self.refresh_usage_and_rebalance().await;
            self.schedule_batch();

            if self.scheduler.can_schedule() {
                tokio::task::yield_now().await;
            } else {
                self.wait_for_event(&mut sources, shutdown).await?;
            }
        }
        Ok(())
    }

    /// Waits for the bindings in flight.
    pub(crate) async fn wait_for_bindings(&mut self) {
        while self.scheduler.has_requests_in_flight() {
            let Some(result) = self.executor.results.recv().await else {
                return;
            };
            self.handle(SchedulerEvent::Finished(result));
        }
    }

    /// Processes changes until the scheduler has all pods of the first list.
    async fn load_pods(&mut self, sources: &mut WatchSources) -> Result<(), Error> {
        loop {
            // An informer sends all changes of a list before it is synced.
            let is_synced = sources.pods.is_synced();
            self.process_pending_events(sources).await;
            if is_synced {
                self.handle(SchedulerEvent::Synced);
                return Ok(());
            }

            tokio::select! {
                change = sources.pod_changes.next() => {
                    self.handle_pod(change.ok_or(Error::CacheEnded("pods"))?);
                }
                () = sources.pods.synced() => {}
            }
        }
    }

    async fn process_pending_events(&mut self, sources: &mut WatchSources) {
        while let Some(change) = sources.node_changes.try_next() {
            self.handle(SchedulerEvent::Node(change));
        }
        while let Some(change) = sources.namespace_changes.try_next() {
            self.handle(SchedulerEvent::Namespace(change));
        }
        while let Some(change) = sources.budget_changes.try_next() {
            self.handle(SchedulerEvent::Budget(change));
        }
        while let Some(change) = sources.storage_changes.try_next() {
            self.handle(SchedulerEvent::Storage(change));
        }
        while let Some(change) = self.executor.devices.try_next() {
            self.handle(SchedulerEvent::Devices(change));
        }

        let mut count = 0_usize;
        while let Some(change) = sources.pod_changes.try_next() {
            self.handle_pod(change);
            count += 1;
            if count.is_multiple_of(MAX_CHANGES_WITHOUT_YIELD) {
                tokio::task::yield_now().await;
            }
        }

        while let Ok(result) = self.executor.results.try_recv() {
            self.handle(SchedulerEvent::Finished(result));
        }
    }

    /// Waits for one event and handles it, or for the next timeout.
    async fn wait_for_event(
        &mut self,
        sources: &mut WatchSources,
        shutdown: &CancellationToken,
    ) -> Result<(), Error> {
        let timeouts = [
            self.scheduler.poll_timeout(),
            self.rebalancing.as_ref().map(Rebalancing::poll_timeout),
        ];
        let timeout = timeouts.into_iter().flatten().min();

        tokio::select! {
            change = sources.pod_changes.next() => {
                self.handle_pod(change.ok_or(Error::CacheEnded("pods"))?);
            }
            change = sources.node_changes.next() => {
                self.handle(SchedulerEvent::Node(change.ok_or(Error::CacheEnded("nodes"))?));
            }
            change = sources.namespace_changes.next() => {
                let change = change.ok_or(Error::CacheEnded("namespaces"))?;
                self.handle(SchedulerEvent::Namespace(change));
            }
            change = sources.budget_changes.next() => {
                let change = change.ok_or(Error::CacheEnded("disruption budgets"))?;
                self.handle(SchedulerEvent::Budget(change));
            }
            change = sources.storage_changes.next() => {
                self.handle(SchedulerEvent::Storage(change?));
            }
            Some(change) = self.executor.devices.next() => {
                self.handle(SchedulerEvent::Devices(change));
            }
            Some(result) = self.executor.results.recv() => {
                self.handle(SchedulerEvent::Finished(result));
            }
            () = clock::sleep_until(timeout) => {}
            () = shutdown.cancelled() => {}
        }
        Ok(())
    }

    /// Reads the usage of the nodes if a decision needs it, and runs the rebalancer if it is due.
    async fn refresh_usage_and_rebalance(&mut self) {
        let now = clock::monotonic_now();
        let rebalancing = self
            .rebalancing
            .as_mut()
            .filter(|rebalancing| rebalancing.poll_timeout() <= now);

        if self.scheduler.has_due_pods(now) || rebalancing.is_some() {
            self.usage.refresh(&mut self.scheduler).await;
        }
        if let Some(rebalancing) = rebalancing {
            rebalancing.poll(&mut self.scheduler, &mut self.rng);
        }
    }

    /// Schedules up to [`MAX_BATCH`] pods.
    fn schedule_batch(&mut self) {
        for _ in 0..MAX_BATCH {
            let start = clock::now();
            if !self.scheduler.schedule_one(start, &mut self.rng) {
                break;
            }
            let duration = clock::monotonic_now().saturating_sub(start.moment);
            self.executor.metrics.record_algorithm(duration);
            self.execute_actions();
        }

        self.executor
            .metrics
            .set_pending_pods(self.scheduler.queue());
    }

    fn handle_pod(&mut self, change: CacheChange<PackedPod>) {
        match change {
            CacheChange::Applied { new, .. } => {
                self.handle(SchedulerEvent::PodApplied(&new.unpack()))
            }
            CacheChange::Deleted { last } => self.handle(SchedulerEvent::PodDeleted(last.key())),
            CacheChange::Synced | CacheChange::Relisted { .. } => {}
        }
    }

    fn handle(&mut self, event: SchedulerEvent<'_>) {
        self.scheduler.handle_event(event, clock::monotonic_now());
        self.execute_actions();
    }

    fn execute_actions(&mut self) {
        while let Some(action) = self.scheduler.poll_action() {
            self.executor.execute(action);
        }
    }
}
