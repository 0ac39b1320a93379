//! Authorization of watches: the verb and the name are checked for every form of the request.

use http::{Method, StatusCode};
use http_body_util::BodyExt as _;
use serde_json::json;

use super::raw_sockets::user_with;
use crate::support::{Client, Cluster};

const SECRETS: &str = "/api/v1/namespaces/default/secrets";

async fn cluster_with_secrets() -> Cluster {
    let cluster = Cluster::start().await;
    let mut admin = cluster.admin_client().await;
    for name in ["mine", "other"] {
        let secret =
            json!({"metadata": {"name": name}, "stringData": {"key": format!("{name}-key")}});
        assert_eq!(admin.post(SECRETS, &secret).await.0, StatusCode::CREATED);
    }
    cluster
}

/// Returns the status code and the whole body of a response.
async fn fetch(client: &mut Client, target: &str) -> (u16, String) {
    let response = client.send(client.request(Method::GET, target, "")).await;
    let status = response.status().as_u16();
    let body = response
        .into_body()
        .collect()
        .await
        .expect("a body")
        .to_bytes();
    (status, String::from_utf8_lossy(&body).into_owned())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn list_permission_does_not_allow_watches() {
    let cluster = cluster_with_secrets().await;
    let rules = json!([{"apiGroups": [""], "resources": ["secrets"], "verbs": ["get", "list"]}]);
    let mut reader = user_with(&cluster, "reader", false, rules).await;
    assert_eq!(fetch(&mut reader, SECRETS).await.0, 200);
    for query in [
        "watch=true",
        "watch=1",
        "watch",
        "watch=",
        "watch=yes",
        "watch=TRUE",
        "w%61tch=1",
    ] {
        let (status, body) =
            fetch(&mut reader, &format!("{SECRETS}?{query}&timeoutSeconds=1")).await;
        assert_eq!(status, 403, "{query}: {body}");
        let (status, body) = fetch(
            &mut reader,
            &format!("{SECRETS}/mine?{query}&timeoutSeconds=1"),
        )
        .await;
        assert_eq!(status, 403, "{query}: {body}");
    }
    for target in [
        "/api/v1/watch/namespaces/default/secrets?timeoutSeconds=1",
        "/api/v1/watch/namespaces/default/secrets/mine?timeoutSeconds=1",
        "/api/v1/watch/secrets?timeoutSeconds=1",
    ] {
        assert_eq!(fetch(&mut reader, target).await.0, 403, "{target}");
    }
    // With `watch=false`, the request is a list and ends.
    let list = fetch(
        &mut reader,
        &format!("{SECRETS}?watch=false&allowWatchBookmarks=true"),
    )
    .await;
    assert!(list.0 == 200 && list.1.contains("SecretList"), "{list:?}");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn permission_to_watch_one_object_does_not_allow_others() {
    let cluster = cluster_with_secrets().await;
    let rules = json!([{"apiGroups": [""], "resources": ["secrets"], "verbs": ["watch"], "resourceNames": ["mine"]}]);
    let mut watcher = user_with(&cluster, "watcher", false, rules).await;
    for target in [
        format!("{SECRETS}/mine?watch=1&timeoutSeconds=1"),
        format!("{SECRETS}/mine?watch=1&timeoutSeconds=1&fieldSelector=metadata.name=mine"),
        format!("{SECRETS}?watch=1&timeoutSeconds=1&fieldSelector=metadata.name=mine"),
        "/api/v1/watch/namespaces/default/secrets/mine?timeoutSeconds=1".to_owned(),
    ] {
        let (status, body) = fetch(&mut watcher, &target).await;
        assert_eq!(status, 200, "{target}: {body}");
        assert!(
            body.contains("\"mine\"") && !body.contains("\"other\""),
            "{target}: {body}"
        );
    }
    for (target, expected) in [
        (format!("{SECRETS}?watch=1"), 403),
        (format!("{SECRETS}/other?watch=1"), 403),
        (
            format!("{SECRETS}?watch=1&fieldSelector=metadata.name!=mine"),
            403,
        ),
        (
            format!("{SECRETS}?watch=1&fieldSelector=metadata.name=other"),
            403,
        ),
        (
            format!("{SECRETS}/mine?watch=1&fieldSelector=metadata.name=other"),
            400,
        ),
        (
            format!("{SECRETS}/mine?watch=1&fieldSelector=metadata.name!=mine"),
            400,
        ),
        (
            format!("{SECRETS}/mine?watch=1&fieldSelector=type=Opaque"),
            400,
        ),
        (
            "/api/v1/secrets?watch=1&fieldSelector=metadata.name=mine".to_owned(),
            403,
        ),
        (SECRETS.to_owned(), 403),
        (format!("{SECRETS}/mine"), 403),
    ] {
        let (status, body) = fetch(&mut watcher, &target).await;
        assert_eq!(status, expected, "{target}: {body}");
        assert!(!body.contains("other-key"), "{target}: {body}");
    }
    cluster.stop().await;
}
