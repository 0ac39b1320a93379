//! Tests of pods while no API server is available.

use super::*;

fn has_patch(node: &TestNode) -> bool {
    node.pending
        .iter()
        .any(|action| matches!(action, PodAction::PatchStatus(_)))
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

#[test]
fn saved_pod_leaves_running_containers_and_the_status_alone() {
    let with_image = |image: &str| pod(json!({"containers": [{"name": "a", "image": image}]}));
    let mut node = TestNode::new(with_image("current"));
    node.settle();
    node.take_log();
    let containers = node.machine.all_instances().cloned().collect();
    node.machine = TestNode::machine(with_image("outdated")).unconfirmed();
    node.handle(PodEvent::Relisted(RuntimePodStatus {
        began: at(0),
        sandboxes: vec![sandbox(0)],
        containers,
    }));
    assert!(!has_patch(&node));
    let address = sandbox(0).ips[0];
    assert_eq!(
        node.machine.local_pod(),
        Some(crate::offline::LocalPod::Running {
            address,
            is_ready: true
        })
    );
    node.handle(PodEvent::PodUpdated(Arc::new(with_image("current"))));
    assert!(has_patch(&node));
    node.settle();
    assert_eq!(node.take_log(), "");
}
