//! Signals that stop a local cluster.

use std::io::Result;

use config::component::TerminationSignals;
use tokio::signal::unix::{Signal, SignalKind, signal};

/// SIGINT, SIGTERM, and SIGHUP, which a closed terminal sends.
pub struct StopSignals {
    termination: TerminationSignals,
    /// `None` if the process ignores SIGHUP, as under `nohup`.
    hangup: Option<Signal>,
}

// === impl StopSignals ===

impl StopSignals {
    /// Handles the signals from now on.
    ///
    /// # Errors
    /// If the handlers cannot be installed.
    pub fn new() -> Result<StopSignals> {
        let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
        let hangup = if ignores_hangup(&status) {
            None
        } else {
            Some(signal(SignalKind::hangup())?)
        };
        Ok(StopSignals {
            termination: TerminationSignals::new()?,
            hangup,
        })
    }

    /// Waits for the next signal.
    pub async fn recv(&mut self) {
        tokio::select! {
            () = self.termination.recv() => {}
            Some(()) = async { self.hangup.as_mut()?.recv().await } => {}
        }
    }
}

/// Whether a process ignores SIGHUP, from `/proc/PID/status`.
fn ignores_hangup(status: &str) -> bool {
    let ignored = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    ignored
        .and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok())
        .is_some_and(|mask| mask & 1 == 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nohup_is_detected() {
        assert!(ignores_hangup("Name:\torlop\nSigIgn:\t0000000000001001\n"));
        assert!(!ignores_hangup("Name:\torlop\nSigIgn:\t0000000000001000\n"));
    }
}
