//! Only cluster administrators may upload binaries, and the relay refuses hosts that are more than
//! one protocol version apart (ADR 050).

use futures::{SinkExt as _, StreamExt as _};
use http::{Method, StatusCode};
use overlay::protocol::{self, Frame, ToHost, ToServer};
use serde_json::json;
use sha2::{Digest as _, Sha256};
use tokio_util::codec::{Framed, LengthDelimitedCodec};
use upgrade_core::api::{BINARIES, PATH};

use crate::support::Cluster;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_a_cluster_administrator_uploads_binaries() {
    let dir = tempfile::tempdir().expect("a directory");
    let cluster =
        Cluster::start_with(|options| options.binaries_dir = Some(dir.path().to_owned())).await;
    let mut admin = cluster.admin_client().await;
    let group = "rbac.authorization.k8s.io";
    let binding = json!({"metadata": {"name": "jane"},
        "roleRef": {"apiGroup": group, "kind": "ClusterRole", "name": "admin"},
        "subjects": [{"apiGroup": group, "kind": "User", "name": "jane"}]});
    let (status, response) = admin
        .post(&format!("/apis/{group}/v1/clusterrolebindings"), &binding)
        .await;
    assert_eq!(status, StatusCode::CREATED, "{response}");

    let chunk = format!("{BINARIES}{:x}/0", Sha256::digest("new"));
    let jane = cluster
        .ca
        .issue_client("jane", None, std::time::Duration::from_secs(3600))
        .expect("issued");
    // A node may download from this path, but not write to it.
    for (identity, download) in [
        (jane, StatusCode::FORBIDDEN),
        (cluster.node_certificate("n1"), StatusCode::NOT_FOUND),
    ] {
        let mut client = cluster.client(Some(&identity)).await;
        assert_eq!(client.text(Method::GET, &chunk, "").await.0, download);
        assert_eq!(client.post(PATH, &json!({})).await.0, StatusCode::FORBIDDEN);
        assert_eq!(
            client.text(Method::PUT, &chunk, "new").await.0,
            StatusCode::FORBIDDEN
        );
    }
    let files = || {
        std::fs::read_dir(dir.path())
            .expect("the directory")
            .count()
    };
    assert_eq!(files(), 0);
    assert_eq!(
        admin.text(Method::PUT, &chunk, "new").await.0,
        StatusCode::OK
    );
    assert_eq!(files(), 1);
    cluster.stop().await;
}

/// Connects to the relay with a protocol version. Returns the reason if it is refused.
async fn refusal_of_relay(cluster: &Cluster, version: u32) -> Option<String> {
    let node = cluster.node_certificate("n1");
    let stream = cluster
        .connect(
            Some(&node),
            std::str::from_utf8(protocol::ALPN).expect("text"),
        )
        .await;
    let mut frames = Framed::new(stream, LengthDelimitedCodec::new());
    let hello = ToServer::Hello {
        version: "9".to_owned(),
        protocol: version,
        relays: true,
    };
    frames
        .send(bytes::Bytes::from(protocol::encode_message(&hello)))
        .await
        .expect("sent");
    loop {
        let frame = frames.next().await.expect("a frame").expect("read");
        match protocol::decode(&frame) {
            Some(Frame::Message(ToHost::Welcome { .. })) => {}
            Some(Frame::Message(ToHost::Rejected(reason))) => {
                assert!(
                    !matches!(frames.next().await, Some(Ok(_))),
                    "the connection is still served"
                );
                return Some(reason);
            }
            _ => return None,
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn relay_accepts_only_neighbouring_versions() {
    let cluster = Cluster::start().await;
    let own = version::own().protocol;
    for neighbour in [own - 1, own, own + 1] {
        assert_eq!(refusal_of_relay(&cluster, neighbour).await, None);
    }
    let reason = refusal_of_relay(&cluster, own + 2)
        .await
        .expect("a refusal");
    assert!(reason.contains("only neighbouring versions"), "{reason}");
    cluster.stop().await;
}
