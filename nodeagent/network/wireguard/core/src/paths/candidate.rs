//! What the probes have shown of one path: whether it answers, its round-trip time and its MTU.
//!
//! The MTU is found with padded probes, as in RFC 8899. It does not depend on ICMP, which many
//! networks drop.

use std::time::Duration;

use super::{PROBE_INTERVAL, Path, TICK};
use crate::{MAX_MTU, MIN_MTU};

/// Time in addition to two round trips after which an answer is late.
const LATE_AFTER: Duration = Duration::from_millis(250);
/// Time without an answer after which a path is given up, and the minimum number of probes in that
/// time. Both are needed, because this process may not have run.
const FAILED_AFTER: Duration = Duration::from_secs(3);
const FAILED_PROBES: u32 = 12;
/// Time for which a new path is probed often.
const RECENT_TIME: Duration = Duration::from_secs(4);
/// Time for which a path must answer again after its second failure, before it replaces a working
/// one. It doubles with each further failure.
const MIN_HOLD_TIME: Duration = Duration::from_secs(4);
const MAX_HOLD_TIME: Duration = Duration::from_secs(300);
/// Time without a failure after which earlier ones no longer count.
const STABLE_TIME: Duration = Duration::from_secs(600);
/// Difference in bytes between two sizes that are probed. Headers of PPPoE, IPv6 and tunnels fit
/// such steps well.
const MTU_STEP: usize = 20;
/// Number of quick rounds of probes for larger sizes, and the interval of later ones.
const MTU_ROUNDS: u32 = 4;
const MTU_SEARCH_INTERVAL: Duration = Duration::from_secs(60);
/// Interval at which the MTU of the selected path is confirmed, and the number of lost probes that
/// lowers it.
const MTU_CHECK_INTERVAL: Duration = Duration::from_secs(5);
const MTU_CHECK_PROBES: u32 = 10;

/// State of one path.
#[derive(Debug)]
pub(super) struct Candidate {
    /// Whether it is known from elsewhere than from the source address of a ping.
    pub(super) is_listed: bool,
    /// Last ping or answer on this path.
    pub(super) heard_at: Duration,
    /// Smoothed round-trip time (RFC 6298).
    pub(super) rtt: Option<Duration>,
    /// Lowest round-trip time. Paths are compared by it, because it does not depend on their load.
    pub(super) min_rtt: Duration,
    added_at: Duration,
    probed_at: Option<Duration>,
    /// Start of the time in which it has answered. `None` before the first answer, and after a
    /// failure.
    answers_since: Option<Duration>,
    /// First probe after the last answer, and the number of probes since that answer.
    unanswered: Option<(Duration, u32)>,
    failures: u32,
    /// `None` for a relay, which carries packets of any size.
    mtu: Option<MtuSearch>,
}

#[derive(Debug, Default)]
struct MtuSearch {
    /// Size in bytes of the largest answered probe.
    confirmed: Option<u16>,
    /// Time of the next probes for larger sizes, and the number of earlier rounds.
    search_at: Duration,
    rounds: u32,
    /// Time of the next probe with the confirmed size, and the number of those without an answer.
    check_at: Duration,
    unanswered: u32,
}

// === impl Candidate ===

impl Candidate {
    pub(super) fn new(path: Path, is_listed: bool, now: Duration) -> Candidate {
        Candidate {
            is_listed,
            heard_at: now,
            rtt: None,
            min_rtt: Duration::ZERO,
            added_at: now,
            probed_at: None,
            answers_since: None,
            unanswered: None,
            failures: 0,
            mtu: path.is_direct().then(MtuSearch::default),
        }
    }

    /// Whether small probes are answered.
    pub(super) fn answers(&self) -> bool {
        self.answers_since.is_some()
    }

    /// Whether it answers, also to probes with the minimum MTU.
    pub(super) fn is_usable(&self) -> bool {
        self.answers() && self.mtu.as_ref().is_none_or(|mtu| mtu.confirmed.is_some())
    }

    /// Whether it is usable, and no answer is late.
    pub(super) fn is_working(&self, now: Duration) -> bool {
        self.is_usable() && !self.is_late(now)
    }

    fn is_late(&self, now: Duration) -> bool {
        let timeout = LATE_AFTER + 2 * self.rtt.unwrap_or_default();
        self.unanswered
            .is_some_and(|(since, _)| now - since > timeout)
    }

    /// Whether it has failed repeatedly, and has not answered for long enough since.
    pub(super) fn is_held_back(&self, now: Duration) -> bool {
        let Some(doublings) = self.failures.checked_sub(2) else {
            return false;
        };
        let hold_time = (MIN_HOLD_TIME * (1 << doublings.min(8))).min(MAX_HOLD_TIME);
        self.answers_since
            .is_none_or(|since| now - since < hold_time)
    }

    pub(super) fn is_recent(&self, now: Duration) -> bool {
        now - self.added_at < RECENT_TIME
    }

    pub(super) fn mtu(&self) -> Option<u16> {
        self.mtu.as_ref()?.confirmed
    }

    pub(super) fn probe_now(&mut self) {
        self.probed_at = None;
    }

    pub(super) fn handle_ping(&mut self, now: Duration) {
        self.heard_at = now;
        // The NAT of the peer is open now. The limit keeps two hosts from triggering each other.
        if !self.answers() && self.probed_at.is_some_and(|at| now - at >= TICK) {
            self.probe_now();
        }
    }

    /// Handles the answer to a probe of `size` bytes.
    pub(super) fn handle_answer(&mut self, size: u16, sent_at: Duration, now: Duration) {
        let sample = now - sent_at;
        self.min_rtt = if self.answers() {
            self.min_rtt.min(sample)
        } else {
            sample
        };
        self.rtt = Some(self.rtt.map_or(sample, |rtt| (rtt * 7 + sample) / 8));
        (self.heard_at, self.unanswered) = (now, None);
        if now - *self.answers_since.get_or_insert(now) >= STABLE_TIME {
            self.failures = 0;
        }
        if let Some(mtu) = &mut self.mtu
            && size >= mtu.confirmed.unwrap_or(MIN_MTU)
        {
            (mtu.confirmed, mtu.check_at, mtu.unanswered) =
                (Some(size), now + MTU_CHECK_INTERVAL, 0);
        }
    }

    /// Gives the path up if it has not answered for too long.
    pub(super) fn expire(&mut self, now: Duration) {
        let has_failed = |(since, probes)| now - since >= FAILED_AFTER && probes >= FAILED_PROBES;
        if self.answers() && self.unanswered.is_some_and(has_failed) {
            (self.answers_since, self.rtt) = (None, None);
            self.failures += 1;
            self.mtu = self.mtu.take().map(|_| MtuSearch::default());
        }
    }

    /// Returns the sizes of the probes that are due. `interval` is the time between small probes
    /// while none is late.
    pub(super) fn poll_probes(
        &mut self,
        interval: Duration,
        is_selected: bool,
        now: Duration,
    ) -> Vec<u16> {
        let mut sizes = Vec::new();
        let is_late = self.is_late(now);
        let interval = if self.answers() && is_late {
            TICK
        } else {
            interval
        };
        // Half a tick, because ticks are not exact.
        if self
            .probed_at
            .is_none_or(|at| now - at + TICK / 2 >= interval)
        {
            self.probed_at = Some(now);
            self.unanswered.get_or_insert((now, 0)).1 += 1;
            sizes.push(0);
        }
        if self.answers_since.is_some()
            && !is_late
            && let Some(mtu) = &mut self.mtu
        {
            sizes.extend(mtu.poll_check(is_selected, now));
            sizes.extend(mtu.poll_search(now));
        }
        sizes
    }
}

// === impl MtuSearch ===

impl MtuSearch {
    fn poll_check(&mut self, is_selected: bool, now: Duration) -> Option<u16> {
        if !is_selected || now < self.check_at {
            return None;
        }

        let size = self.confirmed?;
        if self.unanswered >= MTU_CHECK_PROBES {
            // Small probes are answered, so the MTU has shrunk.
            *self = MtuSearch {
                confirmed: (size > MIN_MTU).then_some(MIN_MTU),
                ..MtuSearch::default()
            };
            return None;
        }
        self.check_at = now + 2 * TICK;
        self.unanswered += 1;
        Some(size)
    }

    fn poll_search(&mut self, now: Duration) -> Vec<u16> {
        if now < self.search_at {
            return Vec::new();
        }
        self.rounds += 1;
        self.search_at = now
            + if self.rounds < MTU_ROUNDS {
                PROBE_INTERVAL
            } else {
                MTU_SEARCH_INTERVAL
            };
        // The largest comes first, so that the MTU does not change with each answer.
        (MIN_MTU..=MAX_MTU)
            .rev()
            .step_by(MTU_STEP)
            .filter(|size| Some(*size) > self.confirmed)
            .collect()
    }
}
