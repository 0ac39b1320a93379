//! Tests of pods while no API server is available.

use super::*;

fn has_patch(node: &TestNode) -> bool {
    node.pending.iter().any(|action| matches!(action, PodAction::PatchStatus(_)))
}

#[test]
fn status_is_sent_as_soon_as_a_server_returns() {
    let mut node = TestNode::new(pod(json!({"containers": [{"name": "a"}]})));
    node.pending.clear();
    node.handle(PodEvent::StatusPatched(Err(StatusPatchError::Transient)));
    assert!(!has_patch(&node));
    node.handle(PodEvent::ServerReturned);
    assert!(has_patch(&node));
}
