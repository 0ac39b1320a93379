//! Decides whether a primary that cannot use a volume offers it to its replica:
//! `docs/adr/102-unusable-volumes.md`.
//!
//! A group has *failed* if any of its volumes is unusable. Its primary *offers* it by keeping or
//! making its promise, although the replica is not current. It only does so if the replica lacks no
//! more writes than an automatic failover may lose.

use std::time::Duration;

use api_typed::replication::{Fence, LEASE, Takeover, Unusable};

use super::ReplicatedVolume;

/// Duration of an offer. If the replica does not take over, the pods get the network back, because
/// they may still be able to read.
const OFFER_PERIOD: Duration = Duration::from_secs(30);
/// Age of the last cut from which writes count as unleased. It leaves a margin, because the use of
/// a volume is only sampled.
const MAX_LEASED_LAG: Duration = LEASE.saturating_sub(Duration::from_secs(3));

/// Result of a probe of a volume.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Probe {
    /// Whether pods may be writing to the volume.
    pub is_in_use: bool,
    /// Why pods cannot use the volume.
    pub unusable: Option<Unusable>,
}

/// What a primary knows about the failure of a volume.
#[derive(Clone, Debug)]
pub(super) struct Usability {
    probe: Probe,
    /// Time since which the group has failed.
    failed_at: Option<Duration>,
    /// Whether the replica may lack writes from later than one lease after its cut.
    has_unleased_writes: bool,
    pub(super) is_offered: bool,
}

// === impl Usability ===

impl Usability {
    /// Returns the state before the first probe. Under a promise, pods only wrote with a lease.
    pub(super) fn new(fence: Fence) -> Self {
        Self {
            probe: Probe {
                is_in_use: true,
                unusable: None,
            },
            failed_at: None,
            has_unleased_writes: fence == Fence::Off,
            is_offered: false,
        }
    }

    /// Processes a change of the primary or the replica. What the replica lacks is unknown then.
    pub(super) fn handle_new_nodes(&mut self, is_source: bool) {
        self.has_unleased_writes = true;
        if !is_source {
            *self = Self::new(Fence::Off);
        }
    }

    /// Returns whether the group has failed.
    pub(super) fn has_failed(&self) -> bool {
        self.failed_at.is_some()
    }
}

// === impl ReplicatedVolume ===

impl ReplicatedVolume {
    /// Returns whether this node should have the file that pods mount, and must probe that file.
    pub fn needs_probes(&self) -> bool {
        let record = self.record();
        record.source() == self.node && matches!(record.takeover, None | Some(Takeover::Switchover))
    }

    /// Processes the result of a probe. The first message about a fault stays, so that the report
    /// does not change with each probe.
    pub fn handle_probe(&mut self, mut probe: Probe) {
        if !self.needs_probes() {
            return;
        }

        if let (Some(known), Some(found)) = (self.unusable(), &mut probe.unusable)
            && known.fault == found.fault
        {
            found.clone_from(known);
        }
        self.usability.probe = probe;
    }

    /// Returns why this node cannot use the volume.
    pub fn unusable(&self) -> Option<&Unusable> {
        self.usability.probe.unusable.as_ref()
    }

    /// Begins or ends an offer. Call this before each [`ReplicatedVolume::handle_tick`].
    pub fn update_offer(&mut self, has_group_failed: bool, now: Duration) {
        let has_lease = self.lag(now).is_some_and(|lag| lag < MAX_LEASED_LAG);
        let usability = &mut self.usability;
        if has_lease && self.is_current {
            usability.has_unleased_writes = false;
        } else if !has_lease && usability.probe.is_in_use && self.saved.fence == Fence::Off {
            usability.has_unleased_writes = true;
        }

        if has_group_failed {
            let failed_at = *usability.failed_at.get_or_insert(now);
            usability.is_offered = !usability.has_unleased_writes && now < failed_at + OFFER_PERIOD;
        } else {
            usability.failed_at = None;
            usability.is_offered = false;
        }
    }
}

#[cfg(test)]
mod tests {
    use api_typed::replication::{Assignment, Fault, Record};

    use super::*;
    use crate::replication::{Access, Files, Saved};

    fn assignment(epoch: u64) -> Assignment {
        let record = Record {
            epoch,
            primary: "a".into(),
            replica: Some("b".into()),
            is_automatic: true,
            ..Record::default()
        };
        Assignment {
            record,
            ..Assignment::default()
        }
    }

    /// Returns a primary that has started with a promise on its disk.
    fn primary() -> ReplicatedVolume {
        let saved = Saved {
            assignment: assignment(1),
            fence: Fence::On,
            ..Saved::default()
        };
        ReplicatedVolume::new("a", saved, Duration::ZERO)
    }

    fn fail(primary: &mut ReplicatedVolume) {
        let unusable = Unusable {
            fault: Fault::Disk,
            message: "its file is missing".into(),
        };
        primary.handle_probe(Probe {
            is_in_use: false,
            unusable: Some(unusable),
        });
    }

    fn tick(primary: &mut ReplicatedVolume, seconds: u64) -> Fence {
        let now = Duration::from_secs(seconds);
        primary.update_offer(primary.unusable().is_some(), now);
        primary.handle_tick(true, now);
        primary.saved().fence
    }

    #[test]
    fn pods_are_isolated_at_once_and_only_until_the_offer_ends() {
        let mut primary = primary();
        primary.handle_acknowledgement("b", Duration::ZERO, Duration::ZERO);
        fail(&mut primary);
        assert_eq!(tick(&mut primary, 1), Fence::On);
        assert_eq!(primary.access(), Access::Denied);
        assert!(!primary.report(Files::default()).is_current);

        assert_eq!(tick(&mut primary, 30), Fence::On);
        assert_eq!(tick(&mut primary, 31), Fence::Releasing);
        primary.handle_assignment(assignment(2));
        assert_eq!(tick(&mut primary, 32), Fence::Off);
        assert_eq!(primary.access(), Access::Unlimited);
    }

    #[test]
    fn replica_that_is_behind_gets_an_offer_only_if_no_pod_could_write() {
        for (is_in_use, expected) in [(false, Fence::On), (true, Fence::Off)] {
            let mut primary = primary();
            primary.handle_probe(Probe {
                is_in_use,
                unusable: None,
            });
            assert_eq!(tick(&mut primary, 10), Fence::Releasing);
            primary.handle_assignment(assignment(2));
            assert_eq!(tick(&mut primary, 11), Fence::Off);

            fail(&mut primary);
            assert_eq!(tick(&mut primary, 100), expected);
        }
    }
}
