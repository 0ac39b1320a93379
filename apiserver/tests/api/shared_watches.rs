//! Watches of a client with its own certificate, which share an HTTP/2 connection.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use apiserver::pki::COMPONENT_LIFETIME;
use client::params::ListParams;
use client::watch::LineStream;
use client::{Client, ClientError};
use client_core::object::RestMapping;
use futures::future::try_join_all;
use http::StatusCode;
use k8s_openapi::api::core::v1::Secret;
use serde_json::json;
use tokio::net::{TcpListener, TcpStream};

use crate::support::Cluster;

/// Forwards connections to `server`. Returns its URL and the number of connections.
async fn counting_proxy(server: SocketAddr) -> (String, Arc<AtomicUsize>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("https://{}", listener.local_addr().unwrap());
    let connections = Arc::new(AtomicUsize::new(0));
    let counter = connections.clone();
    tokio::spawn(async move {
        while let Ok((mut client, _)) = listener.accept().await {
            counter.fetch_add(1, Ordering::Relaxed);
            let mut server = TcpStream::connect(server).await.unwrap();
            tokio::spawn(
                async move { tokio::io::copy_bidirectional(&mut client, &mut server).await },
            );
        }
    });
    (url, connections)
}

async fn watch(client: &Client) -> Result<LineStream, ClientError> {
    client
        .watch(
            &RestMapping::of::<Secret>(),
            Some("default"),
            &ListParams::all(),
            None,
        )
        .await
}

#[tokio::test]
async fn watches_share_one_connection_after_failover_until_the_certificate_is_replaced() {
    let cluster = Cluster::start().await;
    let (url, connections) = counting_proxy(cluster.address()).await;
    let ca = cluster.ca.ca_pem();
    let admin = cluster.admin();
    let urls = ["https://127.0.0.1:1".to_owned(), url];
    let client =
        Client::from_identity(&urls, "kubernetes", &ca, &admin.cert_pem, &admin.key_pem).unwrap();
    client.prefer_servers(|address| address == "127.0.0.1:1");

    let watches = try_join_all((0..9).map(|_| watch(&client))).await.unwrap();
    assert_eq!(connections.load(Ordering::Relaxed), 1);

    let other = cluster
        .ca
        .issue_client("nobody", None, COMPONENT_LIFETIME)
        .unwrap();
    client
        .replace_identity(&ca, &other.cert_pem, &other.key_pem)
        .unwrap();
    let refused = watch(&client).await.unwrap_err().to_string();
    assert!(refused.contains("nobody"), "{refused}");

    let secret = json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "watched"}});
    let (status, _) = cluster
        .admin_client()
        .await
        .post("/api/v1/namespaces/default/secrets", &secret)
        .await;
    assert_eq!(status, StatusCode::CREATED);
    for mut watch in watches {
        let lines = watch.next_batch().await.unwrap().unwrap();
        assert!(String::from_utf8_lossy(&lines[0]).contains("watched"));
    }
    cluster.stop().await;
}
