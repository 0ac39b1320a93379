//! Tests DaemonSets on a small cluster.

use serde_json::{Value, json};

use super::DaemonSetController;
use crate::fake_cluster::{FakeCluster, text};
use crate::framework::controller::Controller;

fn node(name: &str, labels: Value, taints: Value) -> Value {
    json!({
        "metadata": {"name": name, "labels": labels},
        "spec": {"taints": taints},
        "status": {"conditions": [{"type": "Ready", "status": "True"}]},
    })
}

fn set(image: &str, strategy: Value) -> Value {
    json!({
        "metadata": {"name": "agent"},
        "spec": {
            "selector": {"matchLabels": {"app": "agent"}},
            "updateStrategy": strategy,
            "template": {
                "metadata": {"labels": {"app": "agent"}},
                "spec": {
                    "nodeSelector": {"kind": "worker"},
                    "containers": [{"name": "c", "image": image}],
                },
            },
        },
    })
}

fn cluster(seed: u64, nodes: usize) -> FakeCluster {
    let mut cluster = FakeCluster::new(seed, &[DaemonSetController::NAME]);
    for number in 0..nodes {
        cluster.put(
            "nodes",
            node(&format!("n{number}"), json!({"kind": "worker"}), json!([])),
        );
    }
    cluster
}

fn run_rounds(cluster: &mut FakeCluster, rounds: usize, chance: u32) {
    for _ in 0..rounds {
        cluster.settle();
        cluster.run_pods(chance, |_| true);
        cluster.advance(1);
    }
    cluster.settle();
}

fn set_image(cluster: &mut FakeCluster, image: &str) {
    let mut current = cluster.list("daemonsets").remove(0);
    current["spec"]["template"]["spec"]["containers"][0]["image"] = json!(image);
    cluster.put("daemonsets", current);
}

fn images(cluster: &FakeCluster) -> Vec<String> {
    cluster
        .list("pods")
        .iter()
        .map(|pod| text(&pod["spec"]["containers"][0]["image"]))
        .collect()
}

fn pod_nodes(cluster: &FakeCluster) -> Vec<String> {
    let mut nodes: Vec<String> = cluster
        .list("pods")
        .iter()
        .map(|pod| text(&pod["spec"]["nodeName"]))
        .collect();
    nodes.sort();
    nodes
}

fn available_pods(cluster: &FakeCluster) -> usize {
    let ready = |pod: &&Value| {
        pod["status"]["conditions"][0]["status"] == "True"
            && !pod["metadata"]["deletionTimestamp"].is_string()
    };
    cluster.list("pods").iter().filter(ready).count()
}

#[test]
fn runs_one_pod_on_each_eligible_node() {
    let mut cluster = cluster(1, 2);
    cluster.put("nodes", node("other", json!({}), json!([])));
    cluster.put(
        "nodes",
        node(
            "tainted",
            json!({"kind": "worker"}),
            json!([{"key": "x", "effect": "NoSchedule"}]),
        ),
    );
    let cordoned = json!([{"key": "node.kubernetes.io/unschedulable", "effect": "NoSchedule"}]);
    cluster.put(
        "nodes",
        node("cordoned", json!({"kind": "worker"}), cordoned),
    );
    cluster.put("daemonsets", set("v1", json!({"type": "RollingUpdate"})));
    run_rounds(&mut cluster, 6, 100);
    assert_eq!(pod_nodes(&cluster), ["cordoned", "n0", "n1"]);
    let status = &cluster.list("daemonsets")[0]["status"];
    assert_eq!(
        (
            &status["desiredNumberScheduled"],
            &status["numberAvailable"]
        ),
        (&json!(3), &json!(3))
    );

    cluster.put("nodes", node("late", json!({"kind": "worker"}), json!([])));
    run_rounds(&mut cluster, 6, 100);
    assert_eq!(pod_nodes(&cluster), ["cordoned", "late", "n0", "n1"]);

    let mut moved = node("n0", json!({}), json!([]));
    moved["metadata"]["uid"] = json!("same");
    cluster.put("nodes", moved);
    run_rounds(&mut cluster, 6, 100);
    assert_eq!(pod_nodes(&cluster), ["cordoned", "late", "n1"]);
}

#[test]
fn rolling_update_respects_max_unavailable() {
    fn at_least_four_available(cluster: &FakeCluster) {
        assert!(available_pods(cluster) >= 4, "{:#?}", cluster.log);
    }
    for seed in 0..6 {
        let mut cluster = cluster(seed, 6);
        let strategy = json!({"type": "RollingUpdate", "rollingUpdate": {"maxUnavailable": 2}});
        cluster.put("daemonsets", set("v1", strategy));
        run_rounds(&mut cluster, 6, 100);
        cluster.invariant = Some(at_least_four_available);
        set_image(&mut cluster, "v2");
        run_rounds(&mut cluster, 60, 40);
        assert_eq!(images(&cluster), ["v2"; 6]);
        assert_eq!(
            cluster.list("daemonsets")[0]["status"]["updatedNumberScheduled"],
            6
        );
        assert_eq!(cluster.list("controllerrevisions").len(), 2);
    }
}

#[test]
fn surge_starts_new_pods_before_deleting_old_ones() {
    fn all_nodes_available(cluster: &FakeCluster) {
        assert!(available_pods(cluster) >= 4, "{:#?}", cluster.log);
        assert!(cluster.list("pods").len() <= 4 + 4, "{:#?}", cluster.log);
    }
    for seed in 0..6 {
        let mut cluster = cluster(seed, 4);
        let rolling = json!({"maxUnavailable": 0, "maxSurge": 2});
        cluster.put(
            "daemonsets",
            set(
                "v1",
                json!({"type": "RollingUpdate", "rollingUpdate": rolling}),
            ),
        );
        run_rounds(&mut cluster, 6, 100);
        cluster.invariant = Some(all_nodes_available);
        set_image(&mut cluster, "v2");
        run_rounds(&mut cluster, 60, 40);
        assert_eq!(images(&cluster), ["v2"; 4]);
    }
}

#[test]
fn surge_pod_that_is_never_ready_does_not_count_as_updated() {
    let mut cluster = cluster(1, 2);
    let rolling = json!({"maxUnavailable": 0, "maxSurge": "100%"});
    cluster.put(
        "daemonsets",
        set(
            "v1",
            json!({"type": "RollingUpdate", "rollingUpdate": rolling}),
        ),
    );
    run_rounds(&mut cluster, 6, 100);
    set_image(&mut cluster, "broken");
    for _ in 0..6 {
        cluster.settle();
        cluster.run_pods(100, |pod| pod["spec"]["containers"][0]["image"] != "broken");
        cluster.advance(1);
    }
    cluster.settle();
    assert_eq!(cluster.list("pods").len(), 4);
    let status = &cluster.list("daemonsets")[0]["status"];
    assert_eq!(
        (
            &status["numberAvailable"],
            &status["updatedNumberScheduled"]
        ),
        (&json!(2), &Value::Null)
    );
}

#[test]
fn on_delete_keeps_old_pods_and_rollback_reuses_the_revision() {
    let mut cluster = cluster(2, 2);
    cluster.put("daemonsets", set("v1", json!({"type": "OnDelete"})));
    run_rounds(&mut cluster, 6, 100);
    set_image(&mut cluster, "v2");
    run_rounds(&mut cluster, 6, 100);
    assert_eq!(images(&cluster), ["v1", "v1"]);
    set_image(&mut cluster, "v1");
    run_rounds(&mut cluster, 6, 100);
    let mut numbers: Vec<i64> = cluster
        .list("controllerrevisions")
        .iter()
        .map(|each| each["revision"].as_i64().unwrap())
        .collect();
    numbers.sort_unstable();
    assert_eq!(numbers, [2, 3]);
}
