//! Tests of pods to which another client gives a terminal phase.

use super::*;

#[test]
fn pod_keeps_the_terminal_phase_of_another_client_and_stops() {
    for phase in ["Failed", "Succeeded"] {
        let mut node = TestNode::new(pod(json!({"containers": [{"name": "a"}]})));
        node.settle();
        node.take_log();
        merge(&mut node.status, &json!({"phase": phase, "reason": "Other"}));
        node.revision += 1;
        let mut changed = (**node.machine.pod()).clone();
        changed.metadata.resource_version = Some(node.revision.to_string());
        changed.status = Some(serde_json::from_value(node.status.clone()).expect("a status"));
        node.handle(PodEvent::PodUpdated(Arc::new(changed)));
        while !node.pending.is_empty() {
            let action = node.pending.remove(0);
            node.complete(action);
            assert_eq!((&node.status["phase"], &node.status["reason"]), (&json!(phase), &json!("Other")));
        }
        assert_eq!(node.take_log(), "stop a-0 30");
        assert_eq!(node.state(0), "terminated Error");
    }
}
