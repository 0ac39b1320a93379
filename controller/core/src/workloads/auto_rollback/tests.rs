//! Tests rollouts of a Deployment with the annotation.

use api_typed::annotations::AUTO_ROLLBACK;
use api_typed::auto_rollback::{CONDITION, OBSERVED_GENERATION, RECORD};
use api_typed::idle::SCALED_TO_ZERO;
use serde_json::{Value, json};

use super::AutoRollbackController;
use crate::fake_cluster::{FakeCluster, text};
use crate::framework::cache::Key;
use crate::framework::controller::Controller;
use crate::framework::settings::ControllerSettings;
use crate::workloads::deployment::DeploymentController;
use crate::workloads::replica_set::ReplicaSetController;

/// Returns a cluster in which the first rollout of `image` has come to an end.
fn cluster_with(image: &str, is_enabled: bool) -> FakeCluster {
    cluster_with_settings(&ControllerSettings::default(), image, is_enabled)
}

fn cluster_with_settings(
    settings: &ControllerSettings,
    image: &str,
    is_enabled: bool,
) -> FakeCluster {
    let names = [
        DeploymentController::NAME,
        ReplicaSetController::NAME,
        AutoRollbackController::NAME,
    ];
    let mut cluster = FakeCluster::with(settings, 1, &names);
    let labels = json!({"app": "web"});
    let strategy =
        json!({"type": "RollingUpdate", "rollingUpdate": {"maxSurge": 1, "maxUnavailable": 0}});
    let template = json!({
        "metadata": {"labels": labels},
        "spec": {"containers": [{"name": "c", "image": image}]},
    });
    let spec = json!({"replicas": 2, "selector": {"matchLabels": labels}, "strategy": strategy,
        "progressDeadlineSeconds": 30, "revisionHistoryLimit": 10, "template": template});
    let annotations = json!({AUTO_ROLLBACK: is_enabled.to_string()});
    cluster.put(
        "deployments",
        json!({"metadata": {"name": "web", "annotations": annotations}, "spec": spec}),
    );
    run(&mut cluster, 70);
    cluster
}

fn release(cluster: &mut FakeCluster, image: &str) {
    let spec = json!({"template": {"spec": {"containers": [{"name": "c", "image": image}]}}});
    cluster.patch("deployments", "web", json!({"spec": spec}));
}

fn image_of(pod: &Value) -> String {
    text(&pod["spec"]["containers"][0]["image"])
}

/// Pods of the image `crash` crash three times, and pods of `stuck` never get ready.
fn run(cluster: &mut FakeCluster, seconds: usize) {
    for _ in 0..seconds {
        cluster.settle();
        cluster.run_pods(100, |pod| !["crash", "stuck"].contains(&&*image_of(pod)));
        for pod in cluster
            .list("pods")
            .iter()
            .filter(|pod| image_of(pod) == "crash")
        {
            let container =
                json!({"name": "c", "restartCount": 2, "state": {"terminated": {"exitCode": 1}}});
            let status = json!({"status": {"containerStatuses": [container]}});
            cluster.patch("pods", &text(&pod["metadata"]["name"]), status);
        }
        cluster.advance(1);
    }
    cluster.settle();
}

/// Returns the image of the template, and the condition.
fn state(cluster: &FakeCluster) -> String {
    let deployment = cluster.get("deployments", "web");
    let conditions = deployment["status"]["conditions"].as_array().unwrap();
    let condition = conditions
        .iter()
        .find(|condition| condition["type"] == CONDITION)
        .unwrap_or(&Value::Null);
    let [status, reason, message] =
        ["status", "reason", "message"].map(|field| text(&condition[field]));
    format!(
        "{} {status} {reason}: {message}",
        image_of(&deployment["spec"]["template"])
    )
}

#[track_caller]
fn assert_state(cluster: &FakeCluster, prefix: &str) {
    assert!(state(cluster).starts_with(prefix), "{}", state(cluster));
}

fn rollbacks(cluster: &FakeCluster) -> usize {
    cluster
        .log
        .iter()
        .filter(|line| line.starts_with("RolledBack: "))
        .count()
}

#[test]
fn failed_rollout_returns_to_the_last_good_one_and_says_why() {
    for (image, reason) in [("crash", "Crashed"), ("stuck", "ProgressDeadlineExceeded")] {
        let mut cluster = cluster_with("v1", true);
        assert_state(&cluster, "v1 True Succeeded");
        // Replaced during its observation, so it is not known to be good.
        release(&mut cluster, "v2");
        run(&mut cluster, 15);
        assert_state(&cluster, "v2 Unknown Observing");
        release(&mut cluster, image);
        run(&mut cluster, 120);
        assert_state(
            &cluster,
            &format!(
                "v1 False {reason}: revision 3 has failed and was rolled back to revision 1: "
            ),
        );
        assert!(cluster.list("pods").iter().all(|pod| image_of(pod) == "v1"));
        assert_eq!(rollbacks(&cluster), 1);
        let metadata = &cluster.get("deployments", "web")["metadata"];
        assert_eq!(
            metadata["annotations"][OBSERVED_GENERATION],
            metadata["generation"].to_string()
        );
        release(&mut cluster, "v3");
        run(&mut cluster, 75);
        assert_state(&cluster, "v3 True Succeeded");
    }
}

#[test]
fn recreated_pods_are_observed_after_any_write_of_the_deployment_controller() {
    let mut cluster = cluster_with("v1", true);
    let strategy = json!({"type": "Recreate", "rollingUpdate": null});
    cluster.patch(
        "deployments",
        "web",
        json!({"spec": {"strategy": strategy}}),
    );
    cluster.settle();
    cluster
        .controllers
        .retain(|name| *name != DeploymentController::NAME);
    release(&mut cluster, "crash");
    for _ in 0..10 {
        cluster.restart_after::<DeploymentController>(&Key::new("default", "web"), 1);
        run(&mut cluster, 1);
    }
    cluster.controllers.push(DeploymentController::NAME);
    run(&mut cluster, 120);
    assert_state(&cluster, "v1 False Crashed");
}

#[test]
fn next_leader_finishes_a_rollback() {
    for writes in 0..=2 {
        let mut cluster = cluster_with("v1", true);
        release(&mut cluster, "crash");
        cluster.settle();
        cluster.controllers.pop();
        run(&mut cluster, 3);
        cluster.restart_after::<AutoRollbackController>(&Key::new("default", "web"), writes);
        cluster.controllers.push(AutoRollbackController::NAME);
        run(&mut cluster, 70);
        assert_state(
            &cluster,
            "v1 False Crashed: revision 2 has failed and was rolled back to revision 1",
        );
    }
}

#[test]
fn rollbacks_do_not_loop() {
    let mut cluster = cluster_with("crash", true);
    assert_state(
        &cluster,
        "crash False Crashed: revision 1 has failed and stays, because there is no good",
    );
    release(&mut cluster, "stuck");
    run(&mut cluster, 40);
    assert_state(
        &cluster,
        "stuck False ProgressDeadlineExceeded: revision 2 has failed and stays",
    );

    // A tool applies the broken template again and again.
    let mut cluster = cluster_with("v1", true);
    for _ in 0..6 {
        release(&mut cluster, "crash");
        run(&mut cluster, 5);
    }
    assert_eq!(rollbacks(&cluster), 3);
    assert!(
        state(&cluster).contains("applied again after 3 rollbacks"),
        "{}",
        state(&cluster)
    );
}

#[test]
fn failed_rollout_that_stays_succeeds_when_its_pods_work() {
    let mut cluster = cluster_with("stuck", true);
    assert_state(&cluster, "stuck False ProgressDeadlineExceeded");
    cluster.run_pods(100, |_| true);
    run(&mut cluster, 80);
    assert_state(&cluster, "stuck True Succeeded");
}

#[test]
fn annotation_can_come_with_the_release_or_later_and_can_go() {
    let enable = |cluster: &mut FakeCluster, value: &str| {
        cluster.patch(
            "deployments",
            "web",
            json!({"metadata": {"annotations": {AUTO_ROLLBACK: value}}}),
        );
    };
    let mut cluster = cluster_with("v1", false);
    enable(&mut cluster, "true");
    run(&mut cluster, 1);
    assert_state(&cluster, "v1 Unknown NotObserved");
    enable(&mut cluster, "false");
    run(&mut cluster, 1);
    assert_eq!(state(&cluster), "v1  : ");
    assert!(cluster.list("replicasets")[0]["metadata"]["annotations"][RECORD].is_null());
    enable(&mut cluster, "true");
    release(&mut cluster, "crash");
    run(&mut cluster, 5);
    assert_state(&cluster, "v1 False Crashed");
}

#[test]
fn paused_deployment_and_that_of_an_app_are_left_alone() {
    let owner = json!({
        "apiVersion": "orlop.dev/v1",
        "kind": "App",
        "name": "a",
        "uid": "u",
        "controller": true,
    });
    for (patch, expected) in [
        (json!({"spec": {"paused": true}}), "crash Unknown Paused"),
        (
            json!({"metadata": {"ownerReferences": [owner]}}),
            "crash Unknown OwnedByApp",
        ),
    ] {
        let mut cluster = cluster_with("v1", true);
        release(&mut cluster, "crash");
        cluster.settle();
        cluster.patch("deployments", "web", patch);
        run(&mut cluster, 5);
        assert_state(&cluster, expected);
    }
}

#[test]
fn observation_ends_at_zero_replicas_only_if_the_deployment_is_idle() {
    let record = r#"{"replicas":2,"service":"web"}"#;
    for (record, expected) in [
        (Some(record), "v2 True Succeeded"),
        (None, "v2 Unknown NoReplicas"),
    ] {
        let mut cluster = cluster_with("v1", true);
        release(&mut cluster, "v2");
        run(&mut cluster, 15);
        let patch =
            json!({"metadata": {"annotations": {SCALED_TO_ZERO: record}}, "spec": {"replicas": 0}});
        cluster.patch("deployments", "web", patch);
        run(&mut cluster, 60);
        assert_state(&cluster, expected);
    }
}

#[test]
fn errors_of_its_routes_fail_a_rollout_and_missing_counts_are_reported() {
    let mut cluster = cluster_with("v1", true);
    for name in ["web", "other"] {
        cluster.put(
            "services",
            json!({"metadata": {"name": name}, "spec": {"selector": {"app": name}}}),
        );
        let spec = json!({"defaultBackend": {"service": {"name": name}}});
        cluster.put(
            "ingresses",
            json!({"metadata": {"name": name}, "spec": spec}),
        );
        let spec =
            json!({"rules": [{"backendRefs": [{"group": "", "kind": "Service", "name": name}]}]});
        cluster.put(
            "httproutes",
            json!({"metadata": {"name": name}, "spec": spec}),
        );
    }
    release(&mut cluster, "v2");
    run(&mut cluster, 90);
    assert_state(
        &cluster,
        "v2 True SucceededWithWarning: errors at the gateway were not observed",
    );

    let routes = api::url_encoding::encode("Ingress/web,HTTPRoute/web");
    let path =
        format!("/apis/history.orlop.dev/v1alpha1/namespaces/default/routeerrors?routes={routes}");
    let counts = json!({"during": {"errors": {"total": 60, "clients": [[0, 30], [1, 30]]}}});
    let summary =
        json!({"incomplete": false, "silentNodes": [], "routes": {"Ingress/web": counts}});
    for (released, observed) in
        (0..20).flat_map(|released| (0..20).map(move |observed| (released, observed)))
    {
        cluster.documents.insert(
            format!("{path}&releaseSeconds={released}&sinceSeconds={observed}"),
            summary.clone(),
        );
    }
    release(&mut cluster, "v3");
    run(&mut cluster, 15);
    assert_state(
        &cluster,
        "v2 False GatewayErrors: revision 3 has failed and was rolled back to revision 2: 60 of 60",
    );
}

#[test]
fn deadline_stands_still_while_the_node_is_silent() {
    let settings = ControllerSettings {
        awaits_nodes: true,
        ..ControllerSettings::default()
    };
    let mut cluster = cluster_with_settings(&settings, "v1", true);
    let status = json!({"conditions": [{"type": "Ready", "status": "True"}]});
    cluster.put(
        "nodes",
        json!({"metadata": {"name": "node"}, "status": status}),
    );
    let pass = |cluster: &mut FakeCluster, seconds: usize, silent: Option<&str>| {
        for _ in 0..seconds {
            cluster.report_heartbeats(silent);
            run(cluster, 1);
        }
    };
    pass(&mut cluster, 70, None);
    assert_state(&cluster, "v1 True Succeeded");

    release(&mut cluster, "stuck");
    pass(&mut cluster, 100, Some("node"));
    assert!(state(&cluster).contains("waiting for node node"));
    pass(&mut cluster, 25, None);
    assert_state(&cluster, "stuck Unknown Progressing");
    pass(&mut cluster, 20, None);
    assert_state(&cluster, "v1 False ProgressDeadlineExceeded");
}
