//! Accepted and rejected protocol upgrades: data after an upgrade request is never misinterpreted.

use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWriteExt as _};

use crate::agent::Agent;
use crate::support::{POD, cluster_with_pod};

const NEXT: &str = "GET /version HTTP/1.1\r\nhost: k\r\nconnection: close\r\n\r\n";

fn upgrade(path: &str, protocol: &str, more: &str) -> String {
    format!(
        "GET {POD}/{path} HTTP/1.1\r\nhost: k\r\nconnection: Upgrade\r\nupgrade: websocket\r\nsec-websocket-version: 13\r\n\
         sec-websocket-key: dGhlIHNhbXBsZSBub25jZQ==\r\nsec-websocket-protocol: {protocol}\r\n{more}\r\n"
    )
}

/// Reads until the server closes the connection.
async fn read_to_end(mut stream: impl AsyncRead + Unpin) -> String {
    let mut response = Vec::new();
    // The server may close the connection without a TLS close message.
    let _ = stream.read_to_end(&mut response).await;
    String::from_utf8_lossy(&response).into_owned()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn body_of_a_rejected_upgrade_is_not_a_request() {
    let cluster = cluster_with_pod().await;
    let mut stream = cluster.connect(Some(&cluster.admin()), "http/1.1").await;
    let body = "GET /api/v1/namespaces HTTP/1.1\r\nhost: k\r\n\r\n";
    let rejected = upgrade(
        "exec?command=true",
        "unknown",
        &format!("content-length: {}\r\n", body.len()),
    );
    stream
        .write_all(format!("{rejected}{body}{NEXT}").as_bytes())
        .await
        .expect("sent");
    let responses = read_to_end(stream).await;
    assert_eq!(responses.matches("HTTP/1.1 ").count(), 2, "{responses}");
    assert!(responses.starts_with("HTTP/1.1 400 "), "{responses}");
    assert!(
        responses.contains("gitVersion") && !responses.contains("NamespaceList"),
        "{responses}"
    );
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn data_after_an_upgrade_is_not_a_request() {
    let cluster = cluster_with_pod().await;
    let _agent = Agent::start(&cluster, "node-1").await;
    let mut stream = cluster.connect(Some(&cluster.admin()), "http/1.1").await;
    let accepted = upgrade(
        "attach?container=main&stdin=true&stdout=true",
        "v4.channel.k8s.io",
        "",
    );
    stream
        .write_all(format!("{accepted}{NEXT}").as_bytes())
        .await
        .expect("sent");
    let responses = read_to_end(stream).await;
    assert!(responses.starts_with("HTTP/1.1 101 "), "{responses}");
    assert_eq!(responses.matches("HTTP/1.1 ").count(), 1, "{responses}");
    assert!(!responses.contains("gitVersion"), "{responses}");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn second_upgrade_works_after_a_rejected_one() {
    let cluster = cluster_with_pod().await;
    let _agent = Agent::start(&cluster, "node-1").await;
    let mut stream = cluster.connect(Some(&cluster.admin()), "http/1.1").await;
    let rejected = upgrade("exec?command=refuse", "v4.channel.k8s.io", "");
    let accepted = upgrade(
        "exec?command=exit&command=0&stdout=true",
        "v4.channel.k8s.io",
        "",
    );
    stream
        .write_all(format!("{rejected}{accepted}").as_bytes())
        .await
        .expect("sent");
    let responses = read_to_end(stream).await;
    assert_eq!(responses.matches("HTTP/1.1 ").count(), 2, "{responses}");
    assert!(
        responses.contains("no such command") && responses.contains("HTTP/1.1 101 "),
        "{responses}"
    );
    assert!(
        responses.contains("\u{1}out\n") && responses.contains("\"Success\""),
        "{responses}"
    );
    cluster.stop().await;
}
