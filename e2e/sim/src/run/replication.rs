//! Simulates one or two replicated volumes with automatic failover, while faults are aimed at their nodes.
//!
//! A run has rounds, and the cluster recovers after each. The first round has one fault, which the seed selects in turn,
//! so that consecutive seeds try each of them. The others combine random ones.

use std::rc::Rc;

use api::component::storage::PROVISIONED_BY;
use api_typed::local_volume::{DRIVER, encode, set_node};
use api_typed::node::is_node_ready;
use api_typed::object::Object as _;
use api_typed::replication::{FAILOVER, FAILOVER_AUTOMATIC, MOVE_REQUEST, MoveRequest, Record};
use apiserver_core::User;
use client_core::list_watch_codec::JSON;
use client_core::writes::PatchType;
use http::Method;
use k8s_openapi::api::core::v1::{Node, PersistentVolume};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::full_cluster;
use crate::api_client::ApiClient;
use crate::checkers::convergence::objects;
use crate::checkers::replicated_files::ReplicatedFiles;
use crate::csi_driver::VOLUMES;
use crate::event_loop::{ProcessId, SECOND, Sim, Time};
use crate::faults::{self, Fault, FaultTargets};
use crate::network::HostId;
use crate::replication::{ReplicatingNode, StorageFault};
use crate::run::Options;

/// Names of the nodes that a cluster may have. The volumes begin on the first one.
const NODES: [&str; 5] = ["node-1", "node-2", "node-3", "node-4", "node-5"];
/// Names of the volumes, and of their claims.
const NAMES: [&str; 2] = ["data", "log"];
/// Time within which a single fault must lead to its takeover. The slowest one waits for 50 and then for 40 seconds.
const TAKEOVER_TIME: Time = 130 * SECOND;
/// Time within which a primary must hand over volumes that it cannot use.
const HANDOVER_TIME: Time = 15 * SECOND;
/// Time that the cluster has to recover after a round.
const RECOVERY_TIME: Time = 600 * SECOND;
/// Maximum age of the last write in a replica that is current.
const MAX_REPLICA_AGE: Time = 6 * SECOND;

/// Faults and requests of users, which last until the end of their round.
#[derive(Clone, Copy, Debug)]
enum Disruption {
    /// The node reaches no other host.
    Isolation(Role),
    /// The node reaches the other nodes, but no server.
    NoServer(Role),
    /// The primary and the replica reach everything but each other.
    NoPeer,
    /// The node can send, but not receive, or the other way round.
    OneWay(Role),
    /// The agent is killed, and its pod keeps running.
    DeadAgent(Role),
    /// The agent is killed, and starts again.
    Restart(Role),
    /// The node loses power.
    PowerCut(Role),
    /// The node loses power, and boots again.
    Reboot(Role),
    /// The primary loses power, and boots without a network.
    IsolatedReboot,
    /// The node cannot use its volumes, but keeps running.
    Storage(Role, StorageFault),
    /// The disk of the primary fails, so it forgets its handover in a reboot. It then reaches only
    /// the replica, which learns of the handover late.
    ForgottenHandover,
    /// Two of the three servers lose power.
    NoQuorum,
    /// The node is cordoned, and its pod waits for another one.
    Drain(Role),
    /// A user moves the volumes to a random node.
    Move,
    /// A user moves the volumes to their replica, and gives up the last writes.
    Adopt,
}

/// Node that a disruption is aimed at.
#[derive(Clone, Copy, Debug)]
enum Role {
    Primary,
    Replica,
}

/// All disruptions, and whether each leads to a takeover by itself.
const DISRUPTIONS: [(Disruption, bool); 23] = [
    (Disruption::Isolation(Role::Primary), true),
    (Disruption::Drain(Role::Primary), true),
    (Disruption::NoServer(Role::Primary), true),
    (Disruption::DeadAgent(Role::Primary), true),
    (Disruption::IsolatedReboot, true),
    (Disruption::Move, true),
    (Disruption::PowerCut(Role::Primary), true),
    (Disruption::Adopt, true),
    (Disruption::Storage(Role::Primary, StorageFault::Disk), true),
    (Disruption::Storage(Role::Primary, StorageFault::File), true),
    (Disruption::ForgottenHandover, true),
    (
        Disruption::Storage(Role::Replica, StorageFault::Disk),
        false,
    ),
    (Disruption::NoPeer, false),
    (Disruption::NoQuorum, false),
    (Disruption::OneWay(Role::Primary), false),
    (Disruption::Restart(Role::Primary), false),
    (Disruption::Reboot(Role::Primary), false),
    (Disruption::Isolation(Role::Replica), false),
    (Disruption::NoServer(Role::Replica), false),
    (Disruption::DeadAgent(Role::Replica), false),
    (Disruption::Restart(Role::Replica), false),
    (Disruption::Reboot(Role::Replica), false),
    (Disruption::Drain(Role::Replica), false),
];

/// Faults of the other levels that do not end a partition.
const BACKGROUND_FAULTS: [Fault; 6] = [
    Fault::ClockJump,
    Fault::ClockJump,
    Fault::Manager,
    Fault::PowerCut,
    Fault::LossyNetwork,
    Fault::Overload,
];

/// Cluster with its volumes.
struct Scenario {
    sim: Sim,
    targets: FaultTargets,
    admin: ApiClient,
    nodes: Vec<Rc<ReplicatingNode>>,
    volumes: Vec<Rc<ReplicatedFiles>>,
    /// Process of the faults and requests of the current round.
    injector: ProcessId,
}

/// Runs rounds of faults until the duration has passed. Returns the number of acknowledged writes.
pub fn run(sim: &Sim, options: Options) -> u64 {
    let mut scenario = Scenario::start(sim);
    scenario.recover();

    let end = sim.now() + options.duration * SECOND;
    let (disruption, causes_takeover) = DISRUPTIONS[options.seed as usize % DISRUPTIONS.len()];
    scenario.disrupt(disruption);
    if matches!(disruption, Disruption::Storage(Role::Primary, _)) {
        scenario.wait(HANDOVER_TIME);
        if scenario.volumes[0].primary() == NODES[0] {
            sim.report_violation(
                "volume-moves",
                format!("the handover is late after {disruption:?}"),
            );
        }
    }
    if !scenario.wait_for_takeover(NODES[0]) && causes_takeover {
        sim.report_violation(
            "volume-moves",
            format!("no other node has taken over after {disruption:?}"),
        );
    }
    scenario.recover();

    while sim.now() < end && sim.violation().is_none() {
        scenario.combine_faults();
        scenario.recover();
    }
    scenario.volumes[0].writes()
}

/// Injects a fault of the servers, of the controllers or of a clock every few seconds.
async fn inject_background_faults(targets: FaultTargets, process_id: ProcessId) {
    let sim = &targets.cluster.sim;
    loop {
        sim.sleep(sim.between(0, 20 * SECOND)).await;
        if let Some(server) = targets.cluster.any() {
            let fault = BACKGROUND_FAULTS[sim.index(BACKGROUND_FAULTS.len())];
            faults::inject(&targets, process_id, fault, server);
        }
    }
}

// === impl Scenario ===

impl Scenario {
    fn start(sim: &Sim) -> Scenario {
        let (targets, _) = full_cluster::start(sim, 3);
        let user = User::from_certificate("admin", &["system:masters".into()]);
        let admin = ApiClient::new(&targets.cluster, HostId::Host(500), user);

        let names = NAMES.into_iter().take(1 + sim.index(NAMES.len()));
        let volumes: Vec<_> = names
            .map(|name| ReplicatedFiles::new(sim, name, NODES[0]))
            .collect();
        let kubelets = NODES.into_iter().zip(&targets.agents);
        let nodes = kubelets
            .map(|(name, kubelet)| ReplicatingNode::new(&admin, name, kubelet, &volumes))
            .collect();

        let scenario = Scenario {
            sim: sim.clone(),
            targets,
            admin,
            nodes,
            volumes,
            injector: sim.new_process(),
        };
        scenario.create_objects();
        scenario
    }

    /// Creates the volumes, their claims, and a pod that makes them a group.
    fn create_objects(&self) {
        let nodes = self.list::<Node>("/core/nodes/");
        let Some(primary) = nodes.iter().find(|node| node.name() == NODES[0]) else {
            return self
                .sim
                .report_violation("converges", format!("{} has not registered", NODES[0]));
        };
        let process_id = self.sim.new_process();
        let create = |path: &str, object: Value| {
            self.send(process_id, Method::POST, path.to_owned(), &object)
        };

        let mut mounts = Vec::new();
        for name in self.volumes.iter().map(|volume| volume.name) {
            let mut spec = json!({
                "accessModes": ["ReadWriteOnce"], "capacity": {"storage": "1Gi"},
                "claimRef": {"namespace": "default", "name": name},
                "csi": {"driver": DRIVER, "volumeHandle": name},
            });
            set_node(&mut spec, primary);
            let metadata = json!({"name": name, "annotations": {PROVISIONED_BY: DRIVER}});
            create(
                VOLUMES,
                json!({"apiVersion": "v1", "kind": "PersistentVolume", "metadata": metadata, "spec": spec}),
            );

            let claim = json!({
                "apiVersion": "v1", "kind": "PersistentVolumeClaim",
                "metadata": {"name": name, "annotations": {FAILOVER: FAILOVER_AUTOMATIC}},
                "spec": {"accessModes": ["ReadWriteOnce"], "storageClassName": "", "volumeName": name,
                    "resources": {"requests": {"storage": "1Gi"}}},
            });
            create("/api/v1/namespaces/default/persistentvolumeclaims", claim);
            mounts.push(json!({"name": name, "persistentVolumeClaim": {"claimName": name}}));
        }

        // The pod is never scheduled, so the controller takes each cordon of the primary for a drain.
        let pod = json!({
            "apiVersion": "v1", "kind": "Pod",
            "metadata": {"name": "db"},
            "spec": {"schedulingGates": [{"name": "orlop.dev/simulated"}], "volumes": mounts,
                "containers": [{"name": "db", "image": "db"}]},
        });
        create("/api/v1/namespaces/default/pods", pod);
    }

    /// Repeats a request until it has succeeded, or until its process is killed.
    fn send(&self, process_id: ProcessId, method: Method, path: String, body: &Value) {
        let content_type = if method == Method::PATCH {
            PatchType::Merge.content_type()
        } else {
            JSON
        };
        let body = body.to_string();
        let client = self.admin.clone();
        self.sim.spawn(process_id, async move {
            while let Err(error) = client
                .send(method.clone(), &path, content_type, body.clone().into())
                .await
                && !error.is_already_exists()
            {
                client.cluster.sim.sleep(SECOND).await;
            }
        });
    }

    /// Returns the stored objects below a key prefix.
    fn list<T: DeserializeOwned>(&self, prefix: &'static str) -> Vec<T> {
        let state = self.targets.cluster.checkers.replicas.event_log().newest();
        // Error ignored: the object counts as missing, so the run does not converge.
        objects(&state, prefix)
            .filter_map(|(_, object)| serde_json::from_value(object).ok())
            .collect()
    }

    /// Returns the node that has a role in the stored record of the first volume.
    fn node(&self, role: Role) -> Option<&Rc<ReplicatingNode>> {
        let record = Record::of(
            self.list::<PersistentVolume>("/core/persistentvolumes/")
                .first()?,
        )?;
        let name = match role {
            Role::Primary => record.primary,
            Role::Replica => record.replica?,
        };
        self.nodes.iter().find(|node| node.name == name)
    }

    fn wait(&self, time: Time) {
        self.sim.run_until(self.sim.now() + time, || false);
    }

    /// Waits until another node has taken over, and for the writes of both. Returns whether one has.
    fn wait_for_takeover(&self, previous: &str) -> bool {
        let has_moved = || self.volumes[0].primary() != previous;
        self.sim
            .run_until(self.sim.now() + TAKEOVER_TIME, has_moved);
        self.wait(self.sim.between(2 * SECOND, 10 * SECOND));
        has_moved()
    }

    /// Begins several disruptions. The times between them hit the steps of a switchover, and the timeouts of a failover.
    fn combine_faults(&self) {
        let sim = &self.sim;
        let previous = self.volumes[0].primary();
        if sim.chance(0.7) {
            sim.spawn(
                self.injector,
                inject_background_faults(self.targets.clone(), self.injector),
            );
        }

        for _ in 0..sim.between(1, 5) {
            self.disrupt(DISRUPTIONS[sim.index(DISRUPTIONS.len())].0);
            let longest = [2, 10, 30, 60][sim.index(4)] * SECOND;
            self.wait(sim.between(0, longest));
        }
        if sim.chance(0.6) {
            self.wait_for_takeover(previous);
        }
    }

    /// Begins a disruption. Returns `None` if no node has the role that it needs.
    fn disrupt(&self, disruption: Disruption) -> Option<()> {
        self.sim.trace(format_args!("disruption {disruption:?}"));
        let servers = self.targets.cluster.servers();
        let server_hosts: Vec<HostId> = servers.iter().map(|server| server.host_id()).collect();
        let hosts: Vec<HostId> = self
            .nodes
            .iter()
            .map(|it| it.host_id())
            .chain(server_hosts.clone())
            .collect();

        match disruption {
            Disruption::Isolation(role) => self.partition(self.node(role)?, &hosts),
            Disruption::NoServer(role) => self.partition(self.node(role)?, &server_hosts),
            Disruption::NoPeer => self.partition(
                self.node(Role::Primary)?,
                &[self.node(Role::Replica)?.host_id()],
            ),
            Disruption::OneWay(role) => {
                let own = self.node(role)?.host_id();
                let is_outgoing = self.sim.chance(0.5);
                for other in hosts {
                    let (from, to) = if is_outgoing {
                        (own, other)
                    } else {
                        (other, own)
                    };
                    self.targets.cluster.network.cut(from, to);
                }
            }
            Disruption::DeadAgent(role) => self.node(role)?.kill(),
            Disruption::Restart(role) => self.restart(self.node(role)?),
            Disruption::PowerCut(role) => self.node(role)?.cut_power(),
            Disruption::Reboot(role) => {
                self.node(role)?.cut_power();
                self.restart(self.node(role)?);
            }
            Disruption::IsolatedReboot => {
                self.partition(self.node(Role::Primary)?, &hosts);
                self.disrupt(Disruption::Reboot(Role::Primary))?;
            }
            Disruption::Storage(role, fault) => self.node(role)?.inject(fault),
            Disruption::ForgottenHandover => self.forget_handover(&server_hosts)?,
            Disruption::NoQuorum => servers
                .iter()
                .skip(self.sim.index(2))
                .take(2)
                .for_each(|it| it.cut_power()),
            Disruption::Drain(role) => self.set_unschedulable(self.node(role)?.name, true),
            Disruption::Move => {
                let primary = self.node(Role::Primary)?.name;
                let others: Vec<&str> = self
                    .nodes
                    .iter()
                    .map(|it| it.name)
                    .filter(|it| *it != primary)
                    .collect();
                self.request(others[self.sim.index(others.len())], None);
            }
            Disruption::Adopt => self.request(
                self.node(Role::Replica)?.name,
                Some(self.node(Role::Primary)?.name),
            ),
        }
        Some(())
    }

    /// Plays [`Disruption::ForgottenHandover`].
    fn forget_handover(&self, servers: &[HostId]) -> Option<()> {
        let primary = self.node(Role::Primary)?;
        let replica = self.node(Role::Replica)?;
        self.partition(replica, servers);
        primary.inject(StorageFault::Disk);
        self.wait(5 * SECOND);

        self.partition(primary, servers);
        primary.cut_power();
        primary.start(&self.nodes);
        self.wait(10 * SECOND);

        self.targets.cluster.network.heal();
        self.partition(primary, servers);
        Some(())
    }

    fn partition(&self, node: &ReplicatingNode, others: &[HostId]) {
        for other in others {
            self.targets.cluster.network.cut(node.host_id(), *other);
            self.targets.cluster.network.cut(*other, node.host_id());
        }
    }

    /// Kills an agent, and starts it again after a while.
    fn restart(&self, node: &Rc<ReplicatingNode>) {
        node.kill();
        let delay = self.sim.sleep(self.sim.between(0, 40 * SECOND));
        let node = node.clone();
        let nodes = self.nodes.clone();
        self.sim.spawn(self.injector, async move {
            delay.await;
            node.start(&nodes);
        });
    }

    fn set_unschedulable(&self, node: &str, is_unschedulable: bool) {
        let body = json!({"spec": {"unschedulable": is_unschedulable}});
        self.send(
            self.injector,
            Method::PATCH,
            format!("/api/v1/nodes/{node}"),
            &body,
        );
    }

    /// Asks to move one volume. The other one must follow.
    fn request(&self, to: &str, abandon: Option<&str>) {
        let request = MoveRequest {
            to: to.to_owned(),
            abandon: abandon.map(str::to_owned),
        };
        let body = json!({"metadata": {"annotations": {MOVE_REQUEST: encode(&request)}}});
        let name = self.volumes[self.sim.index(self.volumes.len())].name;
        self.send(
            self.injector,
            Method::PATCH,
            format!("{VOLUMES}/{name}"),
            &body,
        );
    }

    /// Ends all faults, and waits until the volumes have a writer and a standby.
    fn recover(&mut self) {
        self.sim.kill(self.injector);
        self.injector = self.sim.new_process();
        faults::heal(&self.targets);
        for node in &self.nodes {
            if node.fault().is_some() {
                node.cut_power();
            }
            node.start(&self.nodes);
        }

        let end = self.sim.now() + RECOVERY_TIME;
        while self.sim.violation().is_none() {
            self.wait(5 * SECOND);
            let mut found = self.volume_differences();
            for node in self.list::<Node>("/core/nodes/") {
                if node.spec.as_ref().and_then(|spec| spec.unschedulable) == Some(true) {
                    self.set_unschedulable(node.name(), false);
                    found.push(format!("{} is cordoned", node.name()));
                } else if !is_node_ready(&node) {
                    found.push(format!("{} is not ready", node.name()));
                }
            }

            if found.is_empty() {
                return self
                    .sim
                    .trace(format_args!("the volumes have a writer and a standby"));
            }
            if self.sim.now() >= end {
                let message = format!("after the end of all faults: {}", found.join("; "));
                self.sim.report_violation("converges", message);
            }
        }
    }

    /// Returns how the volumes differ from the desired state.
    fn volume_differences(&self) -> Vec<String> {
        let stored = self.list::<PersistentVolume>("/core/persistentvolumes/");
        let records: Vec<Record> = stored.iter().filter_map(Record::of).collect();
        let is_one_group = records
            .iter()
            .all(|it| it.group == records[0].group && it.replica == records[0].replica);
        if records.len() != self.volumes.len() || !is_one_group {
            return vec![format!("the records are {records:?}")];
        }

        let mut found = Vec::new();
        for ((volume, object), record) in self.volumes.iter().zip(&stored).zip(&records) {
            let name = volume.name;
            if !record.is_standby || !record.former.is_empty() || MoveRequest::of(object).is_some()
            {
                found.push(format!(
                    "{name} has {record:?} and {:?}",
                    MoveRequest::of(object)
                ));
            }

            let replicated_at = record
                .replica
                .as_ref()
                .and_then(|node| volume.replicated_at(node));
            if replicated_at.is_none_or(|at| at + MAX_REPLICA_AGE < self.sim.now()) {
                found.push(format!("the replica of {name} has no recent write"));
            }

            let holders = self
                .nodes
                .iter()
                .map(|node| node.name)
                .filter(|node| volume.files(node).has_volume);
            let holders: Vec<&str> = holders.collect();
            if holders != [record.primary.as_str()] {
                found.push(format!(
                    "{name} can be mounted on {holders:?}, but its primary is {}",
                    record.primary
                ));
            }
        }
        found
    }
}
