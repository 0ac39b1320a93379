//! Tests of strategies.

use serde_json::json;

use super::*;
use crate::registry::ResourceRegistry;

const CONTEXT: CreateContext<'static> = CreateContext {
    uid: "u",
    time: "2024-01-01T00:00:00Z",
};

fn resource(group: &str, plural: &str) -> &'static Resource {
    ResourceRegistry::builtin()
        .resource(group, "v1", plural)
        .expect(plural)
}

#[test]
fn update_increments_generation_and_restores_status() {
    let deployments = resource("apps", "deployments");
    let old = json!({"metadata": {"name": "a", "uid": "u", "generation": 3}, "spec": {"replicas": 1},
        "status": {"replicas": 1}});
    let mut new =
        json!({"metadata": {"name": "a", "uid": "x", "generation": 9}, "spec": {"replicas": 2}});
    update(deployments, &mut new, &old, "");
    assert_eq!(
        new["metadata"],
        json!({"name": "a", "uid": "u", "generation": 4})
    );
    assert_eq!(new["status"], json!({"replicas": 1}));
    let mut same =
        json!({"metadata": {"name": "a", "labels": {"a": "b"}}, "spec": {"replicas": 1}});
    update(deployments, &mut same, &old, "");
    assert_eq!(same["metadata"]["generation"], 3);
}

#[test]
fn status_update_does_not_change_spec() {
    let old = json!({"metadata": {"name": "a", "labels": {"a": "b"}}, "spec": {"x": 1}, "status": {"phase": "Pending"}});
    let mut new = json!({"metadata": {"name": "a", "labels": {}}, "spec": {"x": 2}, "status": {"phase": "Running"}});
    let deployments = resource("apps", "deployments");
    let status = deployments.subresource("status").expect("status").behavior;
    subresource_update(deployments, status, &mut new, &old, CONTEXT.time);
    assert_eq!(
        new,
        json!({"metadata": {"name": "a", "labels": {"a": "b"}}, "spec": {"x": 1}, "status": {"phase": "Running"}})
    );
}

#[test]
fn reads_and_applies_scale() {
    let mut deployment = json!({"metadata": {"name": "a"}, "spec": {"replicas": 2, "selector":
        {"matchLabels": {"a": "b"}}}, "status": {"replicas": 1}});
    let scale = scale::of(&deployment);
    assert_eq!(scale["spec"]["replicas"], 2);
    assert_eq!(scale["status"], json!({"replicas": 1, "selector": "a=b"}));
    scale::apply(&mut deployment, &json!({"spec": {}}));
    assert_eq!(deployment["spec"]["replicas"], 0);
}
