//! Tests of evicted pods.

use super::*;
use crate::eviction::Eviction;

#[test]
fn evicted_pod_fails_at_once_and_releases_its_disk_space() {
    for is_disruption in [false, true] {
        let mut node = TestNode::new(pod(json!({"containers": [{"name": "a"}]})));
        node.settle();
        node.take_log();
        node.handle(PodEvent::Evicted(Eviction {
            message: "too large".into(),
            is_disruption,
        }));
        assert!(!node.machine.has_released_resources());
        node.settle();
        assert!(node.take_log().starts_with("stop a-0 2"));
        assert!(node.machine.has_released_resources());
        assert_eq!(
            (&node.status["phase"], &node.status["reason"]),
            (&json!("Failed"), &json!("Evicted"))
        );
        let conditions = node.machine.status(at(0)).conditions.expect("conditions");
        assert_eq!(
            conditions
                .iter()
                .any(|condition| condition.type_ == "DisruptionTarget"),
            is_disruption
        );
    }
}
