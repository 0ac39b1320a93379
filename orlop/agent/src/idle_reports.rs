//! Publishes what the node's gateway reports about idle Services, as an annotation of the node's Lease
//! (docs/adr/058-scale-to-zero.md).

use std::sync::Arc;
use std::time::Duration;

use client::Client;
use client::core::writes::PatchType;
use client::params::Patch;
use gateway_core::idle::{REPORTS_ANNOTATION, Reports, Usage};
use gateway_core::model::Config;
use k8s_openapi::api::coordination::v1::Lease;
use nodeagent_core::heartbeat::LEASE_NAMESPACE;
use serde_json::json;
use tokio::sync::watch;
use tracing::debug;

/// Time after which a failed write is repeated.
const RETRY_INTERVAL: Duration = Duration::from_millis(250);
/// Time after which a write is repeated while requests wait for its effect, in case the Lease was replaced.
const REPEAT_INTERVAL: Duration = Duration::from_secs(5);

/// Writes each change of `reports`, until its sender is dropped. `first` is the first configuration of this agent.
pub async fn publish(
    client: &Client,
    node_name: &str,
    first: Arc<Config>,
    mut reports: watch::Receiver<Reports>,
) {
    // The reports of the previous agent are unknown. If no Service has an idle state, they are outdated and need no overwrite.
    let mut published = first.idle_services.is_empty().then(Reports::new);
    drop(first);
    loop {
        let current = reports.borrow_and_update().clone();
        let is_needed = current.values().any(|report| report.usage == Usage::Needed);
        if is_needed || published.as_ref() != Some(&current) {
            let value = (!current.is_empty()).then(|| json!(current).to_string());
            let body = json!({"metadata": {"annotations": {REPORTS_ANNOTATION: value}}});
            let patch = Patch::new(PatchType::Merge, body);
            let result = client
                .patch::<Lease>(Some(LEASE_NAMESPACE), node_name, &patch)
                .await;
            let result = result
                .inspect_err(|error| debug!(%error, "cannot report idle Services, will retry"));
            published = result.is_ok().then_some(current);
        }
        tokio::select! {
            changed = reports.changed() => if changed.is_err() { return },
            () = tokio::time::sleep(RETRY_INTERVAL), if published.is_none() => {}
            () = tokio::time::sleep(REPEAT_INTERVAL), if is_needed => {}
        }
    }
}
