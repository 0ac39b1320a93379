//! Suspends watches if there is no leader for a while, because they would not receive new events.
//! Clients can then continue at a server that knows a leader.

use std::{sync::Arc, time::Duration};

use store::LeaderStatus;
use tokio::{sync::watch, time::Instant};
use tokio_util::sync::CancellationToken;

use super::WatchHub;

/// How long watches continue without a leader. An election takes tens to hundreds of milliseconds.
const NO_LEADER_TIMEOUT: Duration = Duration::from_secs(3);

/// Measures how long there has been no leader.
#[derive(Debug, Default)]
struct LeaderAbsence {
    since: Option<Instant>,
}

/// How to handle watches.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum WatchPolicy {
    /// Serve watches.
    Serve,
    /// Leave watches unchanged until this time, unless a leader is elected before.
    Wait(Instant),
    /// End watches and reject new ones.
    Suspend,
}

// === impl LeaderAbsence ===

impl LeaderAbsence {
    /// Records whether there is a leader now, and returns what follows for the watches.
    fn update(&mut self, has_leader: bool, now: Instant) -> WatchPolicy {
        if has_leader {
            self.since = None;
            return WatchPolicy::Serve;
        }

        let absent_since = *self.since.get_or_insert(now);
        let until = absent_since + NO_LEADER_TIMEOUT;
        if now < until {
            WatchPolicy::Wait(until)
        } else {
            WatchPolicy::Suspend
        }
    }
}

// === impl WatchHub ===

impl WatchHub {
    /// Suspends and resumes watches when the leader changes, until the server stops.
    pub(crate) async fn follow_leadership(
        self: Arc<Self>,
        mut leadership: watch::Receiver<LeaderStatus>,
        stop: CancellationToken,
    ) {
        let mut absence = LeaderAbsence::default();
        loop {
            let has_leader = leadership.borrow_and_update().leader.is_some();
            let policy = absence.update(has_leader, Instant::now());
            match policy {
                WatchPolicy::Serve => {
                    let has_changed = self.resume();
                    if has_changed {
                        tracing::info!("leader elected, serving watches again");
                    }
                }
                WatchPolicy::Suspend => {
                    let has_changed = self.suspend();
                    if has_changed {
                        tracing::warn!("no leader: closing watches and rejecting new ones");
                    }
                }
                WatchPolicy::Wait(_) => {}
            }

            let recheck = async {
                match policy {
                    WatchPolicy::Wait(until) => tokio::time::sleep_until(until).await,
                    WatchPolicy::Serve | WatchPolicy::Suspend => std::future::pending().await,
                }
            };
            tokio::select! {
                () = stop.cancelled() => return,
                () = recheck => {}
                changed = leadership.changed() => if changed.is_err() {
                    // The store is closed, so there will be no more events.
                    self.suspend();
                    return;
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn watches_continue_during_an_election_but_not_without_a_leader() {
        let mut absence = LeaderAbsence::default();
        let start = Instant::now();
        let at = |ms: u64| start + Duration::from_millis(ms);
        assert_eq!(absence.update(true, at(0)), WatchPolicy::Serve);
        assert_eq!(absence.update(false, at(100)), WatchPolicy::Wait(at(3100)));
        assert_eq!(absence.update(true, at(900)), WatchPolicy::Serve);
        assert_eq!(absence.update(false, at(2000)), WatchPolicy::Wait(at(5000)));
        assert_eq!(
            absence.update(false, at(4999)),
            WatchPolicy::Wait(at(5000)),
            "another term without a leader"
        );
        assert_eq!(absence.update(false, at(5000)), WatchPolicy::Suspend);
        assert_eq!(absence.update(false, at(60_000)), WatchPolicy::Suspend);
        assert_eq!(absence.update(true, at(60_001)), WatchPolicy::Serve);
    }
}
