//! Requests that could occupy a backend or the gateway, and connections that backends close or
//! upgrade.

use std::time::Duration;

use gateway_core::model::{BackendProtocol, Protocol, Route, Service, StreamRoute};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::backend::Backend;
use crate::fixture::*;

/// State of a socket in `/proc/net/tcp`.
const FIN_WAIT_1: &str = " 04 ";

/// Sends half of a request, to whose head the backend would respond.
async fn send_slow_body() -> TcpStream {
    let head =
        "POST /stream HTTP/1.1\r\nhost: a.test\r\nconnection: close\r\ncontent-length: 2\r\n\r\n";
    let mut stream = connect().await;
    stream
        .write_all(format!("{head}a").as_bytes())
        .await
        .unwrap();
    stream
}

pub async fn route_can_stream_requests() {
    let backend = Backend::start().await;
    let _gateway = Gateway::start(http_config(
        Route {
            streams_requests: true,
            ..route("web")
        },
        &[backend.address],
    ))
    .await;
    let mut status = [0; 12];
    send_slow_body()
        .await
        .read_exact(&mut status)
        .await
        .unwrap();
    assert_eq!(&status, b"HTTP/1.1 200");
}

pub async fn slow_body_does_not_occupy_the_backend() {
    check_slow_body(BackendProtocol::Http1).await;
}

pub async fn slow_body_does_not_occupy_a_backend_with_http2() {
    check_slow_body(BackendProtocol::Http2).await;
}

async fn check_slow_body(protocol: BackendProtocol) {
    let backend = Backend::start().await;
    let web = Service {
        protocol,
        ..service(&[backend.address])
    };
    let _gateway =
        Gateway::start(config(vec![("", Protocol::Http(vec![route("web")]))], web)).await;
    let slow = send_slow_body().await;
    let response = Client::http1(connect().await).await.post("/", "").await;
    assert_eq!(response.headers()["backend-connection"], "0");
    assert!(slow.try_read(&mut [0]).is_err());
    assert!(exchange(slow, "b").await.contains("\r\nab"));
}

pub async fn post_is_not_sent_on_a_connection_that_was_idle() {
    let backend = Backend::start().await;
    let gateway = Gateway::start(http_config(route("web"), &[backend.address])).await;
    let mut client = Client::http1(connect().await).await;
    let first = client.post("/", "").await;
    // A request is counted when its connection to the backend has returned to the pool.
    until(async || {
        gateway
            .metric(r#"requests_total{route="web",code="2xx"}"#)
            .await
            .is_some()
    })
    .await;
    tokio::time::sleep(Duration::from_millis(600)).await;
    let second = client.post("/", "").await;
    assert_ne!(
        second.headers()["backend-connection"],
        first.headers()["backend-connection"]
    );
}

pub async fn upgrade_uses_http1_beside_http2() {
    let backend = Backend::start().await;
    let mut web = service(&[backend.address]);
    web.protocol = BackendProtocol::Http2;
    let _gateway =
        Gateway::start(config(vec![("", Protocol::Http(vec![route("web")]))], web)).await;
    WebSocket::open().await.assert_works().await;
    assert_eq!(
        Client::http1(connect().await)
            .await
            .post("/", "body")
            .await
            .body(),
        "POST / body"
    );
}

pub async fn loops_end() {
    let mut config = http_config(route("web"), &[ADDRESS.parse().unwrap()]);
    config.node_address = Some([127, 0, 0, 1].into());
    for (port, endpoint) in [
        (81, "127.0.0.2:81"),
        (82, "127.0.0.1:83"),
        (83, "127.0.0.1:82"),
    ] {
        let relay = StreamRoute {
            backends: backends(endpoint),
            ..StreamRoute::default()
        };
        config.listeners.push(listener(
            &format!("0.0.0.0:{port}"),
            vec![("", Protocol::Tcp(vec![relay]))],
        ));
        config
            .services
            .insert(endpoint.into(), service(&[endpoint.parse().unwrap()]));
    }
    let gateway = Gateway::start(config).await;
    let response = exchange(connect().await, &get("a.test", "/")).await;
    assert!(response.starts_with("HTTP/1.1 508"), "{response}");
    for address in ["127.0.0.1:81", "127.0.0.1:82"] {
        assert_eq!(
            exchange(TcpStream::connect(address).await.unwrap(), "").await,
            ""
        );
    }
    assert!(gateway.metric("connections_total").await < Some(50));
}

pub async fn connection_counts_until_the_client_has_taken_its_response() {
    let backend = Backend::start().await;
    let gateway = Gateway::start(http_config(route("web"), &[backend.address])).await;
    let mut stream = connect_with_small_buffer(2).await;
    let body = "x".repeat(20_000);
    let head =
        "POST / HTTP/1.1\r\nhost: a.test\r\nconnection: close\r\ncontent-length: 20000\r\n\r\n";
    stream
        .write_all(format!("{head}{body}").as_bytes())
        .await
        .unwrap();
    // The gateway has sent all that it can, and has shut down its direction.
    let sockets = gateway.processes()[0].join("net/tcp");
    until(async || {
        std::fs::read_to_string(&sockets)
            .unwrap()
            .contains(FIN_WAIT_1)
    })
    .await;
    assert_eq!(gateway.metric("open_connections").await, Some(1));
    assert!(exchange(stream, "").await.ends_with(&body));
    until(async || gateway.metric("open_connections").await == Some(0)).await;
}
