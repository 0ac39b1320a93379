//! ConfigMaps with information about the cluster: the CA for client certificates, and the address
//! of the API server.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use serde_json::{Value, json};

use crate::aggregator::front_proxy;
use crate::config::ApiServerConfig;

/// Returns the ConfigMap with the CAs for client certificates. Extension API servers need it to
/// authenticate users.
pub(super) fn authentication(authority: &str, front_proxy_authority: &str) -> Value {
    let mut data = front_proxy::config_map_data(front_proxy_authority);
    data["client-ca-file"] = authority.into();
    json!({
        "metadata": {"name": "extension-apiserver-authentication", "namespace": "kube-system"},
        "data": data,
    })
}

/// Returns the ConfigMap `cluster-info`, as kubeadm publishes it: a kubeconfig without a user.
/// `None` if the server advertises no address.
pub(super) fn cluster_info(config: &ApiServerConfig, authority: &str) -> Option<Value> {
    let (ip, port) = config.advertise.first()?;
    let server = std::net::SocketAddr::new(*ip, *port);
    let authority = BASE64.encode(authority);
    let kubeconfig = format!(
        "apiVersion: v1\n\
         clusters:\n\
         - cluster:\n\
         \x20   certificate-authority-data: {authority}\n\
         \x20   server: https://{server}\n\
         \x20 name: \"\"\n\
         contexts: null\n\
         current-context: \"\"\n\
         kind: Config\n\
         users: null\n"
    );
    Some(json!({
        "metadata": {"name": "cluster-info", "namespace": "kube-public"},
        "data": {"kubeconfig": kubeconfig},
    }))
}
