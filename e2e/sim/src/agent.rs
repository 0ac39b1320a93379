//! Simulated agent: registers its node, sends heartbeats, and runs the pod state machines with a simulated runtime.

mod heartbeats;
mod volumes;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use api_typed::object::Object as _;
use api_typed::storage::pod_claims;
use apiserver_core::User;
use client_core::clock::ClockReading;
use client_core::object::{ObjectRef, RestMapping};
use client_core::reflector::CacheChange;
use client_core::writes::{PatchType, Precondition, delete_options};
use cri::Image;
use futures::future::select;
use http::Method;
use k8s_openapi::api::core::v1::{Node, NodeSystemInfo, Pod};
use nodeagent_core::PodStateMachine;
use nodeagent_core::lifecycle::{
    Cause, NodeSettings, PodAction, PodEvent, PodWorkerState, StatusPatchError,
};
use nodeagent_core::node_status::{self, MachineInfo, NodeHealth};
use nodeagent_core::pod_worker::PodWorker;
use nodeagent_core::probe_worker::ProbeResult;
use nodeagent_core::{admission, pod};
use serde_json::{Value, json};

use crate::api_client::ApiClient;
use crate::checkers::watch::Selection;
use crate::clock::Clock;
use crate::cluster::SimCluster;
use crate::event_loop::{MS, ProcessId, SECOND, Sim, Time};
use crate::informer::{Informer, InformerConfig};
use crate::network::HostId;
use crate::runtime::Runtime;

/// Interval of a full relist of the runtime.
const RELIST_INTERVAL: Time = 60 * SECOND;

/// Pod workers of a running agent, by pod UID.
type PodWorkers = RefCell<BTreeMap<String, Rc<SimPodWorker>>>;

/// Node with its agent. The agent may be running or not.
pub struct SimKubelet {
    /// Node name.
    pub name: String,
    /// Clocks.
    pub clock: Rc<Clock>,
    /// Container runtime.
    pub runtime: Rc<Runtime>,
    number: u64,
    cpu_milli: i64,
    cluster: Rc<SimCluster>,
    client: ApiClient,
    process: Cell<Option<ProcessId>>,
    pod_workers: PodWorkers,
    /// Persistent volumes by pod UID.
    volumes: RefCell<BTreeMap<String, volumes::PodVolume>>,
    node: RefCell<Option<Node>>,
    cache: RefCell<Option<Rc<Informer<Pod>>>>,
    node_settings: Arc<NodeSettings>,
}

/// Runs the state machine of one pod.
struct SimPodWorker {
    state_machine: RefCell<PodStateMachine>,
    /// Events for the state machine.
    inbox: RefCell<Vec<PodEvent>>,
    /// Whether the worker is scheduled to run.
    woken: Cell<bool>,
    /// Time of the next tick.
    next_tick: Cell<Option<Time>>,
}

/// Implements [`PodWorker`] with references to the agent and the pod's worker.
struct PodWorkerRef<'a> {
    agent: &'a Rc<SimKubelet>,
    worker: &'a SimPodWorker,
}

// === impl SimKubelet ===

impl SimKubelet {
    /// Creates a node with this CPU capacity. Its agent is not started.
    pub fn new(cluster: &Rc<SimCluster>, number: u8, cpu_milli: i64) -> Rc<Self> {
        let name = format!("node-{number}");
        let user = User::authenticated(&format!("system:node:{name}"), &["system:nodes".into()]);
        let address = IpAddr::V4(Ipv4Addr::new(10, 89, 0, number));
        Rc::new(Self {
            clock: Rc::new(Clock::new(&cluster.sim)),
            runtime: Rc::new(Runtime::new(number)),
            number: u64::from(number),
            cpu_milli,
            cluster: cluster.clone(),
            client: ApiClient::new(cluster, HostId::Host(u64::from(number)), user),
            process: Cell::new(None),
            pod_workers: RefCell::default(),
            volumes: RefCell::default(),
            node: RefCell::default(),
            cache: RefCell::default(),
            node_settings: Arc::new(NodeSettings {
                host_ips: vec![address],
            }),
            name,
        })
    }

    /// Returns the node's host.
    pub fn host_id(&self) -> HostId {
        HostId::Host(self.number)
    }

    fn sim(&self) -> &Sim {
        &self.cluster.sim
    }

    /// Starts the agent.
    pub fn start(self: &Rc<Self>) {
        if self.process.get().is_some() {
            return;
        }
        let process_id = self.sim().new_process();
        self.process.set(Some(process_id));
        self.sim()
            .trace(format_args!("agent of {} starts", self.name));
        self.sim().spawn(process_id, run_node(self.clone()));
        self.sim().spawn(process_id, volumes::run(self.clone()));
        let source = InformerConfig {
            client: self.client.clone(),
            clock: self.clock.clone(),
            resource: RestMapping::of::<Pod>(),
            selection: Selection::OnNode(self.name.clone()),
            partial: false,
        };
        let cache = Informer::<Pod>::new(source);
        *self.cache.borrow_mut() = Some(cache.clone());
        let agent = self.clone();
        let existing: BTreeSet<String> = self.runtime.pods().into_iter().collect();
        self.sim().spawn(
            process_id,
            cache.run(move |change| agent.handle_change(change, &existing)),
        );
        let agent = self.clone();
        self.sim().spawn(process_id, async move {
            loop {
                agent.sim().sleep(RELIST_INTERVAL).await;
                let uids: Vec<String> = agent.pod_workers.borrow().keys().cloned().collect();
                uids.iter().for_each(|uid| agent.observe(uid));
            }
        });
    }

    /// Kills the agent. Its containers keep running.
    pub fn kill(&self) {
        if let Some(process_id) = self.process.take() {
            self.sim()
                .trace(format_args!("agent of {} is killed", self.name));
            self.sim().kill(process_id);
            self.pod_workers.borrow_mut().clear();
            *self.cache.borrow_mut() = None;
        }
    }

    /// Kills the agent and all containers.
    pub fn cut_power(&self) {
        self.sim().trace(format_args!("{} loses power", self.name));
        self.kill();
        for sandbox in self
            .runtime
            .pods()
            .iter()
            .flat_map(|uid| self.runtime.sandboxes_of(uid))
        {
            self.runtime.stop_sandbox(&sandbox, self.clock.wall());
        }
    }

    /// Pauses the agent's requests and watches.
    pub fn pause(&self) {
        self.process
            .get()
            .into_iter()
            .for_each(|process_id| self.sim().pause(process_id));
    }

    /// Ends [`SimKubelet::pause`].
    pub fn resume(&self) {
        self.process
            .get()
            .into_iter()
            .for_each(|process_id| self.sim().resume(process_id));
    }

    /// Whether the agent is running.
    pub fn is_alive(&self) -> bool {
        self.process.get().is_some()
    }

    /// Checks that the pod informer has the correct state.
    pub fn check(&self) {
        if let Some(cache) = &*self.cache.borrow() {
            cache.check();
        }
    }

    /// Lets a random container exit with code 1.
    pub fn crash_container(self: &Rc<Self>) {
        let running = self.runtime.running();
        if running.is_empty() {
            return;
        }
        let (uid, id) = &running[self.sim().index(running.len())];
        self.crash(uid, id);
    }

    /// Lets a container of a pod exit with code 1.
    pub fn crash(self: &Rc<Self>, uid: &str, id: &cri::ContainerId) {
        self.sim()
            .trace(format_args!("{}: container {} exits", self.name, id.0));
        self.runtime.stop(id, 1, self.clock.wall());
        self.observe(uid);
    }

    /// Handles a change from the informer. `existing` are the pods that had sandboxes when the agent started.
    fn handle_change(self: &Rc<Self>, change: CacheChange<Pod>, existing: &BTreeSet<String>) {
        match change {
            CacheChange::Synced => self.remove_orphans(),
            CacheChange::Relisted { .. } => {}
            CacheChange::Deleted { last } => self.send_event(last.uid(), PodEvent::PodRemoved),
            CacheChange::Applied { new, .. } => {
                let uid = new.uid().to_owned();
                if self.pod_workers.borrow().contains_key(&uid) {
                    return self.send_event(&uid, PodEvent::PodUpdated(new));
                }
                self.add(new, &uid);
                if existing.contains(&uid) {
                    self.observe(&uid);
                } else {
                    let empty = nodeagent_core::lifecycle::RuntimePodStatus {
                        began: self.clock.wall(),
                        sandboxes: Vec::new(),
                        containers: Vec::new(),
                    };
                    self.send_event(&uid, PodEvent::Relisted(empty));
                }
            }
        }
    }

    fn add(self: &Rc<Self>, new: Arc<Pod>, uid: &str) {
        let rejection = self.admit(&new).err();
        let state_machine =
            PodStateMachine::new(new, self.node_settings.clone(), self.clock.wall());
        let worker = Rc::new(SimPodWorker {
            state_machine: RefCell::new(state_machine),
            inbox: RefCell::default(),
            woken: Cell::new(false),
            next_tick: Cell::new(None),
        });
        self.pod_workers.borrow_mut().insert(uid.to_owned(), worker);
        if let Some(rejection) = rejection {
            self.sim().trace(format_args!(
                "{} rejects {uid}: {}",
                self.name, rejection.message
            ));
            self.send_event(uid, PodEvent::Rejected(rejection));
        }
    }

    fn admit(&self, new: &Pod) -> Result<(), admission::AdmitRejection> {
        let is_admitted =
            pod::status(new).start_time.is_some() || new.metadata.deletion_timestamp.is_some();
        let node = self.node.borrow();
        let Some(node) = node
            .as_ref()
            .filter(|_| !is_admitted && !pod::is_terminal(new))
        else {
            return Ok(());
        };
        let others: Vec<_> = self
            .pod_workers
            .borrow()
            .values()
            .map(|worker| worker.state_machine.borrow().pod().clone())
            .collect();
        let others = others
            .iter()
            .map(|it| &**it)
            .filter(|it| !pod::is_terminal(it));
        admission::admit(
            new,
            node,
            &node_status::allocatable(&self.machine_info()),
            others,
        )
    }

    fn observe(self: &Rc<Self>, uid: &str) {
        let observed = self.runtime.observe(uid, self.clock.wall());
        self.send_event(uid, PodEvent::Relisted(observed));
    }

    fn remove_orphans(&self) {
        for uid in self.runtime.pods() {
            if !self.pod_workers.borrow().contains_key(&uid) {
                for sandbox in self.runtime.sandboxes_of(&uid) {
                    self.runtime.stop_sandbox(&sandbox, self.clock.wall());
                    self.runtime.remove_sandbox(&sandbox);
                }
            }
        }
    }

    /// Adds an event for a pod's state machine, and schedules its worker.
    fn send_event(self: &Rc<Self>, uid: &str, event: PodEvent) {
        let Some(worker) = self.pod_workers.borrow().get(uid).cloned() else {
            return;
        };
        worker.inbox.borrow_mut().push(event);
        if worker.woken.replace(true) {
            return;
        }
        let agent = self.clone();
        let uid = uid.to_owned();
        self.sim().after(self.sim().between(0, MS), move || {
            if agent.is_current(&uid, &worker) {
                worker.woken.set(false);
                agent.advance(&uid, &worker);
            }
        });
    }

    fn is_current(&self, uid: &str, worker: &Rc<SimPodWorker>) -> bool {
        self.pod_workers
            .borrow()
            .get(uid)
            .is_some_and(|known| Rc::ptr_eq(known, worker))
    }

    fn advance(self: &Rc<Self>, uid: &str, worker: &Rc<SimPodWorker>) {
        let (state, wake) = PodWorkerRef {
            agent: self,
            worker,
        }
        .sync_pod(worker.inbox.take());
        if state == PodWorkerState::Removed {
            self.pod_workers.borrow_mut().remove(uid);
        } else if let Some(wake) = wake {
            self.schedule_tick(uid, worker, wake);
        }
    }

    fn schedule_tick(self: &Rc<Self>, uid: &str, worker: &Rc<SimPodWorker>, wait: Duration) {
        let at = self.sim().now() + (wait.as_micros() as Time).max(MS);
        if worker.next_tick.get().is_some_and(|next| next <= at) {
            return;
        }
        worker.next_tick.set(Some(at));
        let agent = self.clone();
        let worker = worker.clone();
        let uid = uid.to_owned();
        self.sim().at(at, move || {
            if agent.is_current(&uid, &worker) && worker.next_tick.get() == Some(at) {
                worker.next_tick.set(None);
                agent.send_event(&uid, PodEvent::Tick);
            }
        });
    }

    /// Executes an action. Runtime actions take some time, and complete even if the agent is killed in the meantime.
    fn start_action(self: &Rc<Self>, target: &Arc<Pod>, action: PodAction) {
        match action {
            PodAction::PatchStatus(body) => {
                self.in_process(patch_status(self.clone(), target.clone(), body))
            }
            PodAction::DeletePod { uid } => {
                self.in_process(delete_pod(self.clone(), target.clone(), uid))
            }
            PodAction::RecordEvent(_) | PodAction::Log(_) => {}
            PodAction::MountVolumes if pod_claims(target).next().is_some() => {
                self.in_process(volumes::mount(self.clone(), target.clone()));
            }
            // These actions have no work in the simulation. Complete some of them immediately.
            PodAction::MountVolumes
            | PodAction::UnmountVolumes
            | PodAction::WaitForEndpointDrain { .. }
                if self.sim().chance(0.5) =>
            {
                if let Some(event) = self.execute(target, action) {
                    self.send_event(target.uid(), event);
                }
            }
            action => {
                let agent = self.clone();
                let target = target.clone();
                let process_id = self.process.get();
                let longest = if matches!(action, PodAction::StopContainer { .. }) {
                    2000 * MS
                } else {
                    200 * MS
                };
                self.sim().after(self.sim().between(MS, longest), move || {
                    let event = agent.execute(&target, action);
                    if let Some(event) = event.filter(|_| agent.process.get() == process_id) {
                        agent.send_event(target.uid(), event);
                    }
                });
            }
        }
    }

    fn in_process(&self, task: impl Future<Output = ()> + 'static) {
        if let Some(process_id) = self.process.get() {
            self.sim().spawn(process_id, task);
        }
    }

    fn execute(self: &Rc<Self>, target: &Arc<Pod>, action: PodAction) -> Option<PodEvent> {
        let now = self.clock.wall();
        Some(match action {
            PodAction::MountVolumes => PodEvent::VolumesMounted(Ok(())),
            PodAction::ReleaseVolumes => PodEvent::VolumesReleased(Ok(())),
            PodAction::UnmountVolumes => PodEvent::Unmounted(Ok(())),
            PodAction::PullImage { container } => {
                let image = image(target, &container);
                PodEvent::ImagePulled {
                    container,
                    outcome: Ok((image, None)),
                }
            }
            PodAction::RunSandbox { attempt } => {
                PodEvent::SandboxStarted(Ok(self.runtime.run_sandbox(target, attempt, now)))
            }
            PodAction::StopSandbox(id) => {
                self.runtime.stop_sandbox(&id, now);
                PodEvent::SandboxStopped(id, Ok(()))
            }
            PodAction::RemoveSandbox(id) => {
                self.runtime.remove_sandbox(&id);
                PodEvent::SandboxRemoved(id, Ok(()))
            }
            PodAction::CreateContainer {
                container,
                attempt,
                sandbox,
                image,
                ..
            } => {
                let id = self
                    .runtime
                    .create(target, &container, attempt, &sandbox.id, &image);
                PodEvent::Created {
                    container,
                    outcome: Ok(id),
                }
            }
            PodAction::StartContainer { container, id } => {
                let count = self.runtime.start(&id, now);
                self.sim()
                    .trace(format_args!("{} starts {}", self.name, id.0));
                self.cluster
                    .checkers
                    .pods
                    .started(&self.name, target.uid(), &container, count);
                self.cluster
                    .checkers
                    .stateful_sets
                    .started(target, &self.runtime);
                self.finish_later(target, id);
                PodEvent::Started {
                    container,
                    outcome: Ok(()),
                }
            }
            PodAction::StopContainer { id, .. } => {
                self.runtime.stop(&id, 0, now);
                PodEvent::Stopped {
                    id,
                    outcome: Ok(()),
                }
            }
            PodAction::RemoveContainer { id } => {
                self.runtime.remove(&id);
                return None;
            }
            PodAction::RunHook { id, hook, .. } => PodEvent::HookFinished {
                id,
                hook,
                outcome: Ok(()),
            },
            PodAction::Probe { id, kind, .. } => PodEvent::ProbeFinished {
                id,
                kind,
                outcome: ProbeResult::Success,
            },
            PodAction::Resize { id, .. } => PodEvent::Resized {
                id,
                outcome: Ok(()),
            },
            PodAction::WaitForEndpointDrain { .. } => PodEvent::EndpointsDrained,
            PodAction::PatchStatus(_)
            | PodAction::DeletePod { .. }
            | PodAction::RecordEvent(_)
            | PodAction::Log(_) => {
                return None;
            }
        })
    }

    /// Lets the container of a Job exit after a short time, usually with success.
    fn finish_later(self: &Rc<Self>, target: &Pod, id: cri::ContainerId) {
        if target
            .spec
            .as_ref()
            .and_then(|spec| spec.restart_policy.as_deref())
            != Some("Never")
        {
            return;
        }
        let agent = self.clone();
        let uid = target.uid().to_owned();
        self.sim()
            .after(self.sim().between(10 * MS, 4 * SECOND), move || {
                agent
                    .runtime
                    .stop(&id, agent.sim().chance(0.15).into(), agent.clock.wall());
                agent.observe(&uid);
            });
    }

    fn machine_info(&self) -> MachineInfo {
        MachineInfo {
            name: self.name.clone(),
            cpu_milli: self.cpu_milli,
            memory_bytes: 16 << 30,
            disk_bytes: 100 << 30,
            max_pods: 30,
            addresses: self.node_settings.host_ips.clone(),
            info: NodeSystemInfo {
                architecture: "amd64".into(),
                ..NodeSystemInfo::default()
            },
            ..MachineInfo::default()
        }
    }
}

// === impl PodWorkerRef ===

impl PodWorker for PodWorkerRef<'_> {
    fn with_machine<T>(&self, with: impl FnOnce(&mut PodStateMachine) -> T) -> T {
        with(&mut self.worker.state_machine.borrow_mut())
    }

    fn take_events(&self) -> Vec<PodEvent> {
        self.worker.inbox.take()
    }

    fn now(&self) -> ClockReading {
        self.agent.clock.now()
    }

    fn start_action(&self, pod: &Arc<Pod>, action: PodAction) {
        self.agent.start_action(pod, action);
    }
}

fn image(target: &Pod, container: &str) -> Image {
    let name = pod::container(target, container)
        .and_then(|it| it.image.clone())
        .unwrap_or_default();
    Image {
        id: format!("hollow:{name}"),
        tags: vec![name],
        digests: Vec::new(),
        size_bytes: 0,
        user: String::new(),
        env: Vec::new(),
        imported: false,
        pinned: false,
        last_used_at: None,
    }
}

async fn patch_status(agent: Rc<SimKubelet>, target: Arc<Pod>, body: Value) {
    let path = ObjectRef::to(&*target).path(Some("status"));
    let outcome = match agent
        .client
        .patch(&path, PatchType::Strategic.content_type(), &body)
        .await
    {
        Ok(response) => {
            let response: Value = serde_json::from_slice(&response).unwrap_or_default();
            let version = response["metadata"]["resourceVersion"]
                .as_str()
                .and_then(|it| it.parse().ok());
            Ok(version.unwrap_or(u64::MAX))
        }
        Err(error) if error.is_not_found() => Err(StatusPatchError::Gone),
        Err(_) => Err(StatusPatchError::Transient),
    };
    agent.send_event(target.uid(), PodEvent::StatusPatched(outcome));
}

async fn delete_pod(agent: Rc<SimKubelet>, target: Arc<Pod>, uid: String) {
    let precondition = Precondition {
        uid: Some(uid),
        resource_version: None,
    };
    let options = delete_options(&precondition, Some(0), None);
    let outcome: Result<(), Cause> = match agent
        .client
        .delete(&ObjectRef::to(&*target), &options)
        .await
    {
        Ok(_) => Ok(()),
        Err(error) if error.is_not_found() || error.is_conflict() => Ok(()),
        Err(error) => Err(Arc::new(error)),
    };
    agent.send_event(target.uid(), PodEvent::Deleted(outcome));
}

/// Registers the node, starts its heartbeats and the renewals of its Lease, and updates its status.
async fn run_node(agent: Rc<SimKubelet>) {
    let sim = agent.sim().clone();
    let path = format!("/api/v1/nodes/{}", agent.name);
    let machine = agent.machine_info();
    let mut status_sent = false;
    let mut has_lease_task = false;
    let acks = Rc::new(heartbeats::Acknowledgements::default());
    agent.in_process(heartbeats::send_heartbeats(agent.clone(), acks.clone()));
    loop {
        let node = match agent.client.get(&path).await {
            Ok(node) => serde_json::from_value::<Node>(node).ok(),
            Err(error) if error.is_not_found() => register(&agent, &machine).await,
            Err(_) => None,
        };
        if let Some(node) = node {
            if !std::mem::replace(&mut has_lease_task, true) {
                agent.in_process(heartbeats::maintain_lease(
                    agent.clone(),
                    acks.clone(),
                    node.metadata.uid.clone(),
                ));
            }
            let old = node.status.as_ref();
            let status = node_status::status(
                &machine,
                &NodeHealth::default(),
                &[],
                old,
                agent.clock.wall(),
            );
            if !status_sent || old.is_none_or(|old| node_status::status_changed(old, &status)) {
                let body = json!({ "status": status });
                let sent = agent
                    .client
                    .patch(
                        &format!("{path}/status"),
                        PatchType::Strategic.content_type(),
                        &body,
                    )
                    .await;
                status_sent = sent.is_ok();
            }
            *agent.node.borrow_mut() = Some(node);
            select(
                std::pin::pin!(acks.reconnected.wait()),
                sim.sleep(10 * SECOND),
            )
            .await;
        } else {
            sim.sleep(SECOND).await;
        }
    }
}

async fn register(agent: &SimKubelet, machine: &MachineInfo) -> Option<Node> {
    let wanted = json!({
        "apiVersion": "v1",
        "kind": "Node",
        "metadata": {"name": agent.name, "labels": node_status::labels(&agent.name, "amd64")},
        "status": node_status::status(machine, &NodeHealth::default(), &[], None, agent.clock.wall()),
    });
    let created = agent
        .client
        .send_object(Method::POST, "/api/v1/nodes", &wanted)
        .await
        .ok()?;
    serde_json::from_value(created).ok()
}
