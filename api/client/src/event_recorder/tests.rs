//! Tests of the event recorder.

use std::convert::Infallible;

use bytes::Bytes;
use http_body_util::Full;
use k8s_openapi::api::core::v1::Node;
use parking_lot::Mutex;
use serde_json::Value;

use super::*;

/// Received requests and their bodies.
type Written = Arc<Mutex<Vec<(String, Value)>>>;

/// Returns a server that stores all requests. Patches fail with 404 if `events_expire`.
fn server(events_expire: bool) -> (Client, Written) {
    let written = Written::default();
    let log = Arc::clone(&written);
    let service = tower::service_fn(move |request: http::Request<kube::client::Body>| {
        let log = Arc::clone(&log);
        async move {
            let line = format!("{} {}", request.method(), request.uri().path());
            let patch = request.method() == Method::PATCH;
            let body = request.into_body().collect_bytes().await.expect("a body");
            log.lock()
                .push((line, serde_json::from_slice(&body).expect("JSON")));
            let code = if patch && events_expire { 404 } else { 200 };
            let response = http::Response::builder()
                .status(code)
                .body(Full::new(Bytes::from_static(b"{}")));
            Ok::<_, Infallible>(response.expect("a response"))
        }
    });
    (Client::in_process(service, |_| {}), written)
}

fn node() -> Node {
    Node {
        metadata: ObjectMeta {
            name: Some("n1".into()),
            ..ObjectMeta::default()
        },
        ..Node::default()
    }
}

#[tokio::test]
async fn repeated_event_increases_the_count() {
    let (client, written) = server(false);
    let recorder = EventRecorder::new(&client, "kubelet", Some("n1"));
    recorder.event(&node(), EventType::Normal, "NodeReady", "it is ready");
    recorder.event(&node(), EventType::Normal, "NodeReady", "it is ready");
    recorder.flush().await;
    let written = written.lock();
    let [(create, event), (update, patch)] = written.as_slice() else {
        panic!("two writes: {written:?}")
    };
    assert_eq!(create, "POST /api/v1/namespaces/default/events");
    assert_eq!(event["involvedObject"]["kind"], "Node");
    assert_eq!(
        event["source"],
        serde_json::json!({"component": "kubelet", "host": "n1"})
    );
    assert_eq!(
        (&event["count"], &event["type"]),
        (&serde_json::json!(1), &serde_json::json!("Normal"))
    );
    let name = event["metadata"]["name"].as_str().expect("a name");
    assert_eq!(
        update,
        &format!("PATCH /api/v1/namespaces/default/events/{name}")
    );
    assert_eq!(patch["count"], 2);
}

#[tokio::test]
async fn expired_event_is_created_again() {
    let (client, written) = server(true);
    let recorder = EventRecorder::new(&client, "kubelet", None);
    for _ in 0..2 {
        recorder.event(&node(), EventType::Warning, "Rebooted", "again");
    }
    recorder.flush().await;
    let written = written.lock();
    let methods: Vec<&str> = written
        .iter()
        .filter_map(|(line, _)| line.split(' ').next())
        .collect();
    assert_eq!(methods, ["POST", "PATCH", "POST"]);
}

#[tokio::test]
async fn events_are_dropped_if_the_server_does_not_respond() {
    let service = tower::service_fn(|_: http::Request<kube::client::Body>| {
        futures::future::pending::<Result<http::Response<Full<Bytes>>, Infallible>>()
    });
    let recorder = EventRecorder::new(&Client::in_process(service, |_| {}), "kubelet", None);
    for n in 0..2 * QUEUE_LIMIT {
        recorder.event(&node(), EventType::Normal, "Noise", n.to_string());
    }
    assert!(recorder.dropped() > 0);
}
