//! Limits for clients, and that other clients are not affected.

use std::time::Duration;

use bytes::Bytes;
use http::{Method, Request, StatusCode, header};
use http_body_util::{BodyExt as _, Full};
use preconditions::timeouts::scaled;
use preconditions::wait::{in_time, until};
use serde_json::json;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use crate::support::{Cluster, session};

const VERSION: &[u8] = b"GET /version HTTP/1.1\r\nhost: kubernetes\r\n\r\n";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn oversized_body_is_rejected() {
    let cluster = Cluster::start().await;
    let mut admin = cluster.admin_client().await;
    let body = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "big"},
        "data": {"x": "x".repeat(10 << 20)}});
    let path = "/api/v1/namespaces/default/configmaps";
    let (status, body) = admin.post(path, &body).await;
    assert_eq!(
        (status, &body["reason"]),
        (
            StatusCode::PAYLOAD_TOO_LARGE,
            &"RequestEntityTooLarge".into()
        )
    );
    // The server does not read the rest of the body, so this connection is unusable. A new one
    // works.
    let (status, _) = cluster.admin_client().await.get(path).await;
    assert_eq!(status, StatusCode::OK);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn oversized_headers_are_rejected() {
    let cluster = Cluster::start().await;
    let admin = cluster.admin();
    let mut stream = cluster.connect(Some(&admin), "http/1.1").await;
    let head = format!(
        "GET /version HTTP/1.1\r\nhost: x\r\nx: {}\r\n\r\n",
        "y".repeat(200 * 1024)
    );
    // The server may respond and close the connection before it has read everything.
    let _ = stream.write_all(head.as_bytes()).await;
    let mut response = Vec::new();
    let _ = stream.read_to_end(&mut response).await;
    let response = String::from_utf8_lossy(&response);
    assert!(
        response.is_empty() || response.starts_with("HTTP/1.1 431 "),
        "{response}"
    );
    let (status, _) = cluster.admin_client().await.get("/version").await;
    assert_eq!(status, StatusCode::OK);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn many_requests_share_one_http2_connection() {
    let cluster = Cluster::start().await;
    let sender = cluster.http2(Some(&cluster.admin())).await;
    let mut requests = tokio::task::JoinSet::new();
    for _ in 0..200 {
        let mut sender = sender.clone();
        requests.spawn(async move {
            let request = Request::get("https://kubernetes/api/v1/namespaces/default")
                .body(Full::<Bytes>::default())
                .expect("a request");
            sender
                .send_request(request)
                .await
                .expect("an answer")
                .status()
        });
    }
    while let Some(status) = requests.join_next().await {
        assert_eq!(status.expect("finished"), StatusCode::OK);
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn response_to_head_has_no_body_with_http2() {
    let cluster = Cluster::start().await;
    let mut sender = cluster.http2(Some(&cluster.admin())).await;
    for path in ["/livez/ping", "/version", "/missing"] {
        let request = Request::head(format!("https://kubernetes{path}")).body(Full::default());
        let response = sender
            .send_request(request.expect("a request"))
            .await
            .expect("an answer");
        assert_eq!(
            response
                .into_body()
                .collect()
                .await
                .expect("a valid response")
                .to_bytes(),
            "",
            "{path}"
        );
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_responses_are_compressed_on_request() {
    let cluster = Cluster::start().await;
    let mut admin = cluster.admin_client().await;
    for index in 0..3 {
        let body = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": format!("c{index}")},
            "data": {"x": "x".repeat(100_000)}});
        let (status, body) = admin
            .post("/api/v1/namespaces/default/configmaps", &body)
            .await;
        assert_eq!(status, StatusCode::CREATED, "{body}");
    }
    let path = "/api/v1/namespaces/default/configmaps";
    let plain = admin.send(admin.request(Method::GET, path, "")).await;
    assert!(plain.headers().get(header::CONTENT_ENCODING).is_none());
    let plain = plain
        .into_body()
        .collect()
        .await
        .expect("a body")
        .to_bytes();
    let mut request = admin.request(Method::GET, path, "");
    request
        .headers_mut()
        .insert(header::ACCEPT_ENCODING, "gzip".parse().expect("a value"));
    let compressed = admin.send(request).await;
    assert_eq!(
        compressed
            .headers()
            .get(header::CONTENT_ENCODING)
            .map(|value| value.as_bytes()),
        Some(&b"gzip"[..])
    );
    let compressed = compressed
        .into_body()
        .collect()
        .await
        .expect("a body")
        .to_bytes();
    assert!(
        compressed.len() * 10 < plain.len(),
        "{} of {}",
        compressed.len(),
        plain.len()
    );
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn metrics_need_authorization() {
    let cluster = Cluster::start().await;
    let mut admin = cluster.admin_client().await;
    admin.get("/api/v1/namespaces/default").await;
    let (status, text) = admin.text(Method::GET, "/metrics", "").await;
    assert_eq!(status, StatusCode::OK);
    assert!(text.contains("apiserver_request_total{"), "{text}");
    let (_, text) = admin.text(Method::GET, "/metrics/slis", "").await;
    assert!(text.contains("kubernetes_healthcheck{"), "{text}");
    let unprivileged = cluster
        .ca
        .issue_client("nobody", None, apiserver::pki::COMPONENT_LIFETIME)
        .expect("issued");
    let (status, _) = cluster
        .client(Some(&unprivileged))
        .await
        .text(Method::GET, "/metrics", "")
        .await;
    assert_eq!(status, StatusCode::FORBIDDEN);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shutdown_ends_watches_and_idle_connections() {
    let cluster = Cluster::start().await;
    let mut watcher = cluster.admin_client().await;
    let request = watcher.request(
        Method::GET,
        "/api/v1/namespaces?watch=true&resourceVersion=0",
        "",
    );
    let mut response = watcher.send(request).await;
    let state = in_time("the first event", response.frame()).await;
    state.expect("the state").expect("a frame");
    let mut idle = cluster.connect(Some(&cluster.admin()), "http/1.1").await;
    idle.write_all(VERSION).await.expect("sent");
    let mut buffer = vec![0; 12];
    idle.read_exact(&mut buffer).await.expect("an answer");
    assert_eq!(buffer, b"HTTP/1.1 200");
    cluster.stop().await;
    while let Some(frame) = response.frame().await {
        frame.expect("the watch ends properly");
    }
    idle.read_to_end(&mut buffer)
        .await
        .expect("the idle connection ends properly");
}

/// A stopping server soon accepts no new connections, but it still serves slow clients that are
/// already connected.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shutdown_waits_for_recently_connected_clients() {
    let cluster = Cluster::start().await;
    let slow = TcpStream::connect(cluster.address())
        .await
        .expect("connected");
    let exchange = async {
        until("the listener is closed", async || {
            TcpStream::connect(cluster.address()).await.is_err()
        })
        .await;
        let roots = cluster.ca.roots().expect("roots");
        let admin = cluster.admin();
        let mut stream = session(slow, roots, Some(&admin), "http/1.1")
            .await
            .expect("a TLS session");
        // Wait longer than the server accepts new connections.
        tokio::time::sleep(Duration::from_millis(500)).await;
        stream.write_all(VERSION).await.expect("sent");
        let mut response = String::new();
        stream
            .read_to_string(&mut response)
            .await
            .expect("the connection ends properly");
        response
    };
    let ((), response) = tokio::join!(cluster.server.shutdown(), exchange);
    assert!(response.starts_with("HTTP/1.1 200 "), "{response}");
    cluster.stop().await;
}

/// One user has used up its limit. Other users, administrators and watches are not affected.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn in_flight_limit_affects_only_one_user() {
    // Connecting this often can take long. The requests must not time out before the end of the
    // test.
    let cluster =
        Cluster::start_with(|options| options.limits.request = scaled(Duration::from_secs(600)))
            .await;
    let issue = |name: &str| {
        cluster
            .ca
            .issue_client(name, None, apiserver::pki::COMPONENT_LIFETIME)
            .expect("issued")
    };
    let greedy = issue("greedy");
    let modest = issue("modest");
    // Send more requests than the limit allows, without their bodies.
    let mut connections = Vec::new();
    for _ in 0..520 {
        let mut stream = cluster.connect(Some(&greedy), "http/1.1").await;
        let head = "POST /api/v1/namespaces/default/pods HTTP/1.1\r\nhost: x\r\ncontent-length: 10\r\n\r\n";
        stream.write_all(head.as_bytes()).await.expect("sent");
        connections.push(stream);
    }
    let mut responses = tokio::task::JoinSet::new();
    for mut stream in connections {
        responses.spawn(async move {
            let mut response = vec![0; 4096];
            let read = stream.read(&mut response).await.unwrap_or(0);
            (
                String::from_utf8_lossy(&response[..read]).into_owned(),
                stream,
            )
        });
    }
    let path = "/apis/authentication.k8s.io/v1/selfsubjectreviews";
    let review = json!({"apiVersion": "authentication.k8s.io/v1", "kind": "SelfSubjectReview"});
    let (status, _) = cluster
        .client(Some(&modest))
        .await
        .post(path, &review)
        .await;
    assert_eq!(status, StatusCode::CREATED);
    let (status, _) = cluster
        .admin_client()
        .await
        .get("/api/v1/namespaces/default")
        .await;
    assert_eq!(status, StatusCode::OK);
    let (rejected, _) = responses
        .join_next()
        .await
        .expect("an answer")
        .expect("read");
    let rejected = rejected.to_lowercase();
    assert!(rejected.starts_with("http/1.1 429 "), "{rejected}");
    assert!(rejected.contains("retry-after: 1"), "{rejected}");
    responses.abort_all();
    cluster.stop().await;
}
