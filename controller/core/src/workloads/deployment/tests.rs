//! Tests complete rollouts, and single plans.

use serde_json::{Value, json};

use super::DeploymentController;
use crate::fake_cluster::{FakeCluster, text};
use crate::framework::cache::Key;
use crate::framework::controller::Controller;
use crate::workloads::replica_set::ReplicaSetController;

fn test_cluster(seed: u64) -> FakeCluster {
    FakeCluster::new(
        seed,
        &[DeploymentController::NAME, ReplicaSetController::NAME],
    )
}

fn deployment(replicas: i64, image: &str, strategy: Value) -> Value {
    json!({
        "metadata": {"name": "web", "annotations": {"note": "kept"}},
        "spec": {
            "replicas": replicas,
            "selector": {"matchLabels": {"app": "web"}},
            "strategy": strategy,
            "progressDeadlineSeconds": 600,
            "revisionHistoryLimit": 2,
            "template": {
                "metadata": {"labels": {"app": "web"}},
                "spec": {"containers": [{"name": "c", "image": image}]},
            },
        },
    })
}

fn rolling(surge: Value, unavailable: Value) -> Value {
    json!({
        "type": "RollingUpdate",
        "rollingUpdate": {"maxSurge": surge, "maxUnavailable": unavailable},
    })
}

/// Edits the Deployment as a user would.
fn change(cluster: &mut FakeCluster, edit: impl FnOnce(&mut Value)) {
    let mut current = cluster.list("deployments").remove(0);
    edit(&mut current);
    cluster.put("deployments", current);
}

fn set_image(cluster: &mut FakeCluster, image: &str) {
    change(cluster, |deployment| {
        deployment["spec"]["template"]["spec"]["containers"][0]["image"] = json!(image)
    });
}

fn run_rounds(
    cluster: &mut FakeCluster,
    rounds: usize,
    chance: u32,
    becomes_ready: impl Fn(&Value) -> bool,
) {
    for _ in 0..rounds {
        cluster.settle();
        cluster.run_pods(chance, &becomes_ready);
        cluster.advance(1);
    }
    cluster.settle();
}

fn image(pod: &Value) -> String {
    text(&pod["spec"]["containers"][0]["image"])
}

fn status(cluster: &FakeCluster) -> Value {
    cluster.list("deployments")[0]["status"].clone()
}

fn condition(cluster: &FakeCluster, kind: &str) -> String {
    let status = status(cluster);
    let conditions = status["conditions"].as_array().unwrap();
    let condition = conditions.iter().find(|each| each["type"] == kind);
    condition.map_or("absent".into(), |each| {
        format!("{} {}", text(&each["status"]), text(&each["reason"]))
    })
}

/// Invariant of a rollout with 10 replicas, surge 3 and 2 unavailable.
fn within_bounds(cluster: &FakeCluster) {
    let sets = cluster.list("replicasets");
    let planned: i64 = sets
        .iter()
        .map(|set| set["spec"]["replicas"].as_i64().unwrap())
        .sum();
    assert!(planned <= 13, "{planned} pods planned: {:#?}", cluster.log);
    let serves = |pod: &&Value| {
        pod["status"]["conditions"][0]["status"] == "True"
            && !pod["metadata"]["deletionTimestamp"].is_string()
    };
    let available = cluster.list("pods").iter().filter(serves).count();
    assert!(
        available >= 8,
        "{available} pods available: {:#?}",
        cluster.log
    );
}

#[test]
fn rolling_update_respects_surge_and_unavailable() {
    for seed in 0..12 {
        let mut cluster = test_cluster(seed);
        cluster.put(
            "deployments",
            deployment(10, "v1", rolling(json!("25%"), json!("25%"))),
        );
        run_rounds(&mut cluster, 12, 100, |_| true);
        assert_eq!(status(&cluster)["availableReplicas"], 10);
        cluster.invariant = Some(within_bounds);
        set_image(&mut cluster, "v2");
        run_rounds(&mut cluster, 120, 30, |_| true);
        assert!(cluster.list("pods").iter().all(|pod| image(pod) == "v2"));
        assert_eq!(status(&cluster)["updatedReplicas"], 10, "seed {seed}");
        assert_eq!(
            condition(&cluster, "Progressing"),
            "True NewReplicaSetAvailable"
        );
        assert_eq!(
            cluster.list("deployments")[0]["metadata"]["annotations"]["deployment.kubernetes.io/revision"],
            "2"
        );
    }
}

#[test]
fn maximum_replicas_do_not_overflow() {
    let mut cluster = test_cluster(5);
    // Without the ReplicaSet controller: two billion pods would take too long.
    cluster.controllers = vec![DeploymentController::NAME];
    cluster.put(
        "deployments",
        deployment(
            i64::from(i32::MAX),
            "v1",
            rolling(json!("25%"), json!("25%")),
        ),
    );
    cluster.settle();
    set_image(&mut cluster, "v2");
    cluster.settle();
    let sizes: Vec<i64> = cluster
        .list("replicasets")
        .iter()
        .map(|set| set["spec"]["replicas"].as_i64().unwrap())
        .collect();
    assert_eq!(sizes.iter().sum::<i64>(), i64::from(i32::MAX), "{sizes:?}");
    assert!(sizes.iter().all(|size| *size >= 0), "{sizes:?}");
}

#[test]
fn bad_release_stalls_and_is_rolled_back() {
    for seed in 0..6 {
        let mut cluster = test_cluster(seed);
        cluster.put(
            "deployments",
            deployment(10, "v1", rolling(json!("25%"), json!("25%"))),
        );
        run_rounds(&mut cluster, 12, 100, |_| true);
        cluster.invariant = Some(within_bounds);
        set_image(&mut cluster, "bad");
        run_rounds(&mut cluster, 40, 50, |pod| image(pod) != "bad");
        assert_eq!(status(&cluster)["availableReplicas"], 8);
        cluster.advance(700);
        cluster.settle();
        assert_eq!(
            condition(&cluster, "Progressing"),
            "False ProgressDeadlineExceeded"
        );
        assert_eq!(
            condition(&cluster, "Available"),
            "True MinimumReplicasAvailable"
        );
        set_image(&mut cluster, "v1");
        run_rounds(&mut cluster, 60, 50, |_| true);
        assert!(cluster.list("pods").iter().all(|pod| image(pod) == "v1"));
        assert_eq!(status(&cluster)["availableReplicas"], 10);
        let sets = cluster.list("replicasets");
        let v1 = sets
            .iter()
            .find(|set| set["spec"]["template"]["spec"]["containers"][0]["image"] == "v1")
            .unwrap();
        let annotations = &v1["metadata"]["annotations"];
        assert_eq!(annotations["deployment.kubernetes.io/revision"], "3");
        assert_eq!(
            annotations["deployment.kubernetes.io/revision-history"],
            "1"
        );
        assert_eq!(annotations["note"], "kept");
    }
}

#[test]
fn scaling_during_a_rollout_is_proportional() {
    let mut cluster = test_cluster(1);
    cluster.put(
        "deployments",
        deployment(10, "v1", rolling(json!(3), json!(2))),
    );
    run_rounds(&mut cluster, 12, 100, |_| true);
    set_image(&mut cluster, "bad");
    run_rounds(&mut cluster, 20, 100, |pod| image(pod) != "bad");
    let sizes = |cluster: &FakeCluster| {
        let mut sizes: Vec<i64> = cluster
            .list("replicasets")
            .iter()
            .map(|set| set["spec"]["replicas"].as_i64().unwrap())
            .collect();
        sizes.sort_unstable();
        sizes
    };
    assert_eq!(sizes(&cluster), [5, 8]);
    change(&mut cluster, |deployment| {
        deployment["spec"]["replicas"] = json!(20)
    });
    let plan = cluster.plan::<DeploymentController>(&Key::new("default", "web"));
    let messages: Vec<String> = plan
        .actions()
        .filter_map(|action| Some(action.succeeded.as_ref()?.message.clone()))
        .collect();
    assert!(messages[0].contains("from 8 to 14"), "{messages:?}");
    assert!(messages[1].contains("from 5 to 9"), "{messages:?}");
}

#[test]
fn each_scaling_step_has_an_event() {
    let mut cluster = test_cluster(3);
    cluster.put(
        "deployments",
        deployment(4, "v1", rolling(json!(1), json!(1))),
    );
    run_rounds(&mut cluster, 8, 100, |_| true);
    cluster.log.clear();
    set_image(&mut cluster, "v2");
    cluster.settle();
    let messages: Vec<&str> = cluster
        .log
        .iter()
        .filter(|line| line.starts_with("ScalingReplicaSet"))
        .map(String::as_str)
        .collect();
    assert!(messages[0].ends_with("from 0 to 1"), "{messages:?}");
    assert!(
        messages[1].contains("Scaled down") && messages[1].ends_with("from 4 to 3"),
        "{messages:?}"
    );
    assert!(
        messages[2].contains("Scaled up") && messages[2].ends_with("from 1 to 2"),
        "{messages:?}"
    );
}

#[test]
fn recreate_starts_new_pods_after_old_ones_have_finished() {
    fn only_one_version(cluster: &FakeCluster) {
        let mut images: Vec<String> = cluster.list("pods").iter().map(image).collect();
        images.dedup();
        assert!(images.len() < 2, "{images:?}");
    }
    for seed in 0..6 {
        let mut cluster = test_cluster(seed);
        cluster.put(
            "deployments",
            deployment(3, "v1", json!({"type": "Recreate"})),
        );
        run_rounds(&mut cluster, 8, 100, |_| true);
        cluster.invariant = Some(only_one_version);
        set_image(&mut cluster, "v2");
        run_rounds(&mut cluster, 60, 40, |_| true);
        assert_eq!(status(&cluster)["updatedReplicas"], 3);
    }
}

#[test]
fn history_limit_and_pause() {
    let mut cluster = test_cluster(5);
    cluster.put(
        "deployments",
        deployment(2, "v0", rolling(json!(1), json!(0))),
    );
    for version in 1..6 {
        run_rounds(&mut cluster, 20, 100, |_| true);
        set_image(&mut cluster, &format!("v{version}"));
    }
    run_rounds(&mut cluster, 20, 100, |_| true);
    assert_eq!(cluster.list("replicasets").len(), 3);
    change(&mut cluster, |deployment| {
        deployment["spec"]["paused"] = json!(true)
    });
    set_image(&mut cluster, "v9");
    run_rounds(&mut cluster, 10, 100, |_| true);
    // While paused, all ReplicaSets count as old: the oldest one beyond the limit is deleted.
    assert_eq!(cluster.list("replicasets").len(), 2);
    assert_eq!(
        condition(&cluster, "Progressing"),
        "Unknown DeploymentPaused"
    );
    change(&mut cluster, |deployment| {
        deployment["spec"]["paused"] = json!(false)
    });
    run_rounds(&mut cluster, 20, 100, |_| true);
    assert!(cluster.list("pods").iter().all(|pod| image(pod) == "v9"));
}
