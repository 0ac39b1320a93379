//! Invalid and expired tokens, and forged identity headers.

use http::{Method, StatusCode};
use serde_json::{Value, json};

use super::raw_sockets::{codes, exchange};
use crate::support::{Cluster, POD, cluster_with_pod};

/// Creates a service account in the namespace `default`, and returns a token for it.
pub async fn token(cluster: &Cluster, account: &str, spec: &Value) -> String {
    let mut admin = cluster.admin_client().await;
    let path = "/api/v1/namespaces/default/serviceaccounts";
    let (status, body) = admin
        .post(path, &json!({"metadata": {"name": account}}))
        .await;
    assert!(
        matches!(status, StatusCode::CREATED | StatusCode::CONFLICT),
        "{body}"
    );
    let (status, body) = admin
        .post(&format!("{path}/{account}/token"), &json!({"spec": spec}))
        .await;
    assert_eq!(status, StatusCode::CREATED, "{body}");
    body["status"]["token"]
        .as_str()
        .expect("a token")
        .to_owned()
}

/// Returns the status code of `GET /api` with additional headers.
async fn code(cluster: &Cluster, headers: &str) -> u16 {
    let request = format!("GET /api HTTP/1.1\r\nhost: k\r\nconnection: close\r\n{headers}\r\n");
    let response = exchange(cluster, None, request).await;
    *codes(&response).first().expect("an answer")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn malformed_tokens_are_rejected() {
    let cluster = Cluster::start().await;
    let token = token(&cluster, "robot", &json!({})).await;
    let (claims, signature) = token.rsplit_once('.').expect("a signature");
    for valid in [
        format!("Bearer {token}"),
        format!("bearer {token}"),
        format!("BEARER {token} "),
    ] {
        assert_eq!(
            code(&cluster, &format!("authorization: {valid}\r\n")).await,
            200,
            "{valid}"
        );
    }
    let truncated = &token[..token.len() - 4];
    for invalid in [
        String::new(),
        token.clone(),
        "Bearer".to_owned(),
        "Bearer ".to_owned(),
        format!("Bearer{token}"),
        format!("Bearer  {token}"),
        format!("Bearer {token} {token}"),
        format!("Bearer {token},Bearer {token}"),
        format!("Bearer Bearer {token}"),
        format!("Basic {token}"),
        format!("Bearer {truncated}"),
        format!("Bearer {token}A"),
        format!("Bearer {token}="),
        format!("Bearer {claims}."),
        format!("Bearer {claims}"),
        format!(
            "Bearer {claims}.{}",
            signature.chars().rev().collect::<String>()
        ),
        // `{"alg":"none"}`, and an algorithm that would use the public key as its secret.
        format!(
            "Bearer eyJhbGciOiJub25lIn0.{}.",
            claims.split_once('.').expect("claims").1
        ),
        format!(
            "Bearer eyJhbGciOiJIUzI1NiJ9.{}.{signature}",
            claims.split_once('.').expect("claims").1
        ),
    ] {
        assert_eq!(
            code(&cluster, &format!("authorization: {invalid}\r\n")).await,
            401,
            "{invalid}"
        );
    }
    let header = format!("authorization: Bearer {token}\r\n");
    assert_eq!(
        code(&cluster, &header.repeat(2)).await,
        401,
        "two headers are ambiguous"
    );
    assert_eq!(
        code(&cluster, &format!("authorization: Bearer x\r\n{header}")).await,
        401
    );
    // Headers of an authenticating proxy are ignored, because none is configured.
    for headers in [
        "x-remote-user: admin\r\nx-remote-group: system:masters\r\n",
        "x-forwarded-user: admin\r\n",
    ] {
        assert_eq!(code(&cluster, headers).await, 401, "{headers}");
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tokens_are_valid_only_while_their_bound_object_exists() {
    let cluster = cluster_with_pod().await;
    let mut admin = cluster.admin_client().await;
    let bound = |kind: &str, name: &str| json!({"boundObjectRef": {"kind": kind, "apiVersion": "v1", "name": name}});
    let secret = json!({"metadata": {"name": "binding"}});
    admin
        .post("/api/v1/namespaces/default/secrets", &secret)
        .await;
    let pod_token = token(&cluster, "default", &bound("Pod", "web")).await;
    let node_token = token(&cluster, "default", &bound("Node", "node-1")).await;
    let secret_token = token(&cluster, "default", &bound("Secret", "binding")).await;
    let other_audience = token(&cluster, "default", &json!({"audiences": ["vault"]})).await;
    let unbound = token(&cluster, "default", &json!({})).await;
    let is_valid = async |token: &str| {
        code(&cluster, &format!("authorization: Bearer {token}\r\n")).await == 200
    };
    assert!(
        is_valid(&pod_token).await && is_valid(&node_token).await && is_valid(&secret_token).await
    );
    assert!(
        !is_valid(&other_audience).await,
        "the token is for another audience"
    );
    for (path, token) in [
        (format!("{POD}?gracePeriodSeconds=0"), &pod_token),
        (
            "/api/v1/namespaces/default/secrets/binding".to_owned(),
            &secret_token,
        ),
        ("/api/v1/nodes/node-1".to_owned(), &node_token),
    ] {
        let (status, body) = admin.text(Method::DELETE, &path, "").await;
        assert_eq!(status, StatusCode::OK, "{body}");
        assert!(!is_valid(token).await, "{path} is gone");
    }
    // A new object with the same name does not make the token valid again.
    admin
        .post("/api/v1/namespaces/default/secrets", &secret)
        .await;
    admin
        .post("/api/v1/nodes", &json!({"metadata": {"name": "node-1"}}))
        .await;
    assert!(
        !is_valid(&secret_token).await && !is_valid(&node_token).await && is_valid(&unbound).await
    );
    cluster.stop().await;
}
