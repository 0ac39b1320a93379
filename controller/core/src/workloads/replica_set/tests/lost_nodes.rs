//! Tests the replacement of pods whose node is lost.

use api::component::taints::{NOT_READY, UNREACHABLE};
use serde_json::{Value, json};

use crate::cluster::taint_eviction::TaintEvictionController;
use crate::fake_cluster::{FakeCluster, text};
use crate::framework::cache::Key;
use crate::framework::controller::Controller;
use crate::workloads::deployment::DeploymentController;
use crate::workloads::replica_set::ReplicaSetController;
use crate::workloads::replication_controller::ReplicationManager;

/// Returns a cluster with the workload `web`, whose pods are ready on the node `a`. `patch` is
/// merged into its spec.
fn cluster(plural: &str, replicas: usize, patch: Value) -> FakeCluster {
    let controllers = [
        DeploymentController::NAME,
        ReplicaSetController::NAME,
        ReplicationManager::NAME,
        TaintEvictionController::NAME,
    ];
    let mut cluster = FakeCluster::new(1, &controllers);
    for name in ["a", "b", "c"] {
        cluster.put("nodes", json!({"metadata": {"name": name}}));
    }
    let labels = json!({"app": "web"});
    let selector = if plural == "replicationcontrollers" {
        labels.clone()
    } else {
        json!({"matchLabels": labels})
    };
    let template = json!({"metadata": {"labels": labels}, "spec": {"containers": [{"name": "c"}]}});
    let spec = json!({"replicas": replicas, "selector": selector, "template": template});
    cluster.put(plural, json!({"metadata": {"name": "web"}, "spec": spec}));
    cluster.patch(plural, "web", json!({"spec": patch}));
    cluster.settle();
    start(&mut cluster, replicas, "a", true);
    cluster
}

fn deployment(replicas: usize) -> FakeCluster {
    cluster("deployments", replicas, json!({}))
}

fn active(cluster: &FakeCluster) -> impl Iterator<Item = Value> + use<> {
    cluster
        .list("pods")
        .into_iter()
        .filter(|pod| pod["metadata"]["deletionTimestamp"].is_null())
}

/// Runs `count` pods that have not run yet on a node, with the tolerations that admission adds.
fn start(cluster: &mut FakeCluster, count: usize, node: &str, is_ready: bool) {
    for mut pod in active(cluster)
        .filter(|pod| pod["status"].is_null())
        .take(count)
    {
        let mut tolerations = pod["spec"]["tolerations"]
            .as_array()
            .cloned()
            .unwrap_or_default();
        if tolerations
            .iter()
            .all(|toleration| toleration["effect"] == "NoSchedule")
        {
            let default = |key| {
                json!({
                    "key": key,
                    "operator": "Exists",
                    "effect": "NoExecute",
                    "tolerationSeconds": 300,
                })
            };
            tolerations.extend([NOT_READY, UNREACHABLE].map(default));
        }
        pod["spec"]["tolerations"] = json!(tolerations);
        pod["spec"]["nodeName"] = json!(node);
        pod["status"] = status(cluster, is_ready);
        cluster.put("pods", pod);
    }
    cluster.settle();
}

fn status(cluster: &FakeCluster, is_ready: bool) -> Value {
    let status = if is_ready { "True" } else { "False" };
    json!({
        "phase": "Running",
        "conditions": [{"type": "Ready", "status": status, "lastTransitionTime": cluster.now}],
    })
}

/// Gives a node taints with these effects, and marks its pods as not ready.
fn taint(cluster: &mut FakeCluster, node: &str, key: &str, effects: &[&str]) {
    let taints: Vec<Value> = effects
        .iter()
        .map(|effect| json!({"key": key, "effect": effect}))
        .collect();
    cluster.patch("nodes", node, json!({"spec": {"taints": taints}}));
    for mut pod in active(cluster).filter(|pod| pod["spec"]["nodeName"] == node) {
        pod["status"] = status(cluster, false);
        cluster.put("pods", pod);
    }
    cluster.settle();
}

fn lose(cluster: &mut FakeCluster, node: &str) {
    taint(cluster, node, UNREACHABLE, &["NoSchedule", "NoExecute"]);
}

fn wait(cluster: &mut FakeCluster, seconds: u32) {
    for _ in 0..seconds {
        cluster.advance(1);
        cluster.settle();
    }
}

/// Returns the node of each pod that is not terminating, or `-` if it has none.
fn nodes(cluster: &FakeCluster) -> String {
    let mut nodes: Vec<String> = active(cluster)
        .map(|pod| pod["spec"]["nodeName"].as_str().unwrap_or("-").to_owned())
        .collect();
    nodes.sort();
    nodes.concat()
}

#[test]
fn each_pod_is_deleted_when_its_replacement_is_ready() {
    for plural in ["deployments", "replicasets", "replicationcontrollers"] {
        let mut cluster = cluster(plural, 2, json!({}));
        lose(&mut cluster, "a");
        assert_eq!(nodes(&cluster), "--aa", "{plural}");
        cluster.restart();
        start(&mut cluster, 1, "b", false);
        assert_eq!(nodes(&cluster), "-aab");
        start(&mut cluster, 1, "c", true);
        assert_eq!(nodes(&cluster), "abc");
        let on = |node: &str| {
            active(&cluster)
                .find(|pod| pod["spec"]["nodeName"] == node)
                .unwrap()
        };
        assert_eq!(
            on("b")["metadata"]["annotations"]["orlop.dev/replaces"],
            on("a")["metadata"]["name"]
        );
        let reason = format!(
            "to replace {} (node a is unreachable)",
            text(&on("a")["metadata"]["name"])
        );
        assert!(
            cluster.log.iter().any(|line| line.ends_with(&reason)),
            "{:#?}",
            cluster.log
        );
    }
}

#[test]
fn replacement_must_be_ready_for_min_ready_seconds() {
    let mut cluster = cluster("deployments", 1, json!({"minReadySeconds": 5}));
    lose(&mut cluster, "a");
    start(&mut cluster, 1, "b", true);
    assert_eq!(nodes(&cluster), "ab");
    wait(&mut cluster, 6);
    assert_eq!(nodes(&cluster), "b");
}

#[test]
fn pods_stay_if_their_node_returns_first() {
    let mut cluster = deployment(2);
    for _ in 0..5 {
        lose(&mut cluster, "a");
        start(&mut cluster, 1, "b", false);
        assert_eq!(nodes(&cluster), "-aab");
        // The agent has not yet reported that its pods are ready.
        taint(&mut cluster, "a", UNREACHABLE, &[]);
        assert_eq!(nodes(&cluster), "aa");
    }
}

#[test]
fn pod_is_evicted_after_its_toleration_if_the_replacement_does_not_start() {
    let mut cluster = deployment(1);
    lose(&mut cluster, "a");
    wait(&mut cluster, 299);
    assert_eq!(nodes(&cluster), "-a");
    wait(&mut cluster, 1);
    assert_eq!(
        (nodes(&cluster).as_str(), cluster.list("pods").len()),
        ("-", 2)
    );
}

#[test]
fn node_must_be_not_ready_for_ten_seconds() {
    let mut cluster = deployment(1);
    for (seconds, expected) in [(9, "a"), (9, "a"), (10, "-a")] {
        taint(&mut cluster, "a", NOT_READY, &[]);
        taint(&mut cluster, "a", NOT_READY, &["NoSchedule", "NoExecute"]);
        wait(&mut cluster, seconds);
        assert_eq!(nodes(&cluster), expected);
    }
}

#[test]
fn only_no_execute_starts_a_replacement_and_only_a_ready_node_cancels_it() {
    let mut cluster = deployment(1);
    taint(&mut cluster, "a", UNREACHABLE, &["NoSchedule"]);
    wait(&mut cluster, 60);
    assert_eq!(nodes(&cluster), "a");
    lose(&mut cluster, "a");
    taint(&mut cluster, "a", UNREACHABLE, &["NoSchedule"]);
    taint(&mut cluster, "a", NOT_READY, &["NoSchedule", "NoExecute"]);
    cluster.remove("nodes", &Key::cluster("a"));
    cluster.settle();
    assert_eq!(
        (nodes(&cluster).as_str(), cluster.list("pods").len()),
        ("-a", 2)
    );
    assert!(
        !cluster
            .log
            .iter()
            .any(|line| line.starts_with("SuccessfulDelete")),
        "{:#?}",
        cluster.log
    );
}

#[test]
fn pods_that_must_not_exist_twice_wait_for_their_eviction() {
    let pod = |spec: Value| json!({"template": {"spec": spec}});
    let toleration = |seconds: Option<i64>| {
        let toleration = json!({
            "key": UNREACHABLE,
            "operator": "Exists",
            "effect": "NoExecute",
            "tolerationSeconds": seconds,
        });
        pod(json!({"tolerations": [toleration]}))
    };
    for (patch, reason) in [
        (json!({"strategy": {"type": "Recreate"}}), "Recreate"),
        (
            json!({"strategy": {"rollingUpdate": {"maxSurge": 0}}}),
            "maxSurge 0",
        ),
        (
            pod(json!({"volumes": [{"name": "v", "hostPath": {"path": "/"}}]})),
            "volume",
        ),
        (pod(json!({"nodeName": "a"})), "nodeName"),
        (toleration(None), "toleration"),
        (toleration(Some(300)), "toleration"),
    ] {
        let mut cluster = cluster("deployments", 1, patch);
        lose(&mut cluster, "a");
        wait(&mut cluster, 60);
        assert_eq!(nodes(&cluster), "a", "{reason}");
        assert!(
            cluster.events.iter().any(|event| event.contains(reason)),
            "{:#?}",
            cluster.events
        );
    }
    let mut cluster = cluster("deployments", 1, toleration(Some(2)));
    lose(&mut cluster, "a");
    wait(&mut cluster, 2);
    assert_eq!(nodes(&cluster), "-");
}

#[test]
fn default_toleration_above_five_minutes_is_obeyed() {
    let mut cluster = deployment(1);
    let tolerations =
        json!([{"operator": "Exists", "effect": "NoExecute", "tolerationSeconds": 3600}]);
    cluster.patch(
        "pods",
        &cluster.names("pods"),
        json!({"spec": {"tolerations": tolerations}}),
    );
    lose(&mut cluster, "a");
    assert_eq!(nodes(&cluster), "a");
}

#[test]
fn replacement_on_a_lost_node_is_replaced_unless_that_could_repeat() {
    let tolerations = json!([{"operator": "Exists", "effect": "NoSchedule"}]);
    for (spec, expected) in [
        (json!({}), "-a"),
        (json!({"tolerations": tolerations}), "ab"),
    ] {
        let mut cluster = cluster("deployments", 1, json!({"template": {"spec": spec}}));
        lose(&mut cluster, "a");
        start(&mut cluster, 1, "b", false);
        lose(&mut cluster, "b");
        assert_eq!(nodes(&cluster), expected);
    }
}

#[test]
fn scaling_continues_while_a_node_is_lost() {
    let mut cluster = deployment(2);
    lose(&mut cluster, "a");
    for (replicas, expected) in [(3, "---aa"), (1, "-a"), (0, "")] {
        cluster.patch(
            "deployments",
            "web",
            json!({"spec": {"replicas": replicas}}),
        );
        cluster.settle();
        assert_eq!(nodes(&cluster), expected);
    }
}

#[test]
fn rollout_completes_while_a_node_is_lost() {
    let mut cluster = deployment(3);
    let containers = json!([{"name": "c", "image": "v2"}]);
    cluster.patch(
        "deployments",
        "web",
        json!({"spec": {"template": {"spec": {"containers": containers}}}}),
    );
    cluster.settle();
    start(&mut cluster, 1, "a", true);
    lose(&mut cluster, "a");
    for _ in 0..10 {
        start(&mut cluster, 1, "b", true);
    }
    assert_eq!(nodes(&cluster), "bbb");
    assert!(active(&cluster).all(|pod| pod["spec"]["containers"] == containers));
}

#[test]
fn drain_adds_no_pod_beside_one_with_a_claim() {
    for (source, expected) in [("emptyDir", 2), ("persistentVolumeClaim", 1)] {
        let volumes = json!([{"name": "v", source: {"claimName": "data"}}]);
        let mut cluster = cluster(
            "deployments",
            1,
            json!({"template": {"spec": {"volumes": volumes}}}),
        );
        let name = cluster.names("pods");
        let annotations = json!({api::component::disruption::SURGE_UNTIL: "2100-01-01T00:00:00Z"});
        cluster.patch(
            "pods",
            &name,
            json!({"metadata": {"annotations": annotations}}),
        );
        cluster.settle();
        assert_eq!(active(&cluster).count(), expected, "{source}");
    }
}
