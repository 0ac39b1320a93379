//! Follows the copy to a *successor*: a node that gets cuts beside the replica, in order to take
//! its place. Its acknowledgements grant no lease, because it is never promoted.

use std::time::Duration;

use api_typed::replication::{MAX_LAG, SuccessorState};

/// Time without a further failure after which the copy counts as working again. A first copy can
/// take hours until its first success.
const FAILURE_TIMEOUT: Duration = Duration::from_secs(30);

/// What the primary knows about the copy to one successor.
#[derive(Clone, Debug, Default)]
pub(super) struct SuccessorCopy {
    /// Time of the last cut that the successor has acknowledged.
    cut_at: Option<Duration>,
    /// Times of the first and the last of the consecutive failures.
    failures: Option<(Duration, Duration)>,
}

impl SuccessorCopy {
    pub fn handle_acknowledgement(&mut self, cut_at: Duration) {
        self.cut_at = self.cut_at.max(Some(cut_at));
        self.failures = None;
    }

    pub fn handle_failure(&mut self, now: Duration) {
        let first = self.failures.map_or(now, |(first, _)| first);
        self.failures = Some((first, now));
    }

    pub fn handle_tick(&mut self, now: Duration) {
        self.failures
            .take_if(|(_, last)| now >= *last + FAILURE_TIMEOUT);
    }

    /// Returns the state of the copy. Its lag counts from the last cut of the replica, so that a
    /// successor can also take over on a link that is too slow for either node.
    pub fn state(&self, replica_cut_at: Option<Duration>) -> SuccessorState {
        // A short failure, such as a restart of the other agent, is routine.
        if self
            .failures
            .is_some_and(|(first, last)| last >= first + MAX_LAG)
        {
            return SuccessorState::Failing;
        }

        match self.cut_at {
            Some(cut_at) if Some(cut_at + MAX_LAG) > replica_cut_at => SuccessorState::Current,
            _ => SuccessorState::Copying,
        }
    }
}
