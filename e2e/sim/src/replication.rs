//! Simulated node with replicated volumes: drives [`ReplicatedVolume`] as the agent does, with models of the copy, of
//! the kernel's leases, and of one pod that writes to all volumes.
//!
//! The pod is not in the API. It starts whenever the node would mount its volumes, also without a server.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use api_typed::local_volume::{SPACE, Space, encode};
use api_typed::object::ObjectKey;
use api_typed::replication::{
    Assignment, CUT_INTERVAL, Fault, Fence, File, Problem, REPORT_PREFIX, Reason, Report, Takeover,
    Unusable,
};
use apiserver_core::User;
use client_core::object::RestMapping;
use client_core::writes::PatchType;
use k8s_openapi::api::core::v1::Node;
use nodeagent_core::replication::usability::Probe;
use nodeagent_core::replication::{Access, Files, ReplicatedVolume, Saved, Step};
use serde_json::{Map, Value, json};

use crate::agent::SimKubelet;
use crate::api_client::ApiClient;
use crate::checkers::replicated_files::{Content, MAX_DRIFT_PERCENT, ReplicatedFiles, check_mount};
use crate::checkers::watch::Selection;
use crate::event_loop::{MS, ProcessId, SECOND, Sim, Time};
use crate::informer::{Informer, InformerConfig};
use crate::network::HostId;

/// Interval of reconciles, of reports, and of the writes of the pod.
const TICK: Time = 500 * MS;

/// Contents of the volumes of a group at one time.
type Cut = Vec<(Rc<ReplicatedFiles>, Content)>;

/// Fault that makes the volumes of a node unusable until its next boot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StorageFault {
    /// The disk returns errors. Neither the pod nor the agent can write.
    Disk,
    /// The agent cannot open the file of the first volume, but a running pod still writes to it.
    File,
}

/// Node that may have the volumes or their replicas.
pub struct ReplicatingNode {
    /// Node name.
    pub name: &'static str,
    kubelet: Rc<SimKubelet>,
    client: ApiClient,
    volumes: Vec<Rc<ReplicatedFiles>>,
    /// Rate of the monotonic clock, in percent.
    clock_rate: u64,
    /// Each [`Saved`] on the disk as JSON, by the name of its volume.
    saved: RefCell<BTreeMap<&'static str, Value>>,
    kernel: RefCell<Kernel>,
    agent: RefCell<Option<Agent>>,
}

/// State that outlives the agent, but not a power cut.
#[derive(Default)]
struct Kernel {
    booted_at: Time,
    is_pod_running: bool,
    fault: Option<StorageFault>,
    /// Monotonic time until which each volume lets the pod use the network.
    leases: BTreeMap<&'static str, Duration>,
}

/// Memory of a running agent. The maps are by the names of the volumes.
struct Agent {
    process_id: ProcessId,
    informer: Rc<Informer<Node>>,
    states: BTreeMap<&'static str, ReplicatedVolume>,
    /// Last acknowledged cut, with the node that has it.
    copied: BTreeMap<&'static str, (&'static str, Content)>,
    has_cut_failed: bool,
    reports: BTreeMap<&'static str, Report>,
}

// === impl ReplicatingNode ===

impl ReplicatingNode {
    /// Adds the volumes to the node with this name. [`ReplicatingNode::start`] begins to replicate them.
    pub fn new(
        client: &ApiClient,
        name: &'static str,
        kubelet: &Rc<SimKubelet>,
        volumes: &[Rc<ReplicatedFiles>],
    ) -> Rc<Self> {
        let sim = &client.cluster.sim;
        let user = User::authenticated(&format!("system:node:{name}"), &["system:nodes".into()]);
        let node = Rc::new(Self {
            name,
            kubelet: kubelet.clone(),
            client: ApiClient::new(&client.cluster, kubelet.host_id(), user),
            volumes: volumes.to_vec(),
            clock_rate: 100 - MAX_DRIFT_PERCENT + MAX_DRIFT_PERCENT * sim.between(0, 3),
            saved: RefCell::default(),
            kernel: RefCell::default(),
            agent: RefCell::default(),
        });
        sim.spawn(sim.new_process(), run_pod(node.clone()));
        node
    }

    /// Returns the node's host.
    pub fn host_id(&self) -> HostId {
        self.kubelet.host_id()
    }

    fn sim(&self) -> &Sim {
        &self.client.cluster.sim
    }

    /// Returns the monotonic time, which begins again after a power cut.
    fn now(&self) -> Duration {
        let uptime = self.sim().now() - self.kernel.borrow().booted_at;
        Duration::from_micros(uptime * self.clock_rate / 100)
    }

    /// Starts the agent, unless it is running. `nodes` are all nodes of the cluster.
    pub fn start(self: &Rc<Self>, nodes: &[Rc<Self>]) {
        self.kubelet.start();
        if self.agent.borrow().is_some() {
            return;
        }

        let mut states = BTreeMap::new();
        for (volume, saved) in self.saved.borrow().iter() {
            match serde_json::from_value::<Saved>(saved.clone()) {
                Ok(saved) => {
                    _ = states.insert(*volume, ReplicatedVolume::new(self.name, saved, self.now()))
                }
                Err(error) => self
                    .sim()
                    .report_violation("converges", format!("cannot read {saved}: {error}")),
            }
        }

        let informer = Informer::<Node>::new(InformerConfig {
            client: self.client.clone(),
            clock: self.kubelet.clock.clone(),
            resource: RestMapping::of::<Node>(),
            selection: Selection::Field("metadata.name", self.name),
            partial: false,
        });
        let process_id = self.sim().new_process();
        self.sim().spawn(process_id, informer.clone().run(|_| {}));
        self.sim()
            .spawn(process_id, reconcile_periodically(self.clone()));
        self.sim().spawn(process_id, send_reports(self.clone()));
        self.sim()
            .spawn(process_id, send_cuts(self.clone(), nodes.to_vec()));
        *self.agent.borrow_mut() = Some(Agent {
            process_id,
            informer,
            states,
            copied: BTreeMap::new(),
            has_cut_failed: false,
            reports: BTreeMap::new(),
        });
    }

    /// Kills the agent. The pod keeps running, and the kernel keeps its leases.
    pub fn kill(&self) {
        self.kubelet.kill();
        if let Some(agent) = self.agent.take() {
            self.sim().kill(agent.process_id);
        }
    }

    /// Kills the agent and the pod. Only the disk stays.
    pub fn cut_power(&self) {
        self.kubelet.cut_power();
        self.kill();
        *self.kernel.borrow_mut() = Kernel {
            booted_at: self.sim().now(),
            ..Kernel::default()
        };
    }

    /// Begins a fault, unless the node has a fault already.
    pub fn inject(&self, fault: StorageFault) {
        self.kernel.borrow_mut().fault.get_or_insert(fault);
    }

    /// Returns the fault that only a reboot ends.
    pub fn fault(&self) -> Option<StorageFault> {
        self.kernel.borrow().fault
    }

    fn probe(&self, volume: &str) -> Probe {
        let is_unusable = match self.fault() {
            Some(StorageFault::Disk) => true,
            Some(StorageFault::File) => volume == self.volumes[0].name,
            None => false,
        };
        Probe {
            is_in_use: self.kernel.borrow().is_pod_running,
            unusable: is_unusable.then(|| Unusable {
                fault: Fault::Disk,
                message: "its file cannot be read".to_owned(),
            }),
        }
    }

    /// Writes the assignments. Returns whether they are on the disk.
    fn save(&self, agent: &Agent) -> bool {
        let saved: BTreeMap<&'static str, Value> = agent
            .states
            .iter()
            .map(|(name, state)| (*name, json!(state.saved())))
            .collect();
        if self.fault() == Some(StorageFault::Disk) {
            return *self.saved.borrow() == saved;
        }

        *self.saved.borrow_mut() = saved;
        true
    }

    fn files(&self, agent: &Agent, volume: &ReplicatedFiles) -> Files {
        let target = agent
            .states
            .get(volume.name)
            .and_then(ReplicatedVolume::sends_to);
        let is_copied = !self.kernel.borrow().is_pod_running
            && agent
                .copied
                .get(volume.name)
                .is_some_and(|(peer, content)| {
                    Some(*peer) == target && volume.content(self.name).as_ref() == Some(content)
                });
        Files {
            is_copied,
            ..volume.files(self.name)
        }
    }

    /// Applies the assignments: saves and enforces them, and only then changes files and reports.
    fn reconcile(&self) {
        let mut running = self.agent.borrow_mut();
        let Some(agent) = running.as_mut() else {
            return;
        };
        let now = self.now();

        let listed = agent.informer.find(&ObjectKey::cluster(self.name));
        if let Some(node) = &listed {
            self.handle_node(agent, node, now);
        }
        for (volume, state) in &mut agent.states {
            state.handle_probe(self.probe(volume));
        }
        let has_failed = agent
            .states
            .values()
            .any(|state| state.unusable().is_some());
        for state in agent.states.values_mut() {
            state.update_offer(has_failed, now);
            // A restarted agent keeps a promise while no server answers, but makes none.
            let can_fence = listed.is_some() || state.saved().fence != Fence::Off;
            state.handle_tick(can_fence, now);
        }

        // A promise that cannot be saved is released.
        let is_saved = self.save(agent);
        if !is_saved {
            for state in agent.states.values_mut() {
                state.handle_tick(false, now);
            }
        }
        self.enforce_access(agent);
        self.start_or_stop_pod(agent, now);

        agent.reports.clear();
        for volume in &self.volumes {
            let Some(state) = agent.states.get(volume.name) else {
                continue;
            };
            if let Some(step) = state.next_step(self.files(agent, volume), now) {
                let is_busy = self.kernel.borrow().is_pod_running
                    && matches!(step, Step::Demote | Step::KeepVolume);
                if !is_busy && self.fault().is_none() {
                    volume.execute(self.name, step, state.record());
                }
            }

            let reason = if !is_saved || state.unusable().is_some() {
                Some(Reason::Failed)
            } else if agent.has_cut_failed && state.sends_to().is_some() {
                Some(Reason::Unreachable)
            } else {
                None
            };
            let problem = reason.map(|reason| Problem {
                reason,
                message: "the volume is not copied".to_owned(),
            });
            let report = Report {
                problem,
                ..state.report(self.files(agent, volume))
            };
            agent.reports.insert(volume.name, report);
        }
    }

    fn handle_node(&self, agent: &mut Agent, node: &Node, now: Duration) {
        for volume in &self.volumes {
            let Some(assignment) = Assignment::of(node, volume.name) else {
                agent.states.remove(volume.name);
                continue;
            };
            let create = || ReplicatedVolume::new(self.name, Saved::default(), now);
            let state = agent.states.entry(volume.name).or_insert_with(create);
            if state.saved().assignment != assignment {
                self.sim().trace(format_args!(
                    "{}: {} has {:?}",
                    self.name, volume.name, assignment.record
                ));
            }
            state.handle_assignment(assignment);
        }
    }

    fn enforce_access(&self, agent: &Agent) {
        let mut kernel = self.kernel.borrow_mut();
        for volume in &self.volumes {
            let lease = kernel.leases.entry(volume.name).or_default();
            *lease = match agent.states.get(volume.name).map(ReplicatedVolume::access) {
                None | Some(Access::Unlimited) => Duration::MAX,
                Some(Access::Leased(Some(until))) => until,
                Some(Access::Leased(None)) if *lease != Duration::MAX => *lease,
                Some(Access::Leased(None) | Access::Denied) => Duration::ZERO,
            };
        }
    }

    fn start_or_stop_pod(&self, agent: &Agent, now: Duration) {
        let mut kernel = self.kernel.borrow_mut();
        if kernel.is_pod_running {
            // The controller deletes the pod of a previous primary. It takes a while to stop.
            let is_deleted = agent
                .states
                .values()
                .map(ReplicatedVolume::record)
                .any(|record| {
                    record.primary != self.name || record.takeover == Some(Takeover::Switchover)
                });
            if is_deleted && self.sim().chance(0.3) {
                self.sim()
                    .trace(format_args!("{} stops the pod", self.name));
                kernel.is_pod_running = false;
            }
        } else if self
            .volumes
            .iter()
            .all(|volume| volume.files(self.name).has_volume)
            && kernel.fault.is_none()
            && agent.states.values().all(|state| state.may_mount(now))
        {
            self.sim()
                .trace(format_args!("{} starts the pod", self.name));
            check_mount(self.sim(), self.name, &self.volumes);
            kernel.is_pod_running = true;
        }
    }

    /// Returns the merge patch that the Node needs, if any.
    fn patch(&self) -> Option<Value> {
        let running = self.agent.borrow();
        let agent = running.as_ref()?;
        let node = agent.informer.find(&ObjectKey::cluster(self.name))?;

        let mut annotations = Map::new();
        if Space::of(&node).is_none() {
            let space = Space {
                capacity_bytes: 100 << 30,
                available_bytes: self.sim().between(10, 100) << 30,
            };
            annotations.insert(SPACE.to_owned(), encode(&space));
        }
        for (volume, report) in &agent.reports {
            if Assignment::of(&node, volume).is_some()
                && Report::of(&node, volume).as_ref() != Some(report)
            {
                annotations.insert(format!("{REPORT_PREFIX}{volume}"), encode(report));
            }
        }

        // With the resource version, a delayed patch cannot overwrite a later one.
        let version = node.metadata.resource_version.clone();
        (!annotations.is_empty())
            .then(|| json!({"metadata": {"resourceVersion": version, "annotations": annotations}}))
    }

    /// Returns the next cuts, by their group and their receiver.
    fn cuts(&self) -> BTreeMap<(String, String), Cut> {
        let mut cuts: BTreeMap<(String, String), Cut> = BTreeMap::new();
        let running = self.agent.borrow();
        for volume in &self.volumes {
            if let Some(state) = running
                .as_ref()
                .and_then(|agent| agent.states.get(volume.name))
                && let Some(peer) = state.sends_to()
                && let Some(content) = volume.content(self.name)
            {
                for peer in [peer].into_iter().chain(state.successor()) {
                    let key = (state.record().group.clone(), peer.to_owned());
                    cuts.entry(key)
                        .or_default()
                        .push((volume.clone(), content.clone()));
                }
            }
        }
        cuts
    }

    /// Receives a cut. Returns whether it is acknowledged. A first copy takes two cuts.
    fn receive(&self, peer: &str, cut: &Cut) -> bool {
        let mut running = self.agent.borrow_mut();
        let Some(agent) = running.as_mut() else {
            return false;
        };
        let is_accepted = cut.iter().all(|(volume, _)| {
            agent
                .states
                .get(volume.name)
                .is_some_and(|state| state.accepts(peer, volume.files(self.name)))
        });
        if !is_accepted || self.fault().is_some() {
            return false;
        }
        if cut
            .iter()
            .any(|(volume, _)| volume.files(self.name).replica == File::Missing)
        {
            cut.iter()
                .for_each(|(volume, _)| volume.begin_copy(self.name));
            return false;
        }

        cut.iter()
            .for_each(|(volume, content)| volume.apply(self.name, content.clone()));
        cut.iter().all(|(volume, _)| {
            let state = agent.states.get_mut(volume.name);
            state.is_some_and(|state| state.acknowledge(peer, volume.files(self.name), self.now()))
        })
    }

    fn handle_acknowledgement(&self, peer: &'static str, cut: Cut, cut_at: Duration) {
        let mut running = self.agent.borrow_mut();
        let Some(agent) = running.as_mut() else {
            return;
        };
        for (volume, content) in cut {
            if let Some(state) = agent.states.get_mut(volume.name) {
                state.handle_acknowledgement(peer, cut_at, self.now());
                if state.successor() == Some(peer) {
                    continue;
                }
            }
            agent.copied.insert(volume.name, (peer, content));
        }
    }
}

/// Writes to all volumes whenever the pod runs and the kernel lets it answer a client.
async fn run_pod(node: Rc<ReplicatingNode>) {
    loop {
        node.sim().sleep(TICK).await;
        let now = node.now();
        let kernel = node.kernel.borrow();
        let can_write = kernel.is_pod_running && kernel.fault != Some(StorageFault::Disk);
        if can_write && kernel.leases.values().all(|until| now < *until) {
            node.volumes
                .iter()
                .for_each(|volume| volume.write(node.name));
        }
    }
}

async fn reconcile_periodically(node: Rc<ReplicatingNode>) {
    loop {
        node.reconcile();
        node.sim().sleep(TICK).await;
    }
}

async fn send_reports(node: Rc<ReplicatingNode>) {
    let path = format!("/api/v1/nodes/{}", node.name);
    loop {
        node.sim().sleep(TICK).await;
        if let Some(body) = node.patch() {
            // The next round repeats what has failed.
            let _ = node
                .client
                .patch(&path, PatchType::Merge.content_type(), &body)
                .await;
        }
    }
}

async fn send_cuts(node: Rc<ReplicatingNode>, nodes: Vec<Rc<ReplicatingNode>>) {
    loop {
        node.sim().sleep(CUT_INTERVAL.as_secs() * SECOND).await;
        let cut_at = node.now();
        let mut has_failed = false;
        for ((_, name), cut) in node.cuts() {
            let Some(peer) = nodes.iter().find(|it| it.name == name) else {
                continue;
            };
            if node.fault().is_none()
                && transmit(&node, peer).await
                && peer.receive(node.name, &cut)
                && transmit(peer, &node).await
            {
                node.handle_acknowledgement(peer.name, cut, cut_at);
            } else {
                has_failed = true;
            }
        }

        if let Some(agent) = node.agent.borrow_mut().as_mut() {
            agent.has_cut_failed = has_failed;
        }
        node.reconcile();
    }
}

/// Waits for the time that a message takes. Returns whether it arrives.
async fn transmit(from: &ReplicatingNode, to: &ReplicatingNode) -> bool {
    let sim = from.sim();
    let delay = from
        .client
        .cluster
        .network
        .delay_in_order(from.host_id(), to.host_id());
    sim.sleep(delay.map_or(SECOND, |delay| delay + sim.between(0, 500 * MS)))
        .await;
    delay.is_some()
}
