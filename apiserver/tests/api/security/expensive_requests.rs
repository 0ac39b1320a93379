//! Requests that need much work or large responses: other clients must not notice them.

use apiserver::{Identity, ServerBody, User};
use bytes::Bytes;
use http::{HeaderValue, Method, Request, Response, header};
use http_body_util::{BodyExt as _, Full};
use serde_json::{Map, Value, json};
use tower::Service as _;

use super::raw_sockets::{user, user_with};
use crate::support::Cluster;

const MAPS: &str = "/api/v1/namespaces/default/configmaps";
const TABLE: &str = "application/json;as=Table;v=v1;g=meta.k8s.io";
const PROTOBUF: &str = "application/vnd.kubernetes.protobuf";
/// Number of requests of another client that the server must answer during an expensive one.
const MIN_ANSWERED: usize = 5;

/// With one thread, the other client gets no response while that thread works for the expensive
/// request.
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn expensive_requests_do_not_block_other_clients() {
    let cluster = Cluster::start().await;
    let mut admin = cluster.admin_client().await;
    let data: Map<String, Value> = (0..8000).map(|n| (format!("k{n}"), "v".into())).collect();
    for name in ["a", "b", "c"] {
        let (status, body) = admin
            .post(MAPS, &json!({"metadata": {"name": name}, "data": data}))
            .await;
        assert_eq!(status, 201, "{body}");
    }
    let rules = json!([{"apiGroups": [""], "resources": ["configmaps"], "verbs": ["*"]}]);
    user_with(&cluster, "greedy", false, rules).await;
    let patch = r#"[{"op": "add", "path": "/data/new", "value": "x"}]"#;
    for (method, path, accept, body) in [
        (Method::GET, "?includeObject=None", TABLE, ""),
        (Method::GET, "", PROTOBUF, ""),
        (Method::GET, "?watch=true&resourceVersion=0", TABLE, ""),
        (Method::PATCH, "/a?dryRun=All", "application/json", patch),
        (Method::DELETE, "?dryRun=All", "application/json", ""),
    ] {
        let mut greedy = cluster.client(Some(&user(&cluster, "greedy"))).await;
        let mut request = greedy.request(method.clone(), &format!("{MAPS}{path}"), body);
        request
            .headers_mut()
            .insert(header::ACCEPT, HeaderValue::from_static(accept));
        if method == Method::PATCH {
            let kind = HeaderValue::from_static("application/json-patch+json");
            request.headers_mut().insert(header::CONTENT_TYPE, kind);
        }
        let mut other = cluster.admin_client().await;
        let mut answered = 0;
        let mut expensive = std::pin::pin!(async {
            let mut response = greedy.send(request).await;
            // A watch encodes its objects after it has sent the headers.
            assert!(
                response
                    .body_mut()
                    .frame()
                    .await
                    .is_some_and(|frame| frame.is_ok())
            );
            response
        });
        let response = loop {
            tokio::select! {
                biased;
                response = &mut expensive => break response,
                (status, _) = other.get("/api/v1/namespaces/default") => {
                    assert_eq!(status, 200);
                    answered += 1;
                }
            }
        };
        assert_eq!(response.status(), 200, "{method} {path}");
        assert!(
            answered >= MIN_ANSWERED,
            "{method} {path}: {answered} requests were answered meanwhile"
        );
    }
    cluster.stop().await;
}

async fn list(cluster: &Cluster) -> Response<ServerBody> {
    let mut request = Request::get(MAPS)
        .body(Full::<Bytes>::default())
        .expect("a request");
    let admin = User::from_certificate("admin", &["system:masters".to_owned()]);
    request.extensions_mut().insert(Identity(admin));
    cluster
        .server
        .service()
        .call(request)
        .await
        .unwrap_or_else(|never| match never {})
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lists_of_slow_clients_share_the_stored_values() {
    let cluster = Cluster::start().await;
    let mut admin = cluster.admin_client().await;
    let mut values = Vec::new();
    // The list changes between the requests, so a cache of whole lists would not help.
    for name in ["a", "b", "c"] {
        let object = json!({"metadata": {"name": name}, "data": {"x": name.repeat(200_000)}});
        assert_eq!(admin.post(MAPS, &object).await.0, 201);
        let mut response = list(&cluster).await;
        let mut text = Vec::new();
        let mut found = Vec::new();
        while let Some(frame) = response.body_mut().frame().await {
            let chunk = frame.expect("a frame").into_data().expect("data");
            text.extend_from_slice(&chunk);
            if chunk.len() > 200_000 {
                found.push(chunk);
            }
        }
        let document: Value = serde_json::from_slice(&text).expect("JSON");
        assert_eq!(
            document["items"].as_array().map(Vec::len),
            Some(found.len())
        );
        values.push(found);
    }
    for found in &values {
        assert_eq!(
            found[0].as_ptr(),
            values[2][0].as_ptr(),
            "each list has a copy"
        );
    }
    cluster.stop().await;
}
