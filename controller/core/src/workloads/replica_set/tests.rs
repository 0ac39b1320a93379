//! Tests the selection of pods to delete, failure conditions, and adoption.

mod lost_nodes;

use api_typed::object::Object as _;
use jiff::Timestamp;
use k8s_openapi::api::apps::v1::ReplicaSet;
use k8s_openapi::api::core::v1::Pod;
use rand::SeedableRng;
use rand::rngs::StdRng;
use serde_json::json;

use super::ReplicaSetController;
use super::{ReplicaSetInput, reconcile};
use crate::fake_cluster::FakeCluster;
use crate::framework::controller::Controller;
use crate::framework::plan::ReconcileFailure;
use crate::framework::pod_backoff::PodBackoffs;

/// Checks which pods are deleted when a ReplicaSet is scaled down to `keep`. Pods are
/// `name[:property]…`.
fn check(pods: &[&str], keep: usize, expected: &[&str]) {
    let now = Timestamp::from_second(1_700_000_000).unwrap();
    let parse = |text: &&str| {
        let mut words = text.split(':');
        let mut pod = json!({
            "metadata": {"name": words.next(), "uid": text, "annotations": {}},
            "spec": {"nodeName": "n1", "containers": []},
            "status": {
                "phase": "Running",
                "conditions": [{
                    "type": "Ready",
                    "status": "True",
                    "lastTransitionTime": "2023-01-01T00:00:00Z",
                }],
            },
        });
        for word in words {
            match word {
                "unbound" => pod["spec"]["nodeName"] = json!(null),
                "pending" => pod["status"]["phase"] = json!("Pending"),
                "unready" => pod["status"]["conditions"][0]["status"] = json!("False"),
                "fresh" => {
                    pod["status"]["conditions"][0]["lastTransitionTime"] =
                        json!("2023-11-14T22:13:19Z")
                }
                "restarted" => {
                    pod["status"]["containerStatuses"] = json!([{"name": "c", "image": "", "imageID": "", "ready": true, "restartCount": 3}])
                }
                other => match other.split_once('=') {
                    Some(("node", node)) => pod["spec"]["nodeName"] = json!(node),
                    Some(("cost", cost)) => {
                        pod["metadata"]["annotations"]["controller.kubernetes.io/pod-deletion-cost"] =
                            json!(cost)
                    }
                    _ => panic!("{other}"),
                },
            }
        }
        std::sync::Arc::new(serde_json::from_value::<Pod>(pod).unwrap())
    };
    let pods: Vec<_> = pods.iter().map(parse).collect();
    let mut deleted: Vec<String> =
        super::rank::pods_to_delete(&pods, &pods, pods.len() - keep, now)
            .iter()
            .map(|pod| pod.name().to_owned())
            .collect();
    deleted.sort();
    assert_eq!(deleted, expected);
}

#[test]
fn pods_are_deleted_by_rank() {
    check(&["a", "b:unbound:pending"], 1, &["b"]);
    check(&["a", "b:pending:unready"], 1, &["b"]);
    check(&["a", "b:unready"], 1, &["b"]);
    check(&["a:unready", "b:unbound:pending", "c"], 1, &["a", "b"]);
    check(&["a", "b:cost=-1"], 1, &["b"]);
    check(&["a:cost=5", "b:fresh:cost=9"], 1, &["a"]);
    check(&["a:node=n2", "b", "c"], 2, &["b"]);
    check(&["a", "b:fresh:node=n2", "c:node=n3"], 2, &["b"]);
    check(&["a", "b:restarted"], 1, &["b"]);
}

#[test]
fn failure_condition_is_set_and_removed() {
    let now = Timestamp::from_second(1_700_000_000).unwrap();
    let mut rng = StdRng::seed_from_u64(1);
    let mut set: ReplicaSet = serde_json::from_value(json!({
        "metadata": {"name": "web", "namespace": "default", "uid": "u"},
        "spec": {"replicas": 2, "selector": {"matchLabels": {"app": "web"}}},
    }))
    .unwrap();
    let failure = ReconcileFailure {
        reason: "FailedCreate",
        message: "exceeded quota".into(),
    };
    fn input<'a>(
        set: &'a ReplicaSet,
        failure: &'a ReconcileFailure,
    ) -> ReplicaSetInput<'a, ReplicaSet> {
        ReplicaSetInput {
            owner: set,
            replica_set: set,
            counts_terminating: true,
            pods: Vec::new(),
            related: Vec::new(),
            lost_nodes: super::LostNodes::new(),
            failure: Some(failure),
        }
    }
    let failing = reconcile(
        &input(&set, &failure),
        &PodBackoffs::default(),
        now,
        &mut rng,
    );
    assert_eq!(failing.actions().count(), 3);
    let write = format!("{:?}", failing.actions().last().unwrap().write);
    assert!(
        write.contains("ReplicaFailure") && write.contains("exceeded quota"),
        "{write}"
    );
    set.spec.replicas = Some(0);
    let recovered = reconcile(
        &input(&set, &failure),
        &PodBackoffs::default(),
        now,
        &mut rng,
    );
    assert!(!format!("{recovered:?}").contains("ReplicaFailure"));
}

#[test]
fn large_set_writes_its_status_while_it_replaces_pods() {
    let writes = |pods: usize| {
        let set: ReplicaSet = serde_json::from_value(json!({
            "metadata": {"name": "web", "namespace": "default", "uid": "u"},
            "spec": {"replicas": pods + 1, "selector": {"matchLabels": {"app": "web"}}},
        }))
        .unwrap();
        let owner = json!({
            "apiVersion": "apps/v1",
            "kind": "ReplicaSet",
            "name": "web",
            "uid": "u",
            "controller": true,
        });
        let pod = |number| {
            let metadata = json!({
                "name": format!("p{number}"),
                "namespace": "default",
                "labels": {"app": "web"},
                "ownerReferences": [owner],
            });
            std::sync::Arc::new(
                serde_json::from_value::<Pod>(json!({"metadata": metadata})).unwrap(),
            )
        };
        let input = ReplicaSetInput {
            owner: &set,
            replica_set: &set,
            counts_terminating: true,
            pods: (0..pods).map(pod).collect(),
            related: Vec::new(),
            lost_nodes: super::LostNodes::new(),
            failure: None,
        };
        reconcile(
            &input,
            &PodBackoffs::default(),
            Timestamp::UNIX_EPOCH,
            &mut StdRng::seed_from_u64(1),
        )
        .actions()
        .count()
    };
    assert_eq!([writes(3), writes(30)], [1, 2]);
}

#[test]
fn adopts_matching_pods_and_releases_others() {
    let mut cluster = FakeCluster::new(1, &[ReplicaSetController::NAME]);
    cluster.put(
        "replicasets",
        json!({
            "metadata": {"name": "web"},
            "spec": {
                "replicas": 2,
                "selector": {"matchLabels": {"app": "web"}},
                "template": {"metadata": {"labels": {"app": "web"}}},
            },
        }),
    );
    cluster.put(
        "pods",
        json!({"metadata": {"name": "stray", "labels": {"app": "web"}}}),
    );
    cluster.settle();
    assert_eq!(cluster.list("pods").len(), 2);
    let mut stray = cluster
        .list("pods")
        .into_iter()
        .find(|pod| pod["metadata"]["name"] == "stray")
        .unwrap();
    assert_eq!(stray["metadata"]["ownerReferences"][0]["name"], "web");
    stray["metadata"]["labels"] = json!({"app": "other"});
    cluster.put("pods", stray);
    cluster.settle();
    assert_eq!(cluster.list("pods").len(), 3);
    let stray = cluster
        .list("pods")
        .into_iter()
        .find(|pod| pod["metadata"]["name"] == "stray")
        .unwrap();
    assert_eq!(stray["metadata"]["ownerReferences"], json!([]));
}
