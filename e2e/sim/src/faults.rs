//! Fault injection. The seed determines the faults and their times. Each fault ends after a while.

pub mod profile;

use std::rc::Rc;

use raft::eraftpb::MessageType;
use store_core::raft_node::ConfChangeRequest;

use crate::agent::SimKubelet;
use crate::cluster::SimCluster;
use crate::event_loop::{MS, ProcessId, SECOND, Sim};
use crate::manager::ElectedManager;
use crate::network::{HostId, NetworkConditions};
use crate::server::{CrashTrigger, SimServer};
use crate::sim_disk::DiskFaults;
use profile::{FaultBias, FaultProfile, FaultSchedule};

/// Kinds of faults.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fault {
    /// The hosts are divided into two groups that cannot reach each other.
    Partition,
    /// A server cannot send to the others, or cannot receive from them.
    OneWay,
    /// A server cannot reach the other servers. Clients can still reach it.
    Isolate,
    /// No server can reach another one.
    FullPartition,
    /// Messages are lost, duplicated and delayed.
    LossyNetwork,
    /// A server process is killed.
    Kill,
    /// A server loses power and its unsynced writes.
    PowerCut,
    /// A server loses power or is isolated right after sending a certain message type.
    CrashAfterSend,
    /// The next server that votes loses power right after that.
    CrashAfterVote,
    /// A server is killed several times shortly after its start. Its clock may change in between.
    CrashLoop,
    /// All servers lose power at the same time.
    PowerLossAll,
    /// A server loses power in the middle of a write.
    TornWrite,
    /// Syncs of a server's disk fail.
    SyncFails,
    /// A server's disk is full for a while.
    DiskFull,
    /// A bit on a server's disk is flipped.
    BitFlip,
    /// The wall clock of a server, a node or a controller manager jumps.
    ClockJump,
    /// A server process is paused for a while.
    Pause,
    /// A server's disk hangs for a while. The rest of its process keeps running.
    HungDisk,
    /// A server writes a checkpoint, regardless of the size of its log.
    Checkpoint,
    /// The leadership is transferred to another server.
    Transfer,
    /// A new server joins.
    Join,
    /// A server is removed.
    Leave,
    /// A server loses its disk and is replaced by a new one.
    Replace,
    /// Servers reject some requests with 429.
    Overload,
    /// The agent of a node is killed, or its host is isolated from the servers.
    Agent,
    /// A container exits.
    Container,
    /// A process with controllers and scheduler is killed, terminated or paused.
    Manager,
}

/// Parts of the cluster that faults can affect.
#[derive(Clone)]
pub struct FaultTargets {
    /// Servers and network.
    pub cluster: Rc<SimCluster>,
    /// Nodes with their agents.
    pub agents: Vec<Rc<SimKubelet>>,
    /// Processes with controllers and scheduler.
    pub managers: Vec<Rc<ElectedManager>>,
}

const ALL: [Fault; 27] = [
    Fault::Partition,
    Fault::OneWay,
    Fault::Isolate,
    Fault::FullPartition,
    Fault::LossyNetwork,
    Fault::Kill,
    Fault::PowerCut,
    Fault::CrashAfterSend,
    Fault::CrashAfterVote,
    Fault::CrashLoop,
    Fault::PowerLossAll,
    Fault::TornWrite,
    Fault::SyncFails,
    Fault::DiskFull,
    Fault::BitFlip,
    Fault::ClockJump,
    Fault::Pause,
    Fault::HungDisk,
    Fault::Checkpoint,
    Fault::Transfer,
    Fault::Join,
    Fault::Leave,
    Fault::Replace,
    Fault::Overload,
    Fault::Agent,
    Fault::Container,
    Fault::Manager,
];

/// Injects faults until the process `process_id` is killed. Without a profile, the seed selects one.
pub fn start(targets: &FaultTargets, process_id: ProcessId, profile: Option<FaultProfile>) {
    let sim = &targets.cluster.sim;
    let profile = profile.unwrap_or_else(|| FaultProfile::select(sim, !targets.agents.is_empty()));
    let FaultSchedule {
        kinds,
        interval,
        bias,
    } = profile.schedule(sim);
    sim.trace(format_args!(
        "fault profile {profile:?}: {kinds:?}, bias {bias:?}, about every {} ms",
        interval / MS
    ));
    let targets = targets.clone();
    sim.spawn(process_id, async move {
        let sim = targets.cluster.sim.clone();
        loop {
            sim.sleep(sim.between(interval / 4, interval * 2)).await;
            let fault = kinds[sim.index(kinds.len())];
            if let Some(server) = select_server(&targets, bias) {
                inject(&targets, process_id, fault, server);
            }
        }
    });
}

/// Selects the server for the next fault.
fn select_server(targets: &FaultTargets, bias: FaultBias) -> Option<Rc<SimServer>> {
    let cluster = &targets.cluster;
    let preferred = match bias {
        FaultBias::Anyone => None,
        FaultBias::Leader => cluster
            .servers()
            .into_iter()
            .find(|server| server.is_leader()),
        FaultBias::Manager => targets
            .managers
            .iter()
            .find(|it| it.is_active())
            .and_then(|it| cluster.server(it.number)),
    };
    preferred
        .filter(|_| cluster.sim.chance(0.6))
        .or_else(|| cluster.any())
}

/// Ends all faults and starts all processes.
pub fn heal(targets: &FaultTargets) {
    let cluster = &targets.cluster;
    cluster.sim.trace(format_args!("all faults end"));
    cluster.network.heal();
    cluster.network.set_conditions(NetworkConditions::RELIABLE);
    cluster.set_rejection_rate(0.0);
    for server in cluster.servers() {
        server.disk.set_faults(DiskFaults::default());
        server.cancel_crash();
        server.resume();
        server.start();
        // If the server detected a flipped bit, the first start has restored it, and the second one succeeds.
        server.start();
        server.restore_flipped_bit();
    }
    for manager in &targets.managers {
        manager.resume();
        manager.start();
    }
    targets.agents.iter().for_each(|agent| agent.start());
}

/// Injects one fault. If it affects a server, then this one.
pub(crate) fn inject(
    targets: &FaultTargets,
    process_id: ProcessId,
    fault: Fault,
    server: Rc<SimServer>,
) {
    let cluster = &targets.cluster;
    let sim = &cluster.sim;
    sim.trace(format_args!("fault {fault:?}, server {}", server.member));
    match fault {
        Fault::Partition => partition(targets),
        Fault::OneWay => one_way(cluster, &server),
        Fault::Isolate => cluster.cut_off(&server, 20 * SECOND),
        Fault::FullPartition => cluster
            .servers()
            .iter()
            .for_each(|server| cluster.cut_off(server, 20 * SECOND)),
        Fault::LossyNetwork => lossy_network(cluster),
        Fault::Kill | Fault::PowerCut => {
            if fault == Fault::Kill {
                server.kill()
            } else {
                server.cut_power()
            }
            restart(sim, server);
        }
        Fault::CrashAfterSend => crash_after_send(sim, &server),
        Fault::CrashAfterVote => {
            let vote = MessageType::MsgRequestVoteResponse;
            cluster
                .servers()
                .iter()
                .for_each(|server| server.crash_on_send(vote, CrashTrigger::PowerCut));
        }
        Fault::CrashLoop => sim.spawn(process_id, crash_loop(sim.clone(), server)),
        Fault::PowerLossAll => {
            for server in cluster.servers() {
                server.cut_power();
                restart(sim, server.clone());
            }
        }
        Fault::TornWrite | Fault::SyncFails | Fault::DiskFull => disk(sim, fault, server),
        Fault::BitFlip => {
            server.kill();
            server.flip_bit();
            restart(sim, server);
        }
        Fault::ClockJump => clock_jump(targets, &server),
        Fault::Pause => {
            server.pause();
            sim.after(sim.between(SECOND / 10, 15 * SECOND), move || {
                server.resume()
            });
        }
        Fault::HungDisk => {
            server.stall_disk();
            sim.after(sim.between(SECOND, 60 * SECOND), move || server.resume());
        }
        Fault::Checkpoint => server.checkpoint(),
        Fault::Transfer | Fault::Join | Fault::Leave | Fault::Replace => {
            members(cluster, fault, &server)
        }
        Fault::Overload => overload(cluster),
        Fault::Agent => agent(targets),
        Fault::Container => {
            if let Some(agent) = targets.agents.get(sim.index(targets.agents.len().max(1))) {
                agent.crash_container();
            }
        }
        Fault::Manager => manager(targets),
    }
}

fn disk(sim: &Sim, fault: Fault, server: Rc<SimServer>) {
    let soon = Some(server.disk.operations() + sim.between(0, 40));
    let faults = match fault {
        Fault::TornWrite => DiskFaults {
            cut_at: soon,
            ..DiskFaults::default()
        },
        Fault::SyncFails => DiskFaults {
            fail_sync_from: soon,
            ..DiskFaults::default()
        },
        _ => {
            let capacity = Some(server.disk.used() + sim.between(0, 100_000));
            DiskFaults {
                capacity,
                ..DiskFaults::default()
            }
        }
    };
    server.set_disk_faults(faults);
    if fault == Fault::DiskFull {
        sim.after(sim.between(SECOND, 20 * SECOND), move || {
            server.set_disk_faults(DiskFaults::default());
            server.start();
        });
    }
}

fn crash_after_send(sim: &Sim, server: &SimServer) {
    const KINDS: [MessageType; 5] = [
        MessageType::MsgRequestVoteResponse,
        MessageType::MsgAppendResponse,
        MessageType::MsgAppend,
        MessageType::MsgPropose,
        MessageType::MsgPropose,
    ];
    let trigger = if sim.chance(0.6) {
        CrashTrigger::PowerCut
    } else {
        CrashTrigger::CutOff
    };
    server.crash_on_send(KINDS[sim.index(KINDS.len())], trigger);
}

/// Kills a server several times, and restarts it almost immediately.
async fn crash_loop(sim: Sim, server: Rc<SimServer>) {
    for _ in 0..sim.between(2, 8) {
        if sim.chance(0.5) {
            server.kill();
        } else {
            server.cut_power();
        }
        if sim.chance(0.5) {
            set_clock(&sim, &server);
        }
        sim.sleep(sim.between(MS, SECOND / 10)).await;
        server.start();
        sim.sleep(sim.between(MS, SECOND / 2)).await;
    }
    restart(&sim, server);
}

fn set_clock(sim: &Sim, server: &SimServer) {
    let offset = random_clock_error(sim);
    sim.trace(format_args!(
        "the clock of server {} is wrong by {offset} ms",
        server.member
    ));
    server.clock.jump(offset);
}

fn members(cluster: &Rc<SimCluster>, fault: Fault, server: &Rc<SimServer>) {
    let sim = &cluster.sim;
    let count = cluster.servers().len();
    // A separate process: membership changes must complete even if the faults end.
    let process_id = sim.new_process();
    match fault {
        Fault::Transfer => drop(
            cluster
                .any()
                .map(|other| other.change(ConfChangeRequest::TransferLeader(server.member))),
        ),
        Fault::Join if count < 6 => sim.spawn(process_id, cluster.clone().add()),
        Fault::Leave if count > 2 => sim.spawn(process_id, cluster.clone().remove(server.member)),
        Fault::Replace => sim.spawn(process_id, cluster.clone().replace(server.member)),
        _ => {}
    }
}

fn agent(targets: &FaultTargets) {
    let sim = &targets.cluster.sim;
    let network = &targets.cluster.network;
    let Some(agent) = targets
        .agents
        .get(sim.index(targets.agents.len().max(1)))
        .cloned()
    else {
        return;
    };
    if sim.chance(0.5) {
        agent.kill();
        sim.after(sim.between(SECOND, 60 * SECOND), move || agent.start());
        return;
    }
    for server in targets.cluster.servers() {
        network.cut(agent.host_id(), server.host_id());
        network.cut(server.host_id(), agent.host_id());
    }
    targets.cluster.heal_later(90 * SECOND);
}

fn manager(targets: &FaultTargets) {
    let sim = &targets.cluster.sim;
    let active = targets
        .managers
        .iter()
        .find(|manager| manager.is_active())
        .filter(|_| sim.chance(0.6));
    let any = || {
        targets
            .managers
            .get(sim.index(targets.managers.len().max(1)))
    };
    let Some(manager) = active.or_else(any).cloned() else {
        return;
    };
    if sim.chance(0.5) {
        if sim.chance(0.5) {
            manager.kill();
        } else {
            manager.terminate();
        }
        sim.after(sim.between(SECOND / 10, 20 * SECOND), move || {
            manager.start()
        });
    } else {
        manager.pause();
        // Often long enough for another process to become leader.
        sim.after(sim.between(SECOND, 60 * SECOND), move || manager.resume());
    }
}

fn restart(sim: &Sim, server: Rc<SimServer>) {
    let server_again = server.clone();
    let longest = if sim.chance(0.5) { SECOND } else { 10 * SECOND };
    sim.after(sim.between(SECOND / 20, longest), move || server.start());
    // Start it again later, in case the first start failed.
    sim.after(sim.between(10 * SECOND, 15 * SECOND), move || {
        server_again.start()
    });
}

/// Returns a random error of a wall clock in milliseconds.
fn random_clock_error(sim: &Sim) -> i64 {
    let max = [SECOND, 60 * SECOND, 3600 * SECOND, 86_400 * SECOND][sim.index(4)];
    let offset = sim.between(0, max) / MS;
    if sim.chance(0.5) {
        offset.cast_signed()
    } else {
        -offset.cast_signed()
    }
}

fn clock_jump(targets: &FaultTargets, server: &SimServer) {
    let sim = &targets.cluster.sim;
    let offset = random_clock_error(sim);
    if sim.chance(0.3) {
        // As if the servers used the same wrong time server.
        sim.trace(format_args!(
            "the clocks of all servers are wrong by {offset} ms"
        ));
        targets
            .cluster
            .servers()
            .iter()
            .for_each(|server| server.clock.jump(offset));
        return;
    }
    let index = sim.index(1 + targets.managers.len() + targets.agents.len());
    let manager = index
        .checked_sub(1)
        .and_then(|index| targets.managers.get(index));
    let agent = index
        .checked_sub(1 + targets.managers.len())
        .and_then(|index| targets.agents.get(index));
    let (name, clock) = match (manager, agent) {
        (Some(manager), _) => (format!("manager {}", manager.number), &*manager.clock),
        (None, Some(agent)) => (agent.name.clone(), &*agent.clock),
        (None, None) => (format!("server {}", server.member), &server.clock),
    };
    sim.trace(format_args!("the clock of {name} is wrong by {offset} ms"));
    clock.jump(offset);
}

fn partition(targets: &FaultTargets) {
    let cluster = &targets.cluster;
    let sim = &cluster.sim;
    let servers = cluster.servers().into_iter().map(|server| server.host_id());
    let places: Vec<HostId> = servers
        .chain(targets.agents.iter().map(|agent| agent.host_id()))
        .collect();
    let sides: Vec<bool> = places.iter().map(|_| sim.chance(0.5)).collect();
    for (from, side) in places.iter().zip(&sides) {
        for (to, other) in places.iter().zip(&sides) {
            if side != other {
                cluster.network.cut(*from, *to);
            }
        }
    }
    cluster.heal_later(20 * SECOND);
}

fn one_way(cluster: &Rc<SimCluster>, server: &SimServer) {
    let outgoing = cluster.sim.chance(0.5);
    for other in cluster.servers() {
        let (from, to) = if outgoing {
            (server.host_id(), other.host_id())
        } else {
            (other.host_id(), server.host_id())
        };
        cluster.network.cut(from, to);
    }
    cluster.heal_later(20 * SECOND);
}

fn lossy_network(cluster: &Rc<SimCluster>) {
    let sim = &cluster.sim;
    let conditions = NetworkConditions {
        loss: sim.between(0, 30) as f64 / 100.0,
        duplicates: sim.between(0, 20) as f64 / 100.0,
        slow: sim.between(0, 50) as f64 / 100.0,
        slowest: sim.between(5 * MS, SECOND),
    };
    sim.trace(format_args!("network conditions: {conditions:?}"));
    cluster.network.set_conditions(conditions);
    let healed = cluster.clone();
    sim.after(sim.between(SECOND, 20 * SECOND), move || {
        healed.network.set_conditions(NetworkConditions::RELIABLE)
    });
}

fn overload(cluster: &Rc<SimCluster>) {
    let sim = &cluster.sim;
    let share = sim.between(2, 50) as f64 / 100.0;
    sim.trace(format_args!("servers reject {share} of all requests"));
    cluster.set_rejection_rate(share);
    let healed = cluster.clone();
    sim.after(sim.between(SECOND, 20 * SECOND), move || {
        healed.set_rejection_rate(0.0)
    });
}
