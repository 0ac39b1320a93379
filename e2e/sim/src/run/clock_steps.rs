//! Simulates a cluster whose workloads nobody changes, while the clocks of servers and nodes are set.
//!
//! `steps-stop-nothing`: no container stops or starts because of a step. `restarts-on-time`: a container that has crashed
//! is restarted after its backoff, not earlier and not later.

use std::collections::BTreeSet;
use std::rc::Rc;

use apiserver_core::User;
use cri::ContainerId;
use http::Method;
use serde_json::{Value, json};

use super::full_cluster;
use crate::agent::SimKubelet;
use crate::api_client::ApiClient;
use crate::event_loop::{MS, SECOND, Sim, Time};
use crate::faults::FaultTargets;
use crate::network::HostId;
use crate::run::Options;

/// Largest errors of a clock in seconds: minutes, hours, weeks and years.
const MAX_ERRORS: [u64; 4] = [240, 12 * 3600, 50 * 86_400, 20 * 365 * 86_400];
/// Time from the exit of a container to its start, in addition to the backoff.
const START_TIME: Time = SECOND;
/// Time that the cluster has to reach the desired state.
const CONVERGENCE_TIME: Time = 60 * SECOND;
/// Number of containers in [`workloads`].
const CONTAINERS: usize = 6;
/// Name of the container that crashes.
const CRASHING: &str = "crashing";

/// Sets clocks while one container crashes again and again. Returns the number of crashes.
pub fn run(sim: &Sim, options: Options) -> u64 {
    let (targets, _) = full_cluster::start(sim, 3);
    create(&targets, workloads(options.duration).to_vec());
    sim.run_until(sim.now() + 20 * SECOND, || false);
    let expected = other_containers(&targets);
    if expected.len() + 1 != CONTAINERS {
        sim.report_violation(
            "converges",
            format!("the workloads do not start: {expected:?}"),
        );
    }
    let injector = sim.new_process();
    sim.spawn(injector, set_clocks(targets.clone()));
    let end = sim.now() + options.duration * SECOND;
    let mut crashes = 0;
    while sim.now() < end && sim.violation().is_none() {
        // As in the kubelet: the first restart is immediate, then the delay doubles from 10 s to 300 s.
        let backoff = if crashes == 0 {
            0
        } else {
            (5 << crashes.min(6)).min(300) * SECOND
        };
        crash(&targets, backoff);
        crashes += 1;
        check_containers(&targets, &expected);
    }
    sim.kill(injector);
    // The clocks stay wrong: the cluster must work with them.
    create(&targets, vec![deployment("later")]);
    sim.run_until(sim.now() + CONVERGENCE_TIME, || false);
    check_containers(&targets, &expected);
    // The Job never completes, so its pod keeps its finalizer.
    let mut found = full_cluster::differences(&targets);
    found.retain(|line| !line.contains("/batch/jobs/") && !line.contains("job-tracking"));
    if !found.is_empty() {
        sim.report_violation(
            "converges",
            format!("after the last step of a clock: {}", found.join("; ")),
        );
    }
    crashes
}

/// Sets the clock of a server, of a node, or of all hosts, about once a second.
async fn set_clocks(targets: FaultTargets) {
    let sim = targets.cluster.sim.clone();
    loop {
        sim.sleep(sim.between(100 * MS, 2 * SECOND)).await;
        let size = (sim.between(0, MAX_ERRORS[sim.index(MAX_ERRORS.len())]) * 1000).cast_signed();
        let offset_ms = [0, size, -size][sim.index(3)];
        let servers = targets.cluster.servers();
        let hosts = servers.len() + targets.agents.len();
        let host = (!sim.chance(0.2)).then(|| sim.index(hosts));
        let is_set = |index: usize| host.is_none_or(|host| host == index);
        sim.trace(format_args!(
            "the clock of host {host:?} is wrong by {offset_ms} ms"
        ));
        for (_, (server, manager)) in servers
            .iter()
            .zip(&targets.managers)
            .enumerate()
            .filter(|(index, _)| is_set(*index))
        {
            server.clock.jump(offset_ms);
            manager.clock.jump(offset_ms);
        }
        for (_, agent) in targets
            .agents
            .iter()
            .enumerate()
            .filter(|(index, _)| is_set(servers.len() + index))
        {
            agent.clock.jump(offset_ms);
        }
    }
}

/// Lets the crashing container exit, and checks when it runs again.
fn crash(targets: &FaultTargets, backoff: Time) {
    let sim = &targets.cluster.sim;
    let Some((agent, uid, id)) = crashing_container(targets) else {
        return sim.report_violation(
            "steps-stop-nothing",
            format!("the container {CRASHING} has stopped"),
        );
    };
    let exited_at = sim.now();
    agent.crash(&uid, &id);
    while crashing_container(targets).is_none()
        && sim.now() <= exited_at + backoff + START_TIME
        && sim.violation().is_none()
    {
        sim.run_until(sim.now() + 100 * MS, || false);
    }
    let waited = sim.now() - exited_at;
    if waited.abs_diff(backoff) > START_TIME {
        let message = format!(
            "{} has a backoff of {} ms, and has waited {} ms",
            id.0,
            backoff / MS,
            waited / MS
        );
        sim.report_violation("restarts-on-time", message);
    }
}

fn crashing_container(targets: &FaultTargets) -> Option<(Rc<SimKubelet>, String, ContainerId)> {
    targets.agents.iter().find_map(|agent| {
        let (uid, id) = agent
            .runtime
            .running()
            .into_iter()
            .find(|(_, id)| id.0.contains(CRASHING))?;
        Some((agent.clone(), uid, id))
    })
}

/// Returns the running containers, except the one that crashes. A restarted container has another ID.
fn other_containers(targets: &FaultTargets) -> BTreeSet<String> {
    let running = targets
        .agents
        .iter()
        .flat_map(|agent| agent.runtime.running());
    running
        .map(|(_, id)| id.0)
        .filter(|id| !id.contains(CRASHING) && !id.contains("later"))
        .collect()
}

fn check_containers(targets: &FaultTargets, expected: &BTreeSet<String>) {
    let running = other_containers(targets);
    if running != *expected {
        let changed: Vec<&String> = running.symmetric_difference(expected).collect();
        let message = format!("these containers have stopped or started: {changed:?}");
        targets
            .cluster
            .sim
            .report_violation("steps-stop-nothing", message);
    }
}

fn create(targets: &FaultTargets, objects: Vec<(&'static str, Value)>) {
    let user = User::from_certificate("admin", &["system:masters".into()]);
    let client = ApiClient::new(&targets.cluster, HostId::Host(500), user);
    let sim = targets.cluster.sim.clone();
    targets.cluster.sim.spawn(sim.new_process(), async move {
        for (path, object) in objects {
            while let Err(error) = client.send_object(Method::POST, path, &object).await
                && !error.is_already_exists()
            {
                sim.sleep(SECOND).await;
            }
        }
    });
}

fn deployment(name: &str) -> (&'static str, Value) {
    let pod = json!({"containers": [{"name": name, "image": name}]});
    let object = json!({
        "apiVersion": "apps/v1", "kind": "Deployment",
        "metadata": {"name": name},
        "spec": {
            "replicas": 3,
            "selector": {"matchLabels": {"app": name}},
            "template": {"metadata": {"labels": {"app": name}}, "spec": pod},
        },
    });
    ("/apis/apps/v1/namespaces/default/deployments", object)
}

/// Returns the objects to create, with their paths. Their deadlines are after the end of a run of this many seconds.
fn workloads(duration: u64) -> [(&'static str, Value); 4] {
    let deadline = duration + 3600;
    let pod = |name: &str| {
        let spec = json!({"activeDeadlineSeconds": deadline, "containers": [{"name": name, "image": name}]});
        let object =
            json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec});
        ("/api/v1/namespaces/default/pods", object)
    };
    let template =
        json!({"restartPolicy": "OnFailure", "containers": [{"name": "job", "image": "job"}]});
    let job = json!({
        "apiVersion": "batch/v1", "kind": "Job",
        "metadata": {"name": "job"},
        "spec": {"activeDeadlineSeconds": deadline, "template": {"spec": template}},
    });
    [
        deployment("web"),
        pod("limited"),
        pod(CRASHING),
        ("/apis/batch/v1/namespaces/default/jobs", job),
    ]
}
