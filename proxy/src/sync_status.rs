//! Publishes the resource version of Services that is in effect on this node, as an annotation of
//! the node's Lease.
//!
//! A terminating pod gets SIGTERM only when all nodes have reached the revision that removed its
//! endpoint. In a large cluster it waits for a fixed time instead (ADR 062).

use std::time::Duration;

use api_typed::node::{SYNCED_REVISION_ANNOTATION, publishes_synced_revisions};
use client::Client;
use client::params::Patch;
use client_core::writes::PatchType;
use k8s_openapi::api::coordination::v1::Lease;
use serde_json::json;
use tokio::sync::watch;
use tracing::debug;

const NAMESPACE: &str = "kube-node-lease";
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// Starts a task that publishes each revision sent to the returned sender, as soon as the
/// `gateway_revision` has reached it too. It exits when the sender is dropped.
pub fn publish(
    client: Client,
    node_name: String,
    mut gateway_revision: watch::Receiver<u64>,
    node_count: impl Fn() -> usize + Send + 'static,
) -> watch::Sender<u64> {
    let (sender, mut proxy_revision) = watch::channel(0u64);
    tokio::spawn(async move {
        let mut published = 0;
        loop {
            let revision = u64::min(
                *proxy_revision.borrow_and_update(),
                *gateway_revision.borrow_and_update(),
            );
            if is_due(revision, published, node_count()) {
                let annotations = json!({SYNCED_REVISION_ANNOTATION: revision.to_string()});
                let body = json!({"metadata": {"annotations": annotations}});
                let patch = Patch::new(PatchType::Merge, body);
                match client
                    .patch::<Lease>(Some(NAMESPACE), &node_name, &patch)
                    .await
                {
                    Ok(_) => published = revision,
                    // After the first start, the Lease may not exist yet.
                    Err(error) => debug!(%error, "cannot publish the synced revision, will retry"),
                }
            }

            let needs_retry = is_due(revision, published, node_count());
            tokio::select! {
                () = tokio::time::sleep(RETRY_INTERVAL), if needs_retry => {}
                changed = proxy_revision.changed() => if changed.is_err() { return },
                Ok(()) = gateway_revision.changed() => {}
            }
        }
    });
    sender
}

/// Whether `revision` must be written after `published`, which is 0 at first.
///
/// In a large cluster, only the first revision is written. An agent that still reads the Leases
/// then sees this node lag, and delays SIGTERM until its timeout. Without any revision, that agent
/// would assume that this node runs no proxy, and would not wait for it.
fn is_due(revision: u64, published: u64, node_count: usize) -> bool {
    revision != published && (published == 0 || publishes_synced_revisions(node_count))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn proxy_of_a_large_cluster_writes_only_its_first_revision() {
        assert!(is_due(2, 1, 64) && !is_due(2, 2, 64));
        assert!(is_due(2, 0, 65) && !is_due(2, 1, 65));
    }
}
