//! Simulated network: delay, loss, duplication, reordering, and partitions, also in one direction.

use std::cell::RefCell;
use std::collections::BTreeSet;

use crate::event_loop::{MS, Sim, Time};

/// Simulated host.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum HostId {
    /// Host of a server, with its member ID.
    Server(u64),
    /// Host of a node or of a user.
    Host(u64),
}

/// Loss, duplication and delay of messages.
#[derive(Clone, Copy, Debug)]
pub struct NetworkConditions {
    /// Share of lost messages.
    pub loss: f64,
    /// Share of messages between servers that are delivered twice.
    pub duplicates: f64,
    /// Share of delayed messages.
    pub slow: f64,
    /// Maximum delay of a delayed message.
    pub slowest: Time,
}

/// Simulated network.
pub struct Network {
    sim: Sim,
    cuts: RefCell<BTreeSet<(HostId, HostId)>>,
    conditions: RefCell<NetworkConditions>,
}

// === impl NetworkConditions ===

impl NetworkConditions {
    /// No loss, duplicates or delays.
    pub const RELIABLE: NetworkConditions = NetworkConditions {
        loss: 0.0,
        duplicates: 0.0,
        slow: 0.0,
        slowest: 0,
    };
}

// === impl Network ===

impl Network {
    /// Creates a network without faults.
    pub fn new(sim: &Sim) -> Self {
        Self {
            sim: sim.clone(),
            cuts: RefCell::default(),
            conditions: RefCell::new(NetworkConditions::RELIABLE),
        }
    }

    /// Returns the event loop.
    pub fn sim(&self) -> &Sim {
        &self.sim
    }

    /// Sets loss, duplication and delay.
    pub fn set_conditions(&self, conditions: NetworkConditions) {
        *self.conditions.borrow_mut() = conditions;
    }

    /// Blocks messages in one direction.
    pub fn cut(&self, from: HostId, to: HostId) {
        if from != to {
            self.cuts.borrow_mut().insert((from, to));
        }
    }

    /// Removes all partitions.
    pub fn heal(&self) {
        self.cuts.borrow_mut().clear();
    }

    /// Whether messages in this direction are blocked.
    pub fn is_cut(&self, from: HostId, to: HostId) -> bool {
        self.cuts.borrow().contains(&(from, to))
    }

    /// Returns the delay of each copy of a message. Empty if the message is lost.
    pub fn delays(&self, from: HostId, to: HostId) -> Vec<Time> {
        if from == to {
            return vec![self.sim.between(5, 50)];
        }
        let conditions = *self.conditions.borrow();
        if self.is_cut(from, to) || self.sim.chance(conditions.loss) {
            return Vec::new();
        }
        let copies = if self.sim.chance(conditions.duplicates) {
            2
        } else {
            1
        };
        (0..copies).map(|_| self.delay(conditions)).collect()
    }

    /// Returns the delay of data on a TCP connection, or `None` if the connection breaks. TCP retransmits lost packets,
    /// so connections break much less often than packets are lost.
    pub fn delay_in_order(&self, from: HostId, to: HostId) -> Option<Time> {
        if from == to {
            return Some(self.sim.between(5, 50));
        }
        let conditions = *self.conditions.borrow();
        if self.is_cut(from, to) || self.sim.chance(conditions.loss / 20.0) {
            return None;
        }
        let retransmission = if self.sim.chance(conditions.loss) {
            200 * MS
        } else {
            0
        };
        Some(self.delay(conditions) + retransmission)
    }

    fn delay(&self, conditions: NetworkConditions) -> Time {
        if self.sim.chance(conditions.slow) {
            self.sim.between(MS, conditions.slowest.max(2 * MS))
        } else {
            self.sim.between(100, 2 * MS)
        }
    }
}
