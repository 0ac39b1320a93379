//! Runs writes on a copy of the state, with the admission, controllers and scheduler of production.
//!
//! The copy shares its memory with the snapshot, and runs in one thread and in simulated time. Only nodes and volume
//! provisioners are imitated. The result depends on no object that the caller may not read: see `informers`.

mod api_server;
mod cluster;
mod endpoints;
mod informers;
mod nodes;
mod scheduler;

use apiserver_core::{ApiServerConfig, ClusterState, StateIndexes};
use explain_types::fix::WriteRequest;
use jiff::Timestamp;
use store_core::Snapshot;

pub(crate) use self::api_server::Request;
pub(crate) use self::cluster::{Cluster, QUIET_PERIOD};
use crate::view::{Unreadable, View};

/// State after a simulation.
pub struct Simulated {
    /// All objects. Read them through a [`View`].
    pub snapshot: Snapshot,
    /// Indexes of the snapshot.
    pub indexes: StateIndexes,
    /// Simulated time at which nothing changed any more.
    pub now: Timestamp,
}

/// Why a simulation has no result. It is displayed as the end of a sentence with "because".
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SimulationError {
    /// The result would depend on objects that the caller may not read.
    #[error(transparent)]
    Unreadable(#[from] Unreadable),
    /// The API server refuses a write, with this message.
    #[error("the write is refused: {0}")]
    Refused(String),
    /// The controllers keep changing objects.
    #[error("the cluster does not settle")]
    DoesNotSettle,
    /// The writes need something that a copy of the state does not have.
    #[error("{0}")]
    Unsupported(String),
}

// === impl Simulated ===

impl Simulated {
    /// Returns the state.
    pub fn state<'a>(&'a self, config: &'a ApiServerConfig) -> ClusterState<'a> {
        ClusterState {
            snapshot: &self.snapshot,
            derived: &self.indexes,
            config,
        }
    }
}

/// Makes the writes as the user of `view`, in order, and runs the cluster until nothing changes. Containers are assumed
/// to start and to become ready. The same arguments give the same result.
pub fn simulate(
    view: &View<'_>,
    writes: &[WriteRequest],
    now: Timestamp,
) -> Result<Simulated, SimulationError> {
    let mut cluster = Cluster::start(view, writes, now)?;
    for write in writes {
        cluster.write(write)?;
    }
    cluster.settle()?;
    cluster.finish()
}
