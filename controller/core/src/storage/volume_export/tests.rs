use api::component::storage::PROVISIONED_BY;
use api_typed::local_volume::DRIVER;
use api_typed::replication::{RECORD, Takeover};
use api_typed::shared_volume::CLIENT_LABEL;

use super::*;
use crate::fake_cluster::FakeCluster;

/// Returns a cluster with a volume on the node `a`, and the pods `on-a` and `on-b`.
fn cluster() -> FakeCluster {
    let mut cluster = FakeCluster::new(1, &[VolumeExportController::NAME]);
    for (name, address) in [("a", "10.0.0.1"), ("b", "10.0.0.2"), ("c", "10.0.0.3")] {
        let status = json!({"addresses": [{"type": "InternalIP", "address": address}]});
        cluster.put(
            "nodes",
            json!({"metadata": {"name": name, "labels": {SERVER_LABEL: "true"}}, "status": status}),
        );
    }
    cluster.put(
        "persistentvolumeclaims",
        json!({"metadata": {"name": "data", "uid": "u"}, "spec": {"volumeName": "v"}}),
    );
    let spec = json!({
        "accessModes": ["ReadWriteMany"],
        "claimRef": {"namespace": "default", "name": "data", "uid": "u"},
        "csi": {"driver": DRIVER, "volumeHandle": "v", "volumeAttributes": {"node": "a"}},
    });
    cluster.put(
        "persistentvolumes",
        json!({"metadata": {"name": "v", "annotations": {PROVISIONED_BY: DRIVER}}, "spec": spec}),
    );
    for node in ["a", "b"] {
        let volumes = json!([{"name": "v", "persistentVolumeClaim": {"claimName": "data"}}]);
        let spec = json!({"nodeName": node, "containers": [], "volumes": volumes});
        cluster.put(
            "pods",
            json!({"metadata": {"name": format!("on-{node}")}, "spec": spec}),
        );
    }
    cluster.settle();

    let mut service = cluster.list("services").remove(0);
    service["spec"]["clusterIP"] = json!("10.96.0.9");
    cluster.put("services", service);
    cluster.settle();
    cluster
}

fn export(cluster: &FakeCluster) -> Option<Export> {
    Export::of(&serde_json::from_value(cluster.get("persistentvolumes", "v").clone()).unwrap())
}

fn is_deleted(cluster: &FakeCluster, pod: &str) -> bool {
    cluster.get("pods", pod)["metadata"]["deletionTimestamp"].is_string()
}

#[test]
fn volume_is_served_to_the_nodes_of_its_pods_while_there_are_any() {
    let mut cluster = cluster();
    cluster.patch("pods", "nfs-v", json!({"status": {"podIP": "10.244.0.5"}}));
    cluster.settle();
    assert_eq!(
        json!(export(&cluster).unwrap().clients),
        json!(["10.0.0.2"])
    );
    assert_eq!(
        cluster.list("endpointslices")[0]["endpoints"][0]["addresses"],
        json!(["10.244.0.5"])
    );
    let policy = cluster.get("networkpolicies", "nfs-v");
    assert_eq!(
        policy["spec"]["ingress"][0]["from"],
        json!([{"ipBlock": {"cidr": "10.0.0.2/32"}}])
    );

    cluster.remove("pods", &Key::new("default", "on-b"));
    cluster.settle();
    assert!(export(&cluster).is_none() && is_deleted(&cluster, "nfs-v"));
    assert_eq!(
        cluster.names("services") + &cluster.names("networkpolicies"),
        ""
    );
}

#[test]
fn server_without_its_label_is_replaced() {
    let mut cluster = cluster();
    cluster.patch(
        "pods",
        "nfs-v",
        json!({"metadata": {"labels": {SERVER_POD_LABEL: null}}}),
    );
    cluster.settle();
    assert!(is_deleted(&cluster, "nfs-v"));
}

#[test]
fn other_nodes_are_admitted_only_while_the_node_can_serve() {
    let mut cluster = cluster();
    let terms = |cluster: &FakeCluster| {
        let affinity = &cluster.get("persistentvolumes", "v")["spec"]["nodeAffinity"];
        affinity["required"]["nodeSelectorTerms"]
            .as_array()
            .unwrap()
            .len()
    };
    assert_eq!(terms(&cluster), 2);

    cluster.patch(
        "nodes",
        "a",
        json!({"metadata": {"labels": {SERVER_LABEL: null}}}),
    );
    cluster.settle();
    assert_eq!(terms(&cluster), 1);
}

#[test]
fn server_outlasts_its_clients_only_in_a_switchover() {
    for (takeover, is_kept) in [(Takeover::Switchover, true), (Takeover::Failover, false)] {
        let mut cluster = cluster();
        let record = Record {
            primary: "c".into(),
            replica: Some("a".into()),
            takeover: Some(takeover),
            ..Record::default()
        };
        let spec = json!({"csi": {"volumeAttributes": {"node": "c"}}});
        cluster.patch(
            "persistentvolumes",
            "v",
            json!({"metadata": {"annotations": {RECORD: encode(&record)}}, "spec": spec}),
        );
        cluster.settle();

        assert!(is_deleted(&cluster, "on-b"));
        assert_eq!(is_deleted(&cluster, "nfs-v"), !is_kept);
    }
}

#[test]
fn pod_on_the_node_of_the_volume_is_a_client_if_that_node_can_mount() {
    let mut cluster = cluster();
    let annotations = |cluster: &FakeCluster| {
        cluster.get("persistentvolumes", "v")["metadata"]["annotations"].clone()
    };
    assert!(annotations(&cluster)[NFS_ONLY].is_null());

    cluster.patch(
        "nodes",
        "a",
        json!({"metadata": {"labels": {CLIENT_LABEL: "true"}}}),
    );
    cluster.settle();
    cluster.remove("pods", &Key::new("default", "on-b"));
    cluster.settle();

    assert_eq!(annotations(&cluster)[NFS_ONLY], "true");
    assert_eq!(
        json!(export(&cluster).unwrap().clients),
        json!(["10.0.0.1"])
    );
    assert!(!is_deleted(&cluster, "nfs-v"));
}

#[test]
fn evicted_server_keeps_serving_if_a_switchover_can_follow() {
    for (is_cordoned, expected_seconds) in [(true, 61), (false, 1)] {
        let mut cluster = cluster();
        let record = Record {
            primary: "a".into(),
            replica: Some("c".into()),
            ..Record::default()
        };
        cluster.patch(
            "persistentvolumes",
            "v",
            json!({"metadata": {"annotations": {RECORD: encode(&record)}}}),
        );
        cluster.patch(
            "nodes",
            "a",
            json!({"spec": {"unschedulable": is_cordoned}}),
        );

        let deletion = json!({"deletionTimestamp": cluster.now, "deletionGracePeriodSeconds": 61});
        cluster.patch("pods", "nfs-v", json!({"metadata": deletion}));
        cluster.settle();

        let server = cluster.get("pods", "nfs-v");
        assert_eq!(
            server["metadata"]["deletionGracePeriodSeconds"],
            expected_seconds
        );
    }
}
