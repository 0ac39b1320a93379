//! Checks that this server is current, and suspends its watches while it is not.
//!
//! [`apiserver_core::freshness`] has the rule. The check runs outside the store thread, because a
//! hung disk blocks that thread.

use std::sync::Arc;

use apiserver_core::freshness::{Freshness, FreshnessCheck, ROUND, UnconfirmedRound};
use store::Store;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use super::WatchHub;

/// Waits until a linearizable read succeeds.
async fn confirm_read(store: &Store) {
    while let Err(error) = store.linearizable_snapshot().await {
        tracing::debug!(%error, "cannot confirm that this server is current, will retry");
        sleep(ROUND / 10).await;
    }
}

// === impl WatchHub ===

impl WatchHub {
    /// Suspends and resumes watches, until the future is dropped or the store is closed.
    pub(crate) async fn follow_freshness(self: Arc<Self>, store: Store) {
        let mut leadership = store.leadership();
        // The only server misses no change, and its clients have nowhere else to go.
        while leadership
            .wait_for(|raft| raft.members > 1 || !raft.leads())
            .await
            .is_ok()
        {
            tokio::select! {
                biased;
                () = confirm_read(&store) => {}
                () = self.count_rounds(&store) => {}
            }
            self.set_freshness(Freshness::Current);
            sleep(ROUND).await;
        }
        self.suspend();
    }

    /// Whether this server must refuse all requests.
    pub(crate) fn is_stalled(&self) -> bool {
        *self.freshness.borrow() == Freshness::Stalled
    }

    /// Waits until this server must refuse all requests.
    pub(crate) async fn stalled(&self) {
        let mut changes = self.freshness.subscribe();
        // This cannot fail, because `self` owns the sender.
        let _ = changes
            .wait_for(|freshness| *freshness == Freshness::Stalled)
            .await;
    }

    /// Judges each round of an unconfirmed read. Never returns.
    async fn count_rounds(&self, store: &Store) {
        let mut check = FreshnessCheck::default();
        let mut leader_revision = None;
        let mut round_end = Instant::now() + ROUND;
        loop {
            sleep_until(round_end).await;
            let round = UnconfirmedRound {
                revision: store.snapshot().revision(),
                knows_leader: store.leadership().borrow().leader.is_some(),
                leader_revision,
            };
            self.set_freshness(check.observe(round));

            // A distant leader may need more than a round to answer. A server without a leader
            // needs no answer to end its watches, so it does not wait longer.
            round_end = Instant::now() + ROUND;
            let request = store.other_leader_revision();
            leader_revision = if round.knows_leader {
                request.await
            } else {
                // Error ignored: no answer means that no leader is known.
                timeout_at(round_end, request).await.unwrap_or(None)
            };
        }
    }

    fn set_freshness(&self, freshness: Freshness) {
        if *self.freshness.borrow() == freshness {
            return;
        }
        self.freshness.send_replace(freshness);

        if freshness == Freshness::Current {
            self.resume();
            tracing::info!(target: "orlop::process", "this server is current again");
        } else if self.suspend() {
            tracing::warn!(
                "this server is not current, and sends its clients to other servers; check its \
                 disk, and its connection to the other servers"
            );
        }
    }
}
