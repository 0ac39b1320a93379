//! Helpers for the attacks: raw requests, users with few permissions, and a check that the server
//! still responds.

use std::time::{Duration, Instant};

use apiserver::pki::{COMPONENT_LIFETIME, IssuedCert};
use http::StatusCode;
use preconditions::timeouts::scaled;
use serde_json::{Value, json};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWriteExt as _};

use crate::support::{Client, Cluster};

/// Returns the maximum duration of a request or attack.
pub fn response_timeout() -> Duration {
    scaled(Duration::from_secs(30))
}

/// Reads until the server closes the connection.
pub async fn read_to_end(mut stream: impl AsyncRead + Unpin) -> String {
    let mut response = Vec::new();
    // The server may close the connection without a TLS close message.
    let ended = tokio::time::timeout(response_timeout(), stream.read_to_end(&mut response)).await;
    assert!(
        ended.is_ok(),
        "the server did not close the connection: {}",
        String::from_utf8_lossy(&response)
    );
    String::from_utf8_lossy(&response).into_owned()
}

/// Sends bytes over HTTP/1.1, and reads until the server closes the connection.
pub async fn exchange(
    cluster: &Cluster,
    identity: Option<&IssuedCert>,
    text: impl AsRef<[u8]>,
) -> String {
    let mut stream = cluster.connect(identity, "http/1.1").await;
    // The server may respond and close the connection before it has read everything.
    let _ = stream.write_all(text.as_ref()).await;
    let _ = stream.flush().await;
    read_to_end(stream).await
}

/// Returns the status codes of all responses on a connection.
pub fn codes(responses: &str) -> Vec<u16> {
    responses
        .split("HTTP/1.1 ")
        .skip(1)
        .filter_map(|response| response.get(..3)?.parse().ok())
        .collect()
}

/// Returns the certificate of a user without permissions.
pub fn user(cluster: &Cluster, name: &str) -> IssuedCert {
    cluster
        .ca
        .issue_client(name, None, COMPONENT_LIFETIME)
        .expect("issued")
}

/// Gives a user permissions in the namespace `default` or in the whole cluster, and returns a
/// client of that user.
pub async fn user_with(cluster: &Cluster, name: &str, cluster_wide: bool, rules: Value) -> Client {
    let mut admin = cluster.admin_client().await;
    let (scope, kind) = if cluster_wide {
        (String::new(), "ClusterRole")
    } else {
        ("namespaces/default/".to_owned(), "Role")
    };
    let rbac = "/apis/rbac.authorization.k8s.io/v1";
    let plural = kind.to_lowercase();
    let role = json!({"metadata": {"name": name}, "rules": rules});
    let binding = json!({"metadata": {"name": name},
        "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": kind, "name": name},
        "subjects": [{"apiGroup": "rbac.authorization.k8s.io", "kind": "User", "name": name}]});
    for (resource, object) in [
        (format!("{plural}s"), role),
        (format!("{plural}bindings"), binding),
    ] {
        let (status, body) = admin
            .post(&format!("{rbac}/{scope}{resource}"), &object)
            .await;
        assert_eq!(status, StatusCode::CREATED, "{body}");
    }
    cluster.client(Some(&user(cluster, name))).await
}

/// Checks that the server responds quickly to other clients.
pub async fn assert_responsive(cluster: &Cluster) {
    let start = Instant::now();
    let (status, _) = cluster
        .admin_client()
        .await
        .get("/api/v1/namespaces/default")
        .await;
    assert_eq!(status, StatusCode::OK);
    assert!(
        start.elapsed() < response_timeout(),
        "{:?}",
        start.elapsed()
    );
}
