//! Gives the alert about a lost quorum what this server's store knows.

use apiserver::storage_keys;
use config::cluster_network::ClusterNetwork;
use explain_types::alerts::{NAME, NAMESPACE};
use explain_types::servers::Members;
use futures::future::BoxFuture;
use k8s_openapi::api::core::v1::Secret;
use store::Store;
use tokio_util::sync::CancellationToken;
use tracing::warn;

struct LocalStore(Store);

/// Follows the quorum until `stopping` is cancelled, except in a test restore.
pub fn spawn(store: &Store, cluster: &ClusterNetwork, stopping: &CancellationToken) {
    if cluster.is_test() {
        return;
    }

    let alert = alerts::quorum::run(Box::new(LocalStore(store.clone())));
    tokio::spawn(stopping.clone().run_until_cancelled_owned(alert));
}

impl alerts::quorum::Server for LocalStore {
    fn id(&self) -> u64 {
        self.0.leadership().borrow().member
    }

    fn without_leader(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {
            let is_closed = self
                .0
                .leadership()
                .wait_for(|status| status.leader.is_none())
                .await
                .is_err();
            if is_closed {
                std::future::pending::<()>().await;
            }
        })
    }

    fn members(&self) -> BoxFuture<'_, Members> {
        Box::pin(async {
            let list = self
                .0
                .members()
                .await
                .into_iter()
                .map(apiserver::to_member_info)
                .collect();
            Members {
                list,
                ..Members::default()
            }
        })
    }

    fn secret(&self) -> Option<Secret> {
        let snapshot = self.0.snapshot();
        let stored = snapshot.get(&storage_keys::object("", "secrets", NAMESPACE, NAME))?;
        // The error of the decoder can quote a URL.
        let secret = api_typed::json::decode(&stored.value());
        secret
            .inspect_err(|_| {
                warn!("cannot decode the Secret {NAME}, so a lost quorum sends no alert")
            })
            .ok()
    }
}
