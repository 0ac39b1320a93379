//! Resource exhaustion by unauthenticated clients: connections, handshakes, headers and bodies that
//! never end.

use std::time::{Duration, Instant};

use http::StatusCode;
use preconditions::timeouts::scaled;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use super::raw_sockets::{assert_responsive, codes, read_to_end, response_timeout};
use super::tokens::token;
use crate::support::{Cluster, POD};

/// Limit for connections and requests that must time out.
const SHORT_TIMEOUT: Duration = Duration::from_millis(500);

async fn assert_closed(stream: &mut TcpStream) {
    let mut byte = [0];
    let read = tokio::time::timeout(response_timeout(), stream.read(&mut byte))
        .await
        .expect("the server closes the connection");
    // A reset closes the connection too.
    assert!(matches!(read, Ok(0) | Err(_)));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unauthenticated_connections_only_displace_each_other() {
    let cluster = Cluster::start_with(|options| options.limits.max_unauthenticated = 8).await;
    let token = token(&cluster, "robot", &serde_json::json!({})).await;
    let mut robot = cluster.client(None).await.with_token(&token);
    assert_eq!(robot.get("/api").await.0, StatusCode::OK);
    let mut admin = cluster.admin_client().await;
    // With TLS 1.3, the client's handshake ends before the server has read its certificate. A
    // response proves that it has.
    assert_eq!(admin.get("/api").await.0, StatusCode::OK);

    // Start handshakes without completing them.
    let mut unfinished = Vec::new();
    for _ in 0..40 {
        let mut stream = TcpStream::connect(cluster.address())
            .await
            .expect("connected");
        stream
            .write_all(b"\x16\x03\x01\x02\x00\x01")
            .await
            .expect("sent");
        unfinished.push(stream);
        if unfinished.len() % 8 == 0 {
            assert_responsive(&cluster).await;
        }
    }
    for stream in &mut unfinished[..30] {
        assert_closed(stream).await;
    }
    // Open TLS connections without sending a request.
    let mut idle = Vec::new();
    for _ in 0..20 {
        idle.push(cluster.connect(None, "http/1.1").await);
    }
    for stream in idle.drain(..10) {
        assert_eq!(read_to_end(stream).await, "");
    }
    assert_responsive(&cluster).await;
    // Authenticated connections stay open, although they are older.
    assert_eq!(admin.get("/api").await.0, StatusCode::OK);
    assert_eq!(robot.get("/api").await.0, StatusCode::OK);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn incomplete_handshakes_time_out() {
    let cluster =
        Cluster::start_with(|options| options.limits.handshake = scaled(SHORT_TIMEOUT)).await;
    let mut handshake = TcpStream::connect(cluster.address())
        .await
        .expect("connected");
    handshake.write_all(b"\x16\x03\x01").await.expect("sent");
    assert_closed(&mut handshake).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn incomplete_requests_time_out() {
    let cluster = Cluster::start_with(|options| {
        options.limits.head = scaled(SHORT_TIMEOUT);
        options.limits.request = scaled(SHORT_TIMEOUT);
    })
    .await;
    let admin = cluster.admin();
    let mut head = cluster.connect(Some(&admin), "http/1.1").await;
    head.write_all(b"GET /version HTTP/1.1\r\nhost: k\r\nx: ")
        .await
        .expect("sent");
    let response = read_to_end(head).await;
    assert!(
        codes(&response).iter().all(|code| *code >= 400),
        "{response}"
    );

    for chunked in [false, true] {
        let mut body = cluster.connect(Some(&admin), "http/1.1").await;
        let length = if chunked {
            "transfer-encoding: chunked"
        } else {
            "content-length: 100"
        };
        let begin = if chunked { "1\r\n{\r\n" } else { "{" };
        let path = "/api/v1/namespaces/default/configmaps";
        let request = format!("POST {path} HTTP/1.1\r\nhost: k\r\n{length}\r\n\r\n{begin}");
        body.write_all(request.as_bytes()).await.expect("sent");
        let response = read_to_end(body).await;
        assert!(matches!(codes(&response)[..], [504] | []), "{response}");
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unauthenticated_request_is_rejected_before_its_body() {
    let cluster = Cluster::start().await;
    let mut body = cluster.connect(None, "http/1.1").await;
    let request = format!("PUT {POD} HTTP/1.1\r\nhost: k\r\ncontent-length: 1000000\r\n\r\n{{");
    body.write_all(request.as_bytes()).await.expect("sent");
    assert_eq!(codes(&read_to_end(body).await), [401]);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn endless_headers_are_rejected() {
    let cluster = Cluster::start().await;
    let mut stream = cluster.connect(None, "http/1.1").await;
    stream
        .write_all(b"GET /version HTTP/1.1\r\nhost: k\r\n")
        .await
        .expect("sent");
    let start = Instant::now();
    let mut sent = 0;
    let line = format!("x-filler: {}\r\n", "y".repeat(4000));
    // The server reads no more than the maximum header size. The rest stays in socket buffers.
    while sent < 64 << 20 && start.elapsed() < response_timeout() {
        let written =
            tokio::time::timeout(Duration::from_secs(5), stream.write_all(line.as_bytes())).await;
        if !matches!(written, Ok(Ok(()))) {
            break;
        }
        sent += line.len();
    }
    assert!(sent < 32 << 20, "{sent} bytes were accepted");
    assert_responsive(&cluster).await;
    let many = format!(
        "GET /version HTTP/1.1\r\nhost: k\r\n{}\r\n",
        "a: b\r\n".repeat(1000)
    );
    let response = super::raw_sockets::exchange(&cluster, None, many).await;
    assert!(
        codes(&response)
            .iter()
            .all(|code| *code == 431 || *code == 400),
        "{response}"
    );
    cluster.stop().await;
}
