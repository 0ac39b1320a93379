//! The kubelet port, where Prometheus and metrics-server scrape a node: HTTPS with bearer tokens,
//! and [the kubelet's
//! permissions](https://kubernetes.io/docs/reference/access-authn-authz/kubelet-authn-authz/).

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use http::request::Parts;
use secure_serving::{DelegatingAuth, Endpoint, Permission, Refusal, Response};
use tokio::net::TcpListener;

use super::serve_kubelet_api;
use crate::netns_tcp;
use crate::pod_manager::PodManager;

struct KubeletEndpoint {
    auth: DelegatingAuth,
    manager: Arc<PodManager>,
}

/// Serves the kubelet port, if the node has one, until the task is dropped. Pods also run if it
/// cannot be opened.
pub(crate) async fn run(manager: Arc<PodManager>) {
    let config = &manager.node.config;
    let (Some(ip), Some(port)) = (config.addresses.first(), config.port) else {
        return;
    };
    let address = SocketAddr::new(*ip, port);

    let auth = DelegatingAuth::new(manager.node.client.clone());
    secure_serving::serve(address, KubeletEndpoint { auth, manager }).await;
}

impl Endpoint for KubeletEndpoint {
    fn flag(&self) -> &'static str {
        "--kubelet-port"
    }

    fn tls_name(&self) -> Option<&str> {
        Some(&self.manager.node.config.node_name)
    }

    async fn listen(&self, address: SocketAddr) -> io::Result<TcpListener> {
        netns_tcp::listen(self.manager.node.config.netns.as_deref(), address).await
    }

    async fn handle(&self, request: Parts) -> Result<Response, Refusal> {
        let name = self.manager.node.config.node_name.clone();
        let path = request.uri.path();
        let permission = Permission::Node {
            name,
            subresources: subresources(path),
        };
        self.auth.check(&request.headers, permission).await?;
        Ok(serve_kubelet_api(&request.method, path, &self.manager).await)
    }
}

/// Returns the subresources of the Node that grant access to a path. A permission for any of them
/// is enough.
fn subresources(path: &str) -> &'static [&'static str] {
    match path.split('/').nth(1) {
        Some("metrics") => &["metrics"],
        Some("stats") => &["stats"],
        Some("logs") => &["log"],
        Some("pods" | "runningpods") => &["pods", "proxy"],
        Some("healthz") => &["healthz", "proxy"],
        _ => &["proxy"],
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn permission_for_metrics_allows_nothing_else() {
        let paths = [
            "/metrics",
            "/metrics/cadvisor",
            "/pods",
            "/stats/summary",
            "/unknown",
        ];
        assert_eq!(
            paths.map(|path| subresources(path).contains(&"metrics")),
            [true, true, false, false, false]
        );
    }
}
