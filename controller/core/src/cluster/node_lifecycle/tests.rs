//! Tests nodes that stop sending heartbeats and recover.

use serde_json::{Value, json};

use super::NodeLifecycleController;
use crate::cluster::taint_eviction::TaintEvictionController;
use crate::fake_cluster::{FakeCluster, text};
use crate::framework::controller::Controller;

fn node(name: &str, ready: &str, heartbeat: &str) -> Value {
    json!({
        "metadata": {"name": name},
        "spec": {},
        "status": {"conditions": [{"type": "Ready", "status": ready, "lastHeartbeatTime": heartbeat}]},
    })
}

fn cluster() -> FakeCluster {
    let mut cluster = FakeCluster::new(1, &[NodeLifecycleController::NAME, TaintEvictionController::NAME]);
    for name in ["n0", "n1", "n2"] {
        let now = cluster.now.to_string();
        cluster.put("nodes", node(name, "True", &now));
    }
    let pod = |name: &str, seconds: i64| {
        json!({
            "metadata": {"name": name},
            "spec": {
                "nodeName": "n0",
                "containers": [],
                "tolerations": [{"key": "node.kubernetes.io/unreachable", "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": seconds}],
            },
            "status": {"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]},
        })
    };
    let (short_toleration, long_toleration) = (pod("quick", 5), pod("patient", 300));
    cluster.put("pods", short_toleration);
    cluster.put("pods", long_toleration);
    cluster.settle();
    cluster
}

fn send_heartbeat(cluster: &mut FakeCluster, name: &str) {
    let mut current =
        cluster.list("nodes").into_iter().find(|node| node["metadata"]["name"] == name).unwrap();
    current["status"]["conditions"] =
        json!([{"type": "Ready", "status": "True", "lastHeartbeatTime": cluster.now.to_string()}]);
    cluster.put("nodes", current);
}

fn taints(cluster: &FakeCluster, name: &str) -> Vec<String> {
    let node = cluster.list("nodes").into_iter().find(|node| node["metadata"]["name"] == name).unwrap();
    let taints = node["spec"]["taints"].as_array().cloned().unwrap_or_default();
    taints.iter().map(|taint| format!("{}:{}", text(&taint["key"]), text(&taint["effect"]))).collect()
}

fn terminating_pods(cluster: &FakeCluster) -> Vec<String> {
    let terminating_pods =
        cluster.list("pods").into_iter().filter(|pod| pod["metadata"]["deletionTimestamp"].is_string());
    terminating_pods.map(|pod| text(&pod["metadata"]["name"])).collect()
}

#[test]
fn unresponsive_node_is_tainted_and_its_pods_are_evicted_after_toleration() {
    let mut cluster = cluster();
    let advance_without_n0 = |cluster: &mut FakeCluster, seconds: i64| {
        for _ in 0..seconds {
            cluster.advance(1);
            send_heartbeat(cluster, "n1");
            send_heartbeat(cluster, "n2");
            cluster.settle();
        }
    };
    advance_without_n0(&mut cluster, 39);
    assert!(taints(&cluster, "n0").is_empty());
    advance_without_n0(&mut cluster, 2);
    assert_eq!(
        taints(&cluster, "n0"),
        ["node.kubernetes.io/unreachable:NoSchedule", "node.kubernetes.io/unreachable:NoExecute"]
    );
    let ready = |cluster: &FakeCluster| {
        cluster.list("pods").iter().filter(|pod| pod["status"]["conditions"][0]["status"] == "True").count()
    };
    assert_eq!(ready(&cluster), 0);
    assert!(terminating_pods(&cluster).is_empty());
    advance_without_n0(&mut cluster, 6);
    assert_eq!(terminating_pods(&cluster), ["quick"]);
    send_heartbeat(&mut cluster, "n0");
    cluster.settle();
    assert!(taints(&cluster, "n0").is_empty());
    for _ in 0..30 {
        cluster.advance(10);
        for name in ["n0", "n1", "n2"] {
            send_heartbeat(&mut cluster, name);
        }
        cluster.settle();
    }
    assert_eq!(terminating_pods(&cluster), ["quick"]);
}

#[test]
fn no_eviction_if_all_nodes_are_unresponsive() {
    let mut cluster = cluster();
    for _ in 0..100 {
        cluster.advance(1);
        cluster.settle();
    }
    assert_eq!(taints(&cluster, "n0"), ["node.kubernetes.io/unreachable:NoSchedule"]);
    assert!(terminating_pods(&cluster).is_empty());
}

#[test]
fn cordoned_node_is_tainted() {
    let mut cluster = cluster();
    let mut current = cluster.list("nodes").remove(1);
    current["spec"]["unschedulable"] = json!(true);
    cluster.put("nodes", current);
    cluster.settle();
    assert_eq!(taints(&cluster, "n1"), ["node.kubernetes.io/unschedulable:NoSchedule"]);
}
