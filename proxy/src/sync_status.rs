//! Publishes the revision that a standalone proxy has in effect, as an annotation of its node's
//! Lease.
//!
//! A terminating pod gets SIGTERM only when all nodes have reached the revision that removed its
//! endpoint (ADR 095). The proxy of an agent reports in the node's heartbeats instead.

use std::time::Duration;

use api_typed::node::SYNCED_REVISION_ANNOTATION;
use client::Client;
use client::params::Patch;
use client_core::writes::PatchType;
use k8s_openapi::api::coordination::v1::Lease;
use serde_json::json;
use tokio::sync::watch;
use tracing::debug;

const NAMESPACE: &str = "kube-node-lease";
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// Starts a task that publishes each change of `revisions`. It exits when the sender is dropped.
pub fn publish(client: Client, node_name: String, mut revisions: watch::Receiver<u64>) {
    tokio::spawn(async move {
        while revisions.changed().await.is_ok() {
            let revision = *revisions.borrow_and_update();
            let annotations = json!({SYNCED_REVISION_ANNOTATION: revision.to_string()});
            let body = json!({"metadata": {"annotations": annotations}});
            let patch = Patch::new(PatchType::Merge, body);

            // After the first start, the Lease may not exist yet.
            if let Err(error) = client
                .patch::<Lease>(Some(NAMESPACE), &node_name, &patch)
                .await
            {
                debug!(%error, "cannot publish the synced revision, will retry");
                tokio::time::sleep(RETRY_INTERVAL).await;
                revisions.mark_changed();
            }
        }
    });
}
