//! Tests of the attach/detach controller, with the volume `v` of the claim `data` and the nodes `a`
//! and `b`.

use api::component::storage::BIND_COMPLETED;
use serde_json::{Value, json};

use super::*;
use crate::fake_cluster::{FakeCluster, text};

const ATTACHMENTS: &str = "volumeattachments";
const UNIQUE_NAME: &str = "kubernetes.io/csi/d^h";

fn cluster(access_mode: &str) -> FakeCluster {
    let mut cluster = FakeCluster::new(1, &[AttachDetachController::NAME]);
    for node in ["a", "b"] {
        cluster.put(
            "nodes",
            json!({"metadata": {"name": node}, "status": ready("True")}),
        );
    }
    bind(&mut cluster, "data", "v", access_mode);
    cluster
}

fn bind(cluster: &mut FakeCluster, claim: &str, volume: &str, access_mode: &str) {
    let metadata = json!({"name": claim, "uid": claim, "annotations": {BIND_COMPLETED: "yes"}});
    cluster.put(
        "persistentvolumeclaims",
        json!({"metadata": metadata, "spec": {"volumeName": volume}}),
    );
    let spec = json!({"accessModes": [access_mode], "csi": {"driver": "d", "volumeHandle": "h"},
        "claimRef": {"namespace": "default", "name": claim, "uid": claim}});
    cluster.put(
        "persistentvolumes",
        json!({"metadata": {"name": volume}, "spec": spec}),
    );
}

fn ready(status: &str) -> Value {
    json!({"conditions": [{"type": "Ready", "status": status}]})
}

/// Creates a pod that is named after its node.
fn pod(cluster: &mut FakeCluster, node: &str, claim: &str) {
    let volumes = json!([{"name": "v", "persistentVolumeClaim": {"claimName": claim}}]);
    cluster.put(
        "pods",
        json!({"metadata": {"name": node}, "spec": {"nodeName": node, "volumes": volumes}}),
    );
}

/// Settles, and checks the nodes that have an attachment. A `+` marks those that list the volume as
/// attached.
#[track_caller]
fn check(cluster: &mut FakeCluster, expected: &str) {
    cluster.settle();
    let mut nodes: Vec<String> = cluster
        .list(ATTACHMENTS)
        .iter()
        .map(|attachment| text(&attachment["spec"]["nodeName"]))
        .collect();
    nodes.sort();
    for node in cluster
        .list("nodes")
        .iter()
        .filter(|node| node["status"]["volumesAttached"][0]["name"] == UNIQUE_NAME)
    {
        nodes
            .iter_mut()
            .find(|name| node["metadata"]["name"] == **name)
            .expect("an attachment")
            .push('+');
    }
    assert_eq!(nodes.join(" "), expected);
}

/// Returns a cluster in which node `a` has mounted the volume of a deleted pod, and a pod on `b`
/// waits for it.
fn moving_pod() -> FakeCluster {
    let mut cluster = cluster("ReadWriteOnce");
    pod(&mut cluster, "a", "data");
    check(&mut cluster, "a");
    cluster.patch(
        ATTACHMENTS,
        &attachment_name("h", "d", "a"),
        json!({"status": {"attached": true}}),
    );
    cluster.patch(
        "nodes",
        "a",
        json!({"status": {"volumesInUse": [UNIQUE_NAME]}}),
    );
    pod(&mut cluster, "b", "data");
    check(&mut cluster, "a+");
    let event = "FailedAttachVolume: Waiting for detach for volume \"v\": Volume is already used \
        by pod(s) a";
    assert!(
        cluster.events.iter().any(|each| each == event),
        "{:?}",
        cluster.events
    );
    cluster.remove("pods", &Key::new("default", "a"));
    check(&mut cluster, "a+");
    cluster
}

#[test]
fn volume_moves_when_a_ready_node_has_unmounted_it() {
    let mut cluster = moving_pod();
    cluster.advance(3600);
    check(&mut cluster, "a+");
    cluster.patch("nodes", "a", json!({"status": {"volumesInUse": null}}));
    check(&mut cluster, "b");
}

#[test]
fn volume_is_taken_from_a_failed_or_deleted_node_after_six_minutes() {
    for is_deleted in [false, true] {
        let mut cluster = moving_pod();
        cluster.patch("nodes", "a", json!({"status": ready("Unknown")}));
        if is_deleted {
            cluster.delete("nodes", "a");
        }
        cluster.advance(359);
        check(&mut cluster, if is_deleted { "a" } else { "a+" });
        cluster.advance(1);
        check(&mut cluster, "b");
    }
}

#[test]
fn volume_is_taken_from_a_node_that_is_out_of_service() {
    let mut cluster = moving_pod();
    let taint = json!({"key": "node.kubernetes.io/out-of-service", "effect": "NoExecute"});
    cluster.patch("nodes", "a", json!({"spec": {"taints": [taint]}}));
    check(&mut cluster, "b");
}

#[test]
fn volume_stays_if_only_the_cache_says_that_it_is_unmounted() {
    let mut cluster = moving_pod();
    cluster.patch(
        "nodes",
        "a",
        json!({"status": {"volumesInUse": null, "volumesAttached": null}}),
    );
    let node = cluster
        .objects
        .get_mut(&("nodes".into(), Key::cluster("a")))
        .unwrap();
    node["status"]["volumesInUse"] = json!([UNIQUE_NAME]);
    check(&mut cluster, "a");
}

#[test]
fn attachment_that_the_cache_lacks_blocks_another_node() {
    let mut cluster = cluster("ReadWriteOnce");
    let name = attachment_name("h", "d", "a");
    let attachment = json!({"metadata": {"name": name}, "spec": {"nodeName": "a"}});
    cluster
        .objects
        .insert((ATTACHMENTS.into(), Key::cluster(name)), attachment);
    pod(&mut cluster, "b", "data");
    check(&mut cluster, "a");
}

#[test]
fn access_mode_decides_about_a_second_node_even_with_two_volumes_for_one_handle() {
    for (access_mode, expected) in [("ReadWriteOnce", "a"), ("ReadWriteMany", "a b")] {
        let mut cluster = cluster(access_mode);
        bind(&mut cluster, "same", "w", access_mode);
        pod(&mut cluster, "a", "data");
        pod(&mut cluster, "b", "same");
        check(&mut cluster, expected);
    }
}

#[test]
fn nothing_is_attached_for_a_foreign_volume_or_if_the_driver_does_not_need_it() {
    let mut cluster = cluster("ReadWriteMany");
    let metadata = json!({"name": "foreign", "annotations": {BIND_COMPLETED: "yes"}});
    cluster.put(
        "persistentvolumeclaims",
        json!({"metadata": metadata, "spec": {"volumeName": "v"}}),
    );
    pod(&mut cluster, "a", "data");
    pod(&mut cluster, "b", "foreign");
    check(&mut cluster, "a");
    cluster.put(
        "csidrivers",
        json!({"metadata": {"name": "d"}, "spec": {"attachRequired": false}}),
    );
    check(&mut cluster, "");
}

#[test]
fn attachment_is_not_used_again_after_its_deletion_has_timed_out() {
    let mut cluster = moving_pod();
    cluster.remove("pods", &Key::new("default", "b"));
    cluster.patch(
        "nodes",
        "a",
        json!({"status": {"volumesInUse": null, "volumesAttached": null}}),
    );
    assert!(
        !cluster
            .plan::<AttachDetachController>(&Key::new(NODE_KEY_NAMESPACE, "a"))
            .is_empty()
    );
    pod(&mut cluster, "a", "data");
    check(&mut cluster, "a");
}
