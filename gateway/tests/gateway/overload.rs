//! Clients that use up the memory of the gateway.

use std::time::Duration;

use gateway::TrustedProxies;
use gateway_core::model::{Match, PathMatch, Protocol, Route};
use http::Request;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::backend::Backend;
use crate::downloads::serve_videos;
use crate::fixture::*;

/// Last byte of the address of a proxy that sends `X-Forwarded-For`.
const HTTP_PROXY: u8 = 2;
/// Last byte of the address of a proxy that sends the PROXY protocol.
const TCP_PROXY: u8 = 3;
const PADDING_BYTES: usize = 60_000;

/// Starts a gateway whose memory limit is `spare` bytes above twice its idle usage.
async fn start(backend: &Backend, spare: u64) -> Gateway {
    let mut gateway = Gateway::start(http_config(route("web"), &[backend.address])).await;
    assert!(is_served(connect().await).await);
    gateway.stop_agent().await;
    gateway.options.memory_limit = gateway.metric("memory_bytes").await.unwrap() * 2 + spare;
    let network = |host| vec![format!("127.0.0.{host}/32").parse().unwrap()];
    gateway.options.trusted_proxies = TrustedProxies {
        proxy_protocol: network(TCP_PROXY),
        forwarded_headers: network(HTTP_PROXY),
    };
    gateway.start_agent();
    until(async || !gateway.processes()[0].exists()).await;
    gateway
}

async fn connect_through_proxy(client: &str) -> TcpStream {
    let mut stream = connect_from(TCP_PROXY).await;
    stream
        .write_all(format!("PROXY TCP4 {client} 127.0.0.1 1 80\r\n").as_bytes())
        .await
        .unwrap();
    stream
}

/// Sends a large request that gets no response.
async fn occupy(mut stream: TcpStream) -> TcpStream {
    let request = format!(
        "POST /hang HTTP/1.1\r\nhost: a.test\r\nx: {}\r\n\r\n",
        "x".repeat(PADDING_BYTES)
    );
    // Fails if the connection is refused.
    stream.write_all(request.as_bytes()).await.ok();
    stream
}

pub async fn connections_are_refused_near_the_memory_limit() {
    let backend = Backend::start().await;
    let gateway = start(&backend, 8 << 20).await;
    let mut websocket = WebSocket::open().await;
    let mut hogs = Vec::new();
    while is_served(connect().await).await {
        assert!(hogs.len() < 300, "no connection was refused");
        hogs.push(occupy(connect_from(HTTP_PROXY).await).await);
    }
    assert!(gateway.metric("refused_connections_total").await > Some(0));
    assert_eq!(gateway.metric("evicted_connections_total").await, Some(0));
    websocket.assert_works().await;
    drop(hogs);
    until(async || is_served(connect().await).await).await;
}

pub async fn connections_of_one_client_do_not_lock_out_others() {
    let backend = Backend::start().await;
    let gateway = start(&backend, 16 << 20).await;
    let mut websocket = WebSocket::open().await;
    let mut hogs = Vec::new();
    // Without pressure, a client may exceed its share.
    for _ in 0..50 {
        hogs.push(connect_through_proxy("192.0.2.1").await);
    }
    assert!(is_served(connect_through_proxy("192.0.2.1").await).await);
    for _ in 0..400 {
        hogs.push(occupy(connect_through_proxy("192.0.2.1").await).await);
        assert!(is_served(connect_through_proxy("192.0.2.2").await).await);
    }
    until(async || gateway.metric("evicted_connections_total").await > Some(0)).await;
    websocket.assert_works().await;
}

pub async fn streams_of_one_client_do_not_lock_out_others() {
    let backend = Backend::start().await;
    let gateway = start(&backend, 32 << 20).await;
    let mut websocket = WebSocket::open().await;
    let mut responses = Vec::new();
    let mut clients = Vec::new();
    let padding = "x".repeat(PADDING_BYTES);
    for _ in 0..4 {
        let (client, connection) = h2::client::handshake(connect_from(4).await).await.unwrap();
        tokio::spawn(connection);
        clients.push(client);
    }
    for number in 0..400 {
        let request = Request::post("http://a.test/hang")
            .header("x", &padding)
            .body(())
            .unwrap();
        // Fails after the eviction.
        if let Ok(mut client) = clients[number % 4].clone().ready().await {
            responses.push(client.send_request(request, true));
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
        assert!(is_served(connect().await).await);
    }
    assert_eq!(gateway.metric("evicted_connections_total").await, Some(4));
    websocket.assert_works().await;
}

pub async fn stalled_downloads_of_many_clients_do_not_lock_out_others() {
    let backend = Backend::start().await;
    let videos = serve_videos();
    let gateway = start(&backend, 16 << 20).await;
    let matches = vec![Match {
        path: PathMatch::Prefix("/video".into()),
        ..Match::default()
    }];
    let routes = vec![
        route("web"),
        Route {
            matches,
            ..route("videos")
        },
    ];
    let mut both = config(
        vec![("", Protocol::Http(routes))],
        service(&[backend.address]),
    );
    both.services.insert("videos".into(), service(&[videos]));
    gateway.configure(both);
    let mut websocket = WebSocket::open().await;
    let mut downloads = Vec::new();
    // Each client stays within its share, and the process alone within the limit.
    for host in (10..250).cycle() {
        let mut stream = connect_from(host).await;
        // Both fail if the connection is refused.
        stream
            .write_all(get("a.test", "/video").as_bytes())
            .await
            .ok();
        stream.read_u8().await.ok();
        downloads.push(stream);
        if gateway.metric("evicted_connections_total").await > Some(0) {
            break;
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    until(async || is_served(connect().await).await).await;
    websocket.assert_works().await;
}

pub async fn bodies_are_streamed_when_the_memory_for_buffering_is_used_up() {
    let backend = Backend::start().await;
    let gateway = start(&backend, 16 << 20).await;
    let part = vec![b'x'; 1_000_000];
    let mut uploads = Vec::new();
    // The bodies have more than an eighth of the limit. The backend responds to the head of each
    // request that it gets.
    for _ in 0..gateway.options.memory_limit / 8_000_000 + 2 {
        let head = "POST /early HTTP/1.1\r\nhost: a.test\r\ncontent-length: 1000001\r\n\r\n";
        let mut stream = connect_from(HTTP_PROXY).await;
        stream
            .write_all(&[head.as_bytes(), &part].concat())
            .await
            .ok();
        uploads.push(stream);
    }
    until(async || {
        uploads
            .iter()
            .any(|upload| upload.try_read(&mut [0]).is_ok())
    })
    .await;
    assert_eq!(
        gateway
            .metric(r#"requests_total{route="web",code="4xx"}"#)
            .await
            .unwrap_or(0),
        0
    );
}
