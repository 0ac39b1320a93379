//! Decides when a standby takes over by itself: `docs/adr/102-unusable-volumes.md`.
//!
//! A standby takes over from a primary that is lost, and from a primary that reports that it cannot
//! use a volume. The second case is a *handover*. In both cases, the new primary waits for the end
//! of the last lease that it has granted, unless the previous primary *returns* that lease.

use api_typed::replication::{FAILOVER_DELAY, Fault, File, Handover, Takeover, Unusable};
use jiff::{SignedDuration, Timestamp};

use super::group::Group;
use super::nodes::Nodes;
use super::volume::Volume;

/// Minimum time between two consecutive handovers for a [`Fault::FileSystem`]. If the fault returns
/// earlier, it was probably copied, and each further handover would only lose more writes.
const REPEATED_FAULT_PERIOD: SignedDuration = SignedDuration::from_hours(24);
/// Maximum length of a node's message in a record.
const MAX_MESSAGE_CHARS: usize = 300;

/// Shortens a failover whose previous primary still answers.
///
/// The order matters. A previous primary with a failed disk cannot save that it has lost its role,
/// so after a restart it asks for a lease again. Its word therefore only counts if it was given
/// after the new primary had stopped granting leases.
pub(super) fn recall_lease(volume: &mut Volume, nodes: &Nodes) {
    let record = &volume.record;
    let (Some(Takeover::Failover), Some(failover)) = (record.takeover, &record.last_failover)
    else {
        return;
    };

    if record.is_lease_revoked {
        let report = volume.report(nodes, &failover.from);
        if report.is_some_and(|report| report.has_returned_lease) {
            volume.record.takeover = Some(Takeover::Forced);
        }
    } else {
        // A node that reports a failure may not have saved its new role.
        let report = volume.report(nodes, &record.primary);
        volume.record.is_lease_revoked = report.is_some_and(|report| report.failure().is_none());
    }
}

// === impl Group ===

impl Group<'_> {
    /// Makes the standby the primary, if it must take over now. Returns whether it must.
    pub fn fail_over_if_due(&mut self, nodes: &mut Nodes, now: Timestamp) -> bool {
        let Some(standby) = self.record().replica.clone() else {
            return false;
        };
        let has_standby = |volume: &Volume| volume.record.is_standby && volume.wants_automatic;
        if !self.volumes.iter().all(has_standby) {
            return false;
        }

        let is_lost = nodes.is_lost_for(&self.record().primary, FAILOVER_DELAY);
        let handover = self.due_handover(nodes, now);
        if !is_lost && handover.is_none() {
            return false;
        }
        if !self.has_files(nodes, &standby, &[File::Replica]) || self.is_damaged(nodes, &standby) {
            return false;
        }

        self.take_over(&standby, Takeover::Failover);
        for volume in &mut self.volumes {
            if let Some(failover) = &mut volume.record.last_failover {
                failover.handover.clone_from(&handover);
            }
        }
        true
    }

    /// Returns a handover, if the primary cannot use a volume and another node may do better.
    fn due_handover(&self, nodes: &Nodes, now: Timestamp) -> Option<Handover> {
        let is_repeated = self.had_file_system_fault(now);
        let unusable = self
            .volumes
            .iter()
            .filter_map(|volume| volume.report(nodes, &volume.record.primary)?.unusable)
            .find(|unusable| unusable.fault == Fault::Disk || !is_repeated)?;

        let cause = Unusable {
            fault: unusable.fault,
            message: unusable.message.chars().take(MAX_MESSAGE_CHARS).collect(),
        };
        Some(Handover { cause, time: now })
    }

    /// Returns whether the last failover was recent, and was caused by a file system.
    fn had_file_system_fault(&self, now: Timestamp) -> bool {
        self.volumes
            .iter()
            .filter_map(|volume| volume.record.last_failover.as_ref()?.handover.as_ref())
            .any(|handover| {
                handover.cause.fault == Fault::FileSystem
                    && now.duration_since(handover.time).abs() < REPEATED_FAULT_PERIOD
            })
    }

    /// Returns whether either node has reported unrepaired damage in a copy on the `standby`.
    fn is_damaged(&self, nodes: &Nodes, standby: &str) -> bool {
        self.volumes.iter().any(|volume| {
            [volume.record.primary.as_str(), standby]
                .into_iter()
                .filter_map(|node| volume.report(nodes, node)?.integrity)
                .any(|integrity| integrity.is_damaged(standby))
        })
    }
}
