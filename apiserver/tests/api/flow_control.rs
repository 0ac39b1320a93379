//! API Priority and Fairness obeys the stored objects.

use http::{Method, StatusCode};
use preconditions::wait::until;
use serde_json::json;

use crate::support::Cluster;

const API: &str = "/apis/flowcontrol.apiserver.k8s.io/v1";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn level_without_seats_rejects_the_user_of_its_flow_schema() {
    let cluster = Cluster::start().await;
    let mut admin = cluster.admin_client().await;
    let schema = json!({"metadata": {"name": "blocked"}, "spec": {"priorityLevelConfiguration": {"name": "none"},
        "rules": [{"subjects": [{"kind": "User", "user": {"name": "greedy"}}],
            "nonResourceRules": [{"verbs": ["*"], "nonResourceURLs": ["*"]}]}]}});
    let (status, schema) = admin.post(&format!("{API}/flowschemas"), &schema).await;
    assert_eq!(status, StatusCode::CREATED, "{schema}");
    let path = format!("{API}/flowschemas/blocked");
    until("the FlowSchema is dangling", async || {
        admin.get(&path).await.1["status"]["conditions"][0]["status"] == "True"
    })
    .await;
    let greedy = cluster
        .ca
        .issue_client("greedy", None, apiserver::pki::COMPONENT_LIFETIME)
        .expect("issued");
    let mut greedy = cluster.client(Some(&greedy)).await;
    assert_eq!(
        greedy.get("/version").await.0,
        StatusCode::OK,
        "a dangling FlowSchema is ignored"
    );

    let level = json!({"metadata": {"name": "none"}, "spec": {"type": "Limited", "limited":
        {"nominalConcurrencyShares": 0, "borrowingLimitPercent": 0, "limitResponse": {"type": "Reject"}}}});
    let (status, level) = admin
        .post(&format!("{API}/prioritylevelconfigurations"), &level)
        .await;
    assert_eq!(status, StatusCode::CREATED, "{level}");
    until("the FlowSchema has its priority level", async || {
        admin.get(&path).await.1["status"]["conditions"][0]["status"] == "False"
    })
    .await;
    let response = greedy
        .send(greedy.request(Method::GET, "/version", ""))
        .await;
    assert_eq!(response.status(), StatusCode::TOO_MANY_REQUESTS);
    let header = |name: &str| response.headers()[name].to_str().ok();
    assert_eq!(header("retry-after"), Some("1"));
    assert_eq!(
        header("x-kubernetes-pf-flowschema-uid"),
        schema["metadata"]["uid"].as_str()
    );
    assert_eq!(
        header("x-kubernetes-pf-prioritylevel-uid"),
        level["metadata"]["uid"].as_str()
    );
    let (_, text) = admin.text(Method::GET, "/metrics", "").await;
    assert!(
        text.contains("apiserver_flowcontrol_nominal_limit_seats{priority_level=\"none\"} 0"),
        "{text}"
    );
    cluster.stop().await;
}
