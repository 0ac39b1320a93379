//! Logs why a volume is copied to its replica in full, and when that ends.
//!
//! A source normally sends only the blocks that were written since the last cut. If it does not
//! know these blocks, it makes a *full copy*: it reads the whole volume, compares hashes with the
//! replica, and sends the chunks that differ. That can take hours, so the default log explains it.
//!
//! A cause is recorded when it occurs, but logged only after the replica has answered, because the
//! answer can reveal a better explanation. Nothing in this module affects what is copied.

use std::time::Instant;

use tracing::{info, warn};

use crate::loop_volume::changes::Gap;

/// Reason for a full copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Cause {
    #[error("the replica is new, was removed, or has not finished its first copy")]
    NewReplica,
    #[error("this node took over the volume in a failover or a move")]
    Takeover,
    #[error("the agent restarted without saving the list of written blocks")]
    NoSavedState,
    #[error("the list of written blocks that the previous agent saved is unreadable")]
    DamagedSavedState,
    #[error("the node rebooted")]
    Reboot,
    #[error("the agent restarted before a full copy was finished")]
    Unfinished,
    #[error("the replica does not have the state that was last sent to it")]
    CutMismatch,
    #[error("the replica's node restarted, failed or changed during a full copy")]
    ReplicaInterrupted,
    #[error(transparent)]
    Gap(Gap),
}

/// Log of the full copies of one volume.
pub(super) struct FullCopyLog {
    volume: String,
    /// First cause that occurred since the replica last answered.
    pending_cause: Option<Cause>,
    /// Cause that was logged last.
    pub logged_cause: Option<Cause>,
    /// Start of the full copy in progress.
    started: Option<Instant>,
    /// Whether the volume was promoted from a replica, and no cut was acknowledged since.
    pub is_promoted: bool,
}

// === impl Cause ===

impl Cause {
    /// Returns whether the cause is a fault, as opposed to a part of normal operation.
    fn is_fault(self) -> bool {
        matches!(
            self,
            Self::DamagedSavedState
                | Self::CutMismatch
                | Self::Gap(Gap::LostEvents | Gap::Unreadable)
        )
    }
}

// === impl FullCopyLog ===

impl FullCopyLog {
    pub fn new(volume: &str) -> Self {
        Self {
            volume: volume.to_owned(),
            pending_cause: None,
            logged_cause: None,
            started: None,
            is_promoted: false,
        }
    }

    /// Records why a full copy is needed. The first cause wins, since later causes follow from it.
    pub fn record(&mut self, cause: Cause) {
        self.pending_cause.get_or_insert(cause);
    }

    /// Logs that a full copy starts or starts over, if a cause was recorded.
    pub fn start(&mut self, is_replica_complete: bool) {
        let Some(mut cause) = self.pending_cause.take() else {
            return;
        };

        if self.started.is_none() {
            self.started = Some(Instant::now());

            // A takeover or a new replica explains the copy better than the recorded cause.
            if self.is_promoted && (!is_replica_complete || cause == Cause::CutMismatch) {
                cause = Cause::Takeover;
            } else if !is_replica_complete {
                cause = Cause::NewReplica;
            }
        } else if self.logged_cause == Some(cause) {
            // A lasting failure, such as a full disk, restarts the copy with every attempt.
            return;
        }
        self.logged_cause = Some(cause);

        let volume = &self.volume;
        if cause.is_fault() {
            warn!(target: "orlop::volumes", %volume, %cause, "starting a full copy to the replica");
        } else {
            info!(target: "orlop::volumes", %volume, %cause, "starting a full copy to the replica");
        }
    }

    /// Logs the end of the full copy in progress, if any, after a cut was acknowledged.
    pub fn finish(&mut self) {
        self.pending_cause = None;
        self.is_promoted = false;

        if let Some(started) = self.started.take() {
            info!(
                target: "orlop::volumes",
                volume = %self.volume,
                elapsed = ?started.elapsed(),
                "finished the full copy to the replica"
            );
        }
    }
}

impl Drop for FullCopyLog {
    fn drop(&mut self) {
        if self.started.is_some() {
            info!(
                target: "orlop::volumes",
                volume = %self.volume,
                "stopped an unfinished full copy; this agent no longer sends the volume"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn logs_the_cause_that_explains_the_copy() {
        for (is_promoted, is_replica_complete, expected) in [
            (false, true, Cause::Reboot),
            (false, false, Cause::NewReplica),
            (true, false, Cause::Takeover),
        ] {
            let mut log = FullCopyLog::new("pvc-1");
            log.is_promoted = is_promoted;
            log.record(Cause::Reboot);
            log.record(Cause::ReplicaInterrupted);
            log.start(is_replica_complete);
            assert_eq!(log.logged_cause.take(), Some(expected));

            // A copy that continues after a broken connection is not announced again.
            log.start(is_replica_complete);
            assert_eq!(log.logged_cause, None);
        }
    }
}
