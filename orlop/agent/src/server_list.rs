//! Updates an agent's list of API servers from the endpoints of `default/kubernetes`.

use std::path::PathBuf;

use client::{Client, SharedInformer};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use nodeagent::TunnelConfig;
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
    file.servers.iter().map(tunnel).collect()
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
    slices.add_index(proxy::BY_SERVICE, proxy::service_of);
    let mut changes = slices.subscribe();
    while changes.next().await.is_some() {
        while changes.try_next().is_some() {}
        let found =
            servers(slices.store().by_index(proxy::BY_SERVICE, "default/kubernetes").map(AsRef::as_ref));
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

/// Returns the ready endpoints as sorted `HOST:PORT`.
fn servers<'a>(slices: impl Iterator<Item = &'a EndpointSlice>) -> Vec<String> {
    let mut found = Vec::new();
    for slice in slices {
        let port = slice.ports.iter().flatten().find_map(|port| port.port);
        let Some(port) = port else { continue };
        for endpoint in slice.endpoints.iter().flatten() {
            let ready = endpoint.conditions.as_ref().and_then(|conditions| conditions.ready).unwrap_or(true);
            found.extend(
                endpoint.addresses.iter().filter(|_| ready).map(|address| format!("{address}:{port}")),
            );
        }
    }
    found.sort_unstable();
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn servers_are_the_ready_endpoints() {
        let slice = serde_json::json!({
            "addressType": "IPv4",
            "ports": [{"name": "https", "port": 6443, "protocol": "TCP"}],
            "endpoints": [
                {"addresses": ["10.0.0.3"], "conditions": {"ready": true}},
                {"addresses": ["10.0.0.2"], "conditions": {"ready": false}},
                {"addresses": ["10.0.0.1"], "conditions": {}},
            ],
        });
        let slice: EndpointSlice = serde_json::from_value(slice).unwrap();
        assert_eq!(servers([&slice].into_iter()), ["10.0.0.1:6443", "10.0.0.3:6443"]);
    }
}
