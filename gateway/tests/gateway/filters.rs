//! Filters that need more than the head of a request: passwords, authentication servers, limits,
//! sessions, compression.

use std::io::Read;
use std::time::Duration;

use gateway_core::model::{
    AuthDialect, BasicAuth, Compression, Config, Filter, ForwardAuth, HeaderModifier, Limit,
    Mirror, Page, Protocol, Quota, Route, Session, SourceRanges, StreamRoute,
};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::backend::Backend;
use crate::fixture::*;

/// User `ann` with the password `secret`.
const HTPASSWD: &str = "ann:$2y$04$abcdefghijklmnopqrstuu2r9OfJnfCsdneAXAGHnS4UpFFP8WIrW";

fn filtered(filters: Vec<Filter>, backend: &Backend) -> Config {
    http_config(
        Route {
            filters,
            ..route("web")
        },
        &[backend.address],
    )
}

/// Returns the response to a GET request with one further header.
async fn send(header: &str) -> String {
    exchange(
        connect().await,
        &format!("GET / HTTP/1.1\r\nhost: a.test\r\n{header}\r\nconnection: close\r\n\r\n"),
    )
    .await
}

fn status(response: &str) -> &str {
    response.split(' ').nth(1).unwrap_or_default()
}

pub async fn changed_password_is_not_remembered() {
    let backend = Backend::start().await;
    let config = |htpasswd: &str| {
        filtered(
            vec![Filter::BasicAuth(BasicAuth {
                htpasswd: htpasswd.into(),
                ..BasicAuth::default()
            })],
            &backend,
        )
    };
    let gateway = Gateway::start(config(HTPASSWD)).await;
    let ann = "authorization: Basic YW5uOnNlY3JldA==";
    // Then `bob:secret` and `ann:wrong`.
    for (header, expected) in [
        (ann, "200"),
        (ann, "200"),
        ("authorization: Basic Ym9iOnNlY3JldA==", "401"),
        ("authorization: Basic YW5uOndyb25n", "401"),
    ] {
        assert_eq!(status(&send(header).await), expected, "{header}");
    }
    assert_eq!(backend.requests().len(), 2);
    gateway.configure(config("ann:{PLAIN}other"));
    until(async || status(&send(ann).await) == "401").await;
}

pub async fn request_is_forwarded_only_after_the_authentication_server_allows_it() {
    let backend = Backend::start().await;
    let server = Backend::start().await;
    let auth = Filter::ForwardAuth(Box::new(ForwardAuth {
        dialect: AuthDialect::Traefik,
        service: Some("auth".into()),
        url: "http://auth/fail-once".into(),
        response_headers: vec!["echo-x-forwarded-uri".into()],
        ..ForwardAuth::default()
    }));
    let mirror = Filter::Mirror(Mirror {
        service: "web".into(),
        numerator: 1,
        denominator: 1,
    });
    let page = Filter::UnavailablePage(Page {
        status: 200,
        ..Page::default()
    });
    let mut config = filtered(vec![mirror, page, auth], &backend);
    config.services.insert("auth".into(), service(&[]));
    let gateway = Gateway::start(config.clone()).await;
    let mut client = Client::http2(connect().await).await;
    assert_eq!(client.post("/refused", "").await.status(), 503);

    config
        .services
        .insert("auth".into(), service(&["127.0.0.1:1".parse().unwrap()]));
    gateway.configure(config.clone());
    until(async || {
        client
            .post("/refused", "")
            .await
            .body()
            .contains("the connection to it failed")
    })
    .await;

    config
        .services
        .insert("auth".into(), service(&[server.address]));
    gateway.configure(config);
    until(async || client.post("/refused", "body").await.body() == "GET /fail-once ").await;
    let response = client.post("/allowed", "body").await;
    assert_eq!(response.headers()["echo-echo-x-forwarded-uri"], "/allowed");
    until(async || backend.requests().len() >= 2).await;
    assert_eq!(backend.requests(), ["POST /allowed body"; 2]);
}

pub async fn relayed_refusal_of_a_head_request_has_no_body() {
    let backend = Backend::start().await;
    let auth = Filter::ForwardAuth(Box::new(ForwardAuth {
        dialect: AuthDialect::Traefik,
        service: Some("web".into()),
        url: "http://auth/fail-once".into(),
        ..ForwardAuth::default()
    }));
    let _gateway = Gateway::start(filtered(vec![auth], &backend)).await;
    let (client, connection) = h2::client::handshake(connect().await).await.unwrap();
    tokio::spawn(connection);
    let request = http::Request::head("http://a.test/").body(()).unwrap();
    let response = client
        .ready()
        .await
        .unwrap()
        .send_request(request, true)
        .unwrap()
        .0
        .await
        .unwrap();
    assert_eq!(response.status(), 500);
    assert!(response.into_body().data().await.is_none());
}

pub async fn limits_count_each_client() {
    let backend = Backend::start().await;
    let limit = |zone: &str, quota, status| {
        Filter::Limit(Limit {
            zone: zone.into(),
            quota,
            exempt: Vec::new(),
            status,
        })
    };
    let rate = Quota::Rate {
        requests: 1,
        period: Duration::from_secs(86_400),
        burst: 2,
    };
    let filters = vec![
        limit("requests", Quota::InFlight(1), 503),
        limit("rate", rate, 429),
    ];
    let _gateway = Gateway::start(filtered(filters, &backend)).await;
    let from = async |host| {
        status(&exchange(connect_from(host).await, &get("a.test", "/")).await).to_owned()
    };
    let mut waiting = connect_from(2).await;
    waiting
        .write_all(get("a.test", "/hang").as_bytes())
        .await
        .unwrap();
    until(async || !backend.requests().is_empty()).await;
    assert_eq!([from(2).await, from(3).await], ["503", "200"]);
    drop(waiting);
    until(async || from(2).await == "200").await;
    until(async || from(2).await == "429").await;
    assert_eq!(backend.requests().len(), 3);
}

pub async fn session_stays_with_its_endpoint() {
    let backends = [Backend::start().await, Backend::start().await];
    let filters = vec![Filter::Session(Session {
        name: "session".into(),
        ..Session::default()
    })];
    let addresses = backends.each_ref().map(|backend| backend.address);
    let _gateway = Gateway::start(http_config(
        Route {
            filters,
            ..route("web")
        },
        &addresses,
    ))
    .await;
    let response = send("session: unknown").await;
    let header = response
        .lines()
        .find(|line| line.starts_with("session: "))
        .unwrap();
    for _ in 0..3 {
        assert!(!send(header).await.contains("\nsession: "));
    }
    assert!(backends.iter().any(|backend| backend.requests().len() == 4));
}

pub async fn response_is_compressed_and_page_replaces_a_failure() {
    let backend = Backend::start().await;
    let set = vec![("content-type".to_owned(), "text/plain".to_owned())];
    let filters = vec![
        Filter::ResponseHeaders(HeaderModifier {
            set,
            ..HeaderModifier::default()
        }),
        Filter::Compress(Compression::default()),
        Filter::UnavailablePage(Page {
            status: 503,
            body: "back soon".into(),
            ..Page::default()
        }),
    ];
    let gateway = Gateway::start(filtered(filters.clone(), &backend)).await;
    // With HTTP/1.0, the body has no chunks.
    let mut stream = connect().await;
    let mut response = Vec::new();
    let body = "text ".repeat(50_000);
    let head = format!(
        "POST / HTTP/1.0\r\naccept-encoding: gzip\r\ncontent-length: {}\r\n\r\n",
        body.len()
    );
    stream
        .write_all(format!("{head}{body}").as_bytes())
        .await
        .unwrap();
    stream.read_to_end(&mut response).await.unwrap();
    let start = response
        .windows(4)
        .position(|bytes| bytes == b"\r\n\r\n")
        .unwrap()
        + 4;
    let mut text = String::new();
    flate2::read::GzDecoder::new(&response[start..])
        .read_to_string(&mut text)
        .unwrap();
    assert!(text == format!("POST / {body}") && response.len() < 10_000);

    gateway.configure(http_config(
        Route {
            filters,
            ..route("web")
        },
        &[],
    ));
    until(async || send("accept-encoding: gzip").await.ends_with("back soon")).await;
}

pub async fn source_ranges_apply_to_relayed_connections() {
    let backend = Backend::start().await;
    let mut backends = backends("web");
    let allow = Some(vec!["127.0.0.2/32".parse().unwrap()]);
    backends[0].filters.push(Filter::SourceRanges(SourceRanges {
        allow,
        deny: Vec::new(),
    }));
    let routes = vec![StreamRoute {
        backends,
        ..StreamRoute::default()
    }];
    let _gateway = Gateway::start(config(
        vec![("", Protocol::Tcp(routes))],
        service(&[backend.address]),
    ))
    .await;
    for (host, expected) in [(2, "200"), (3, "")] {
        assert_eq!(
            status(&exchange(connect_from(host).await, &get("a.test", "/")).await),
            expected
        );
    }
}
