//! Simulates a whole cluster: servers, controllers, scheduler, nodes, and users of kubectl.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use crate::agent::SimKubelet;
use crate::checkers::{apps, convergence, garbage, volumes};
use crate::cluster::SimCluster;
use crate::event_loop::{SECOND, Sim};
use crate::faults::{self, FaultTargets};
use crate::manager::ElectedManager;
use crate::run::{Options, converge};
use crate::workload::{kubectl_users, registers};
use crate::{api_server, csi_driver};

/// Maximum time until an informer lists again, in seconds. Before that, controllers may use outdated caches, and may
/// still change objects although the cluster seems to have converged.
const RELIST_SECONDS: u64 = 60;
/// Timeout for the cluster to reach the desired state, in seconds.
const CONVERGENCE_TIMEOUT_SECONDS: u64 = 600;
/// Time for which the cluster must stay in the desired state, in seconds.
const STABLE_SECONDS: u64 = 60;

/// Starts a cluster with at least `min_nodes` nodes. Returns it, and the CPU of each node in millicores.
pub(super) fn start(sim: &Sim, min_nodes: u64) -> (FaultTargets, i64) {
    let cluster = SimCluster::new(sim);
    api_server::serve(&cluster);
    cluster.bootstrap(3);
    let count = sim.between(min_nodes, 5) as u8;
    let size = sim.between(2, 5).cast_signed() * 1000;
    let agents: Vec<_> = (1..=count)
        .map(|number| SimKubelet::new(&cluster, number, size))
        .collect();
    let managers: Vec<_> = (1..=3)
        .map(|number| ElectedManager::new(&cluster, number))
        .collect();
    for agent in &agents {
        agent.clock.jump(sim.between(0, 4000).cast_signed() - 2000);
        agent.start();
    }
    managers.iter().for_each(|manager| manager.start());
    sim.run_until(sim.now() + 15 * SECOND, || false);
    (
        FaultTargets {
            cluster,
            agents,
            managers,
        },
        size,
    )
}

/// Runs the simulation. Returns the number of successful client operations.
pub fn run(sim: &Sim, options: Options) -> u64 {
    let (targets, size) = start(sim, 2);
    let cluster = targets.cluster.clone();
    let never = || false;
    let names = targets
        .agents
        .iter()
        .map(|agent| agent.name.clone())
        .collect();
    let clients = sim.new_process();
    let users = kubectl_users::start(
        &cluster,
        clients,
        sim.between(1, 5),
        names,
        size,
        options.action,
    );
    let registers = registers::start(&cluster, clients, 1);
    csi_driver::start(&cluster);
    let injector = sim.new_process();
    faults::start(&targets, injector, options.faults);
    sim.run_until(sim.now() + options.duration * SECOND, never);

    sim.kill(injector);
    faults::heal(&targets);
    sim.run_until(sim.now() + 10 * SECOND, never);
    sim.kill(clients);
    // The servers may still execute the last requests.
    sim.run_until(sim.now() + 10 * SECOND, never);
    let cleanup = sim.new_process();
    sim.spawn(cleanup, users.clone().tidy_up());
    converge(sim, &cluster);
    check_desired_state(sim, &targets);
    users.done() + registers.get()
}

/// Waits until the cluster has reached the desired state, and checks that it stays there.
pub(super) fn check_desired_state(sim: &Sim, targets: &FaultTargets) {
    let end = sim.now() + CONVERGENCE_TIMEOUT_SECONDS * SECOND;
    sim.run_until(sim.now() + RELIST_SECONDS * SECOND, || false);
    loop {
        let found = differences(targets);
        if sim.violation().is_some() {
            return;
        }
        if found.is_empty() {
            break;
        }
        if sim.now() >= end {
            let state = targets.cluster.checkers.replicas.event_log().newest();
            let id = if !apps::differences(&state).is_empty() {
                "app-whole-revision"
            } else if found == garbage::orphans(&state) {
                "nothing-orphaned"
            } else {
                "converges"
            };
            let message = format!(
                "{CONVERGENCE_TIMEOUT_SECONDS} s after the end of all faults: {}",
                found.join("; ")
            );
            sim.report_violation(id, message);
            return;
        }
        sim.run_until(sim.now() + 5 * SECOND, || false);
    }
    sim.trace(format_args!("the cluster has converged"));
    let revision = targets.cluster.checkers.replicas.event_log().revision();
    sim.run_until(sim.now() + STABLE_SECONDS * SECOND, || false);
    let mut found = differences(targets);
    found.extend(convergence::writes_after_convergence(
        &targets.cluster.checkers.replicas.event_log(),
        revision,
    ));
    if !found.is_empty() {
        let message = format!(
            "the cluster does not stay in the desired state: {}",
            found.join("; ")
        );
        sim.report_violation("converges", message);
    }
    targets.agents.iter().for_each(|agent| agent.check());
    targets.managers.iter().for_each(|manager| manager.check());
}

/// Returns everything that differs from the desired state.
pub(super) fn differences(targets: &FaultTargets) -> Vec<String> {
    let running: BTreeMap<String, BTreeSet<String>> = targets
        .agents
        .iter()
        .map(|agent: &Rc<SimKubelet>| {
            let uids = agent
                .runtime
                .running()
                .into_iter()
                .map(|(uid, _)| uid)
                .collect();
            (agent.name.clone(), uids)
        })
        .collect();
    let state = targets.cluster.checkers.replicas.event_log().newest();
    let mut found = convergence::differences(&state, &running);
    found.extend(garbage::orphans(&state));
    found.extend(apps::differences(&state));
    found.extend(volumes::differences(&state));
    let active = targets
        .managers
        .iter()
        .filter(|manager| manager.is_active())
        .count();
    if active != 1 {
        found.push(format!("{active} processes run controllers and scheduler"));
    }
    found
}
