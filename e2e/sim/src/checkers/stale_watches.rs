//! `watch-current`: a running server does not keep watches open while it misses a change.

use crate::event_loop::Sim;

/// Seconds for which a server may do so. It gives an unconfirmed read 15 seconds, and a read that
/// is confirmed just in time may have begun before the change.
const MAX_STALE_SECONDS: u32 = 35;

/// Checker of one server process.
#[derive(Default)]
pub struct StaleWatches {
    /// Revision of the cluster when the count began.
    awaited: u64,
    seconds: u32,
}

// === impl StaleWatches ===

impl StaleWatches {
    /// Checks one second in which the process ran. `served` is its revision if it has watches, and
    /// `newest` is the revision of the cluster.
    pub fn check(&mut self, sim: &Sim, member: u64, served: Option<u64>, newest: u64) {
        if served.is_none_or(|revision| revision >= self.awaited) {
            self.awaited = newest;
            self.seconds = 0;
            return;
        }

        self.seconds += 1;
        if self.seconds > MAX_STALE_SECONDS {
            let message = format!(
                "server {member} has served watches without revision {} for {} s",
                self.awaited, self.seconds
            );
            sim.report_violation("watch-current", message);
        }
    }
}
