//! Tests that each cause of a restart is reported, and only once.

use super::*;
use crate::eviction::Eviction;
use crate::probe_worker::ProbeType;

/// Starts a pod with the container `a`, runs `cause`, and compares all notices.
#[track_caller]
fn check(cause: impl FnOnce(&mut TestNode), expected: &[PodNotice]) {
    check_with(json!({}), cause, expected);
}

/// Like [`check`], for a container with additional fields.
#[track_caller]
fn check_with(
    mut container: serde_json::Value,
    cause: impl FnOnce(&mut TestNode),
    expected: &[PodNotice],
) {
    container["name"] = json!("a");
    container["image"] = json!("x");
    let mut node = TestNode::new(pod(json!({"containers": [container]})));
    node.run_until(|action| matches!(action, PodAction::StartContainer { .. }));
    node.handle(PodEvent::Started {
        container: "a".into(),
        outcome: Ok(()),
    });

    cause(&mut node);
    node.settle();
    node.advance_time(20);
    assert_eq!(node.notices, expected);
}

fn restarted(reason: &str) -> PodNotice {
    PodNotice::RestartingContainer {
        container: "a".into(),
        reason: reason.into(),
    }
}

fn stopped_and_restarted(reason: &str) -> [PodNotice; 2] {
    let stopped = PodNotice::StoppingContainer {
        container: "a".into(),
        reason: reason.into(),
    };
    [stopped, restarted(reason)]
}

fn pod_stopped(reason: &str) -> [PodNotice; 1] {
    [PodNotice::StoppingPod {
        reason: reason.into(),
    }]
}

#[test]
fn exit_code_and_signal_are_reported_once_despite_the_backoff() {
    let crash_twice = |node: &mut TestNode| {
        node.exit("a", 1);
        node.exit("a", 139);
    };
    check(
        crash_twice,
        &[
            restarted("exited with code 1"),
            restarted("exited with code 139 (signal 11)"),
        ],
    );
}

#[test]
fn oom_kill_is_reported() {
    let kill = |node: &mut TestNode| {
        let mut status = node
            .machine
            .all_instances()
            .next()
            .expect("an instance")
            .clone();
        status.state = ContainerState::Exited {
            started_at: None,
            finished_at: at(0),
            exit_code: 137,
            oom_killed: true,
            reason: String::new(),
            message: String::new(),
        };
        node.handle(PodEvent::Relisted(RuntimePodStatus {
            began: at(-1),
            sandboxes: vec![],
            containers: vec![status],
        }));
    };
    check(kill, &[restarted("ran out of memory (OOMKilled)")]);
}

#[test]
fn failed_probe_is_reported_with_its_message() {
    for (kind, name) in [
        (ProbeType::Liveness, "liveness"),
        (ProbeType::Startup, "startup"),
    ] {
        let field = format!("{name}Probe");
        let fail = |node: &mut TestNode| {
            node.handle(PodEvent::ProbeFinished {
                id: ContainerId("a-0".into()),
                kind,
                outcome: ProbeResult::Failure("refused".into()),
            });
        };
        let expected = stopped_and_restarted(&format!("{name} probe failed: refused"));
        check_with(json!({field: {"failureThreshold": 1}}), fail, &expected);
    }
}

#[test]
fn failed_hook_is_reported() {
    let fail = |node: &mut TestNode| {
        node.handle(PodEvent::HookFinished {
            id: ContainerId("a-0".into()),
            hook: LifecycleHook::PostStart,
            outcome: Err(HookError::Timeout),
        });
    };
    let expected = stopped_and_restarted("postStart hook failed: the lifecycle hook timed out");
    check_with(json!({"lifecycle": {"postStart": {}}}), fail, &expected);
}

#[test]
fn changed_spec_is_reported() {
    check(
        |node| node.set_image("y"),
        &stopped_and_restarted("image changed to y"),
    );

    let policy = json!([{"resourceName": "cpu", "restartPolicy": "RestartContainer"}]);
    let resize = |node: &mut TestNode| {
        node.settle();
        node.update_spec(|spec| {
            spec["containers"][0]["resources"] = json!({"limits": {"cpu": "2"}})
        });
    };
    let expected = stopped_and_restarted("resizePolicy requires a restart for the resize");
    check_with(json!({"resizePolicy": policy}), resize, &expected);
}

#[test]
fn restart_rule_is_reported() {
    let codes = json!({"operator": "In", "values": [2]});
    let rules = json!([{"action": "RestartAllContainers", "exitCodes": codes}]);
    let container = json!({"restartPolicy": "Never", "restartPolicyRules": rules});
    let expected = restarted("RestartAllContainers rule of container a: exited with code 2");
    check_with(container, |node| node.exit("a", 2), &[expected]);
}

#[test]
fn lost_sandbox_is_reported() {
    let lose = |node: &mut TestNode| {
        node.advance_time(1);
        node.handle(PodEvent::Relisted(RuntimePodStatus {
            began: at(1),
            sandboxes: vec![],
            containers: vec![],
        }));
    };
    let lost = PodNotice::SandboxLost { created_at: at(0) };
    check(
        lose,
        &[
            lost,
            restarted("the runtime lost the container or its sandbox"),
        ],
    );
}

#[test]
fn evictions_are_reported_but_ordinary_deletions_are_not() {
    let eviction = Eviction {
        message: "too large".into(),
        is_disruption: true,
    };
    check(
        |node| node.handle(PodEvent::Evicted(eviction)),
        &pod_stopped("Evicted: too large"),
    );

    let drain = |node: &mut TestNode| {
        let mut evicted = Pod::clone(node.machine.pod());
        let target =
            node.machine
                .new_condition("DisruptionTarget", true, Some("Drain"), Some("evicting"));
        evicted.status.get_or_insert_default().conditions = Some(vec![target]);
        node.handle(PodEvent::PodUpdated(Arc::new(evicted)));
        node.delete(30);
    };
    check(drain, &pod_stopped("Drain: evicting"));

    check(|node| node.delete(30), &[]);
}
