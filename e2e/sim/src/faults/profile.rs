//! Fault profiles. Some runs have random kinds of faults. Others concentrate on a few kinds that interact, so that rare
//! combinations happen often.

use super::Fault;
use crate::event_loop::{MS, SECOND, Sim, Time};

/// Fault profile of a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum FaultProfile {
    /// Random kinds of faults; each kind is in half of the runs.
    Anything,
    /// Store leaders are paused, isolated and replaced while clients use them.
    Leaders,
    /// Many elections: slow messages, lost leaders, and voters that lose power right after voting.
    Elections,
    /// Wrong clocks, and members that crash shortly after their start.
    Clocks,
    /// All kinds of disk faults.
    Disks,
    /// Members join, leave and are replaced.
    Members,
    /// Processes with controllers and scheduler are killed, paused for longer than their lease, or get 429 responses.
    Managers,
    /// Agents and containers exit, and agents get 429 responses.
    Nodes,
    /// The store loses its quorum for short times.
    Quorum,
}

/// Servers that faults affect more often.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FaultBias {
    /// All servers equally.
    Anyone,
    /// The leader of the store.
    Leader,
    /// The server on the host of the active controllers and scheduler.
    Manager,
}

/// Kinds, frequency and targets of the faults in a run.
#[derive(Clone, Debug)]
pub struct FaultSchedule {
    /// Kinds of faults. A kind that is listed twice happens twice as often.
    pub kinds: Vec<Fault>,
    /// Average time between two faults.
    pub interval: Time,
    /// Servers that are affected more often.
    pub bias: FaultBias,
}

const STORE_PROFILES: [FaultProfile; 7] = [
    FaultProfile::Anything,
    FaultProfile::Leaders,
    FaultProfile::Elections,
    FaultProfile::Clocks,
    FaultProfile::Disks,
    FaultProfile::Members,
    FaultProfile::Quorum,
];

// === impl FaultProfile ===

impl FaultProfile {
    /// Selects a random profile. `full_cluster` allows profiles for nodes and controllers.
    pub fn select(sim: &Sim, full_cluster: bool) -> FaultProfile {
        // Half of the runs have random faults, because unknown bugs may need any combination.
        if sim.chance(0.5) {
            return FaultProfile::Anything;
        }
        let more: &[FaultProfile] = if full_cluster {
            &[
                FaultProfile::Managers,
                FaultProfile::Nodes,
                FaultProfile::Managers,
            ]
        } else {
            &[]
        };
        let index = sim.index(STORE_PROFILES.len() + more.len());
        STORE_PROFILES
            .get(index)
            .or(more.get(index.saturating_sub(STORE_PROFILES.len())))
            .copied()
            .unwrap_or(FaultProfile::Anything)
    }

    /// Creates the fault schedule of a run.
    pub fn schedule(self, sim: &Sim) -> FaultSchedule {
        use Fault::*;
        let (kinds, min_interval, max_interval, bias): (&[Fault], Time, Time, FaultBias) =
            match self {
                FaultProfile::Anything => return random_schedule(sim),
                FaultProfile::Leaders => (
                    &[Pause, Pause, Isolate, OneWay, Transfer, Kill],
                    SECOND,
                    5 * SECOND,
                    FaultBias::Leader,
                ),
                FaultProfile::Elections => (
                    &[
                        CrashAfterVote,
                        CrashAfterVote,
                        CrashAfterVote,
                        CrashAfterSend,
                        LossyNetwork,
                        LossyNetwork,
                        Kill,
                        Isolate,
                        Transfer,
                        Transfer,
                    ],
                    300 * MS,
                    1500 * MS,
                    FaultBias::Leader,
                ),
                FaultProfile::Clocks => (
                    &[ClockJump, ClockJump, CrashLoop, CrashLoop, Kill, Isolate],
                    SECOND,
                    5 * SECOND,
                    FaultBias::Leader,
                ),
                FaultProfile::Disks => (
                    &[
                        PowerCut,
                        PowerLossAll,
                        TornWrite,
                        SyncFails,
                        DiskFull,
                        BitFlip,
                        Checkpoint,
                        CrashAfterSend,
                    ],
                    SECOND,
                    4 * SECOND,
                    FaultBias::Anyone,
                ),
                FaultProfile::Members => (
                    &[Join, Leave, Replace, Transfer, Checkpoint, Kill, Isolate],
                    SECOND,
                    5 * SECOND,
                    FaultBias::Leader,
                ),
                FaultProfile::Managers => {
                    let kinds = &[
                        Manager,
                        Manager,
                        CrashAfterSend,
                        CrashAfterSend,
                        Isolate,
                        Pause,
                        Overload,
                    ];
                    (kinds, SECOND, 5 * SECOND, FaultBias::Manager)
                }
                FaultProfile::Nodes => (
                    &[Agent, Agent, Container, LossyNetwork, Overload],
                    SECOND,
                    4 * SECOND,
                    FaultBias::Anyone,
                ),
                FaultProfile::Quorum => (
                    &[FullPartition, FullPartition, PowerLossAll, Isolate],
                    2 * SECOND,
                    8 * SECOND,
                    FaultBias::Leader,
                ),
            };
        FaultSchedule {
            kinds: kinds.to_vec(),
            interval: sim.between(min_interval, max_interval),
            bias,
        }
    }
}

/// Returns a schedule with a random half of all faults.
fn random_schedule(sim: &Sim) -> FaultSchedule {
    let mut kinds: Vec<Fault> = super::ALL.into_iter().filter(|_| sim.chance(0.5)).collect();
    if kinds.is_empty() {
        kinds.extend(super::ALL);
    }

    let biases = [
        FaultBias::Anyone,
        FaultBias::Anyone,
        FaultBias::Leader,
        FaultBias::Manager,
    ];
    let bias = biases[sim.index(biases.len())];
    FaultSchedule {
        kinds,
        interval: sim.between(SECOND, 8 * SECOND),
        bias,
    }
}
