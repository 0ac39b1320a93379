//! Tests of pods to which another client gives a terminal phase.

use super::*;

fn running_pod() -> TestNode {
    let mut node = TestNode::new(pod(json!({"containers": [{"name": "a"}]})));
    node.settle();
    node.take_log();
    node
}

/// Changes the status in the API, and returns the pod.
fn patch_status(node: &mut TestNode, patch: &serde_json::Value) -> Pod {
    merge(&mut node.status, patch);
    node.revision += 1;
    let mut changed = (**node.machine.pod()).clone();
    changed.metadata.resource_version = Some(node.revision.to_string());
    changed.status = Some(serde_json::from_value(node.status.clone()).expect("a status"));
    changed
}

fn set_phase(node: &mut TestNode, phase: &str, reason: Option<&str>) {
    let changed = patch_status(node, &json!({"phase": phase, "reason": reason}));
    node.handle(PodEvent::PodUpdated(Arc::new(changed)));
}

#[test]
fn pod_keeps_the_terminal_phase_of_another_client_and_stops() {
    for phase in ["Failed", "Succeeded"] {
        let mut node = running_pod();
        set_phase(&mut node, phase, Some("Other"));
        while !node.pending.is_empty() {
            let action = node.pending.remove(0);
            node.complete(action);
            assert_eq!(
                (&node.status["phase"], &node.status["reason"]),
                (&json!(phase), &json!("Other"))
            );
        }
        assert_eq!(node.take_log(), "stop a-0 30");
        assert_eq!(node.state(0), "terminated Error");
    }
}

#[test]
fn overwritten_terminal_phase_is_restored() {
    let mut node = running_pod();
    set_phase(&mut node, "Succeeded", Some("Other"));
    node.settle();
    set_phase(&mut node, "Running", None);
    node.settle();
    assert_eq!(
        (&node.status["phase"], &node.status["reason"]),
        (&json!("Succeeded"), &json!("Other"))
    );
}

#[test]
fn container_in_backoff_is_reported_as_terminated() {
    let mut node = running_pod();
    node.exit("a", 1);
    node.exit("a", 1);
    assert_eq!(node.state(0), "waiting CrashLoopBackOff");
    set_phase(&mut node, "Failed", None);
    node.settle();
    assert_eq!(node.state(0), "terminated Error");
}

#[test]
fn restarted_agent_stops_a_failed_pod_with_its_grace_period() {
    let mut node = running_pod();
    let failed = patch_status(&mut node, &json!({"phase": "Failed"}));
    let containers = node.machine.all_instances().cloned().collect();
    node.machine = PodStateMachine::new(Arc::new(failed), Arc::default(), at(0));
    node.handle(PodEvent::Relisted(RuntimePodStatus {
        began: at(0),
        sandboxes: vec![sandbox(0)],
        containers,
    }));
    node.settle();
    assert_eq!(node.take_log(), "stop a-0 30");
}
