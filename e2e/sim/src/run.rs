//! A simulation run: starts a cluster, injects faults while clients use it, then ends the faults and checks that the
//! cluster converges.

mod apps;
mod clock_steps;
mod full_cluster;
mod node_failures;
pub mod plans;
mod replication;

use std::cell::RefCell;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::rc::Rc;

pub use self::node_failures::hang_unchecked_server;
use crate::cluster::SimCluster;
use crate::event_loop::{SECOND, Sim, Time, Violation};
use crate::faults::profile::FaultProfile;
use crate::faults::{self, FaultTargets};
use crate::workload::kubectl_users::UserAction;
use crate::workload::registers;

/// Components that are simulated, and their clients.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Level {
    /// Store members, and clients that use the store directly.
    Store,
    /// Whole cluster: servers, controllers, scheduler, nodes, and users of kubectl.
    Cluster,
    /// Whole cluster with fixed workloads, in which only nodes fail.
    NodeLoss,
    /// Whole cluster with fixed workloads, in which disks stall and processes are slow.
    Stalls,
    /// Whole cluster with fixed workloads, in which one server at a time stalls for up to minutes.
    LongStalls,
    /// Whole cluster with fixed workloads, in which clocks are set by hours and years.
    ClockSteps,
    /// Whole cluster, in which a user deploys good and broken revisions of an App.
    Apps,
    /// Whole cluster with replicated volumes, in which faults are aimed at their nodes.
    Replication,
}

impl Level {
    /// Returns the value of the `--level` flag.
    pub fn name(self) -> &'static str {
        match self {
            Level::Store => "store",
            Level::Cluster => "cluster",
            Level::NodeLoss => "node-loss",
            Level::Stalls => "stalls",
            Level::LongStalls => "long-stalls",
            Level::ClockSteps => "clock-steps",
            Level::Apps => "apps",
            Level::Replication => "replication",
        }
    }
}

/// Options that determine a run.
#[derive(Clone, Copy, Debug)]
pub struct Options {
    /// Seed of the random number generator.
    pub seed: u64,
    /// Components to simulate.
    pub level: Level,
    /// Duration of the phase with faults, in simulated seconds.
    pub duration: u64,
    /// Fault profile. `None`: selected by the seed.
    pub faults: Option<FaultProfile>,
    /// User action that dominates the run. `None`: selected by the seed.
    pub action: Option<UserAction>,
    /// Whether to print the trace to standard error.
    pub trace: bool,
}

/// Result of a run.
#[derive(Clone, Debug)]
pub struct Report {
    /// First violation, if any.
    pub violation: Option<Violation>,
    /// Hash of the trace.
    pub hash: u64,
    /// Simulated time.
    pub simulated: Time,
    /// Number of timers and tasks that ran.
    pub steps: u64,
    /// Number of successful client operations.
    pub operations: u64,
    /// Number of preempted pods.
    pub preemptions: u64,
    /// Last lines of the trace. Empty without a violation.
    pub last_lines: Vec<String>,
}

/// Runs a simulation.
pub fn run(options: Options) -> Report {
    let sim = Sim::new(options.seed, options.trace);
    let simulate = || match options.level {
        Level::Store => store(&sim, options),
        Level::Cluster => full_cluster::run(&sim, options),
        Level::NodeLoss => node_failures::node_loss(&sim, options),
        Level::Stalls => node_failures::stalls(&sim, options),
        Level::LongStalls => node_failures::long_stalls(&sim, options),
        Level::ClockSteps => clock_steps::run(&sim, options),
        Level::Apps => apps::run(&sim, options),
        Level::Replication => replication::run(&sim, options),
    };
    // A panic in a core crate is a bug too.
    let operations = catch_unwind(AssertUnwindSafe(simulate)).unwrap_or_else(|panic| {
        let text = panic.downcast_ref::<String>().map(String::as_str);
        let text = text
            .or(panic.downcast_ref::<&str>().copied())
            .unwrap_or("unknown reason");
        sim.report_violation("does-not-panic", format!("panic in a core crate: {text}"));
        0
    });
    let violation = sim.violation();
    let report = Report {
        hash: sim.trace_hash(),
        simulated: sim.now(),
        steps: sim.steps(),
        operations,
        preemptions: sim.preemptions(),
        last_lines: if violation.is_some() {
            sim.last_lines()
        } else {
            Vec::new()
        },
        violation,
    };
    if report.violation.is_none() {
        sim.shut_down();
    }
    report
}

/// Simulates store members, and clients that use the store directly. Returns the number of successful operations.
fn store(sim: &Sim, options: Options) -> u64 {
    let members = if sim.chance(0.3) { 5 } else { 3 };
    let cluster = SimCluster::new(sim);
    cluster.bootstrap(members);
    let never = || false;
    let clients = sim.new_process();
    let done = registers::start(&cluster, clients, sim.between(2, 8));
    let injector = sim.new_process();
    let targets = FaultTargets {
        cluster: cluster.clone(),
        agents: Vec::new(),
        managers: Vec::new(),
    };
    faults::start(&targets, injector, options.faults);
    sim.run_until(sim.now() + options.duration * SECOND, never);

    sim.kill(injector);
    faults::heal(&targets);
    sim.run_until(sim.now() + 5 * SECOND, never);
    sim.kill(clients);
    converge(sim, &cluster);
    done.get()
}

/// Checks that after the end of all faults, every member soon acknowledges a write, and all have the same revision.
fn converge(sim: &Sim, cluster: &Rc<SimCluster>) {
    const TIMEOUT_SECONDS: u64 = 30;
    let result = Rc::new(RefCell::new(None));
    let process_id = sim.new_process();
    let task = registers::write_to_all(cluster.clone(), TIMEOUT_SECONDS);
    let slot = result.clone();
    sim.spawn(
        process_id,
        async move { *slot.borrow_mut() = Some(task.await) },
    );
    let stop = {
        let result = result.clone();
        move || result.borrow().is_some()
    };
    sim.run_until(sim.now() + (TIMEOUT_SECONDS + 20) * SECOND, stop);
    if sim.violation().is_some() {
        return;
    }
    let failed = result.borrow_mut().take();
    if failed.as_ref().is_none_or(|failed| !failed.is_empty()) {
        let message = format!(
            "members {failed:?} acknowledged no write within {TIMEOUT_SECONDS} s after the end of all faults"
        );
        sim.report_violation("converges", message);
        return;
    }
    sim.run_until(sim.now() + 7 * SECOND, || false);
    let newest = cluster.checkers.replicas.event_log().revision();
    sim.run_until(sim.now() + 3 * SECOND, || false);
    for server in cluster.servers() {
        let revision = server.view().map(|view| view.snapshot.revision());
        if revision.is_none_or(|revision| revision < newest) {
            let member = server.member;
            let message = format!(
                "member {member} remains at revision {revision:?}, the others are at {newest}"
            );
            sim.report_violation("converges", message);
        }
    }
}
