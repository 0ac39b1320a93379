//! Tests the resize of containers, in place and with a restart.

use super::*;

fn cpu_resources(cpu: &str) -> serde_json::Value {
    json!({"requests": {"cpu": cpu}, "limits": {"cpu": cpu}})
}

fn run_pod_with_resize_policy(resources: serde_json::Value, policy: &str) -> TestNode {
    let mut node = TestNode::new(pod(
        json!({"restartPolicy": "OnFailure", "containers": [{"name": "a", "image": "x", "resources": resources,
        "resizePolicy": [{"resourceName": "cpu", "restartPolicy": policy}]}]}),
    ));
    node.settle();
    node.take_log();
    node
}

#[test]
fn running_container_is_resized_in_place() {
    let mut node = run_pod_with_resize_policy(cpu_resources("1"), "NotRequired");
    let cpu_limit =
        |node: &TestNode| node.status["containerStatuses"][0]["resources"]["limits"]["cpu"].clone();
    assert_eq!(cpu_limit(&node), "1");
    node.update_spec(|spec| spec["containers"][0]["resources"] = cpu_resources("2"));
    assert_eq!(node.take_log(), "resize a");
    assert_eq!(cpu_limit(&node), "2");
    assert_eq!(
        node.status["containerStatuses"][0]["allocatedResources"]["cpu"],
        "2"
    );
    assert_eq!(
        (
            node.condition("PodResizePending"),
            node.condition("PodResizeInProgress")
        ),
        ("none".into(), "none".into())
    );
}

#[test]
fn deferred_resize_is_retried_and_infeasible_is_not() {
    let mut node = run_pod_with_resize_policy(cpu_resources("1"), "NotRequired");
    node.resize_result = Err(ResizeError::Deferred("full".into()));
    node.update_spec(|spec| spec["containers"][0]["resources"] = cpu_resources("2"));
    assert_eq!(
        (
            node.take_log().as_str(),
            node.condition("PodResizePending").as_str()
        ),
        ("resize a", "Deferred")
    );
    assert_eq!(node.condition("PodResizeInProgress"), "none");
    node.resize_result = Ok(());
    node.advance_time(1);
    assert_eq!(
        (
            node.take_log().as_str(),
            node.condition("PodResizePending").as_str()
        ),
        ("resize a", "none")
    );
    node.resize_result = Err(ResizeError::Infeasible("too much".into()));
    node.update_spec(|spec| spec["containers"][0]["resources"] = cpu_resources("900"));
    node.advance_time(100);
    assert_eq!(
        (
            node.take_log().as_str(),
            node.condition("PodResizePending").as_str()
        ),
        ("resize a", "Infeasible")
    );
    // Changing the spec back to the actual resources ends the pending resize.
    node.update_spec(|spec| spec["containers"][0]["resources"] = cpu_resources("2"));
    assert_eq!(
        (
            node.take_log().as_str(),
            node.condition("PodResizePending").as_str()
        ),
        ("", "none")
    );
}

#[test]
fn resize_policy_restarts_the_container_without_backoff() {
    let mut node = run_pod_with_resize_policy(cpu_resources("1"), "RestartContainer");
    for (attempt, cpu) in [(1, "2"), (2, "1")] {
        node.update_spec(|spec| spec["containers"][0]["resources"] = cpu_resources(cpu));
        let expected = format!(
            "resize a, stop a-{} 30, resize a, create a/{attempt}, start a",
            attempt - 1
        );
        assert_eq!(node.take_log(), expected);
        assert_eq!(
            node.status["containerStatuses"][0]["resources"]["limits"]["cpu"],
            cpu
        );
        assert_eq!(node.status["containerStatuses"][0]["restartCount"], attempt);
        assert_eq!(node.condition("PodResizeInProgress"), "none");
    }
}

#[test]
fn container_is_not_stopped_for_a_deferred_resize() {
    let mut node = run_pod_with_resize_policy(cpu_resources("1"), "RestartContainer");
    node.resize_result = Err(ResizeError::Deferred("full".into()));
    node.update_spec(|spec| spec["containers"][0]["resources"] = cpu_resources("2"));
    assert_eq!(node.take_log(), "resize a");
}

/// Returns a node that is stopping its container for a resize.
fn stopping_for_resize() -> TestNode {
    let mut node = run_pod_with_resize_policy(cpu_resources("1"), "RestartContainer");
    let mut resized = (**node.machine.pod()).clone();
    resized.spec.as_mut().unwrap().containers[0].resources =
        serde_json::from_value(cpu_resources("2")).ok();
    node.handle(PodEvent::PodUpdated(Arc::new(resized)));
    node.run_until(|action| matches!(action, PodAction::StopContainer { .. }));
    node.take_log();
    node
}

#[test]
fn clean_exit_for_a_resize_does_not_complete_the_container() {
    let mut node = stopping_for_resize();
    assert_eq!(node.condition("PodResizeInProgress"), "");
    node.exit("a", 0);
    assert_eq!(node.take_log(), "resize a, create a/1, start a");
}

#[test]
fn next_agent_continues_the_restart() {
    let mut node = stopping_for_resize();
    let status = Some(node.machine.reported_status().clone());
    let stored = Pod {
        status,
        ..(**node.machine.pod()).clone()
    };
    node.exit("a", 0);
    let containers = vec![node.containers["a-0"].clone()];
    node.machine = TestNode::machine(stored);
    node.take_log();
    node.handle(PodEvent::Relisted(RuntimePodStatus {
        began: at(0),
        sandboxes: vec![sandbox(0)],
        containers,
    }));
    node.settle();
    assert_eq!(node.take_log(), "resize a, create a/1, start a");
}

#[test]
fn pod_is_resized_before_a_crashed_container_starts_again() {
    let mut node = run_pod_with_resize_policy(cpu_resources("1"), "NotRequired");
    node.exit("a", 1);
    node.exit("a", 1);
    node.take_log();
    node.update_spec(|spec| spec["containers"][0]["resources"] = cpu_resources("2"));
    node.advance_time(11);
    assert_eq!(node.take_log(), "resize a, create a/2, start a");
}

#[test]
fn restart_does_not_actuate_an_infeasible_resize() {
    let mut node = run_pod_with_resize_policy(cpu_resources("1"), "NotRequired");
    node.resize_result = Err(ResizeError::Infeasible("too much".into()));
    node.update_spec(|spec| spec["containers"][0]["resources"] = cpu_resources("900"));
    node.take_log();
    node.exit("a", 1);
    assert_eq!(
        node.take_log(),
        "resize a, create a/1 with cpu 1, start a, resize a"
    );
    let status = node.machine.status(at(node.second));
    let resources = status.container_statuses.unwrap().remove(0).resources;
    assert_eq!(json!(resources), cpu_resources("1"));
}

/// Runs a pod with one CPU at the pod level. The container `a` has resources of its own, `b` has
/// `resources`.
fn run_pod_with_pod_level_resources(resources: serde_json::Value, policy: &str) -> TestNode {
    let policy = json!([{"resourceName": "cpu", "restartPolicy": policy}]);
    let mut node = TestNode::new(pod(json!({"resources": cpu_resources("1"), "containers": [
        {"name": "a", "image": "x", "resources": cpu_resources("100m"), "resizePolicy": policy},
        {"name": "b", "image": "x", "resources": resources, "resizePolicy": policy}]})));
    node.settle();
    node.take_log();
    node
}

#[test]
fn pod_level_resize_changes_the_containers_that_inherit_the_limit() {
    let check = |resources: serde_json::Value, policy: &str, expected: &str| {
        let mut node = run_pod_with_pod_level_resources(resources, policy);
        assert_eq!(node.status["resources"], cpu_resources("1"));
        node.update_spec(|spec| spec["resources"] = cpu_resources("2"));
        assert_eq!(node.take_log(), expected);
        assert_eq!(node.status["resources"], cpu_resources("2"));
        assert_eq!(node.status["allocatedResources"], json!({"cpu": "2"}));
        assert_eq!(node.condition("PodResizeInProgress"), "none");
    };
    check(cpu_resources("100m"), "RestartContainer", "resize a");
    check(json!({}), "NotRequired", "resize b");
    check(
        json!({}),
        "RestartContainer",
        "resize b, stop b-0 30, resize b, create b/1, start b",
    );
}

#[test]
fn pending_pod_level_resize_can_be_reverted() {
    let mut node = run_pod_with_pod_level_resources(cpu_resources("100m"), "NotRequired");
    node.resize_result = Err(ResizeError::Infeasible("too much".into()));
    node.update_spec(|spec| spec["resources"] = cpu_resources("900"));
    assert_eq!(node.condition("PodResizePending"), "Infeasible");
    assert_eq!(node.status["resources"], cpu_resources("1"));
    node.resize_result = Ok(());
    node.update_spec(|spec| spec["resources"] = cpu_resources("1"));
    assert_eq!(node.condition("PodResizePending"), "none");
}

#[test]
fn restart_keeps_the_inherited_limit_while_a_resize_is_pending() {
    let mut node = run_pod_with_pod_level_resources(json!({}), "NotRequired");
    node.resize_result = Err(ResizeError::Infeasible("too much".into()));
    node.update_spec(|spec| spec["resources"] = cpu_resources("900"));
    node.take_log();
    node.exit("b", 1);
    assert_eq!(
        node.take_log(),
        "resize b, create b/1 with cpu 1, start b, resize b"
    );
}

#[test]
fn next_agent_actuates_a_pod_level_resize() {
    let mut node = run_pod_with_pod_level_resources(json!({}), "NotRequired");
    let status = Some(node.machine.reported_status().clone());
    let mut stored = Pod {
        status,
        ..(**node.machine.pod()).clone()
    };
    stored.spec.as_mut().unwrap().resources = serde_json::from_value(cpu_resources("2")).ok();
    let containers = node.machine.all_instances().cloned().collect();
    node.machine = TestNode::machine(stored);
    node.handle(PodEvent::Relisted(RuntimePodStatus {
        began: at(0),
        sandboxes: vec![sandbox(0)],
        containers,
    }));
    node.settle();
    assert_eq!(node.take_log(), "resize b");
    assert_eq!(node.status["resources"], cpu_resources("2"));
}

#[test]
fn running_init_container_carries_a_resize() {
    let container =
        |name: &str| json!([{"name": name, "image": "x", "resources": cpu_resources("1")}]);
    let mut node = TestNode::new(pod(
        json!({"initContainers": container("i"), "containers": container("a")}),
    ));
    node.settle();
    node.take_log();
    for (list, cpu) in [("initContainers", "2"), ("containers", "3")] {
        node.update_spec(|spec| spec[list][0]["resources"] = cpu_resources(cpu));
        assert_eq!(node.take_log(), "resize i");
        assert_eq!(node.status["resources"], cpu_resources(cpu));
    }
}
