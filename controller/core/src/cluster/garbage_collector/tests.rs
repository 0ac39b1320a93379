//! Tests which objects are deleted, and in which order.

use serde_json::{Value, json};

use super::GarbageCollector;
use crate::fake_cluster::{FakeCluster, text};
use crate::framework::cache::Key;
use crate::framework::controller::Controller;
use crate::framework::write::RestMapping;

fn pods() -> RestMapping {
    RestMapping::new("", "v1", "Pod", "pods", true)
}

fn replica_sets() -> RestMapping {
    RestMapping::new("apps", "v1", "ReplicaSet", "replicasets", true)
}

fn cluster() -> FakeCluster {
    let mut cluster = FakeCluster::new(1, &[GarbageCollector::NAME]);
    cluster.serve(&[pods(), replica_sets()]);
    cluster
}

fn add_replica_set(cluster: &mut FakeCluster, name: &str) {
    let spec = json!({"selector": {"matchLabels": {"app": name}}});
    cluster.put(
        "replicasets",
        json!({"metadata": {"name": name, "uid": format!("u-{name}")}, "spec": spec}),
    );
}

fn owner(name: &str) -> Value {
    json!({
        "apiVersion": "apps/v1",
        "kind": "ReplicaSet",
        "name": name,
        "uid": format!("u-{name}"),
        "blockOwnerDeletion": true,
    })
}

fn add_pod(cluster: &mut FakeCluster, name: &str, owners: &[&str]) {
    let owners: Vec<Value> = owners.iter().map(|each| owner(each)).collect();
    cluster.put(
        "pods",
        json!({"metadata": {"name": name, "ownerReferences": owners}}),
    );
}

fn names(cluster: &FakeCluster, plural: &str) -> Vec<String> {
    cluster
        .list(plural)
        .iter()
        .map(|object| text(&object["metadata"]["name"]))
        .collect()
}

/// Marks an object as terminating, with this finalizer.
fn terminate(cluster: &mut FakeCluster, name: &str, finalizer: &str) {
    let mut object = cluster.objects[&("replicasets".into(), Key::new("default", name))].clone();
    object["metadata"]["deletionTimestamp"] = json!(cluster.now.to_string());
    object["metadata"]["finalizers"] = json!([finalizer]);
    cluster.put("replicasets", object);
}

#[test]
fn dependents_are_deleted_with_their_last_owner() {
    let mut cluster = cluster();
    add_replica_set(&mut cluster, "a");
    add_replica_set(&mut cluster, "b");
    add_pod(&mut cluster, "of-a", &["a"]);
    add_pod(&mut cluster, "of-both", &["a", "b"]);
    add_pod(&mut cluster, "of-nobody", &[]);
    cluster.settle();
    assert_eq!(names(&cluster, "pods").len(), 3);
    cluster.remove("replicasets", &Key::new("default", "a"));
    cluster.settle();
    assert_eq!(names(&cluster, "pods"), ["of-both", "of-nobody"]);
    let owners = &cluster.objects[&("pods".into(), Key::new("default", "of-both"))]["metadata"]["ownerReferences"];
    assert_eq!(owners.as_array().map(Vec::len), Some(1));
}

#[test]
fn unknown_owner_is_looked_up() {
    let mut cluster = cluster();
    add_pod(&mut cluster, "lost", &["never"]);
    cluster.settle();
    assert!(names(&cluster, "pods").is_empty());
}

#[test]
fn failed_owner_lookup_is_retried() {
    let mut cluster = cluster();
    add_pod(&mut cluster, "lost", &["never"]);
    cluster.server_available = false;
    cluster.settle();
    assert_eq!(names(&cluster, "pods"), ["lost"]);
    cluster.server_available = true;
    cluster.advance(super::RETRY_SECONDS);
    cluster.settle();
    assert!(names(&cluster, "pods").is_empty());
}

#[test]
fn owner_is_looked_up_when_its_kind_is_discovered() {
    let mut cluster = cluster();
    cluster.serve(&[pods()]);
    add_pod(&mut cluster, "lost", &["never"]);
    cluster.settle();
    assert_eq!(names(&cluster, "pods"), ["lost"]);
    cluster.serve(&[pods()]);
    cluster.settle();
    assert_eq!(names(&cluster, "pods"), ["lost"]);
    cluster.serve(&[pods(), replica_sets()]);
    cluster.settle();
    assert!(names(&cluster, "pods").is_empty());
}

#[test]
fn foreground_deletion_waits_for_dependents() {
    let mut cluster = cluster();
    add_replica_set(&mut cluster, "a");
    add_pod(&mut cluster, "p", &["a"]);
    terminate(&mut cluster, "a", "foregroundDeletion");
    cluster.settle();
    assert!(names(&cluster, "pods").is_empty());
    let finalizers = &cluster.objects[&("replicasets".into(), Key::new("default", "a"))]["metadata"]
        ["finalizers"];
    assert_eq!(finalizers, &json!([]));
}

#[test]
fn dependents_in_an_unavailable_api_do_not_block_foreground_deletion() {
    let mut cluster = cluster();
    add_replica_set(&mut cluster, "a");
    let metadata = json!({
        "name": "p",
        "ownerReferences": [owner("a")],
        "deletionTimestamp": cluster.now.to_string(),
    });
    cluster.put("pods", json!({"metadata": metadata}));
    terminate(&mut cluster, "a", "foregroundDeletion");
    cluster.settle();
    assert_ne!(
        cluster.list("replicasets")[0]["metadata"]["finalizers"],
        json!([])
    );
    cluster.serve(&[replica_sets()]);
    cluster.settle();
    assert_eq!(
        cluster.list("replicasets")[0]["metadata"]["finalizers"],
        json!([])
    );
}

#[test]
fn orphaned_dependents_are_not_deleted() {
    let mut cluster = cluster();
    add_replica_set(&mut cluster, "a");
    add_pod(&mut cluster, "p", &["a"]);
    terminate(&mut cluster, "a", "orphan");
    cluster.settle();
    cluster.remove("replicasets", &Key::new("default", "a"));
    cluster.settle();
    assert_eq!(names(&cluster, "pods"), ["p"]);
}

#[test]
fn owner_in_another_namespace_does_not_count() {
    let mut cluster = cluster();
    let spec = json!({"selector": {"matchLabels": {"app": "far"}}});
    let metadata = json!({"name": "far", "namespace": "elsewhere", "uid": "u-far"});
    cluster.put("replicasets", json!({"metadata": metadata, "spec": spec}));
    add_pod(&mut cluster, "p", &["far"]);
    cluster.settle();
    assert!(names(&cluster, "pods").is_empty());
}

#[test]
fn foreground_deletion_ends_when_a_dependent_stops_blocking() {
    let mut unblocked = owner("a");
    unblocked["blockOwnerDeletion"] = json!(false);
    for owners in [json!([unblocked]), json!([owner("b")]), json!([])] {
        let mut cluster = cluster();
        let finalizers = |cluster: &FakeCluster| {
            cluster.list("replicasets")[0]["metadata"]["finalizers"].clone()
        };
        add_replica_set(&mut cluster, "a");
        add_replica_set(&mut cluster, "b");
        // A pod on a node remains during its grace period.
        let metadata = json!({"name": "p", "ownerReferences": [owner("a")]});
        cluster.put(
            "pods",
            json!({"metadata": metadata, "spec": {"nodeName": "n", "containers": []}}),
        );
        terminate(&mut cluster, "a", "foregroundDeletion");
        cluster.settle();
        assert_eq!(finalizers(&cluster), json!(["foregroundDeletion"]));
        let mut pod = cluster.list("pods").remove(0);
        pod["metadata"]["ownerReferences"] = owners.clone();
        cluster.put("pods", pod);
        cluster.settle();
        assert_eq!(finalizers(&cluster), json!([]), "{owners}");
    }
}
