//! Decides whether a server is current, so that no client relies on a stale server (ADR 094).
//!
//! A server proves that it is current with a linearizable read. The read needs a leader with a
//! quorum, a running store thread, and all committed entries. While a read is unconfirmed, the
//! server asks the leader for its revision once per *round*.
//!
//! The server *lags* while it has not reached a revision that the leader has reported. Servers
//! that are all slow do not lag, and keep serving. Rounds are counted instead of seconds, so a
//! pause of the whole process counts as one round.

use std::time::Duration;

use api::status::Status;
use http::{HeaderName, HeaderValue, header};

use crate::errors::ApiError;

/// Duration of a round, and pause between two reads.
pub const ROUND: Duration = Duration::from_secs(1);
/// Header of a [`refusal`]. The request had no effect, so clients repeat it at another server.
pub const REFUSAL_HEADER: &str = "orlop-not-current";

/// Rounds of lag after which the server is stale.
const STALE_LAG_ROUNDS: u32 = 2;
/// Rounds of lag after which the server is stalled. With the first round of the read, this is the
/// time after which etcd gives up a request.
const STALLED_LAG_ROUNDS: u32 = 6;
/// Unconfirmed rounds after which a server without a leader is stale. Most elections are shorter.
const LEADERLESS_ROUNDS: u32 = 3;
/// Unconfirmed rounds after which the server is stale without further evidence. A time is right
/// here, because the end of a watch only makes its client try another server.
const MAX_UNCONFIRMED_ROUNDS: u32 = 15;

/// What a server may serve, from best to worst.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Freshness {
    /// The server serves everything.
    #[default]
    Current,
    /// The server may be missing changes. It ends its watches, and refuses new watches.
    Stale,
    /// The other servers work without this server. It refuses all requests.
    Stalled,
}

/// Observations of a round in which no read was confirmed.
#[derive(Clone, Copy, Debug)]
pub struct UnconfirmedRound {
    /// Revision of this server at the end of the round.
    pub revision: u64,
    /// Whether this server believes that there is a leader. A blocked store keeps its belief.
    pub knows_leader: bool,
    /// Revision of another server that has answered as the leader.
    pub leader_revision: Option<u64>,
}

/// Evidence since the last confirmed read. Each confirmed read begins a new check.
#[derive(Debug, Default)]
pub struct FreshnessCheck {
    freshness: Freshness,
    rounds: u32,
    /// Earliest reported revision that this server has not reached.
    missing_revision: Option<u64>,
    lag_rounds: u32,
}

/// Returns the response to a request that a server refuses because it is not current.
pub fn refusal() -> ApiError {
    let message = "this server is not current: it has no quorum, or its disk or network is too \
        slow; retry, or use another server";
    let mut response = ApiError::from(Status::unavailable(message));
    response.headers.extend([
        (header::RETRY_AFTER, HeaderValue::from_static("1")),
        (
            HeaderName::from_static(REFUSAL_HEADER),
            HeaderValue::from_static("true"),
        ),
    ]);
    response
}

// === impl FreshnessCheck ===

impl FreshnessCheck {
    /// Records a round, and returns what the server may serve now.
    pub fn observe(&mut self, round: UnconfirmedRound) -> Freshness {
        self.rounds = self.rounds.saturating_add(1);

        let is_missing = |revision: &u64| *revision > round.revision;
        if !self.missing_revision.as_ref().is_some_and(is_missing) {
            self.missing_revision = round.leader_revision.filter(is_missing);
            self.lag_rounds = 0;
        }
        if self.missing_revision.is_some() {
            self.lag_rounds = self.lag_rounds.saturating_add(1);
        }

        let is_overdue = self.rounds >= MAX_UNCONFIRMED_ROUNDS;
        let is_leaderless = !round.knows_leader && self.rounds >= LEADERLESS_ROUNDS;
        let has_alternative = round.leader_revision.is_some();
        self.freshness = if has_alternative && (is_overdue || self.lag_rounds >= STALLED_LAG_ROUNDS)
        {
            Freshness::Stalled
        } else if is_overdue || is_leaderless || self.lag_rounds >= STALE_LAG_ROUNDS {
            Freshness::Stale
        } else {
            // Only a confirmed read makes the server current again.
            self.freshness.min(Freshness::Stale)
        };
        self.freshness
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the first stale and the first stalled round. `revisions` returns the revisions of
    /// the server and of the leader in a round.
    fn first_rounds(
        knows_leader: bool,
        revisions: fn(u64) -> (u64, Option<u64>),
    ) -> [Option<u64>; 2] {
        [Freshness::Stale, Freshness::Stalled].map(|wanted| {
            let mut check = FreshnessCheck::default();
            (1..100).find(|round| {
                let (revision, leader_revision) = revisions(*round);
                check.observe(UnconfirmedRound {
                    revision,
                    knows_leader,
                    leader_revision,
                }) >= wanted
            })
        })
    }

    #[test]
    fn server_with_a_hung_disk_stops_serving() {
        assert_eq!(first_rounds(true, |_| (5, Some(6))), [Some(2), Some(6)]);
    }

    #[test]
    fn server_without_a_leader_ends_only_its_watches() {
        assert_eq!(first_rounds(false, |_| (5, None)), [Some(3), None]);
    }

    #[test]
    fn slow_servers_get_more_time() {
        assert_eq!(first_rounds(true, |_| (5, None)), [Some(15), None]);
        assert_eq!(
            first_rounds(true, |round| (round, Some(round + 1))),
            [Some(15), Some(15)]
        );
    }
}
