//! What a simulated server needs from the cluster around it.

use std::rc::Rc;

use raft::eraftpb::ConfState;
use store_core::raft_node::RaftSettings;

use super::SimServer;
use crate::checkers::Checkers;
use crate::event_loop::{ProcessId, Time};
use crate::network::Network;

/// Surroundings of a server: its network and peers, the checkers, and whatever restarts it.
pub trait Environment {
    /// Returns the network.
    fn network(&self) -> &Network;

    /// Returns the checkers, to which the server reports what it has applied.
    fn checkers(&self) -> &Checkers;

    /// Returns the Raft settings of all members. Each one sets its own ID.
    fn settings(&self) -> RaftSettings;

    /// Returns the server with this member ID.
    fn peer(&self, member: u64) -> Option<Rc<SimServer>>;

    /// Reports that a server process has started.
    fn started(&self, server: &Rc<SimServer>, process_id: ProcessId);

    /// Reports the Raft configuration of a member that has applied the log up to the index `applied`.
    fn config_applied(&self, member: u64, applied: u64, config: &ConfState);

    /// Reports the Raft configuration that a member has synced to disk.
    fn config_synced(&self, member: u64, config: &ConfState);

    /// Stops a server permanently if its removal was requested. Returns whether it was.
    fn retire_if_leaving(&self, server: &SimServer) -> bool;

    /// Restarts a server that exited because of a disk error. Data that was not synced is lost.
    fn restart_after_failure(&self, server: &Rc<SimServer>);

    /// Isolates a server from the others. The partition ends after a random time of at most `within`.
    fn isolate(self: Rc<Self>, server: &SimServer, within: Time);
}
