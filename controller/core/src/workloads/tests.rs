//! Tests that all kinds of workloads replace failed pods with the same backoff.

use serde_json::json;

use crate::fake_cluster::{FakeCluster, text};

/// Resources, each with its controller.
const KINDS: [(&str, &str); 4] = [
    ("replicasets", "replicaset-controller"),
    ("replicationcontrollers", "replication-controller"),
    ("statefulsets", "statefulset-controller"),
    ("daemonsets", "daemon-set-controller"),
];

/// Returns a cluster in which a workload has three pods.
fn start((plural, controller): (&str, &'static str)) -> FakeCluster {
    let mut cluster = FakeCluster::new(1, &[controller]);
    for node in ["a", "b", "c"] {
        cluster.put("nodes", json!({"metadata": {"name": node}}));
    }

    let labels = json!({"app": "web"});
    let selector = if plural == "replicationcontrollers" {
        labels.clone()
    } else {
        json!({"matchLabels": labels})
    };
    let spec = json!({
        "replicas": 3,
        "podManagementPolicy": "Parallel",
        "selector": selector,
        "template": {"metadata": {"labels": labels}, "spec": {"containers": [{"name": "c"}]}},
    });
    cluster.put(plural, json!({"metadata": {"name": "web"}, "spec": spec}));
    run(&mut cluster);
    cluster
}

/// Runs the controller, and lets the nodes take new pods and remove deleted pods.
fn run(cluster: &mut FakeCluster) {
    for _ in 0..3 {
        cluster.settle();
        cluster.run_pods(100, |_| false);
    }
}

fn active_pods(cluster: &FakeCluster) -> Vec<String> {
    let pods = cluster.list("pods");
    pods.iter()
        .filter(|pod| pod["status"]["phase"] != "Failed")
        .map(|pod| text(&pod["metadata"]["name"]))
        .collect()
}

fn fail(cluster: &mut FakeCluster, pod: &str, reason: &str) {
    cluster.patch(
        "pods",
        pod,
        json!({"status": {"phase": "Failed", "reason": reason}}),
    );
    run(cluster);
}

/// Fails the pods one by one, and returns the number of replacements.
fn fail_all(cluster: &mut FakeCluster, reason: &str) -> usize {
    for pod in active_pods(cluster) {
        fail(cluster, &pod, reason);
    }
    active_pods(cluster).len()
}

fn active_after(cluster: &mut FakeCluster, seconds: i64) -> usize {
    cluster.advance(seconds);
    run(cluster);
    active_pods(cluster).len()
}

#[test]
fn backoff_doubles_until_the_spec_changes() {
    for kind in KINDS {
        let mut cluster = start(kind);
        assert_eq!(fail_all(&mut cluster, "NodePorts"), 3, "{kind:?}");

        for delay in [1, 2, 4, 8] {
            fail_all(&mut cluster, "NodePorts");
            assert_eq!(active_after(&mut cluster, delay - 1), 0, "{kind:?} {delay}");
            assert_eq!(active_after(&mut cluster, 1), 3, "{kind:?} {delay}");
        }

        assert_eq!(fail_all(&mut cluster, "NodePorts"), 0, "{kind:?}");
        cluster.patch(kind.0, "web", json!({"spec": {"minReadySeconds": 1}}));
        assert_eq!(active_after(&mut cluster, 0), 3, "{kind:?}");
    }
}

#[test]
fn shutdowns_and_rare_evictions_have_no_backoff() {
    for kind in KINDS {
        let mut cluster = start(kind);
        for _ in 0..2 {
            for reason in ["Evicted", "Terminated", "Terminated"] {
                assert_eq!(fail_all(&mut cluster, reason), 3, "{kind:?} {reason}");
            }
            active_after(&mut cluster, 601);
        }
    }
}

#[test]
fn backoff_delays_only_the_failed_pod_until_it_is_deleted() {
    for kind in KINDS {
        let mut cluster = start(kind);
        fail_all(&mut cluster, "NodePorts");
        let pods = active_pods(&cluster);

        fail(&mut cluster, &pods[0], "NodePorts");
        fail(&mut cluster, &pods[1], "Terminated");
        assert_eq!(active_pods(&cluster).len(), 2, "{kind:?}");

        cluster.delete("pods", &pods[0]);
        assert_eq!(active_after(&mut cluster, 0), 3, "{kind:?}");
    }
}
