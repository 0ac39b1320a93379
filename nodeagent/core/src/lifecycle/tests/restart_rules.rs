//! Tests restart policies and restart rules of single containers.

use super::*;

/// Returns a running pod whose container `a` restarts alone after exit code 1, and with all others
/// after code 2.
fn running_pod() -> TestNode {
    let mut node = TestNode::new(pod(json!({
        "restartPolicy": "Never",
        "initContainers": [{"name": "i", "image": "x"}],
        "containers": [
            {"name": "a", "image": "x", "restartPolicy": "Never", "restartPolicyRules": [
                {"action": "Restart", "exitCodes": {"operator": "In", "values": [1]}},
                {"action": "RestartAllContainers", "exitCodes": {"operator": "NotIn", "values": [0, 3]}},
            ]},
            {"name": "b", "image": "x", "lifecycle": {"preStop": {"sleep": {"seconds": 1}}}},
        ],
    })));
    node.settle();
    node.exit("i", 0);
    node.take_log();
    node
}

#[test]
fn first_matching_rule_decides() {
    for (code, expected) in [
        (1, "create a/1, start a"),
        (2, "stop b-0 2, create i/1, start i"),
        (3, ""),
    ] {
        let mut node = running_pod();
        node.exit("a", code);
        assert_eq!(node.take_log(), expected, "exit code {code}");
    }
}

#[test]
fn all_containers_restart_once_and_in_order() {
    let mut node = running_pod();
    node.exit("b", 0);
    node.exit("a", 2);
    assert_eq!(node.take_log(), "create i/1, start i");
    assert_eq!(node.state(1), "waiting RestartingAllContainers");
    node.exit("i", 0);
    assert_eq!(node.take_log(), "create a/1, create b/1, start a, start b");
    node.exit("a", 0);
    node.exit("b", 0);
    assert_eq!(node.status["phase"], "Succeeded");
}
