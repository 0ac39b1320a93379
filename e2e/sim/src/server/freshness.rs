//! Check of a simulated server that it is current. It keeps running while the disk stalls.

use std::pin::pin;
use std::rc::Rc;

use apiserver_core::freshness::{Freshness, FreshnessCheck, ROUND, UnconfirmedRound};
use futures::future::select;

use super::SimServer;
use crate::event_loop::Time;

const ROUND_TIME: Time = ROUND.as_micros() as Time;

// === impl SimServer ===

impl SimServer {
    /// Returns what the server may serve.
    pub fn freshness(&self) -> Freshness {
        self.freshness.get()
    }

    /// Injects a bug: the server counts as current whatever it observes.
    pub fn ignore_freshness(&self) {
        self.ignores_freshness.set(true);
    }

    /// Ends the watches whenever the server is not current, until its process is killed.
    pub async fn follow_freshness(self: Rc<Self>) {
        loop {
            self.freshness.set(Freshness::Current);
            self.sleep(ROUND_TIME).await;

            let confirmed = pin!(async {
                while self.confirm().await != Ok(true) {
                    self.sleep(ROUND_TIME / 10).await;
                }
            });
            let rounds = pin!(self.count_rounds());
            select(confirmed, rounds).await;
        }
    }

    async fn count_rounds(&self) {
        let mut check = FreshnessCheck::default();
        let mut leader_revision = None;
        loop {
            self.sleep(ROUND_TIME).await;
            let round = self
                .running
                .borrow()
                .as_ref()
                .map(|running| UnconfirmedRound {
                    revision: running.published.snapshot.revision(),
                    knows_leader: running.replica.node().leader().is_some(),
                    leader_revision,
                });
            let (Some(round), Some(cluster)) = (round, self.cluster.upgrade()) else {
                return;
            };

            let freshness = check.observe(round);
            if freshness != self.freshness.get() && !self.ignores_freshness.get() {
                self.sim
                    .trace(format_args!("server {} is {freshness:?}", self.member));
                self.freshness.set(freshness);
                self.watchers(|watchers| watchers.end_all(cluster.network(), self.host_id()));
            }
            leader_revision = self.other_leader_revision();
        }
    }

    fn other_leader_revision(&self) -> Option<u64> {
        let cluster = self.cluster.upgrade()?;
        let network = cluster.network();
        let running = self.running.borrow();
        for (member, _) in running.as_ref()?.replica.node().state().members().iter() {
            if member != self.member
                && let Some(peer) = cluster.peer(member)
                && peer.is_leader()
                && !peer.is_paused()
                && !network.is_cut(self.host_id(), peer.host_id())
                && !network.is_cut(peer.host_id(), self.host_id())
            {
                return Some(peer.view()?.snapshot.revision());
            }
        }
        None
    }
}
