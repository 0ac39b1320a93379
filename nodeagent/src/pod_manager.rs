//! Pod manager: starts a worker for each pod of the node, and passes it changes from the API and
//! the container runtime.
//!
//! A *relist* reads the runtime's sandboxes and containers, and sends each worker the part that
//! belongs to its pod. An *orphan* is a pod that left sandboxes or files on the node, but no longer
//! exists in the API. Orphans are removed only after a complete list of pods from the API, because
//! the disk cache may lack recent pods.

mod offline;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use api_typed::component;
use api_typed::object::Object as _;
use client::core::reflector::CacheChange;
use client::{ListScope, SharedInformer};
use cri::{ContainerState, ContainerStatus, RuntimeError, SandboxStatus};
use futures::future::BoxFuture;
use futures::{FutureExt, StreamExt};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;
use nodeagent_core::lifecycle::{
    NodeStopReason, PodEvent, PodStateMachine, PodWorkerState, ResizeError, RuntimePodStatus,
};
use nodeagent_core::{admission, eviction, logs, node_status, pod};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, Semaphore};
use tracing::Instrument as _;

use crate::context::{KubeletContext, retry_until_listed};
use crate::executor::{NodePods, PodActionExecutor, clean_up_pod, empty_runtime_status, release};
use crate::history::NodeHistory;
use crate::node_status::stored_node;
use crate::pod_worker::PodHandle;
use crate::replication::Replication;

/// Maximum length of a termination message. The rest is cut off.
const MAX_TERMINATION_MESSAGE_BYTES: u64 = 4096;
/// Number of bytes at the end of a log from which a missing termination message is taken.
const TERMINATION_LOG_TAIL_BYTES: u64 = 64 * 1024;
/// Interval of periodic relists. Events of the runtime cause earlier ones.
const RELIST_INTERVAL: Duration = Duration::from_secs(60);

/// Maximum number of logs that clients can follow at the same time. Each needs a thread.
pub(crate) const MAX_LOG_FOLLOWERS: usize = 128;

/// All pod workers of one node.
pub(crate) struct PodManager {
    pub(crate) node: Arc<KubeletContext>,
    /// Permits for following logs.
    pub(crate) log_followers: Arc<Semaphore>,
    /// Namespaces of the running searches in logs. Each search holds its entry.
    pub(crate) log_searches: parking_lot::Mutex<Vec<std::sync::Weak<str>>>,
    pub(crate) history: NodeHistory,
    pub(crate) replication: Arc<Replication>,
    /// Pod workers by pod uid.
    workers: Mutex<BTreeMap<String, PodHandle>>,
    weak_self: std::sync::Weak<PodManager>,
}

/// Sandboxes and containers of one pod in a listing of the runtime.
#[derive(Default)]
struct ListedPod {
    sandboxes: Vec<SandboxStatus>,
    containers: Vec<ContainerStatus>,
}

/// Groups a listing of the runtime by pod UID. Containers without a listed sandbox are dropped.
fn group_by_pod(
    sandboxes: Vec<SandboxStatus>,
    containers: Vec<ContainerStatus>,
) -> BTreeMap<String, ListedPod> {
    let mut by_pod: BTreeMap<String, ListedPod> = BTreeMap::new();
    let mut pod_uids = BTreeMap::new();
    for sandbox in sandboxes {
        pod_uids.insert(sandbox.id.clone(), sandbox.pod_uid.clone());
        let listed = by_pod.entry(sandbox.pod_uid.clone()).or_default();
        listed.sandboxes.push(sandbox);
    }

    for container in containers {
        if let Some(uid) = pod_uids.get(&container.sandbox) {
            let listed = by_pod.entry(uid.clone()).or_default();
            listed.containers.push(container);
        }
    }
    by_pod
}

/// Whether a pod comes from the disk cache, and not from the API.
fn is_from_disk_cache(pod: &Pod) -> bool {
    pod.resource_version().is_empty()
}

// === impl PodManager ===

impl PodManager {
    pub(crate) fn new(node: Arc<KubeletContext>) -> Arc<Self> {
        Arc::new_cyclic(|weak_self| Self {
            replication: Replication::new(node.clone()),
            node,
            log_followers: Arc::new(Semaphore::new(MAX_LOG_FOLLOWERS)),
            log_searches: parking_lot::Mutex::default(),
            history: NodeHistory::new(),
            workers: Mutex::default(),
            weak_self: weak_self.clone(),
        })
    }

    pub(crate) fn workers(&self) -> MutexGuard<'_, BTreeMap<String, PodHandle>> {
        self.workers.lock()
    }

    /// Returns the pods that are bound to the node. With an external kubelet there are no workers,
    /// so the pods come from the informer.
    pub(crate) fn bound_pods(&self) -> Vec<Arc<Pod>> {
        if self.node.config.has_external_kubelet {
            return self.informer().store().iter_shared().collect();
        }
        self.workers().values().map(PodHandle::pod).collect()
    }

    /// Returns the informer of the pods that are bound to the node.
    pub(crate) fn informer(&self) -> SharedInformer<Pod> {
        self.node.informers.get(ListScope::fields(format!(
            "spec.nodeName={}",
            self.node.config.node_name
        )))
    }

    /// Finds a pod by uid, or by name if `uid` is empty.
    pub(crate) fn find(&self, namespace: &str, name: &str, uid: &str) -> Option<PodHandle> {
        let workers = self.workers();
        let has_name = |handle: &&PodHandle| {
            let pod = handle.pod();
            pod.namespace() == namespace && pod.name() == name
        };

        match workers.get(uid) {
            Some(handle) => Some(handle.clone()),
            None if uid.is_empty() => workers.values().find(has_name).cloned(),
            None => None,
        }
    }

    /// Runs until the watch or the runtime's events end.
    pub(crate) async fn run(self: Arc<Self>) {
        let pods = self.informer();
        let runs_saved_pods = Notify::new();
        let amend_endpoints = async {
            runs_saved_pods.notified().await;
            self.amend_saved_endpoints(&pods).await;
            std::future::pending().await
        };

        tokio::select! {
            () = self.follow(&pods, &runs_saved_pods) => {}
            () = amend_endpoints => {}
        }
    }

    async fn follow(&self, pods: &SharedInformer<Pod>, runs_saved_pods: &Notify) {
        let mut changes = pods.subscribe();
        let mut runtime_events = self.node.runtime.events();
        let mut sandbox_uids = self.sandbox_uids().await;
        let mut server_returns = self.node.client.server_returns();
        // Whether the pods were listed from the API. A list from the disk cache does not count.
        let mut has_api_list = false;
        let mut relist_timer = tokio::time::interval(RELIST_INTERVAL);
        relist_timer.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);

        loop {
            tokio::select! {
                change = changes.next() => {
                    let Some(change) = change else { return };

                    // Apply all waiting changes first, so that one relist serves them all.
                    let mut new_uids = BTreeSet::new();
                    let mut list_ended = false;
                    self.apply_change(change, &sandbox_uids, &mut new_uids, &mut list_ended).await;
                    while let Some(change) = changes.try_next() {
                        self.apply_change(change, &sandbox_uids, &mut new_uids, &mut list_ended)
                            .await;
                    }
                    if list_ended && pods.is_restored() {
                        new_uids.extend(self.run_saved_pods(pods).await);
                        runs_saved_pods.notify_one();
                    }
                    if list_ended && !has_api_list && !pods.is_restored() {
                        // The first list from the API may have arrived since the loop above. Apply
                        // its changes too, or its pods would be taken for orphans.
                        while let Some(change) = changes.try_next() {
                            self.apply_change(change, &sandbox_uids, &mut new_uids, &mut list_ended)
                                .await;
                        }
                        has_api_list = true;
                        // Orphaned pods can be detected only after the first complete list from the
                        // API.
                        if let Some(uids) = self.relist(None, has_api_list).await {
                            sandbox_uids = uids;
                        }
                    } else if !new_uids.is_empty() {
                        self.relist(Some(new_uids), has_api_list).await;
                    }
                }
                event = runtime_events.next() => {
                    let Some(event) = event else { return };
                    let mut changed_uids = BTreeSet::from([event.pod_uid]);
                    while let Some(Some(event)) = runtime_events.next().now_or_never() {
                        changed_uids.insert(event.pod_uid);
                    }
                    self.relist(Some(changed_uids), has_api_list).await;
                }
                () = server_returns.next() => {
                    for handle in self.workers().values() {
                        handle.send(PodEvent::ServerReturned);
                    }
                }
                _ = relist_timer.tick() => {
                    if let Some(uids) = self.relist(None, has_api_list).await {
                        sandbox_uids = uids;
                    }
                }
            }
        }
    }

    /// Returns the UIDs of the pods that have a sandbox.
    async fn sandbox_uids(&self) -> BTreeSet<String> {
        let sandboxes = retry_until_listed(|| self.node.runtime.list_sandboxes()).await;
        sandboxes
            .into_iter()
            .map(|sandbox| sandbox.pod_uid)
            .collect()
    }

    /// Passes a change of a pod to its worker, or starts a worker. Adds the pod to `new_uids` if it
    /// needs a relist, and sets `list_ended` if the change marks the end of a list.
    async fn apply_change(
        &self,
        change: CacheChange<Pod>,
        sandbox_uids: &BTreeSet<String>,
        new_uids: &mut BTreeSet<String>,
        list_ended: &mut bool,
    ) {
        match change {
            CacheChange::Synced | CacheChange::Relisted { .. } => *list_ended = true,
            // `run_saved_pods` decides which pods from the disk cache may run.
            CacheChange::Applied { new, .. } if is_from_disk_cache(&new) => {}
            CacheChange::Deleted { last } => {
                if let Some(handle) = self.workers().get(last.uid()) {
                    handle.send(PodEvent::PodRemoved);
                }
            }
            CacheChange::Applied { new, .. } => {
                let uid = new.uid().to_owned();
                if let Some(handle) = self.workers().get(&uid) {
                    return handle.send(PodEvent::PodUpdated(new));
                }

                let rejection = self.admit(&new).await.err();
                self.start_worker(new, &uid, rejection);

                // A new pod needs a relist only if it already has a sandbox.
                if sandbox_uids.contains(&uid) {
                    new_uids.insert(uid);
                } else if let Some(handle) = self.workers().get(&uid) {
                    handle.send(empty_runtime_status(Timestamp::now()));
                }
            }
        }
    }

    fn start_worker(&self, new: Arc<Pod>, uid: &str, rejection: Option<admission::AdmitRejection>) {
        let is_from_disk_cache = is_from_disk_cache(&new);
        let machine = PodStateMachine::new(new, self.node.settings.clone(), Timestamp::now());
        let machine = if is_from_disk_cache {
            machine.unconfirmed()
        } else {
            machine
        };

        let executor = Arc::new(PodActionExecutor {
            node: self.node.clone(),
            pods: self.weak_self.clone(),
            first_seen: Instant::now(),
        });
        let weak_self = self.weak_self.clone();
        let removed_uid = uid.to_owned();
        let handle = PodHandle::start(machine, executor, move || {
            if let Some(pods) = weak_self.upgrade() {
                pods.workers().remove(&removed_uid);
            }
        });

        if let Some(rejection) = rejection {
            handle.send(PodEvent::Rejected(rejection));
        }

        self.workers().insert(uid.to_owned(), handle.clone());
        // Check this after the insertion, so that a concurrent `stop_all` cannot miss the pod.
        if let Some(reason) = self.node.stop_reason() {
            handle.send(PodEvent::NodeStopping {
                reason,
                grace: Duration::ZERO,
            });
        }
    }

    async fn admit(&self, new: &Pod) -> Result<(), admission::AdmitRejection> {
        // Only new pods are checked, so that a restarted agent rejects no pod that it runs.
        let has_started = pod::status(new).start_time.is_some() || new.is_terminating();
        if has_started || pod::is_terminal(new) {
            return Ok(());
        }

        admission::check_os(new)?;
        eviction::admit(new, &self.node.pressure.borrow())?;
        if self.node.stop_reason() == Some(NodeStopReason::HostShutdown) {
            return Err(admission::AdmitRejection {
                reason: "NodeShutdown".to_owned(),
                message: "Pod was rejected as the node is shutting down.".to_owned(),
            });
        }

        let Some(mut own_node) = self.node.own_node() else {
            return Ok(());
        };

        // If the cached labels do not match, read the Node again, as the kubelet does: the
        // scheduler may have seen a new label before this agent, and a rejection is final.
        let affinity = component::required_node_affinity(pod::spec(new));
        if !affinity.matches(own_node.name(), &own_node.metadata.labels) {
            match stored_node(&self.node).await {
                Ok(stored) => own_node = Arc::new(stored),
                Err(error) => {
                    tracing::warn!(%error, "cannot read the Node; admission uses its cached labels")
                }
            }
        }

        let others = self.active_pods();
        let allocatable = node_status::allocatable(&self.node.machine);
        admission::admit(new, &own_node, &allocatable, others.iter().map(Arc::as_ref))
    }

    /// Returns the pods that hold resources and ports. The informer can know before a worker that
    /// its pod has ended.
    fn active_pods(&self) -> Vec<Arc<Pod>> {
        let informer = self.informer();
        let mut pods: Vec<_> = self.workers().values().map(PodHandle::pod).collect();

        pods.retain(|known| {
            let watched = informer
                .find(&known.key())
                .filter(|pod| pod.uid() == known.uid());
            !pod::is_terminal(known) && !watched.is_some_and(|pod| pod::is_terminal(&pod))
        });
        pods
    }

    /// Lists the runtime's sandboxes and containers and informs the workers of the pods
    /// `only_uids`, or of all pods. Returns the uids of all pods that have sandboxes; `None` if the
    /// runtime has failed. If `has_api_list`, a complete relist also removes pods that do not exist
    /// in the API.
    async fn relist(
        &self,
        only_uids: Option<BTreeSet<String>>,
        has_api_list: bool,
    ) -> Option<BTreeSet<String>> {
        let began = Timestamp::now();
        let (sandboxes, containers) = match self.list().await {
            Ok(lists) => lists,
            Err(error) => {
                tracing::warn!(%error, "cannot list sandboxes and containers");
                return None;
            }
        };

        if only_uids.is_none() {
            self.node.watchdog.relisted();
        }

        let mut by_pod = group_by_pod(sandboxes, containers);
        let uids: BTreeSet<String> = by_pod.keys().cloned().collect();

        // Pass each worker its part.
        let workers = self.workers().clone();
        for (uid, handle) in &workers {
            if only_uids
                .as_ref()
                .is_some_and(|only_uids| !only_uids.contains(uid))
            {
                continue;
            }
            let ListedPod {
                sandboxes,
                mut containers,
            } = by_pod.remove(uid).unwrap_or_default();
            if let Some(current) = sandboxes
                .iter()
                .filter(|sandbox| sandbox.ready)
                .max_by_key(|sandbox| sandbox.attempt)
            {
                let mut ips = self.node.pod_ips.lock();
                ips.insert(uid.clone(), current.ips.clone());
            }
            for status in &mut containers {
                self.read_termination_message(&handle.pod(), status);
            }
            handle.send(PodEvent::Relisted(RuntimePodStatus {
                began,
                sandboxes,
                containers,
            }));
        }

        // What no worker has taken belongs to orphaned pods.
        if has_api_list && only_uids.is_none() {
            // A pod can have volumes without a sandbox.
            for uid in self.uids_with_local_state() {
                by_pod.entry(uid).or_default();
            }
            for (uid, listed) in by_pod {
                if !workers.contains_key(&uid) {
                    self.remove_orphan(&uid, listed.sandboxes);
                }
            }
        }
        Some(uids)
    }

    /// Returns the UIDs of the pods that have a directory, volumes, claims or saved objects on this
    /// node.
    fn uids_with_local_state(&self) -> BTreeSet<String> {
        let mut uids = BTreeSet::new();
        for entry in crate::directory::entries(&self.node.pods_dir()) {
            uids.insert(entry.file_name().to_string_lossy().into_owned());
        }
        uids.extend(self.node.volumes.pod_uids());
        uids.extend(self.node.dra.pod_uids());
        uids.extend(self.node.objects.saved.pod_uids());
        uids
    }

    async fn list(&self) -> Result<(Vec<SandboxStatus>, Vec<ContainerStatus>), RuntimeError> {
        // List containers first, so that the later list has the sandbox of each container.
        let containers = self.node.runtime.list_containers().await?;
        Ok((self.node.runtime.list_sandboxes().await?, containers))
    }

    /// Sets the termination message of an exited container, from its message file or its log.
    fn read_termination_message(&self, pod: &Pod, status: &mut ContainerStatus) {
        let ContainerState::Exited {
            message, exit_code, ..
        } = &mut status.state
        else {
            return;
        };
        if !message.is_empty() {
            return;
        }
        let Some(spec) = pod::find_container(pod, &status.name) else {
            return;
        };

        let path = self
            .node
            .termination_message_path(pod, &status.name, status.attempt);
        // Limit the read, because the container controls the file's size.
        match crate::container_file::read(&path, MAX_TERMINATION_MESSAGE_BYTES) {
            Ok(content) => *message = String::from_utf8_lossy(&content).into_owned(),
            Err(error) => tracing::debug!(?path, %error, "cannot read a termination message"),
        }

        let falls_back =
            spec.termination_message_policy.as_deref() == Some("FallbackToLogsOnError");
        if message.is_empty() && falls_back && *exit_code != 0 {
            let log = self.node.logs.path(pod, &status.name, status.attempt);
            match crate::container_log::read_tail(&log, TERMINATION_LOG_TAIL_BYTES) {
                Ok((_, tail)) => *message = logs::termination_message_from_logs(&tail),
                Err(error) => {
                    tracing::debug!(?log, %error, "cannot read a log; no termination message");
                }
            }
        }
    }

    /// Stops and removes a pod that does not exist in the API.
    fn remove_orphan(&self, uid: &str, sandboxes: Vec<SandboxStatus>) {
        tracing::info!(uid, "removing a pod that does not exist in the API");
        let node = self.node.clone();
        let uid = uid.to_owned();
        let span = tracing::error_span!("pod", %uid);
        let remove = async move {
            for sandbox in &sandboxes {
                if let Err(error) = node.runtime.stop_sandbox(&sandbox.id).await {
                    // Its containers may still use the volumes and the user ids. The next relist
                    // tries again.
                    tracing::warn!(
                        sandbox = sandbox.id.0,
                        %error,
                        "cannot stop the sandbox of an orphaned pod"
                    );
                    return;
                }
            }

            let clean_up = async {
                let has_claims = node.dra.pod_uids().contains(&uid);
                release(&node, &uid, has_claims).await?;
                clean_up_pod(&node, &uid).await?;
                Ok::<_, Box<dyn std::error::Error + Send + Sync>>(())
            };
            if let Err(error) = clean_up.await {
                // The sandboxes stay, so that the next relist finds the pod again.
                tracing::warn!(%error, "cannot release the volumes or devices of an orphaned pod");
                return;
            }

            for sandbox in sandboxes {
                if let Err(error) = node.runtime.remove_sandbox(&sandbox.id).await {
                    tracing::warn!(
                        sandbox = sandbox.id.0,
                        %error,
                        "cannot remove the sandbox of an orphaned pod"
                    );
                }
            }
        };
        tokio::spawn(hostfs::blocking::may_block(remove.instrument(span)));
    }
}

impl NodePods for PodManager {
    fn is_syncing(&self, uid: &str) -> bool {
        let handle = self.workers().get(uid).cloned();
        handle.is_some_and(|handle| handle.state_machine().state() == PodWorkerState::Syncing)
    }

    fn other_running_pods(&self, uid: &str) -> Vec<Arc<Pod>> {
        let mut pods = self.active_pods();
        pods.retain(|pod| pod.uid() != uid && self.is_syncing(pod.uid()));
        pods
    }

    fn fits(&self, pod: &Pod) -> Result<(), ResizeError> {
        let active = self.active_pods();
        let others = active
            .iter()
            .map(Arc::as_ref)
            .filter(|active_pod| active_pod.uid() != pod.uid());
        admission::can_resize(pod, &node_status::allocatable(&self.node.machine), others)
    }

    fn relist_pod<'a>(&'a self, uid: &'a str) -> BoxFuture<'a, ()> {
        self.relist(Some(BTreeSet::from([uid.to_owned()])), false)
            .map(drop)
            .boxed()
    }
}
