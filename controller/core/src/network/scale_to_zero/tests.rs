//! Tests of the controller, with reports that the tests write.

use serde_json::Value;

use super::*;
use crate::cluster::node_lifecycle::NODE_LEASES;
use crate::fake_cluster::FakeCluster;

pub(super) const NODES: [&str; 3] = ["a", "b", "c"];

/// Returns a cluster with the Service `web`, which is idle after a second, and its Deployment with
/// two available pods.
pub(super) fn cluster() -> FakeCluster {
    let mut cluster = FakeCluster::new(1, &[ScaleToZeroController::NAME]);
    NODES
        .iter()
        .for_each(|name| set_ready(&mut cluster, name, "True"));
    let labels = json!({"app": "web"});
    let metadata = json!({"name": "web", "annotations": {IDLE_AFTER: "1s"}});
    cluster.put(
        "services",
        json!({"metadata": metadata, "spec": {"selector": labels}}),
    );
    let spec = json!({
        "replicas": 2,
        "selector": {"matchLabels": labels},
        "template": {"metadata": {"labels": labels}},
    });
    cluster.put(
        "deployments",
        json!({"metadata": {"name": "web"}, "spec": spec}),
    );
    set_available(&mut cluster, 2);
    cluster.settle();
    cluster
}

fn set_ready(cluster: &mut FakeCluster, node: &str, status: &str) {
    let ready =
        json!({"type": "Ready", "status": status, "lastTransitionTime": cluster.now.to_string()});
    cluster.put(
        "nodes",
        json!({"metadata": {"name": node}, "status": {"conditions": [ready]}}),
    );
}

pub(super) fn set_available(cluster: &mut FakeCluster, count: usize) {
    let generation = &cluster.get("deployments", "web")["metadata"]["generation"];
    let status = json!({
        "observedGeneration": generation,
        "replicas": count,
        "updatedReplicas": count,
        "availableReplicas": count,
    });
    cluster.patch("deployments", "web", json!({"status": status}));
}

pub(super) fn put_lease(cluster: &mut FakeCluster, node: &str, report: Value) {
    let annotations = json!({REPORTS_ANNOTATION: json!({"default/web": report}).to_string()});
    cluster.put(
        "leases",
        json!({"metadata": {"name": node, "namespace": NODE_LEASES, "annotations": annotations}}),
    );
}

pub(super) fn state(cluster: &FakeCluster) -> Option<State> {
    State::parse(
        cluster.get("services", "web")["metadata"]["annotations"][STATE_ANNOTATION].as_str(),
    )
}

/// Lets nodes report in the current round.
fn report(cluster: &mut FakeCluster, nodes: &[&str], usage: Usage) {
    let round = state(cluster).unwrap().round;
    nodes
        .iter()
        .for_each(|node| put_lease(cluster, node, json!({"round": round, "usage": usage})));
}

#[track_caller]
fn check(cluster: &mut FakeCluster, phase: Option<Phase>, replicas: i32) {
    cluster.settle();
    let deployment: Deployment =
        serde_json::from_value(cluster.get("deployments", "web").clone()).unwrap();
    assert_eq!(
        (
            state(cluster).map(|state| state.phase),
            deployment.spec.replicas
        ),
        (phase, Some(replicas))
    );
    assert_eq!(
        deployment.annotation(SCALED_TO_ZERO).is_some(),
        phase == Some(Phase::Zero)
    );
}

fn confirming() -> FakeCluster {
    let mut cluster = cluster();
    report(&mut cluster, &NODES, Usage::Idle);
    check(&mut cluster, Some(Phase::Confirming), 2);
    cluster
}

fn at_zero() -> FakeCluster {
    let mut cluster = confirming();
    report(&mut cluster, &NODES, Usage::Holding);
    check(&mut cluster, Some(Phase::Zero), 0);
    set_available(&mut cluster, 0);
    cluster
}

fn annotate(cluster: &mut FakeCluster, after: Option<&str>) {
    cluster.patch(
        "services",
        "web",
        json!({"metadata": {"annotations": {IDLE_AFTER: after}}}),
    );
}

/// KEDA http-add-on #1692: the first request after a long time started no pod.
#[test]
fn request_restores_the_replicas_after_any_time_and_a_restart() {
    let mut cluster = at_zero();
    cluster.advance(1_000_000);
    cluster.restart();
    check(&mut cluster, Some(Phase::Zero), 0);
    report(&mut cluster, &["b"], Usage::Needed);
    check(&mut cluster, Some(Phase::Running), 2);
    let expected = [
        "ScaledToZero: Scaled to 0: the Service web had no request for 1s",
        "ScaledFromZero: Scaled to 2: a request has arrived",
    ];
    assert_eq!(cluster.log, expected);
}

#[test]
fn every_gateway_must_confirm_the_current_round() {
    let mut cluster = confirming();
    report(&mut cluster, &["a", "b"], Usage::Holding);
    check(&mut cluster, Some(Phase::Confirming), 2);
    report(&mut cluster, &["c"], Usage::Needed);
    check(&mut cluster, Some(Phase::Running), 2);
    let over = cluster.list("leases");
    report(&mut cluster, &NODES, Usage::Idle);
    check(&mut cluster, Some(Phase::Confirming), 2);
    over.into_iter()
        .for_each(|lease| cluster.put("leases", lease));
    report(&mut cluster, &["c"], Usage::Holding);
    check(&mut cluster, Some(Phase::Confirming), 2);
}

#[test]
fn silent_node_prevents_scaling_down_until_it_is_gone() {
    let mut cluster = confirming();
    report(&mut cluster, &NODES, Usage::Holding);
    set_ready(&mut cluster, "c", "Unknown");
    check(&mut cluster, Some(Phase::Running), 2);
    report(&mut cluster, &["a", "b"], Usage::Idle);
    cluster.advance(299);
    check(&mut cluster, Some(Phase::Running), 2);
    cluster.advance(1);
    check(&mut cluster, Some(Phase::Confirming), 2);
    report(&mut cluster, &["a", "b"], Usage::Holding);
    check(&mut cluster, Some(Phase::Zero), 0);
}

#[test]
fn restart_between_two_writes_ends_with_pods() {
    for (mut cluster, usage) in [(confirming(), Usage::Holding), (at_zero(), Usage::Needed)] {
        report(&mut cluster, &NODES, usage);
        cluster.restart_after::<ScaleToZeroController>(&Key::new("default", "web"), 1);
        check(&mut cluster, Some(Phase::Running), 2);
    }
}

#[test]
fn deployment_that_is_not_available_keeps_its_pods() {
    let mut cluster = cluster();
    set_available(&mut cluster, 1);
    report(&mut cluster, &NODES, Usage::Idle);
    check(&mut cluster, Some(Phase::Running), 2);
}

#[test]
fn replicas_of_a_user_are_kept() {
    let mut cluster = at_zero();
    cluster.patch("deployments", "web", json!({"spec": {"replicas": 5}}));
    check(&mut cluster, Some(Phase::Running), 5);
    report(&mut cluster, &NODES, Usage::Needed);
    cluster.patch("deployments", "web", json!({"spec": {"replicas": 0}}));
    check(&mut cluster, None, 0);
}

#[test]
fn removed_annotation_scales_up_and_requests_are_held_until_there_is_a_pod() {
    let mut cluster = at_zero();
    annotate(&mut cluster, None);
    check(&mut cluster, Some(Phase::Running), 2);
    set_available(&mut cluster, 2);
    check(&mut cluster, None, 2);
}

#[test]
fn deleted_service_or_route_scales_up() {
    let mut cluster = at_zero();
    cluster.delete("services", "web");
    cluster.restart();
    cluster.settle();
    assert_eq!(cluster.get("deployments", "web")["spec"]["replicas"], 2);

    let mut cluster = at_zero();
    report(&mut cluster, &NODES, Usage::Unrouted);
    check(&mut cluster, Some(Phase::Running), 2);
    report(&mut cluster, &NODES, Usage::Unrouted);
    cluster.settle();
    assert_eq!(cluster.events, [""; 0]);
    cluster.advance(ROUTE_GRACE_SECONDS);
    cluster.settle();
    assert!(
        cluster.events[0].contains("no Ingress or route"),
        "{:?}",
        cluster.events
    );
}

#[test]
fn annotation_that_cannot_be_obeyed_gives_a_warning() {
    let copy = |cluster: &mut FakeCluster, plural: &str| {
        let mut object = cluster.get(plural, "web").clone();
        object["metadata"]["name"] = json!("other");
        cluster.put(plural, object);
    };
    let check_warning = |change: &dyn Fn(&mut FakeCluster), expected: &str| {
        let mut cluster = cluster();
        change(&mut cluster);
        check(&mut cluster, None, 2);
        assert!(
            cluster.events.iter().any(|event| event.contains(expected)),
            "{:?}",
            cluster.events
        );
    };
    check_warning(
        &|cluster| annotate(cluster, Some("15")),
        "\"15\" is not a duration",
    );
    check_warning(
        &|cluster| cluster.patch("services", "web", json!({"spec": {"type": "NodePort"}})),
        "type NodePort",
    );
    check_warning(&|cluster| copy(cluster, "deployments"), "2 Deployments");
    check_warning(
        &|cluster| copy(cluster, "services"),
        "the Service other has it too",
    );
}
