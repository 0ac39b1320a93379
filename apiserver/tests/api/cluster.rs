//! `/orlop/v1`: joining servers and key rotation.

use http::{Method, StatusCode};
use preconditions::wait::until;
use serde_json::{Value, json};

use crate::support::{Client, Cluster};

const KEYS: &str = "/orlop/v1/keyring";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn server_can_join_again_after_an_incomplete_join() {
    let cluster = Cluster::start().await;
    let mut admin = cluster.admin_client().await;
    let request = json!({"name": "s2", "address": "127.0.0.1:1"});
    let mut ids = Vec::new();
    for _ in 0..2 {
        let (status, response) = admin.post("/orlop/v1/join/server", &request).await;
        assert_eq!(status, StatusCode::OK, "{response}");
        ids.push(response["member"].as_u64().expect("an id"));
    }
    assert_ne!(ids[0], ids[1], "member ids are not reused");
    let (_, members) = admin.get("/orlop/v1/members").await;
    assert!(members[0]["availableBytes"].is_u64(), "{members}");
    let members_named_s2 = members
        .as_array()
        .expect("a list")
        .iter()
        .filter(|member| member["name"] == "s2");
    let members_named_s2: Vec<(Option<u64>, Option<&str>)> = members_named_s2
        .map(|member| (member["id"].as_u64(), member["role"].as_str()))
        .collect();
    assert_eq!(members_named_s2, [(Some(ids[1]), Some("learner"))]);

    // The server never connected. As a voter, it would block the quorum.
    let (status, error) = admin
        .post(
            &format!("/orlop/v1/members/{}/promote", ids[1]),
            &Value::Null,
        )
        .await;
    assert_eq!(status, StatusCode::CONFLICT, "{error}");
    let message = error["message"].as_str().unwrap_or_default();
    assert!(message.contains("is unreachable"), "{message}");
    cluster.stop().await;
}

/// Waits until the key status satisfies `condition`.
async fn wait_for_keys(
    client: &mut Client,
    description: &str,
    condition: impl Fn(&Value) -> bool,
) -> Value {
    let mut keys = Value::Null;
    until(description, async || {
        keys = client.get(KEYS).await.1;
        condition(&keys)
    })
    .await;
    keys
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ca_is_rotated_without_breaking_clients_that_trust_only_the_previous_one() {
    let cluster = Cluster::start().await;
    let before = cluster.admin();
    let roots = cluster.ca.roots().expect("roots");
    let mut admin = cluster.client(Some(&before)).await;
    let rotate = format!("{KEYS}/ca/rotate");
    let first = cluster.ca.keyring().ca.current.id;
    let (status, body) = admin.post(&rotate, &json!({"overlapSeconds": 3600})).await;
    assert_eq!(status, StatusCode::OK, "{body}");
    wait_for_keys(&mut admin, "the new CA is in use", |keys| {
        keys["ca"]["current"] != json!(first) && keys["ca"]["blockedBy"].is_null()
    })
    .await;

    // New connections work with the old CA and certificate, and with the new ones.
    let mut old = cluster.client_trusting(roots.clone(), Some(&before)).await;
    assert_eq!(
        old.get("/api/v1/namespaces/default").await.0,
        StatusCode::OK
    );
    let mut new = cluster.admin_client().await;
    assert_eq!(
        new.get("/api/v1/namespaces/default").await.0,
        StatusCode::OK
    );
    let (_, bundle) = new.text(Method::GET, "/orlop/v1/ca", "").await;
    assert_eq!(admin_types::certificates::ids(&bundle).len(), 2);

    let (status, _) = new.post(&format!("{KEYS}/ca/prune"), &Value::Null).await;
    assert_eq!(status, StatusCode::OK);
    wait_for_keys(&mut new, "the old CA is dropped", |keys| {
        keys["ca"]["retired"].is_null()
    })
    .await;
    // The server applies the new keys with a delay.
    let is_rejected = async || {
        cluster
            .try_connect(roots.clone(), Some(&before))
            .await
            .is_err()
    };
    until(
        "clients that trust only the old CA are rejected",
        is_rejected,
    )
    .await;
    assert_eq!(
        cluster.admin_client().await.get("/api").await.0,
        StatusCode::OK
    );
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tokens_are_valid_until_their_signing_key_is_dropped() {
    let cluster = Cluster::start().await;
    let mut admin = cluster.admin_client().await;
    let account = "/api/v1/namespaces/default/serviceaccounts";
    let (status, created) = admin
        .post(account, &json!({"metadata": {"name": "robot"}}))
        .await;
    assert_eq!(status, StatusCode::CREATED, "{created}");
    let token_path = format!("{account}/robot/token");
    let token = |response: &Value| {
        response["status"]["token"]
            .as_str()
            .expect("a token")
            .to_owned()
    };
    let old = token(&admin.post(&token_path, &json!({"spec": {}})).await.1);
    let rotate = format!("{KEYS}/service-account/rotate");
    let body = json!({"overlapSeconds": 3600});
    assert_eq!(admin.post(&rotate, &body).await.0, StatusCode::OK);
    wait_for_keys(&mut admin, "the new key signs", |keys| {
        !keys["tokenKey"]["retired"].is_null()
    })
    .await;
    // The server applies the new keys with a delay.
    let signer = |token: &str| token.split('.').next().unwrap_or_default().to_owned();
    let mut new = String::new();
    until("tokens have another signer", async || {
        new = token(&admin.post(&token_path, &json!({"spec": {}})).await.1);
        signer(&new) != signer(&old)
    })
    .await;
    for (token, name) in [(&old, "old"), (&new, "new")] {
        let mut robot = cluster.client(None).await.with_token(token);
        assert_eq!(robot.get("/api").await.0, StatusCode::OK, "{name}");
    }
    assert_eq!(
        admin
            .post(&format!("{KEYS}/service-account/prune"), &Value::Null)
            .await
            .0,
        StatusCode::OK
    );
    wait_for_keys(&mut admin, "the old key is dropped", |keys| {
        keys["tokenKey"]["retired"].is_null()
    })
    .await;
    let mut robot = cluster.client(None).await.with_token(&old);
    until("the old token is rejected", async || {
        robot.get("/api").await.0 == StatusCode::UNAUTHORIZED
    })
    .await;
    let mut robot = cluster.client(None).await.with_token(&new);
    assert_eq!(robot.get("/api").await.0, StatusCode::OK);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn store_encryption_key_is_rotated_and_the_old_one_deleted() {
    let cluster = Cluster::start().await;
    let mut admin = cluster.admin_client().await;
    let rotate = format!("{KEYS}/encryption/rotate");
    let (status, body) = admin.post(&rotate, &json!({"overlapSeconds": 0})).await;
    assert_eq!(status, StatusCode::OK, "{body}");
    wait_for_keys(&mut admin, "no file uses the old key", |keys| {
        keys["storeKey"]["current"] == "1" && keys["storeKey"]["blockedBy"].is_null()
    })
    .await;
    assert_eq!(cluster.store.key_ids().await.expect("read"), [2].into());
    let pki_dir = cluster.dir.path().join("pki");
    assert!(!pki_dir.join("store.key").exists() && pki_dir.join("store-1.key").exists());
    let (status, _) = admin
        .post(
            &format!("{KEYS}/nothing/rotate"),
            &json!({"overlapSeconds": 0}),
        )
        .await;
    assert_eq!(status, StatusCode::NOT_FOUND);
    cluster.stop().await;
}
