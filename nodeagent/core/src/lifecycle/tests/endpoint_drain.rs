//! Tests how long the stop signal waits for the proxies, and how much time follows it.

use super::*;

/// Returns a node whose deleted pod has waited for the proxies for some seconds.
fn draining(grace: i64, seconds: i64) -> TestNode {
    let mut node = TestNode::new(pod(json!({"containers": [{"name": "a", "image": "x"}]})));
    node.settle();
    node.take_log();

    node.delete(grace);
    node.pending
        .retain(|action| !matches!(action, PodAction::WaitForEndpointDrain { .. }));
    node.advance_time(seconds);
    assert_eq!(node.take_log(), "");
    node
}

#[test]
fn whole_grace_period_follows_the_confirmation() {
    let mut node = draining(10, 7);
    node.handle(PodEvent::EndpointsDrained);
    assert_eq!(node.take_log(), "stop a-0 10");
}

#[test]
fn wait_is_bounded_by_the_grace_period_and_a_maximum() {
    for (grace, bound) in [(10, 10), (600, 30)] {
        let mut node = draining(grace, bound - 1);
        node.advance_time(1);
        assert_eq!(
            node.take_log(),
            format!("stop a-0 {grace}, unmount, delete")
        );
    }
}

#[test]
fn shorter_deadline_ends_the_wait() {
    let mut node = draining(30, 1);
    node.delete(5);
    assert_eq!(node.take_log(), "stop a-0 5");

    let mut node = draining(30, 1);
    node.handle(PodEvent::PodRemoved);
    assert_eq!(node.take_log(), "stop a-0 2");
}
