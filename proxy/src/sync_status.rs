//! Publishes the resource version of Services that is in effect on this node, as an annotation of the node's Lease.
//!
//! A terminating pod gets SIGTERM only when all nodes have reached the revision that removed its endpoint.

use std::time::Duration;

use client::Client;
use client::params::Patch;
use client_core::writes::PatchType;
use k8s_openapi::api::coordination::v1::Lease;
use serde_json::json;
use tokio::sync::watch;
use tracing::debug;

/// Annotation of the node's Lease: highest resource version of Services and EndpointSlices that is in effect.
pub const PROXY_SYNCED_ANNOTATION: &str = "orlop.dev/proxy-synced-revision";
const NAMESPACE: &str = "kube-node-lease";
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// Starts a task that publishes each revision sent to the returned sender, as soon as the `gateway` has reached it too.
/// It exits when the sender is dropped.
pub fn publish(client: Client, node_name: String, mut gateway: watch::Receiver<u64>) -> watch::Sender<u64> {
    let (sender, mut receiver) = watch::channel(0u64);
    tokio::spawn(async move {
        let mut published = 0;
        loop {
            let revision = u64::min(*receiver.borrow_and_update(), *gateway.borrow_and_update());
            if revision != published {
                let body =
                    json!({"metadata": {"annotations": {PROXY_SYNCED_ANNOTATION: revision.to_string()}}});
                let patch = Patch::new(PatchType::Merge, body);
                match client.patch::<Lease>(Some(NAMESPACE), &node_name, &patch).await {
                    Ok(_) => published = revision,
                    // After the first start, the Lease may not exist yet.
                    Err(error) => debug!(%error, "cannot publish the synced revision, will retry"),
                }
            }
            tokio::select! {
                () = tokio::time::sleep(RETRY_INTERVAL), if revision != published => {}
                changed = receiver.changed() => if changed.is_err() { return },
                Ok(()) = gateway.changed() => {}
            }
        }
    });
    sender
}
