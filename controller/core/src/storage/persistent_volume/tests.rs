//! Tests of the binder.

use api::component::storage::{
    IS_DEFAULT_CLASS, PROVISIONED_BY, SELECTED_NODE, STORAGE_PROVISIONER,
};
use serde_json::{Value, json};

use super::*;
use crate::fake_cluster::{FakeCluster, text};

const CLAIMS: &str = "persistentvolumeclaims";
const VOLUMES: &str = "persistentvolumes";

fn cluster() -> FakeCluster {
    FakeCluster::new(1, &[PersistentVolumeBinder::NAME])
}

/// Creates a volume with `ReadWriteOnce`, changed by a merge patch.
fn volume(cluster: &mut FakeCluster, name: &str, size: &str, patch: Value) {
    let spec = json!({"accessModes": ["ReadWriteOnce"], "capacity": {"storage": size}});
    cluster.put(VOLUMES, json!({"metadata": {"name": name}, "spec": spec}));
    cluster.patch(VOLUMES, name, patch);
}

/// Creates a claim for 2 GiB whose uid is its name, with further fields of the spec.
fn claim(cluster: &mut FakeCluster, name: &str, spec: Value) {
    let base =
        json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "2Gi"}}});
    cluster.put(
        CLAIMS,
        json!({"metadata": {"name": name, "uid": name}, "spec": base}),
    );
    cluster.patch(CLAIMS, name, json!({"spec": spec}));
}

fn reserved_for(name: &str, uid: Option<&str>) -> Value {
    json!({"spec": {"claimRef": {"namespace": "default", "name": name, "uid": uid}}})
}

/// Settles, and checks all claims and then all volumes, each as `name:phase:counterpart`.
#[track_caller]
fn check(cluster: &mut FakeCluster, expected: &str) {
    cluster.settle();
    let objects = [cluster.list(CLAIMS), cluster.list(VOLUMES)].concat();
    let show = |object: &Value| {
        let other =
            text(&object["spec"]["volumeName"]) + &text(&object["spec"]["claimRef"]["name"]);
        format!(
            "{}:{}:{other}",
            text(&object["metadata"]["name"]),
            text(&object["status"]["phase"])
        )
    };
    assert_eq!(
        objects.iter().map(show).collect::<Vec<_>>().join(" "),
        expected
    );
}

#[track_caller]
fn check_event(cluster: &mut FakeCluster, expected: &str) {
    cluster.settle();
    let last = cluster.events.last().unwrap();
    assert!(last.starts_with(expected), "{last}");
}

#[test]
fn binds_the_smallest_volume_that_matches() {
    let mut cluster = cluster();
    volume(
        &mut cluster,
        "block",
        "2Gi",
        json!({"spec": {"volumeMode": "Block"}}),
    );
    volume(
        &mut cluster,
        "class",
        "2Gi",
        json!({"spec": {"storageClassName": "fast"}}),
    );
    volume(&mut cluster, "fits", "3Gi", json!({}));
    volume(&mut cluster, "large", "9Gi", json!({}));
    volume(
        &mut cluster,
        "modes",
        "2Gi",
        json!({"spec": {"accessModes": ["ReadOnlyMany"]}}),
    );
    volume(&mut cluster, "small", "1Gi", json!({}));
    cluster.settle();
    claim(&mut cluster, "a", json!({}));
    cluster.settle();
    assert_eq!(cluster.get(CLAIMS, "a")["spec"]["volumeName"], "fits");
    let status =
        json!({"phase": "Bound", "accessModes": ["ReadWriteOnce"], "capacity": {"storage": "3Gi"}});
    assert_eq!(cluster.get(CLAIMS, "a")["status"], status);
}

#[test]
fn pending_claim_says_why_and_gets_a_volume_that_matches_later() {
    let mut cluster = cluster();
    volume(&mut cluster, "v", "2Gi", json!({}));
    cluster.settle();
    claim(
        &mut cluster,
        "a",
        json!({"selector": {"matchLabels": {"disk": "ssd"}}}),
    );
    check_event(
        &mut cluster,
        "FailedBinding: no persistent volumes available for this claim and no storage class is \
         set; 1 available volume(s): labels do not match the selector",
    );
    cluster.patch(
        VOLUMES,
        "v",
        json!({"metadata": {"labels": {"disk": "ssd"}}}),
    );
    check(&mut cluster, "a:Bound:v v:Bound:a");
}

#[test]
fn reserved_volume_goes_to_its_claim_only() {
    let mut cluster = cluster();
    volume(&mut cluster, "v", "9Gi", reserved_for("b", None));
    claim(&mut cluster, "a", json!({"volumeName": "v"}));
    check_event(
        &mut cluster,
        "FailedBinding: volume \"v\" already bound to a different claim.",
    );
    volume(&mut cluster, "w", "2Gi", json!({}));
    cluster.settle();
    claim(&mut cluster, "b", json!({}));
    check(&mut cluster, "a::v b:Bound:v v:Bound:b w:Available:");
}

#[test]
fn requested_volume_must_match() {
    let mut cluster = cluster();
    claim(&mut cluster, "a", json!({"volumeName": "v"}));
    check_event(
        &mut cluster,
        "FailedBinding: waiting for volume \"v\" to be created",
    );
    volume(&mut cluster, "v", "1Gi", json!({}));
    check_event(
        &mut cluster,
        "VolumeMismatch: Cannot bind to requested volume \"v\": requested PV is too small",
    );
    cluster.patch(
        VOLUMES,
        "v",
        json!({"spec": {"capacity": {"storage": "2Gi"}}}),
    );
    check(&mut cluster, "a:Bound:v v:Bound:a");
}

#[test]
fn claim_gets_a_later_default_class_and_is_provisioned_for_its_first_consumer() {
    let mut cluster = cluster();
    claim(&mut cluster, "a", json!({}));
    claim(&mut cluster, "none", json!({"storageClassName": ""}));
    volume(
        &mut cluster,
        "free",
        "2Gi",
        json!({"spec": {"storageClassName": "fast"}}),
    );
    cluster.settle();
    let metadata = json!({"name": "fast", "annotations": {IS_DEFAULT_CLASS[0]: "true"}});
    cluster.put(
        "storageclasses",
        json!({
            "metadata": metadata,
            "provisioner": "d",
            "volumeBindingMode": "WaitForFirstConsumer",
        }),
    );
    check_event(
        &mut cluster,
        "WaitForFirstConsumer: waiting for first consumer",
    );
    assert_eq!(cluster.get(CLAIMS, "none")["spec"]["storageClassName"], "");
    let volumes = json!([{"name": "v", "persistentVolumeClaim": {"claimName": "a"}}]);
    cluster.put(
        "pods",
        json!({"metadata": {"name": "db"}, "spec": {"volumes": volumes}}),
    );
    check_event(
        &mut cluster,
        "WaitForPodScheduled: waiting for pod db to be scheduled",
    );
    assert!(cluster.get(CLAIMS, "a")["metadata"]["annotations"].is_null());
    cluster.patch(
        CLAIMS,
        "a",
        json!({"metadata": {"annotations": {SELECTED_NODE: "n"}}}),
    );
    check_event(
        &mut cluster,
        "ExternalProvisioning: Waiting for a volume to be created either by the external \
         provisioner 'd'",
    );
    assert_eq!(
        cluster.get(CLAIMS, "a")["metadata"]["annotations"][STORAGE_PROVISIONER],
        "d"
    );
    volume(&mut cluster, "new", "2Gi", reserved_for("a", Some("a")));
    check(
        &mut cluster,
        "a:Bound:new none:: free:Available: new:Bound:a",
    );
}

#[test]
fn volume_of_a_deleted_claim_follows_its_reclaim_policy() {
    for (policy, provisioner, phase) in [
        ("Retain", None, "Released"),
        ("Delete", Some("d"), "Released"),
        ("Delete", None, "Failed"),
        ("Recycle", None, "Failed"),
    ] {
        let mut cluster = cluster();
        let patch = json!({
            "metadata": {"annotations": {PROVISIONED_BY: provisioner}},
            "spec": {"persistentVolumeReclaimPolicy": policy},
        });
        volume(&mut cluster, "v", "2Gi", patch);
        claim(&mut cluster, "a", json!({}));
        check(&mut cluster, "a:Bound:v v:Bound:a");
        // Another claim with the same name does not get the data.
        let spec = json!({"accessModes": ["ReadWriteOnce"]});
        cluster.put(CLAIMS, json!({"metadata": {"name": "a"}, "spec": spec}));
        check(&mut cluster, &format!("a:: v:{phase}:a"));
        cluster.patch(VOLUMES, "v", json!({"spec": {"claimRef": null}}));
        check(&mut cluster, "a:Bound:v v:Bound:a");
    }
}

#[test]
fn volume_is_not_released_because_the_cache_lacks_its_claim() {
    let mut cluster = cluster();
    cluster.objects.insert(
        (CLAIMS.into(), Key::new("default", "a")),
        json!({"metadata": {"name": "a", "uid": "a"}}),
    );
    volume(&mut cluster, "v", "2Gi", reserved_for("a", Some("a")));
    check(&mut cluster, "a:: v::a");
}

#[test]
fn surplus_reservations_are_undone() {
    let mut cluster = cluster();
    volume(&mut cluster, "v", "2Gi", json!({}));
    claim(&mut cluster, "a", json!({}));
    cluster.settle();
    for (name, annotation) in [
        ("by-admin", "a"),
        ("by-scheduler", "pv.kubernetes.io/bound-by-controller"),
        ("provisioned", PROVISIONED_BY),
    ] {
        volume(&mut cluster, name, "2Gi", reserved_for("a", Some("a")));
        let patch = json!({
            "metadata": {"annotations": {annotation: "yes"}},
            "spec": {"persistentVolumeReclaimPolicy": "Delete"},
        });
        cluster.patch(VOLUMES, name, patch);
    }
    check(
        &mut cluster,
        "a:Bound:v by-admin:Available:a by-scheduler:Available: provisioned:Released:a v:Bound:a",
    );
}

#[test]
fn claim_is_lost_until_its_volume_is_restored() {
    let mut cluster = cluster();
    volume(&mut cluster, "v", "2Gi", json!({}));
    claim(&mut cluster, "a", json!({}));
    cluster.settle();
    cluster.delete(VOLUMES, "v");
    check(&mut cluster, "a:Lost:v");
    volume(&mut cluster, "v", "2Gi", reserved_for("b", None));
    check(&mut cluster, "a:Lost:v v:Available:b");
    cluster.patch(VOLUMES, "v", reserved_for("a", None));
    check(&mut cluster, "a:Bound:v v:Bound:a");
}

#[test]
fn binding_continues_after_a_restart_at_any_write() {
    for writes in 0..3 {
        let mut cluster = cluster();
        volume(&mut cluster, "v", "2Gi", json!({}));
        cluster.settle();
        claim(&mut cluster, "a", json!({}));
        cluster.restart_after::<PersistentVolumeBinder>(&Key::new("default", "a"), writes);
        volume(&mut cluster, "w", "3Gi", json!({}));
        check(&mut cluster, "a:Bound:v v:Bound:a w:Available:");
    }
}

#[test]
fn classes_of_other_clusters_mean_the_default_unless_they_are_defined() {
    let mut cluster = cluster();
    let metadata = json!({"name": "local", "annotations": {IS_DEFAULT_CLASS[0]: "true"}});
    let driver = api_typed::local_volume::DRIVER;
    let class = json!({
        "metadata": metadata,
        "provisioner": driver,
        "volumeBindingMode": "WaitForFirstConsumer",
    });
    cluster.put("storageclasses", class);
    cluster.put(
        "storageclasses",
        json!({"metadata": {"name": "standard"}, "provisioner": "other"}),
    );
    for (class, expected) in [("local-path", driver), ("standard", "other"), ("gp2", "")] {
        claim(&mut cluster, class, json!({"storageClassName": class}));
        cluster.patch(
            CLAIMS,
            class,
            json!({"metadata": {"annotations": {SELECTED_NODE: "a"}}}),
        );
        cluster.settle();
        assert_eq!(
            text(&cluster.get(CLAIMS, class)["metadata"]["annotations"][STORAGE_PROVISIONER]),
            expected
        );
    }
    volume(
        &mut cluster,
        "static",
        "2Gi",
        json!({"spec": {"storageClassName": "local-path"}}),
    );
    claim(
        &mut cluster,
        "manual",
        json!({"storageClassName": "local-path"}),
    );
    cluster.settle();
    assert_eq!(
        cluster.get(CLAIMS, "manual")["spec"]["volumeName"],
        "static"
    );
}
