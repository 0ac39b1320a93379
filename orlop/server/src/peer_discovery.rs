//! Searches for the other servers while there is no leader.
//!
//! One server with a new address needs no search: it connects to the others, and tells them. If several have changed,
//! they do not know where to connect to.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use config::server_discovery::{self, SEARCH_INTERVAL};
use store::Store;
use tokio::task::JoinSet;

/// Settings for the search.
#[derive(Clone, Debug)]
pub struct PeerDiscovery {
    /// Address that this server announces.
    pub address: SocketAddr,
    /// Address that this server listens on.
    pub bind_address: IpAddr,
    /// Value of `--join`.
    pub join: Option<String>,
}

// === impl PeerDiscovery ===

impl PeerDiscovery {
    /// Answers the searches of other hosts, and searches when needed, until the store is closed.
    pub(crate) async fn run(self, store: Store) {
        let answer = async {
            if !self.bind_address.is_loopback() {
                server_discovery::answer(self.address.port()).await;
            }
            std::future::pending().await
        };
        tokio::select! {
            () = answer => {}
            () = self.search_without_leader(&store) => {}
        }
    }

    async fn search_without_leader(&self, store: &Store) {
        let mut leadership = store.leadership();
        while leadership
            .wait_for(|status| status.leader.is_none())
            .await
            .is_ok()
        {
            tokio::time::sleep(SEARCH_INTERVAL).await;
            if leadership.has_changed().is_err() {
                return;
            }
            if leadership.borrow().leader.is_some() {
                continue;
            }
            let found =
                server_discovery::search(self.address.ip(), &BTreeSet::from([self.address.port()]))
                    .await;
            let mut checks = JoinSet::new();
            let join = self
                .join
                .iter()
                .flat_map(|join| join.split(','))
                .map(str::to_owned);
            for address in found.iter().map(SocketAddr::to_string).chain(join) {
                let store = store.clone();
                checks.spawn(async move { store.suggest_peer_address(address).await });
            }
            while checks.join_next().await.is_some() {}
        }
    }
}
