//! Sends alerts and heartbeats, as [`explain_core::alerts`] decides (docs/guides/alerts.md).
//!
//! It runs on the elected server. Without a receiver, it only watches the one Secret that would configure it.

pub mod quorum;
mod rounds;
mod storage;
mod transport;

use std::time::Duration;

use api_typed::object::ObjectKey;
use client::{Client, InformerFactory, ListScope};
use explain_core::alerts::INTERVAL;
use explain_types::alerts::{NAME, NAMESPACE};
use futures::future::BoxFuture;
use k8s_openapi::api::core::v1::Secret;
use tokio_util::sync::CancellationToken;
use tracing::warn;

use crate::rounds::Rounds;

/// Time that a round gets after the shutdown, to store which messages it has sent.
const SHUTDOWN_GRACE: Duration = Duration::from_secs(2);

/// Sends alerts until `shutdown`. `client` is the user `system:orlop:alerts`, with the fencing of the leader election.
pub fn run(
    client: Client,
    informers: InformerFactory,
    shutdown: CancellationToken,
) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let deadline = async {
            shutdown.cancelled().await;
            tokio::time::sleep(SHUTDOWN_GRACE).await;
        };
        tokio::select! {
            () = follow_config(&client, &informers, &shutdown) => {}
            () = deadline => {}
        }
    })
}

async fn follow_config(client: &Client, informers: &InformerFactory, shutdown: &CancellationToken) {
    let field_selector = Some(format!("metadata.name={NAME}"));
    let informer = informers.get::<Secret>(ListScope {
        field_selector,
        ..ListScope::namespace(NAMESPACE)
    });
    let mut changes = informer.subscribe();
    shutdown.run_until_cancelled(informer.synced()).await;
    let mut rounds: Option<Rounds> = None;
    while !shutdown.is_cancelled() {
        while changes.try_next().is_some() {}
        let secret = informer.find(&ObjectKey::new(NAMESPACE, NAME));
        let needs_timer = match secret {
            Some(secret) => {
                rounds
                    .get_or_insert_with(|| Rounds::new(client))
                    .run(secret, shutdown)
                    .await
            }
            None => {
                rounds = None;
                let result = storage::delete_all(client).await;
                result
                    .inspect_err(
                        |error| warn!(%error, "cannot delete the state of alerts, will retry"),
                    )
                    .is_err()
            }
        };
        tokio::select! {
            Some(_) = changes.next() => {}
            () = tokio::time::sleep(INTERVAL), if needs_timer => {}
            () = shutdown.cancelled() => {}
        }
    }
}
