//! Tests of `Explanation` and `Plan` in `orlop.dev`, through an API server.
#![allow(
    clippy::expect_used,
    clippy::panic,
    clippy::unwrap_used,
    reason = "helpers of tests"
)]

#[path = "../../apiserver/tests/api/relay_client.rs"]
mod relay_client;
#[path = "../../apiserver/tests/api/support.rs"]
#[allow(dead_code, reason = "the tests of the API server use the rest")]
mod support;

use std::sync::Arc;

use apiserver::ServerOptions;
use apiserver::pki::COMPONENT_LIFETIME;
use explain::ClusterExplainer;
use explain_types::review::PATH;
use http::StatusCode;
use serde_json::json;

use crate::relay_client::{connect_to_relay, wait_for_hosts};
use crate::support::Cluster;

/// Starts an API server that computes explanations and plans.
async fn start_cluster(configure: impl FnOnce(&mut ServerOptions)) -> Cluster {
    Cluster::start_with(|options| {
        options.explainer = Some(Arc::new(ClusterExplainer::default()));
        configure(options);
    })
    .await
}

#[tokio::test]
async fn everyone_may_ask_and_learns_only_what_they_may_read() {
    let cluster = start_cluster(|_| {}).await;
    let mut admin = cluster.admin_client().await;
    let user = cluster
        .ca
        .issue_client("ann", None, COMPONENT_LIFETIME)
        .expect("issued");
    let mut user = cluster.client(Some(&user)).await;
    let question = json!({"spec": {"resource": "cm", "namespace": "default", "name": "setings"}});

    let before = user.post(PATH, &question).await;
    assert_eq!(before.0, StatusCode::CREATED, "{}", before.1);
    assert_eq!(before.1["status"]["verdict"], "Unknown");
    assert_eq!(
        before.1["status"]["missingPermissions"][0]["resource"],
        "configmaps"
    );

    let map = json!({"metadata": {"name": "settings"}});
    assert_eq!(
        admin
            .post("/api/v1/namespaces/default/configmaps", &map)
            .await
            .0,
        StatusCode::CREATED
    );
    assert_eq!(user.post(PATH, &question).await, before);
    let (_, answer) = admin.post(PATH, &question).await;
    assert_eq!(answer["kind"], "Explanation");
    assert_eq!(answer["status"]["findings"][0]["reason"], "NotFound");
    assert!(
        answer["status"]["findings"][0]["evidence"]
            .to_string()
            .contains("settings"),
        "{answer}"
    );

    assert_eq!(admin.post(PATH, &json!({})).await.0, StatusCode::CREATED);
    for spec in [
        json!({"resource": "nothing", "name": "a"}),
        json!({"name": "a"}),
        json!(7),
    ] {
        assert_eq!(
            admin.post(PATH, &json!({"spec": spec})).await.0,
            StatusCode::BAD_REQUEST,
            "{spec}"
        );
    }
    assert_eq!(admin.get(PATH).await.0, StatusCode::METHOD_NOT_ALLOWED);
    let (_, resources) = user.get("/apis/orlop.dev/v1").await;
    assert!(
        resources["resources"].to_string().contains("explanations"),
        "{resources}"
    );
    cluster.stop().await;
}

#[tokio::test]
async fn a_plan_writes_nothing_and_needs_permissions() {
    let role = api::rbac::ComponentRole {
        service_account: "service-account-controller",
        rules: &[],
    };
    let cluster = start_cluster(|options| options.config.component_roles = vec![role]).await;
    let mut admin = cluster.admin_client().await;
    let user = cluster
        .ca
        .issue_client("ann", None, COMPONENT_LIFETIME)
        .expect("issued");
    let mut user = cluster.client(Some(&user)).await;
    let plans = explain_types::plan::PATH;
    let secrets = "/api/v1/namespaces/default/secrets";
    let secret = json!({"metadata": {"name": "key"}, "data": {"token": "c2VjcmV0"}});
    let write = json!({"method": "POST", "path": secrets, "contentType": "application/json", "body": secret});
    let plan = json!({"spec": {"writes": [write]}});

    let (code, answer) = admin.post(plans, &plan).await;
    assert_eq!(code, StatusCode::CREATED, "{answer}");
    assert_eq!(
        answer["status"]["changes"][0]["action"], "Created",
        "{answer}"
    );
    assert!(!answer.to_string().contains("c2VjcmV0"), "{answer}");
    assert_eq!(
        admin.get(&format!("{secrets}/key")).await.0,
        StatusCode::NOT_FOUND
    );
    assert_eq!(
        user.post(plans, &plan).await.1["status"]["verdict"],
        "Unknown"
    );
    for spec in [
        json!({"drain": "nowhere"}),
        json!({"drain": "a", "lose": "a"}),
        json!({"drian": "a"}),
    ] {
        assert_eq!(
            admin.post(plans, &json!({"spec": spec})).await.0,
            StatusCode::BAD_REQUEST,
            "{spec}"
        );
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn learners_are_no_quorum_that_depends_on_a_relay() {
    let cluster = start_cluster(|options| {
        options.overlay.overlay_cidrs = vec!["10.243.0.0/16".parse().unwrap()];
    })
    .await;
    let mut admin = cluster.admin_client().await;
    let mut connections = Vec::new();
    // With the server of this test, which has no node and no name, these would be three voters.
    for (key, name, other) in [(1, "n1", "n2"), (2, "n2", "n1")] {
        cluster
            .store
            .add_member(name, format!("127.0.0.1:{key}"))
            .await
            .expect("a learner");
        let report = json!({"servers": [{"name": "", "address": ""}],
            "peers": [{"name": other, "path": {"type": "Relayed", "server": ""}, "reason": "NoAnswer", "mtu": 1280}]});
        connections.push(
            connect_to_relay(&cluster, name, key, serde_json::from_value(report).unwrap()).await,
        );
        let node = json!({"metadata": {"name": name}, "status": {"conditions": [{"type": "Ready", "status": "True"}]}});
        assert_eq!(
            admin.post("/api/v1/nodes", &node).await.0,
            StatusCode::CREATED
        );
    }
    wait_for_hosts(&mut admin, 2).await;
    let answer = admin
        .post(PATH, &json!({"spec": {"resource": "nodes", "name": "n1"}}))
        .await
        .1
        .to_string();
    assert!(
        answer.contains("only through a relay") && !answer.contains("QuorumDependsOnRelay"),
        "{answer}"
    );
    cluster.stop().await;
}
