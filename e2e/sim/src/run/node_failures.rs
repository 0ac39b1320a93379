//! Simulates a cluster whose workloads nobody changes, while nodes are lost or while disks and processes are slow.

use std::rc::Rc;

use apiserver_core::User;
use http::Method;
use serde_json::{Value, json};

use super::full_cluster;
use crate::agent::SimKubelet;
use crate::api_client::ApiClient;
use crate::checkers::replacements::{self, Replacements, STATELESS};
use crate::checkers::replicas::State;
use crate::event_loop::{MS, SECOND, Sim, Time, Violation};
use crate::faults::{self, FaultTargets};
use crate::network::HostId;
use crate::run::Options;

/// Number of replicas of each workload.
const REPLICAS: usize = 3;
/// Time after a power cut within which the stateless pods of the node must be replaced.
const HEALING_TIME: Time = 30 * SECOND;
/// Time for which each disk stalls in every minute.
const DISK_STALL: Time = 10 * SECOND;
/// Maximum time for which a process gets no CPU.
const MAX_PAUSE: Time = 3 * SECOND;
/// Durations of long stalls. The last is longer than every timeout of watches, Leases and nodes.
const LONG_STALLS: [Time; 3] = [15 * SECOND, 60 * SECOND, 660 * SECOND];

/// Cluster with its workloads.
struct Scenario {
    sim: Sim,
    targets: FaultTargets,
    checker: Replacements,
}

/// Cuts the power of one node after the other, with false alarms in between. Returns the number of power cuts.
pub fn node_loss(sim: &Sim, options: Options) -> u64 {
    let mut scenario = Scenario::start(sim, false);
    let end = sim.now() + options.duration * SECOND;
    let mut power_cuts = 0;
    while sim.now() < end && sim.violation().is_none() {
        scenario.cut_power();
        scenario.recover();
        scenario.raise_false_alarm();
        scenario.recover();
        power_cuts += 1;
    }
    power_cuts
}

/// Stalls the disks of the servers in every minute, and pauses all processes. Returns the number of minutes.
pub fn stalls(sim: &Sim, options: Options) -> u64 {
    let mut scenario = Scenario::start(sim, true);
    let targets = &scenario.targets;
    let injector = sim.new_process();
    // Virtual machines on one host share a disk.
    let shares_disk = sim.chance(0.5);
    for server in targets.cluster.servers() {
        let offset = if shares_disk {
            0
        } else {
            sim.between(0, 60 * SECOND)
        };
        let sim = sim.clone();
        targets.cluster.sim.spawn(injector, async move {
            sim.sleep(offset).await;
            loop {
                let next = sim.now() + 60 * SECOND;
                server.stall_disk();
                sim.sleep(DISK_STALL).await;
                server.resume();
                sim.sleep(sim.between(0, 45 * SECOND)).await;
                server.pause();
                sim.sleep(sim.between(MS, MAX_PAUSE)).await;
                server.resume();
                sim.sleep(next - sim.now()).await;
            }
        });
    }
    for agent in &targets.agents {
        let paused = agent.clone();
        let resumed = agent.clone();
        sim.spawn(
            injector,
            slow_down(
                sim.clone(),
                move || paused.pause(),
                move || resumed.resume(),
            ),
        );
    }
    for manager in &targets.managers {
        let paused = manager.clone();
        let resumed = manager.clone();
        sim.spawn(
            injector,
            slow_down(
                sim.clone(),
                move || paused.pause(),
                move || resumed.resume(),
            ),
        );
    }
    scenario.wait(options.duration * SECOND);
    sim.kill(injector);
    scenario
        .targets
        .agents
        .iter()
        .for_each(|agent| agent.resume());
    scenario.recover();
    options.duration.div_ceil(60)
}

/// Stalls the disk or the process of one server after the other. Consecutive seeds begin with each
/// duration and kind in turn. Returns the number of stalls.
pub fn long_stalls(sim: &Sim, options: Options) -> u64 {
    let mut scenario = Scenario::start(sim, true);
    scenario.keep_writing();

    let end = sim.now() + options.duration * SECOND;
    let mut stalls = 0;
    while sim.now() < end
        && sim.violation().is_none()
        && let Some(server) = scenario.targets.cluster.any()
    {
        let turn = options.seed.wrapping_add(stalls);
        if turn.is_multiple_of(2) {
            server.stall_disk();
        } else {
            server.pause();
        }
        scenario.wait(LONG_STALLS[turn as usize % LONG_STALLS.len()]);
        scenario.recover();
        stalls += 1;
    }
    stalls
}

/// Stalls each disk in turn on servers that do not check whether they are current. Returns the
/// violation that this bug causes.
pub fn hang_unchecked_server(seed: u64) -> Option<Violation> {
    let sim = Sim::new(seed, false);
    let mut scenario = Scenario::start(&sim, true);
    scenario.keep_writing();
    for server in scenario.targets.cluster.servers() {
        server.ignore_freshness();
        server.stall_disk();
        scenario.wait(60 * SECOND);
        server.resume();
    }
    sim.violation()
}

/// Pauses a process again and again.
async fn slow_down(sim: Sim, pause: impl Fn(), resume: impl Fn()) {
    loop {
        sim.sleep(sim.between(2 * SECOND, 20 * SECOND)).await;
        pause();
        sim.sleep(sim.between(MS, MAX_PAUSE)).await;
        resume();
    }
}

// === impl Scenario ===

impl Scenario {
    /// Starts the cluster and its workloads, and waits until they are ready.
    fn start(sim: &Sim, forbids_deletions: bool) -> Scenario {
        let (targets, _) = full_cluster::start(sim, 3);
        let user = User::from_certificate("admin", &["system:masters".into()]);
        let client = ApiClient::new(&targets.cluster, HostId::Host(500), user);
        let retries = sim.clone();
        sim.spawn(sim.new_process(), async move {
            for (path, object) in workloads() {
                while let Err(error) = client.send_object(Method::POST, path, &object).await
                    && !error.is_already_exists()
                {
                    retries.sleep(SECOND).await;
                }
            }
        });
        let checker = Replacements::new(sim, REPLICAS, forbids_deletions);
        let mut scenario = Scenario {
            sim: sim.clone(),
            targets,
            checker,
        };
        scenario.recover();
        if replacements::stateless_nodes(&scenario.state()).len() != REPLICAS {
            sim.report_violation("converges", "the workloads do not start".to_owned());
        }
        scenario
    }

    /// Creates an object every few seconds, so that a stalled server misses changes.
    fn keep_writing(&self) {
        let user = User::from_certificate("admin", &["system:masters".into()]);
        let client = ApiClient::new(&self.targets.cluster, HostId::Host(501), user);
        let sim = self.sim.clone();
        self.sim.spawn(sim.new_process(), async move {
            let path = "/api/v1/namespaces/default/configmaps";
            let object = json!({"metadata": {"generateName": "written-"}});
            loop {
                if let Err(error) = client.send_object(Method::POST, path, &object).await {
                    sim.trace(format_args!("a write fails: {error}"));
                }
                sim.sleep(5 * SECOND).await;
            }
        });
    }

    fn state(&self) -> State {
        self.targets.cluster.checkers.replicas.event_log().newest()
    }

    /// Runs the cluster for some time, and checks what it has written.
    fn wait(&mut self, time: Time) {
        let end = self.sim.now() + time;
        while self.sim.now() < end && self.sim.violation().is_none() {
            self.sim
                .run_until(end.min(self.sim.now() + SECOND), || false);
            self.checker
                .check(&self.targets.cluster.checkers.replicas.event_log());
        }
    }

    /// Returns the node of a random stateless pod.
    fn select_node(&self) -> Option<Rc<SimKubelet>> {
        let nodes = replacements::stateless_nodes(&self.state());
        let name = nodes.get(self.sim.index(nodes.len().max(1)))?;
        self.targets
            .agents
            .iter()
            .find(|agent| agent.name == *name)
            .cloned()
    }

    fn cut_power(&mut self) {
        let Some(agent) = self.select_node() else {
            return;
        };
        agent.cut_power();
        self.wait(HEALING_TIME);
        if let Some(missing) = replacements::unhealed(&self.state(), &agent.name, REPLICAS) {
            let message = format!(
                "{} s after the power cut of {}: {missing}",
                HEALING_TIME / SECOND,
                agent.name
            );
            self.sim.report_violation("node-loss-heals", message);
        }
    }

    /// Isolates a node until about the time at which its pods are replaced. The controllers may restart then.
    fn raise_false_alarm(&mut self) {
        let Some(agent) = self.select_node() else {
            return;
        };
        let cluster = self.targets.cluster.clone();
        self.sim.trace(format_args!("{} is isolated", agent.name));
        for server in cluster.servers() {
            cluster.network.cut(agent.host_id(), server.host_id());
            cluster.network.cut(server.host_id(), agent.host_id());
        }
        self.wait(self.sim.between(9 * SECOND, 13 * SECOND));
        if self.sim.chance(0.3) {
            self.targets
                .managers
                .iter()
                .filter(|it| it.is_active())
                .for_each(|it| it.kill());
        }
    }

    /// Ends all faults, and waits until the cluster is in the desired state.
    fn recover(&mut self) {
        faults::heal(&self.targets);
        self.wait(15 * SECOND);
        let end = self.sim.now() + 120 * SECOND;
        while self.sim.violation().is_none() {
            let found = full_cluster::differences(&self.targets);
            if found.is_empty() {
                return;
            }
            if self.sim.now() >= end {
                self.sim.report_violation(
                    "converges",
                    format!("after the end of all faults: {}", found.join("; ")),
                );
            }
            self.wait(5 * SECOND);
        }
    }
}

/// Returns the objects to create, with their paths: stateless pods with a Service, and three workloads whose pods must
/// not exist twice.
fn workloads() -> [(&'static str, Value); 5] {
    const DEPLOYMENTS: &str = "/apis/apps/v1/namespaces/default/deployments";
    let workload = |kind: &str, name: &str| {
        let pod = json!({"terminationGracePeriodSeconds": 2, "containers": [{"name": "app", "image": name}]});
        json!({
            "apiVersion": "apps/v1", "kind": kind,
            "metadata": {"name": name},
            "spec": {
                "replicas": REPLICAS,
                "selector": {"matchLabels": {"app": name}},
                "template": {"metadata": {"labels": {"app": name}}, "spec": pod},
            },
        })
    };
    let mut files = workload("Deployment", "files");
    let mut recreated = workload("Deployment", "recreated");
    files["spec"]["template"]["spec"]["volumes"] =
        json!([{"name": "data", "hostPath": {"path": "/srv"}}]);
    recreated["spec"]["strategy"] = json!({"type": "Recreate"});
    let service = json!({
        "apiVersion": "v1", "kind": "Service",
        "metadata": {"name": STATELESS},
        "spec": {"selector": {"app": STATELESS}, "ports": [{"port": 80}]},
    });
    [
        (DEPLOYMENTS, files),
        (DEPLOYMENTS, recreated),
        (
            "/apis/apps/v1/namespaces/default/statefulsets",
            workload("StatefulSet", "db"),
        ),
        ("/api/v1/namespaces/default/services", service),
        (DEPLOYMENTS, workload("Deployment", STATELESS)),
    ]
}
