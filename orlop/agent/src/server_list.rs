//! Updates an agent's list of API servers from the endpoints of `default/kubernetes`.

use std::path::PathBuf;

use client::{Client, SharedInformer};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use nodeagent::TunnelConfig;
use nodeagent_core::api_servers;
use proxy_core::changes::{BY_SERVICE, service_of};
use tokio::sync::watch;
use tracing::warn;

use crate::agent_config::AgentConfig;
use admin::join::SERVER_NAME;

/// Returns one tunnel configuration per server.
pub fn tunnels(file: &AgentConfig) -> Vec<TunnelConfig> {
    let tunnel = |server: &String| TunnelConfig {
        address: server.clone(),
        server_name: SERVER_NAME.to_owned(),
        ca_file: file.ca_file.clone(),
        certificate: file.certificate.clone(),
        key: file.key.clone(),
    };
    file.server_addresses().iter().map(tunnel).collect()
}

/// Watches the endpoints of `default/kubernetes` until the informer stops. Requests and tunnels use the new list, which
/// is also saved in the agent's configuration file at `path` for the next start.
pub async fn follow(
    path: PathBuf,
    mut file: AgentConfig,
    client: Client,
    slices: SharedInformer<EndpointSlice>,
    tunnels: watch::Sender<Vec<TunnelConfig>>,
) {
    slices.add_index(BY_SERVICE, service_of);
    let mut changes = slices.subscribe();
    while changes.next().await.is_some() {
        while changes.try_next().is_some() {}
        // The configuration file is at least as recent as the disk cache.
        let Some(listed) = slices.listed_store() else { continue };
        let found =
            api_servers::addresses(listed.by_index(BY_SERVICE, "default/kubernetes").map(AsRef::as_ref));
        if found.is_empty() || found == file.servers {
            continue;
        }
        file.servers = found;
        if let Err(error) = client.set_servers(&file.urls()) {
            warn!(%error, "cannot use the API server list");
            continue;
        }
        tunnels.send_replace(self::tunnels(&file));
        if let Err(error) = file.write(&path) {
            warn!("cannot save the API server list: {error:#}");
        }
    }
}
