//! Tests fields of the pod's status.

use super::*;

#[test]
fn all_conditions_have_the_observed_generation() {
    let mut bound = pod(json!({"containers": [{"name": "a", "image": "x"}]}));
    bound.metadata.generation = Some(2);
    let scheduled = json!({"type": "PodScheduled", "status": "True", "observedGeneration": 1});
    bound.status = serde_json::from_value(json!({"conditions": [scheduled]})).ok();
    let conditions = TestNode::new(bound)
        .machine
        .status(at(0))
        .conditions
        .unwrap();
    assert!(
        conditions
            .iter()
            .all(|condition| condition.observed_generation == Some(2)),
        "{conditions:?}"
    );
}

#[test]
fn status_has_the_user_of_the_current_instance() {
    let mut node = TestNode::new(pod(json!({"containers": [{"name": "a", "image": "x"}]})));
    node.settle();
    let user = cri::ContainerUser {
        uid: 1,
        gid: 2,
        groups: vec![2, 3],
    };
    node.handle(PodEvent::UserResolved {
        id: ContainerId("a-0".into()),
        user,
    });
    node.settle();
    let expected = json!({"linux": {"uid": 1, "gid": 2, "supplementalGroups": [2, 3]}});
    assert_eq!(node.status["containerStatuses"][0]["user"], expected);
    node.exit("a", 1);
    assert!(node.status["containerStatuses"][0]["user"].is_null());
}
