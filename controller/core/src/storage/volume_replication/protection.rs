//! Verifies the replicas of a group before a planned switchover, and records since when a volume is
//! not protected. [`api_typed::protection`] defines the terms.

use std::time::Duration;

use api_typed::protection::{Copies, Hold};
use api_typed::replication::Verification;
use jiff::Timestamp;

use super::group::Group;
use super::nodes::Nodes;
use super::volume::Volume;

/// Time after which a verification that could not be completed begins again. A drain with kubectl
/// cannot ask for that.
const RETRY_DELAY: Duration = Duration::from_secs(300);

// === impl Group ===

impl Group<'_> {
    /// Takes the next step of the verification. Returns whether a switchover may begin.
    pub fn verify_replicas(&mut self, nodes: &mut Nodes, now: Timestamp) -> bool {
        let is_cordoned = nodes.is_cordoned(&self.record().primary);
        let has_destination = self.destination().is_some();
        let is_requested = self.request().is_some_and(|request| {
            request.abandon.is_none() && self.record().replica.as_ref() == Some(&request.to)
        });
        if !is_cordoned && !has_destination {
            for volume in &mut self.volumes {
                volume.skips_check = false;
            }
        }

        let is_planned = is_requested || is_cordoned;
        let is_skipped = self.volumes.iter().any(|volume| volume.skips_check);
        // The verifications end together, so that no pod stops while another volume is checked.
        let is_answered = self
            .volumes
            .iter()
            .all(|volume| volume.copies(nodes).answered().check >= volume.record.running_check());

        for volume in &mut self.volumes {
            if is_skipped || !volume.copies(nodes).can_be_checked() {
                volume.record.verification = None;
                continue;
            }

            let is_valid = is_planned && volume.has_stored_roles() && !volume.is_retry_due(nodes);
            let verification = match volume.record.verification {
                Some(Verification::Running(_)) if is_valid && is_answered => Verification::Ended,
                Some(verification) if is_valid => verification,
                _ => Verification::Due,
            };
            volume.record.verification = Some(verification);

            let copies = volume.copies(nodes);
            let hold = if is_requested {
                copies.hold()
            } else {
                copies.drain_hold()
            };
            let can_begin = matches!(hold, Some(Hold::Checking(_)));
            if verification == Verification::Due && is_planned && can_begin {
                let number = copies.next_check(now);
                volume.record.verification = Some(Verification::Running(number));
            }
        }

        let mut is_verified = true;
        let mut failure = None;
        for volume in &self.volumes {
            let hold = volume.copies(nodes).hold();
            is_verified &= hold.is_none()
                && matches!(volume.record.verification, None | Some(Verification::Ended));
            if let Some(Hold::Failed(why)) = hold {
                failure = Some(why);
            }
        }
        if is_requested && let Some(why) = failure {
            self.refuse(&why);
        }
        is_verified
    }
}

// === impl Volume ===

impl Volume<'_> {
    /// Updates the time since which the volume is not protected, and ends a verification whose
    /// switchover has begun.
    pub fn observe_protection(&mut self, nodes: &Nodes, now: Timestamp) {
        if self.record.takeover.is_some() {
            self.record.verification = None;
            self.skips_check = false;
        }

        // A lost primary and a missing replica have findings of their own. The time begins when
        // they end, so that a recovery does not send a second alert at once.
        let can_replicate = nodes.is_ready(self.record.source()) && self.record.replica.is_some();
        if !can_replicate || self.copies(nodes).exposure().is_none() {
            self.record.unprotected_since = None;
            return;
        }

        // A start in the future comes from a wrong clock, and must not delay the alert.
        if self
            .record
            .unprotected_since
            .is_none_or(|since| since > now)
        {
            self.record.unprotected_since = Some(now);
        }
    }

    fn copies<'a>(&'a self, nodes: &'a Nodes) -> Copies<'a> {
        Copies::new(self.object, &self.record, |name| nodes.get(name))
    }

    fn has_stored_roles(&self) -> bool {
        self.stored.as_ref().is_some_and(|stored| {
            stored.primary == self.record.primary && stored.replica == self.record.replica
        })
    }

    fn is_retry_due(&self, nodes: &mut Nodes) -> bool {
        let has_failed = self.record.verification == Some(Verification::Ended)
            && self.copies(nodes).check_failure().is_some();
        has_failed && nodes.has_lasted(format!("check/{}", self.record.group), RETRY_DELAY)
    }
}
