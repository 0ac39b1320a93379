//! Kills an exec probe or a hook that has timed out, or whose agent is gone.
//!
//! Children are killed before their parents, which then reap them. Killed together, they would
//! become children of the container's PID 1. PostgreSQL takes such a child for a crashed backend
//! and restarts, and other programs never reap it.

use std::time::{Duration, Instant};

/// Time that a parent gets to reap its children and to exit.
const ROUND: Duration = Duration::from_millis(100);
/// Number of rounds after which the whole process group is killed.
const MAX_ROUNDS: u8 = 10;
/// Maximum number of processes that a round looks at.
const MAX_PROCESSES: usize = 64;

/// Progress of killing a process with its descendants.
pub(super) struct Termination {
    /// Time of the next round.
    pub(super) due: Instant,
    rounds: u8,
}

impl Termination {
    pub(super) fn new() -> Self {
        Self {
            due: Instant::now(),
            rounds: 0,
        }
    }

    /// Runs a round if it is due. `leader` must be a child of the shim that has not been reaped.
    pub(super) fn advance(&mut self, leader: i32, now: Instant) {
        if now < self.due {
            return;
        }
        self.due = now + ROUND;
        self.rounds = self.rounds.saturating_add(1);

        let mut pending = children(leader);
        if pending.is_empty() || self.rounds > MAX_ROUNDS {
            return kill_group(leader);
        }

        // Kill only the leaves of the process tree in this round.
        for _ in 0..MAX_PROCESSES {
            let Some(pid) = pending.pop() else { break };
            let child_pids = children(pid);
            if child_pids.is_empty() {
                // SAFETY: kill with integer arguments.
                unsafe { libc::kill(pid, libc::SIGKILL) };
            }
            pending.extend(child_pids);
        }
    }
}

/// Kills what is left of the process group that an exec'd process leads.
pub(super) fn kill_group(leader: i32) {
    // SAFETY: kill with integer arguments. The kernel does not reuse the ID of a group that has a
    // member.
    unsafe { libc::kill(-leader, libc::SIGKILL) };
}

/// Returns the children of a process; none if it is gone, or the kernel lacks
/// `CONFIG_PROC_CHILDREN`.
fn children(pid: i32) -> Vec<i32> {
    // Error ignored: without the list, the whole group is killed at once.
    let list =
        std::fs::read_to_string(format!("/proc/{pid}/task/{pid}/children")).unwrap_or_default();
    list.split_whitespace().flat_map(str::parse).collect()
}
