//! Proxied requests to a pod, through a simulated node agent.

use std::convert::Infallible;
use std::io::Read as _;
use std::net::SocketAddr;

use bytes::Bytes;
use futures::StreamExt as _;
use http::{Method, Request, Response, StatusCode, header};
use http_body_util::combinators::BoxBody;
use http_body_util::{BodyExt as _, Full, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper::client::conn::http1;
use hyper::server::conn::http1 as server;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpListener;

use crate::agent::Agent;
use crate::support::{Cluster, POD, with_pod};

type BackendResponse = Response<BoxBody<Bytes, hyper::Error>>;

/// Starts a web server that plays the pod.
async fn start_backend() -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("bound");
    let address = listener.local_addr().expect("an address");
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let service =
                service_fn(|request| async { Ok::<_, Infallible>(respond(request).await) });
            let connection = server::Builder::new().serve_connection(TokioIo::new(stream), service);
            tokio::spawn(connection.with_upgrades());
        }
    });
    address
}

pub fn full_body(text: impl Into<Bytes>) -> BoxBody<Bytes, hyper::Error> {
    Full::new(text.into())
        .map_err(|never| match never {})
        .boxed()
}

pub async fn respond(mut request: Request<Incoming>) -> BackendResponse {
    let mut response = Response::new(full_body(""));
    match request.uri().path() {
        "/moved" => {
            *response.status_mut() = StatusCode::FOUND;
            response
                .headers_mut()
                .insert(header::LOCATION, "/elsewhere".parse().expect("a value"));
        }
        // Echo the body as an HTML page. The query is its encoding.
        "/page" => {
            let headers = response.headers_mut();
            headers.insert(
                header::CONTENT_TYPE,
                "text/html; charset=utf-8".parse().expect("a value"),
            );
            let encoding = request
                .uri()
                .query()
                .map(|query| query.parse().expect("a value"));
            headers.extend(encoding.map(|encoding| (header::CONTENT_ENCODING, encoding)));
            *response.body_mut() = full_body(
                request
                    .into_body()
                    .collect()
                    .await
                    .expect("a body")
                    .to_bytes(),
            );
        }
        // Echo the body as a stream.
        "/stream" => *response.body_mut() = request.into_body().boxed(),
        "/shout" => {
            *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
            response
                .headers_mut()
                .insert(header::CONNECTION, "Upgrade".parse().expect("a value"));
            response
                .headers_mut()
                .insert(header::UPGRADE, "shout".parse().expect("a value"));
            let upgrade = hyper::upgrade::on(&mut request);
            tokio::spawn(async move {
                let Ok(upgraded) = upgrade.await else { return };
                let mut io = TokioIo::new(upgraded);
                let mut input = [0; 5];
                io.read_exact(&mut input).await.expect("read");
                io.write_all(&input.to_ascii_uppercase())
                    .await
                    .expect("written");
                io.shutdown().await.expect("closed");
            });
        }
        _ => {
            let (parts, body) = request.into_parts();
            let body = body.collect().await.expect("a body").to_bytes();
            let headers: std::collections::BTreeMap<&str, &str> = parts
                .headers
                .iter()
                .map(|(name, value)| (name.as_str(), value.to_str().expect("text")))
                .collect();
            let echoed = json!({"method": parts.method.as_str(), "target": parts.uri.to_string(), "headers": headers,
                "body": String::from_utf8_lossy(&body)});
            *response.body_mut() = full_body(echoed.to_string());
        }
    }
    response
}

pub async fn cluster_with_running_pod() -> Cluster {
    with_running_pod(Cluster::start().await).await
}

pub async fn with_running_pod(cluster: Cluster) -> Cluster {
    let cluster = with_pod(cluster).await;
    let mut admin = cluster.admin_client().await;
    let status = json!({"status": {"phase": "Running", "podIP": "10.244.0.5", "podIPs": [{"ip": "10.244.0.5"}]}});
    let mut request = admin.request(Method::PATCH, &format!("{POD}/status"), status.to_string());
    let patch = "application/merge-patch+json".parse().expect("a value");
    request.headers_mut().insert(header::CONTENT_TYPE, patch);
    assert_eq!(admin.send(request).await.status(), StatusCode::OK);
    cluster
}

async fn cluster_with_backend() -> (Cluster, Agent) {
    let cluster = cluster_with_running_pod().await;
    let agent = Agent::start_with_backend(&cluster, "node-1", start_backend().await).await;
    (cluster, agent)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn proxied_request_has_no_credentials() {
    let (cluster, _agent) = cluster_with_backend().await;
    let mut admin = cluster.admin_client().await.with_token("secret");
    let body = "x".repeat(100_000);
    let (status, echoed) = admin
        .text(
            Method::PUT,
            &format!("{POD}/proxy/a//b?c=%zz"),
            body.clone(),
        )
        .await;
    assert_eq!(status, StatusCode::OK, "{echoed}");
    let echoed: Value = serde_json::from_str(&echoed).expect("JSON");
    assert_eq!(
        (&echoed["method"], &echoed["target"]),
        (&json!("PUT"), &json!("/a//b?c=%zz"))
    );
    assert_eq!(echoed["body"], body);
    assert_eq!(echoed["headers"]["host"], "kubernetes");
    assert_eq!(
        echoed["headers"]["x-forwarded-uri"],
        format!("{POD}/proxy/a//b")
    );
    assert!(echoed["headers"].get("authorization").is_none(), "{echoed}");

    let response = admin
        .send(admin.request(Method::GET, &format!("{POD}/proxy/moved"), ""))
        .await;
    assert_eq!(response.status(), StatusCode::FOUND);
    assert_eq!(
        response.headers()[header::LOCATION],
        format!("{POD}/proxy/elsewhere")
    );
    let response = admin
        .send(admin.request(Method::HEAD, &format!("{POD}/proxy/"), ""))
        .await;
    assert_eq!(response.status(), StatusCode::OK);
    let (_, echoed) = admin.get("/api/v1/nodes/node-1/proxy/stats/summary").await;
    assert_eq!(
        echoed["target"], "/stats/summary",
        "the kubelet API has its own session type"
    );
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bodies_are_streamed() {
    let (cluster, _agent) = cluster_with_backend().await;
    let io = TokioIo::new(cluster.connect(Some(&cluster.admin()), "http/1.1").await);
    let (mut sender, connection) = http1::handshake(io).await.expect("HTTP");
    tokio::spawn(connection);
    let (chunks, body) = futures::channel::mpsc::unbounded::<Bytes>();
    let body = StreamBody::new(body.map(|bytes| Ok::<_, Infallible>(Frame::data(bytes))));
    let request = Request::post(format!("{POD}/proxy/stream"))
        .header(header::HOST, "k")
        .body(body)
        .expect("a request");
    chunks.unbounded_send("one".into()).expect("sent");
    let mut response = sender
        .send_request(request)
        .await
        .expect("an answer")
        .into_body();
    // Each chunk comes back before the next one is sent, so nothing waits for the end of a body.
    for chunk in ["one", "two", "three"] {
        if chunk != "one" {
            chunks.unbounded_send(chunk.into()).expect("sent");
        }
        let frame = response
            .frame()
            .await
            .expect("a frame")
            .expect("read")
            .into_data()
            .expect("data");
        assert_eq!(frame, chunk);
    }
    drop(chunks);
    assert!(response.frame().await.is_none());
    cluster.stop().await;
}

pub async fn exchange(cluster: &Cluster, text: &str) -> String {
    let mut stream = cluster.connect(Some(&cluster.admin()), "http/1.1").await;
    stream.write_all(text.as_bytes()).await.expect("sent");
    let mut response = Vec::new();
    // The server may close the connection without a TLS close message.
    let _ = stream.read_to_end(&mut response).await;
    String::from_utf8_lossy(&response).into_owned()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn upgrades_need_the_consent_of_both_sides() {
    let (cluster, _agent) = cluster_with_backend().await;
    let head =
        |path: &str, more: &str| format!("GET {POD}/proxy{path} HTTP/1.1\r\nhost: k\r\n{more}\r\n");
    let upgrade = "connection: Upgrade\r\nupgrade: shout\r\n";
    let next = "GET /version HTTP/1.1\r\nhost: k\r\nconnection: close\r\n\r\n";

    let response = exchange(&cluster, &format!("{}hello", head("/shout", upgrade))).await;
    assert!(
        response.starts_with("HTTP/1.1 101 ") && response.ends_with("\r\n\r\nHELLO"),
        "{response}"
    );
    // The backend does not upgrade: the next request is for this server, and does not reach the
    // backend.
    let response = exchange(&cluster, &format!("{}{next}", head("/plain", upgrade))).await;
    assert_eq!(response.matches("HTTP/1.1 200 ").count(), 2, "{response}");
    assert!(response.contains("gitVersion"), "{response}");
    // The backend switches to a protocol that was not requested: the client's connection remains
    // HTTP.
    for other_headers in ["", "connection: Upgrade\r\nupgrade: whisper\r\n"] {
        let response = exchange(
            &cluster,
            &format!("{}{next}", head("/shout", other_headers)),
        )
        .await;
        assert!(
            response.starts_with("HTTP/1.1 503 ") && response.contains("gitVersion"),
            "{response}"
        );
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unreachable_backend_is_unavailable() {
    let cluster = cluster_with_backend().await.0;
    let mut admin = cluster.admin_client().await;
    // The agent was dropped. Wait until the server notices.
    while cluster.server.tunnels().is_connected("node-1") {
        tokio::task::yield_now().await;
    }
    let (status, body) = admin.get(&format!("{POD}/proxy/")).await;
    assert_eq!(
        (status, &body["reason"]),
        (
            StatusCode::SERVICE_UNAVAILABLE,
            &json!("ServiceUnavailable")
        )
    );
    assert!(
        body["message"]
            .as_str()
            .is_some_and(|message| message.starts_with("error trying to reach service: ")),
        "{body}"
    );
    // Unauthorized users do not learn whether the backend exists.
    let unprivileged = cluster
        .ca
        .issue_client("nobody", None, apiserver::pki::COMPONENT_LIFETIME)
        .expect("issued");
    let (status, _) = cluster
        .client(Some(&unprivileged))
        .await
        .get(&format!("{POD}/proxy/"))
        .await;
    assert_eq!(status, StatusCode::FORBIDDEN);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn links_in_pages_lead_through_the_proxy() {
    let (cluster, _agent) = cluster_with_backend().await;
    let mut admin = cluster.admin_client().await;
    let page = "<a href=/x>";
    let rewritten = format!("<a href={POD}/proxy/x>");
    let mut compressed = Vec::new();
    let mut encoder = flate2::read::GzEncoder::new(page.as_bytes(), flate2::Compression::fast());
    encoder.read_to_end(&mut compressed).expect("compressed");
    for (query, body, expected) in [
        ("", page.into(), &*rewritten),
        ("?gzip", compressed, &rewritten),
        ("?br", page.into(), page),
    ] {
        assert_eq!(
            admin
                .text(Method::POST, &format!("{POD}/proxy/page{query}"), body)
                .await
                .1,
            expected
        );
    }
    cluster.stop().await;
}
