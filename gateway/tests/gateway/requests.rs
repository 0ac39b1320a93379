//! Forwarding of requests.

use std::time::Duration;

use gateway_core::model::{BackendProtocol, Filter, Mirror, Protocol, Retry, Route, Timeouts};
use http::Request;
use http_body_util::BodyExt;
use tokio::net::TcpStream;

use crate::backend::Backend;
use crate::fixture::*;

const CHUNKED: &str =
    "POST / HTTP/1.1\r\nhost: a.test\r\nconnection: close\r\ntransfer-encoding: chunked\r\n\r\n";

pub async fn keep_alive_reuses_the_connection_to_the_backend() {
    let backend = Backend::start().await;
    let _gateway = Gateway::start(http_config(route("web"), &[backend.address])).await;
    for mut client in [
        Client::http1(connect().await).await,
        Client::http2(connect().await).await,
    ] {
        let large = "x".repeat(3 << 20);
        let response = client.post("/a/../b", &large).await;
        assert!(*response.body() == format!("POST /a/../b {large}"));
        assert_eq!(response.headers()["echo-host"], "a.test");
        let mut connections = Vec::new();
        for _ in 0..20 {
            connections
                .push(client.post("/", "body").await.headers()["backend-connection"].clone());
        }
        connections.dedup();
        // A slow host may pause for longer than connections stay in the pool.
        assert!(connections.len() < 10, "{connections:?}");
    }
    let response = exchange(connect().await, "GET /old HTTP/1.0\r\n\r\n").await;
    assert!(
        response.starts_with("HTTP/1.0 200") && response.ends_with("GET /old "),
        "{response}"
    );
}

pub async fn grpc_streams_with_trailers() {
    let backend = Backend::start().await;
    let mut web = service(&[backend.address]);
    web.protocol = BackendProtocol::Http2;
    let _gateway =
        Gateway::start(config(vec![("", Protocol::Http(vec![route("web")]))], web)).await;
    let (client, connection) = h2::client::handshake(connect().await).await.unwrap();
    tokio::spawn(connection);
    let request = Request::post("http://a.test/stream")
        .header("te", "trailers")
        .body(())
        .unwrap();
    let (response, mut messages) = client
        .ready()
        .await
        .unwrap()
        .send_request(request, false)
        .unwrap();
    let (head, mut body) = response.await.unwrap().into_parts();
    assert_eq!(head.headers["echo-te"], "trailers");
    for (message, is_last) in [("one", false), ("two", true)] {
        messages.send_data(message.into(), is_last).unwrap();
        assert_eq!(body.data().await.unwrap().unwrap(), message);
    }
    while let Some(data) = body.data().await {
        assert!(data.unwrap().is_empty());
    }
    assert_eq!(body.trailers().await.unwrap().unwrap()["grpc-status"], "0");
    assert_eq!(
        Client::http1(connect().await)
            .await
            .post("/", "body")
            .await
            .body(),
        "POST / body"
    );
}

pub async fn responses_to_head_have_no_body() {
    let backend = Backend::start().await;
    let hosts = vec![("a.test", Protocol::Http(vec![route("web")]))];
    let _gateway = Gateway::start(config(hosts, service(&[backend.address]))).await;
    let (mut client, connection) = h2::client::handshake(connect().await).await.unwrap();
    tokio::spawn(connection);
    for (uri, status) in [("http://a.test/", 200), ("http://b.test/", 404)] {
        client = client.ready().await.unwrap();
        let (response, _) = client
            .send_request(Request::head(uri).body(()).unwrap(), true)
            .unwrap();
        let response = response.await.unwrap();
        assert_eq!(response.status(), status);
        assert!(response.into_body().data().await.is_none());
    }
}

pub async fn retry_sends_the_body_again() {
    let backend = Backend::start().await;
    let retry = Some(Retry {
        attempts: 1,
        codes: vec![500],
        backoff: Duration::ZERO,
    });
    let _gateway = Gateway::start(http_config(
        Route {
            retry,
            ..route("web")
        },
        &[backend.address],
    ))
    .await;
    let mut client = Client::http1(connect().await).await;
    assert_eq!(client.post("/fail-once", "body").await.status(), 200);
    assert_eq!(backend.requests(), ["POST /fail-once body"; 2]);
    assert_eq!(
        client
            .post("/fail-once", &"x".repeat(2 << 20))
            .await
            .status(),
        500
    );
}

pub async fn timeouts_cover_head_and_body() {
    let backend = Backend::start().await;
    let timeout = Some(Duration::from_millis(200));
    for timeouts in [
        Timeouts {
            request: timeout,
            ..Timeouts::default()
        },
        Timeouts {
            backend_request: timeout,
            ..Timeouts::default()
        },
        Timeouts {
            read: timeout,
            ..Timeouts::default()
        },
    ] {
        let gateway = Gateway::start(http_config(
            Route {
                timeouts,
                ..route("web")
            },
            &[backend.address],
        ))
        .await;
        let mut client = Client::http2(connect().await).await;
        assert_eq!(client.post("/hang", "").await.status(), 504);
        // On a slow host, even the head can be late.
        until(async || match client.begin("/hang-in-body", "").await {
            Ok(response) if response.status() == 200 => response.collect().await.is_err(),
            _ => false,
        })
        .await;
        gateway.configure(Default::default());
        until(async || TcpStream::connect(ADDRESS).await.is_err()).await;
    }
}

pub async fn streamed_body_is_limited() {
    let backend = Backend::start().await;
    let limited = Route {
        max_body_bytes: Some(5),
        ..route("web")
    };
    let _gateway = Gateway::start(http_config(limited, &[backend.address])).await;
    for (body, status) in [("3\r\nabc\r\n2\r\nde", 200), ("3\r\nabc\r\n3\r\ndef", 413)] {
        let response = exchange(connect().await, &format!("{CHUNKED}{body}\r\n0\r\n\r\n")).await;
        assert!(
            response.starts_with(&format!("HTTP/1.1 {status}")),
            "{response}"
        );
    }
    assert_eq!(backend.requests(), ["POST / abcde"]);
}

pub async fn mirror_gets_the_body() {
    let backend = Backend::start().await;
    let copy = Backend::start().await;
    let mirror = |service: &str| {
        Filter::Mirror(Mirror {
            service: service.into(),
            numerator: 1,
            denominator: 1,
        })
    };
    let filters = vec![mirror("down"), mirror("copy")];
    let mut config = http_config(
        Route {
            filters,
            ..route("web")
        },
        &[backend.address],
    );
    config
        .services
        .insert("down".into(), service(&["127.0.0.1:1".parse().unwrap()]));
    config
        .services
        .insert("copy".into(), service(&[copy.address]));
    let _gateway = Gateway::start(config).await;
    let response = exchange(
        connect().await,
        &format!("{CHUNKED}1\r\na\r\n1\r\nb\r\n0\r\n\r\n"),
    )
    .await;
    assert!(response.ends_with("POST / ab"), "{response}");
    until(async || !copy.requests().is_empty()).await;
    assert_eq!(copy.requests(), ["POST / ab"]);
}

pub async fn smuggled_request_does_not_reach_the_backend() {
    let backend = Backend::start().await;
    let _gateway = Gateway::start(http_config(route("web"), &[backend.address])).await;
    let hidden = get("a.test", "/hidden");
    let length = hidden.len();
    for rest in [
        format!(
            "content-length: {}\r\ntransfer-encoding: chunked\r\n\r\n0\r\n\r\n{hidden}",
            length + 5
        ),
        format!("connection: close, content-length\r\ncontent-length: {length}\r\n\r\n{hidden}"),
        format!("content-length: 0\r\ncontent-length: {length}\r\n\r\n{hidden}"),
        format!("transfer-encoding: identity, chunked\r\n\r\n0\r\n\r\n{hidden}"),
        format!("transfer-encoding : chunked\r\n\r\n0\r\n\r\n{hidden}"),
    ] {
        let response = exchange(
            connect().await,
            &format!("GET / HTTP/1.1\r\nhost: a.test\r\n{rest}"),
        )
        .await;
        assert_eq!(response.matches("\r\ndate: ").count(), 1, "{response}");
    }
    assert_eq!(
        backend.requests(),
        ["GET / ".to_owned(), format!("GET / {hidden}")]
    );
}

pub async fn slow_clients_are_disconnected() {
    let mut config = http_config(route("web"), &[]);
    config.listeners.push(listener(
        "127.0.0.1:443",
        vec![("", Protocol::TlsPassthrough(Vec::new()))],
    ));
    let _gateway = Gateway::start(config).await;
    let tls = TcpStream::connect("127.0.0.1:443").await.unwrap();
    let silent = connect().await;
    let slow = connect().await;
    let responses = tokio::join!(
        exchange(silent, ""),
        exchange(slow, "GET / HTTP/1.1\r\nhost: a.test\r\nx-slow: "),
        exchange(tls, "\x16\x03\x01")
    );
    assert_eq!(responses, Default::default());
}

pub async fn proxy_protocol_only_from_configured_addresses() {
    let backend = Backend::start().await;
    let mut gateway = Gateway::new(http_config(route("web"), &[backend.address]));
    gateway
        .options
        .trusted_proxies
        .proxy_protocol
        .push("127.0.0.2/32".parse().unwrap());
    let _gateway = gateway.started().await;
    let from_proxy = async || connect_from(2).await;
    let request = format!(
        "PROXY TCP4 192.0.2.7 127.0.0.1 1 80\r\n{}",
        get("a.test", "/")
    );
    assert!(
        exchange(from_proxy().await, &request)
            .await
            .contains("echo-x-forwarded-for: 192.0.2.7\r\n")
    );
    assert_eq!(exchange(from_proxy().await, &get("a.test", "/")).await, "");
    assert!(
        exchange(connect().await, &request)
            .await
            .starts_with("HTTP/1.1 400")
    );
}

pub async fn requests_are_logged_and_counted() {
    let mut gateway = Gateway::new(http_config(route("web"), &["127.0.0.1:1".parse().unwrap()]));
    let path = gateway.dir().join("access.log");
    gateway.options.access_log = Some(path.clone());
    let gateway = gateway.started().await;
    assert!(
        exchange(connect().await, &get("a.test", "/p?secret"))
            .await
            .starts_with("HTTP/1.1 503")
    );
    until(async || std::fs::read(&path).unwrap().ends_with(b"\n")).await;
    let entry: serde_json::Value = serde_json::from_slice(&std::fs::read(&path).unwrap()).unwrap();
    let fields = ["client", "host", "path", "status", "route", "endpoint"]
        .map(|name| entry[name].to_string());
    assert_eq!(
        fields.join(" "),
        r#""127.0.0.1" "a.test" "/p" 503 "web" "127.0.0.1:1""#
    );
    assert!(
        entry["error"].as_str().unwrap().contains("refused"),
        "{entry}"
    );
    assert_eq!(
        gateway
            .metric(r#"requests_total{route="web",code="5xx"}"#)
            .await,
        Some(1)
    );
    assert_eq!(
        gateway.metric(r#"retries_total{route="web"}"#).await,
        Some(3)
    );
    let failures = gateway.failures().await;
    let [error] = &failures.unanswered[..] else {
        panic!("{failures:?}")
    };
    assert!(
        error.service == "web" && error.backend == "127.0.0.1:1",
        "{error:?}"
    );
    assert!(error.message.contains("refused"), "{error:?}");
}
