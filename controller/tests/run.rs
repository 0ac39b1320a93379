//! Runs all controllers against a fake API server that has a namespace without its default objects,
//! and a ReplicaSet without pods.

use std::convert::Infallible;

use bytes::Bytes;
use client::kube::client::Body;
use client::{Client, InformerFactory};
use futures::stream;
use http::{Method, Request, Response};
use http_body::Frame;
use http_body_util::combinators::BoxBody;
use http_body_util::{BodyExt, Full, StreamBody};
use k8s_openapi::api::core::v1::Pod;
use serde_json::{Value, json};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

type WriteSender = mpsc::UnboundedSender<(String, Value)>;

fn list(path: &str) -> Value {
    let resource = |name: &str, kind: &str| {
        json!({
            "resource": name,
            "responseKind": {"kind": kind},
            "scope": "Namespaced",
            "verbs": ["list", "watch", "delete"],
        })
    };
    let items = match path {
        "/api" => {
            let resources = [
                resource("pods", "Pod"),
                resource("secrets", "Secret"),
                resource("events", "Event"),
            ];
            json!([{"versions": [{"version": "v1", "resources": resources}]}])
        }
        "/apis" => {
            json!([{"metadata": {
                "name": "down",
            }, "versions": [{"version": "v1", "freshness": "Stale"}]}])
        }
        "/api/v1/namespaces" => {
            json!([{"metadata": {"name": "default", "uid": "n", "resourceVersion": "3"}}])
        }
        "/apis/apps/v1/replicasets" => json!([{
            "metadata": {"name": "web", "namespace": "default", "uid": "r", "resourceVersion": "4"},
            "spec": {
                "replicas": 3,
                "selector": {"matchLabels": {"a": "b"}},
                "template": {"metadata": {"labels": {"a": "b"}}},
            },
        }]),
        _ => json!([]),
    };
    json!({"metadata": {"resourceVersion": "9"}, "items": items})
}

async fn serve(
    request: Request<Body>,
    writes: WriteSender,
) -> Result<Response<BoxBody<Bytes, Infallible>>, Infallible> {
    let path = request.uri().path().to_owned();
    let watches = request
        .uri()
        .query()
        .is_some_and(|query| query.contains("watch"));
    let body = match (request.method(), watches) {
        (&Method::GET, true) => BodyExt::boxed(StreamBody::new(stream::pending::<
            Result<Frame<Bytes>, Infallible>,
        >())),
        (&Method::GET, false) => Full::new(Bytes::from(list(&path).to_string())).boxed(),
        _ => {
            let bytes = request
                .into_body()
                .collect()
                .await
                .map(|body| body.to_bytes())
                .unwrap_or_default();
            let mut object: Value = serde_json::from_slice(&bytes).unwrap_or_default();
            // A newer revision than in any list. The watch never delivers it.
            object["metadata"]["uid"] = json!(format!("u-{}", object["metadata"]["name"]));
            object["metadata"]["resourceVersion"] = json!("100");
            writes.send((path, object.clone())).ok();
            Full::new(Bytes::from(object.to_string())).boxed()
        }
    };
    Ok(Response::new(body))
}

#[tokio::test]
async fn missing_objects_are_created_once() {
    let (writes, mut received) = mpsc::unbounded_channel();
    let service = tower::service_fn(move |request: Request<Body>| {
        let writes = writes.clone();
        Box::pin(serve(request, writes))
            as futures::future::BoxFuture<
                'static,
                Result<Response<BoxBody<Bytes, Infallible>>, Infallible>,
            >
    });
    let client = Client::in_process(service, |_| {});
    let settings = controller_core::framework::settings::ControllerSettings {
        root_ca: "PEM".into(),
        ..Default::default()
    };
    let stop = CancellationToken::new();
    let clients = client.clone();
    let informers = InformerFactory::new(client);
    let running = tokio::spawn(controller::run(
        settings,
        Box::new(move |_| clients.clone()),
        informers.clone(),
        stop.clone(),
    ));
    let mut created = Vec::new();
    while created.len() < 5 {
        let (path, object) = received.recv().await.unwrap();
        match path.as_str() {
            "/api/v1/namespaces/default/pods" => created.push("pod".to_owned()),
            "/api/v1/namespaces/default/serviceaccounts"
            | "/api/v1/namespaces/default/configmaps" => {
                created.push(object["metadata"]["name"].as_str().unwrap().to_owned());
            }
            // Events and status updates.
            _ => {}
        }
    }
    created.sort();
    assert_eq!(
        created,
        ["default", "kube-root-ca.crt", "pod", "pod", "pod"]
    );
    // The watch never delivers the pods, but they are not created again, and the status counts
    // them.
    loop {
        let (path, object) = received.recv().await.unwrap();
        assert_ne!(path, "/api/v1/namespaces/default/pods");
        if path.ends_with("/replicasets/web/status") {
            assert_eq!(object["status"]["replicas"], 3);
            break;
        }
    }
    // An informer that is started only now cannot be synced.
    assert!(informers.packed_pods().is_synced());
    assert!(
        informers
            .packed::<k8s_openapi::api::apps::v1::ReplicaSet>()
            .is_synced()
    );
    assert!(
        !informers.get::<Pod>(client::ListScope::all()).is_synced(),
        "the pods are cached twice"
    );
    stop.cancel();
    running.await.unwrap().unwrap();
}
