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

/// Returns a node that runs a service of an App without `restart`.
fn service_that_may_exit() -> TestNode {
    let container = json!({"name": "a", "image": "x", "restartPolicy": "OnFailure",
        "livenessProbe": {"failureThreshold": 1}});
    let mut pod = pod(json!({"containers": [container]}));
    let annotation = (api_typed::app::MAY_COMPLETE.to_owned(), "true".to_owned());
    pod.metadata.annotations = Some([annotation].into());

    let mut node = TestNode::new(pod);
    node.settle();
    node
}

#[test]
fn service_ends_only_if_the_agent_has_not_stopped_it() {
    let mut node = service_that_may_exit();
    // The next run of the probe begins, and fails.
    node.second += 10;
    node.handle(PodEvent::Tick);
    node.pending.clear();
    node.handle(PodEvent::ProbeFinished {
        id: ContainerId("a-0".into()),
        kind: crate::probe_worker::ProbeType::Liveness,
        outcome: ProbeResult::Failure("refused".into()),
    });
    node.exit("a", 0);
    node.advance_time(20);
    assert_eq!(node.state(0), "running");

    node.exit("a", 0);
    assert_eq!(node.status["phase"], "Succeeded");
}

#[test]
fn service_returns_if_no_agent_saw_it_exit() {
    let mut node = service_that_may_exit();
    let pod = Pod::clone(node.machine.pod());
    node.exit("a", 0);

    node.machine = TestNode::machine(pod);
    node.take_log();
    node.handle(PodEvent::Relisted(RuntimePodStatus {
        began: at(0),
        sandboxes: vec![sandbox(0)],
        containers: node.containers.values().cloned().collect(),
    }));
    node.settle();

    assert!(node.take_log().contains("create a/1"));
}
