//! Tests of the StatefulSet controller.

use serde_json::{Value, json};

use super::*;
use crate::fake_cluster::{FakeCluster, text};

const CLAIMS: &str = "persistentvolumeclaims";

fn image(image: &str) -> Value {
    json!({"template": {
        "metadata": {"labels": {"app": "s"}},
        "spec": {"containers": [{"name": "c", "image": image}]},
    }})
}

fn start(spec: Value) -> FakeCluster {
    let mut cluster = FakeCluster::new(1, &[StatefulSetController::NAME]);
    let base = json!({
        "replicas": 3,
        "serviceName": "peers",
        "selector": {"matchLabels": {"app": "s"}},
        "template": image("a")["template"],
    });
    cluster.put(
        "statefulsets",
        json!({"metadata": {"name": "s"}, "spec": base}),
    );
    change(&mut cluster, spec);
    cluster
}

fn change(cluster: &mut FakeCluster, spec: Value) -> String {
    cluster.patch("statefulsets", "s", json!({"spec": spec}));
    run(cluster)
}

/// Runs controller and kubelets. Returns the created (+) and deleted (-) ordinals, with a space
/// wherever the controller has waited. Pods with the image `bad` never become ready.
fn run(cluster: &mut FakeCluster) -> String {
    let mut rounds = Vec::new();
    for _ in 0..16 {
        cluster.settle();
        let writes = cluster.log.drain(..).filter_map(|line| {
            let sign = if line.starts_with("SuccessfulCreate") {
                '+'
            } else {
                '-'
            };
            Some(format!("{sign}{}", &line.split_once("te Pod s-")?.1[..1]))
        });
        rounds.extend(Some(writes.collect::<String>()).filter(|round| !round.is_empty()));
        cluster.run_pods(100, |pod| pod["spec"]["containers"][0]["image"] != "bad");
    }
    rounds.join(" ")
}

fn images(cluster: &FakeCluster) -> String {
    cluster
        .list("pods")
        .iter()
        .map(|pod| text(&pod["spec"]["containers"][0]["image"]))
        .collect()
}

fn blocked_by(cluster: &FakeCluster) -> String {
    text(&cluster.get("statefulsets", "s")["status"]["conditions"][0]["message"])
}

/// Changes the readiness of a pod that was started 10 seconds ago.
fn set_ready(cluster: &mut FakeCluster, pod: &str, status: &str) {
    let start = cluster.now.to_string();
    cluster.advance(10);
    let ready =
        json!({"type": "Ready", "status": status, "lastTransitionTime": cluster.now.to_string()});
    cluster.patch(
        "pods",
        pod,
        json!({"status": {"startTime": start, "conditions": [ready]}}),
    );
}

#[test]
fn scales_in_order_or_in_parallel() {
    for (policy, up, moved) in [
        ("OrderedReady", "+0 +1 +2", "+3 +4 -1 -0"),
        ("Parallel", "+0+1+2", "-0-1+3+4"),
    ] {
        let mut cluster = start(json!({"replicas": 0, "podManagementPolicy": policy}));
        assert_eq!(change(&mut cluster, json!({"replicas": 3})), up);
        assert_eq!(
            change(&mut cluster, json!({"ordinals": {"start": 2}})),
            moved
        );
        let pod = cluster.get("pods", "s-4");
        assert_eq!(
            [&pod["spec"]["hostname"], &pod["spec"]["subdomain"]],
            ["s-4", "peers"]
        );
    }
}

#[test]
fn waits_for_min_ready_seconds() {
    let mut cluster = start(json!({"minReadySeconds": 10}));
    assert_eq!(cluster.names("pods"), "s-0");
    cluster.advance(11);
    assert_eq!(run(&mut cluster), "+1");
}

#[test]
fn updates_within_max_unavailable() {
    for (policy, max, expected) in [
        ("OrderedReady", json!(1), "-2 +2 -1 +1 -0 +0"),
        ("OrderedReady", json!(2), "-2-1 +1 +2 -0 +0"),
        ("Parallel", json!("10%"), "-2 +2 -1 +1 -0 +0"),
        ("Parallel", json!("90%"), "-2-1 +1+2 -0 +0"),
    ] {
        let strategy = json!({"rollingUpdate": {"maxUnavailable": max}});
        let mut cluster = start(json!({
            "podManagementPolicy": policy,
            "updateStrategy": strategy,
            "revisionHistoryLimit": 0,
        }));
        assert_eq!(change(&mut cluster, image("b")), expected);
        assert_eq!(
            cluster.get("statefulsets", "s")["status"]["currentRevision"],
            cluster.names("controllerrevisions")
        );
    }
}

#[test]
fn strategy_selects_the_revision_of_a_replaced_pod() {
    for (strategy, expected) in [
        (json!({"rollingUpdate": {"partition": 2}}), "aab"),
        (json!({"type": "OnDelete"}), "baa"),
    ] {
        let mut cluster = start(json!({"updateStrategy": strategy}));
        change(&mut cluster, image("b"));
        cluster.advance(1);
        cluster.patch("pods", "s-0", json!({"status": {"phase": "Failed"}}));
        assert_eq!(run(&mut cluster).replace(' ', ""), "-0+0");
        assert_eq!(images(&cluster), expected);
    }
}

#[test]
fn undo_or_fix_gets_past_a_pod_that_never_became_ready() {
    for policy in ["OrderedReady", "Parallel"] {
        let mut cluster =
            start(json!({"podManagementPolicy": policy, "template": image("bad")["template"]}));
        change(&mut cluster, image("a"));
        assert_eq!(images(&cluster), "aaa");
        assert_eq!(change(&mut cluster, image("bad")), "-2 +2");
        cluster.advance(30);
        assert_eq!(run(&mut cluster), "");
        assert_eq!(blocked_by(&cluster), "Pod s-2 is not ready: see its events");
        assert_eq!(change(&mut cluster, image("a")), "-2 +2");
        assert_eq!(
            (
                blocked_by(&cluster).as_str(),
                cluster.list("controllerrevisions").len()
            ),
            ("", 2)
        );
    }
}

#[test]
fn revision_that_has_never_worked_does_not_spread() {
    for policy in ["OrderedReady", "Parallel"] {
        let mut cluster = start(json!({"podManagementPolicy": policy}));
        assert_eq!(change(&mut cluster, image("bad")), "-2 +2");
        cluster.delete("pods", "s-0");
        assert_eq!(run(&mut cluster), "+0");
        assert_eq!(
            images(&cluster),
            "aabad",
            "a deleted pod returns with the current revision"
        );

        set_ready(&mut cluster, "s-0", "False");
        let crashing = json!([{"name": "c", "state": {"waiting": {"reason": "CrashLoopBackOff"}}}]);
        cluster.patch(
            "pods",
            "s-0",
            json!({"status": {"containerStatuses": crashing}}),
        );
        assert_eq!(run(&mut cluster), "", "a crashing pod is left alone");

        change(&mut cluster, image("b"));
        assert_eq!(images(&cluster), "bbb");
    }
}

#[test]
fn pod_never_returns_to_a_revision_that_has_never_worked() {
    let mut cluster = start(json!({"replicas": 0, "template": image("bad")["template"]}));
    change(&mut cluster, json!({"replicas": 2}));
    cluster.patch("statefulsets", "s", json!({"spec": image("b")}));
    // The second pod of the update is created, but never starts.
    for _ in 0..16 {
        cluster.settle();
        cluster.run_pods(100, |pod| {
            pod["spec"]["containers"][0]["image"] == "b" && pod["metadata"]["name"] == "s-0"
        });
    }
    assert_eq!(images(&cluster), "bb");
    cluster.delete("pods", "s-0");
    cluster.run_pods(100, |_| false);
    cluster.settle();
    assert_eq!(images(&cluster), "bb");
}

#[test]
fn update_and_scaling_wait_for_a_pod_that_has_been_ready() {
    let mut cluster = start(json!({}));
    set_ready(&mut cluster, "s-1", "False");
    assert_eq!(change(&mut cluster, image("b")), "");
    assert_eq!(change(&mut cluster, json!({"replicas": 2})), "");
    set_ready(&mut cluster, "s-1", "True");
    assert_eq!(run(&mut cluster), "-2 -1 +1 -0 +0");
}

#[test]
fn pod_on_an_unreachable_node_is_not_replaced() {
    let mut cluster = start(json!({"podManagementPolicy": "Parallel"}));
    cluster.delete("pods", "s-1");
    cluster.advance(3600);
    cluster.settle();
    assert!(cluster.log.is_empty());
    assert_eq!(
        blocked_by(&cluster),
        "Pod s-1 is still terminating: node node has not confirmed that it has stopped"
    );
}

#[test]
fn adopts_only_pods_with_its_names_and_labels() {
    let mut cluster = start(json!({"replicas": 0, "updateStrategy": {"type": "OnDelete"}}));
    for (name, app) in [("s-0", "s"), ("s-1", "other"), ("t-7", "s")] {
        cluster.put(
            "pods",
            json!({"metadata": {"name": name, "labels": {"app": app}}, "spec": {"containers": []}}),
        );
    }
    assert_eq!(change(&mut cluster, json!({"replicas": 2})), "");
    assert_eq!(
        blocked_by(&cluster),
        "Pod s-1 exists, but does not belong to this StatefulSet"
    );
    assert!(cluster.get("pods", "t-7")["metadata"]["ownerReferences"].is_null());
    cluster.delete("pods", "s-1");
    assert_eq!(run(&mut cluster), "+1");
}

#[test]
fn retention_policy_selects_the_owners_of_claims() {
    for (deleted, scaled, owners) in [
        ("Retain", "Retain", ["", ""]),
        ("Delete", "Retain", ["s", "s"]),
        ("Retain", "Delete", ["", "s-1"]),
        ("Delete", "Delete", ["s", "s-1"]),
    ] {
        let mut cluster = start(json!({
            "replicas": 2,
            "volumeClaimTemplates": [{"metadata": {"name": "data"}}],
            "persistentVolumeClaimRetentionPolicy": {
                "whenDeleted": deleted,
                "whenScaled": scaled,
            },
        }));
        assert_eq!(
            cluster.get("pods", "s-1")["spec"]["volumes"][0]["persistentVolumeClaim"]["claimName"],
            "data-s-1"
        );
        change(&mut cluster, json!({"replicas": 1}));
        let owner =
            |claim| text(&cluster.get(CLAIMS, claim)["metadata"]["ownerReferences"][0]["name"]);
        assert_eq!(["data-s-0", "data-s-1"].map(owner), owners);
        if scaled == "Delete" {
            assert_eq!(change(&mut cluster, json!({"replicas": 2})), "");
            cluster.delete(CLAIMS, "data-s-1");
            assert_eq!(run(&mut cluster), "+1");
        }
    }
}
