//! Reconciliation of the bootstrap objects while the server runs.

use http::{Method, StatusCode};
use preconditions::wait::until;
use serde_json::{Value, json};

use crate::support::{Client, Cluster};

/// Waits until a path returns the expected status.
pub async fn wait_for_status(client: &mut Client, path: &str, expected: StatusCode) -> Value {
    let mut response = Value::Null;
    until(&format!("{path} returns {expected}"), async || {
        let (status, body) = client.get(path).await;
        response = body;
        status == expected
    })
    .await;
    response
}

#[tokio::test]
async fn api_services_follow_crds_and_deleted_objects_are_re_created() {
    let cluster = Cluster::start().await;
    let mut admin = cluster.admin_client().await;
    let services = "/apis/apiregistration.k8s.io/v1/apiservices";
    // The APIService of a built-in group exists from the start.
    let (status, apps) = admin.get(&format!("{services}/v1.apps")).await;
    assert_eq!(
        (status, &apps["status"]["conditions"][0]["status"]),
        (StatusCode::OK, &json!("True"))
    );

    let crds = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
    let crd = json!({"apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
        "metadata": {"name": "widgets.example.com"}, "spec": {"group": "example.com", "scope": "Namespaced",
            "names": {"plural": "widgets", "kind": "Widget"}, "versions": [{"name": "v1", "served": true,
                "storage": true, "schema": {"openAPIV3Schema": {"type": "object"}}}]}});
    let (status, response) = admin.post(crds, &crd).await;
    assert_eq!(status, StatusCode::CREATED, "{response}");
    wait_for_status(
        &mut admin,
        &format!("{services}/v1.example.com"),
        StatusCode::OK,
    )
    .await;

    let crd_path = format!("{crds}/widgets.example.com");
    admin.json(Method::DELETE, &crd_path, &Value::Null).await;
    let (_, mut deleted_crd) = admin.get(&crd_path).await;
    // The test does the work of the controller: remove the finalizer.
    deleted_crd["metadata"]["finalizers"] = json!([]);
    admin.json(Method::PUT, &crd_path, &deleted_crd).await;
    wait_for_status(
        &mut admin,
        &format!("{services}/v1.example.com"),
        StatusCode::NOT_FOUND,
    )
    .await;

    let config_map = "/api/v1/namespaces/kube-system/configmaps/extension-apiserver-authentication";
    let (_, before) = admin.get(config_map).await;
    assert_eq!(before["data"]["client-ca-file"], cluster.ca.ca_pem());
    let (status, _) = admin.json(Method::DELETE, config_map, &Value::Null).await;
    assert_eq!(status, StatusCode::OK);
    let after = wait_for_status(&mut admin, config_map, StatusCode::OK).await;
    assert_eq!(before["data"], after["data"]);
    assert_ne!(before["metadata"]["uid"], after["metadata"]["uid"]);
    cluster.stop().await;
}
