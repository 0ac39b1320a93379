//! Tests that the agent and the node lifecycle controller do not write `Ready` in a tight loop.

use super::*;

fn running() -> TestNode {
    let mut node = TestNode::new(pod(json!({"containers": [{"name": "a", "image": "x"}]})));
    node.settle();
    node
}

/// Sets `Ready` to `False`, as the controller does.
fn mark_not_ready(node: &mut TestNode) {
    let mut status = node.machine.reported_status().clone();
    for condition in status.conditions.iter_mut().flatten() {
        if condition.type_ == "Ready" {
            condition.status = "False".into();
        }
    }

    node.revision += 1;
    let mut pod = Pod::clone(node.machine.pod());
    pod.metadata.resource_version = Some(node.revision.to_string());
    pod.status = Some(status);
    node.handle(PodEvent::PodUpdated(Arc::new(pod)));
    node.settle();
}

fn is_reported_ready(node: &TestNode) -> bool {
    let mut conditions = node.machine.reported_status().conditions.iter().flatten();
    conditions.any(|condition| condition.type_ == "Ready" && condition.status == "True")
}

#[test]
fn readiness_is_restored_at_once_and_then_at_intervals() {
    let mut node = running();
    mark_not_ready(&mut node);
    assert!(is_reported_ready(&node));

    mark_not_ready(&mut node);
    assert!(!is_reported_ready(&node));
    node.advance_time(3);
    assert!(is_reported_ready(&node));
}

#[test]
fn readiness_is_not_restored_while_the_host_shuts_down() {
    let mut node = running();
    node.handle(PodEvent::NodeStopping {
        reason: NodeStopReason::HostShutdown,
        grace: std::time::Duration::from_secs(20),
    });
    node.pending
        .retain(|action| !matches!(action, PodAction::StopContainer { .. }));
    node.settle();
    assert!(is_reported_ready(&node));

    mark_not_ready(&mut node);
    node.advance_time(10);
    assert!(!node.machine.is_stopped());
    assert!(!is_reported_ready(&node));
}
