//! Test of alerts with an API server in this process, and a receiver on loopback.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use admin_types::leader_records::{KEY, NAMESPACE};
use apiserver::pki::CertificateAuthority;
use apiserver::{ALERTS, Server, ServerOptions, User};
use client::params::DeleteOptions;
use client::{Client, InformerFactory};
use k8s_openapi::api::core::v1::{ConfigMap, Node, Secret};
use preconditions::timeouts::scaled;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use super::{MANAGER, in_process_client};

const NAME: &str = "orlop-alerts";
const TIMEOUT: Duration = Duration::from_secs(120);

/// Passes on the messages about nodes, and fails the first one.
async fn receive(listener: TcpListener, accepted: mpsc::UnboundedSender<Value>) {
    let mut has_failed = false;
    loop {
        let mut stream = BufReader::new(listener.accept().await.unwrap().0);
        let mut line = String::new();
        let mut length = 0;
        while stream.read_line(&mut line).await.unwrap() > 2 {
            if let Some(value) = line.to_lowercase().strip_prefix("content-length:") {
                length = value.trim().parse().unwrap();
            }
            line.clear();
        }
        let mut body = vec![0; length];
        stream.read_exact(&mut body).await.unwrap();
        let message: Value = serde_json::from_slice(&body).unwrap();
        let mut status = "200 OK";
        if message["object"]["name"] == "down" {
            if std::mem::replace(&mut has_failed, true) {
                accepted.send(message).unwrap();
            } else {
                status = "503 Service Unavailable";
            }
        }
        let response = format!("HTTP/1.1 {status}\r\ncontent-length: 0\r\n\r\n");
        stream.write_all(response.as_bytes()).await.unwrap();
    }
}

/// Waits until the record for `orlop status` fulfils a condition. It is empty if there is none.
async fn record(client: &Client, condition: impl Fn(&str) -> bool) -> String {
    loop {
        let map = client
            .get_opt::<ConfigMap>(Some(NAMESPACE), NAME)
            .await
            .unwrap();
        let text = map
            .and_then(|map| map.data?.remove(KEY))
            .unwrap_or_default();
        if condition(&text) {
            return text;
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// Runs alerts as a new leader while `work` runs.
async fn as_leader(server: &Server, work: impl Future<Output = ()>) {
    let shutdown = CancellationToken::new();
    let client = |name| in_process_client(server.service(), User::authenticated(name, &[]));
    let informers = InformerFactory::new(client(MANAGER));
    let leader = tokio::spawn(alerts::run(client(ALERTS), informers, shutdown.clone()));
    tokio::time::timeout(scaled(TIMEOUT), work).await.unwrap();
    shutdown.cancel();
    leader.await.unwrap();
}

#[tokio::test]
async fn an_alert_outlasts_a_failing_receiver_and_changes_of_the_leader() {
    let folder = tempfile::tempdir().unwrap();
    let ca = Arc::new(CertificateAuthority::load_or_create(&folder.path().join("pki")).unwrap());
    let key = store::EncryptionKey::new(1, *ca.store_keys()[0].material);
    let store = store::Store::open(store::Options::new(folder.path().join("store"), key)).unwrap();
    let loopback = SocketAddr::from(([127, 0, 0, 1], 0));
    let mut options = ServerOptions::new(vec![loopback], store.clone(), ca);
    options.explainer = Some(Arc::new(explain::ClusterExplainer::default()));
    let server = Server::start(options).await.unwrap();
    let client = in_process_client(
        server.service(),
        User::authenticated("a", &["system:masters".to_owned()]),
    );
    let listener = TcpListener::bind(loopback).await.unwrap();
    let url = format!("http://{}/token", listener.local_addr().unwrap());
    let (sender, mut accepted) = mpsc::unbounded_channel();
    tokio::spawn(receive(listener, sender));

    let ready =
        json!({"type": "Ready", "status": "Unknown", "lastTransitionTime": "2020-01-01T00:00:00Z"});
    let node = json!({"metadata": {"name": "down"}, "status": {"conditions": [ready]}});
    client
        .create(&serde_json::from_value::<Node>(node).unwrap())
        .await
        .unwrap();
    let keys = json!({"webhook": url, "delay-seconds": "0"});
    let secret = json!({"metadata": {"namespace": NAMESPACE, "name": NAME}, "stringData": keys});
    client
        .create(&serde_json::from_value::<Secret>(secret).unwrap())
        .await
        .unwrap();

    as_leader(&server, async {
        let text = record(&client, |text| text.contains("status 503")).await;
        assert!(!text.contains("token"), "{text}");
    })
    .await;
    as_leader(&server, async {
        assert_eq!(accepted.recv().await.unwrap()["status"], "firing");
        record(&client, |text| text.contains(r#""errors":[]"#)).await;
    })
    .await;
    as_leader(&server, async {
        let tested = admin_commands::alerts::request_test(&client, scaled(TIMEOUT))
            .await
            .unwrap();
        assert!(
            tested.test.errors.is_empty() && tested.firing > 0,
            "{tested:?}"
        );
        client
            .delete::<Node>(None, "down", &DeleteOptions::default())
            .await
            .unwrap();
        // This starts the next round early.
        admin_commands::alerts::request_test(&client, scaled(TIMEOUT))
            .await
            .unwrap();
        assert_eq!(accepted.recv().await.unwrap()["status"], "resolved");
        client
            .delete::<Secret>(Some(NAMESPACE), NAME, &DeleteOptions::default())
            .await
            .unwrap();
        record(&client, str::is_empty).await;
    })
    .await;
    assert!(accepted.try_recv().is_err());
    server.shutdown().await;
    store.close().await;
}
