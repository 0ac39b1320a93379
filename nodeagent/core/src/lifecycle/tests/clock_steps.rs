//! Tests that steps of the wall clock change no duration.

use api_typed::condition::{self, Condition as _};

use super::*;

/// Steps in seconds: less than the longest backoff, hours and years.
const STEPS: [i64; 6] = [-120, 120, -7200, 7200, -100_000_000, 100_000_000];

/// Runs `check` for each step, with a running pod. Its second argument sets the clock.
fn for_each_step(spec: &serde_json::Value, check: impl Fn(&mut TestNode, &dyn Fn(&mut TestNode))) {
    for step in STEPS {
        let mut node = TestNode::new(pod(spec.clone()));
        node.settle();
        node.take_log();
        check(&mut node, &|node: &mut TestNode| {
            node.second += step;
            node.stepped += step;
        });
    }
}

#[test]
fn crashed_container_is_restarted_after_its_backoff() {
    for_each_step(
        &json!({"containers": [{"name": "a", "image": "x"}]}),
        |node, set_clock| {
            node.exit("a", 1);
            node.exit("a", 1);
            node.take_log();
            set_clock(node);
            node.advance_time(9);
            assert_eq!(
                (node.take_log().as_str(), node.state(0).as_str()),
                ("", "waiting CrashLoopBackOff")
            );
            node.advance_time(1);
            assert_eq!(node.take_log(), "create a/2, start a");
        },
    );
}

#[test]
fn step_of_less_than_a_second_does_not_change_the_backoff() {
    for step_ms in [-930, -128, 128, 930] {
        let mut node = TestNode::new(pod(json!({"containers": [{"name": "a", "image": "x"}]})));
        node.settle();
        node.exit("a", 1);
        node.exit("a", 1);
        let mut pulls_after = |elapsed_ms: i64| {
            let moment = std::time::Duration::from_millis(elapsed_ms.unsigned_abs());
            let wall = at(0) + jiff::SignedDuration::from_millis(elapsed_ms + step_ms);
            node.machine
                .observe_clock(client_core::clock::ClockReading { moment, wall });
            node.machine.handle(PodEvent::Tick, wall);
            std::iter::from_fn(|| node.machine.poll_action())
                .any(|action| matches!(action, PodAction::PullImage { .. }))
        };
        assert!(
            !pulls_after(9_999),
            "restarted early after a step of {step_ms} ms"
        );
        assert!(
            pulls_after(10_000),
            "restarted late after a step of {step_ms} ms"
        );
    }
}

#[test]
fn container_keeps_the_rest_of_its_grace_period() {
    let container =
        json!({"name": "a", "image": "x", "lifecycle": {"preStop": {"sleep": {"seconds": 10}}}});
    for_each_step(&json!({"containers": [container]}), |node, set_clock| {
        node.delete(30);
        node.handle(PodEvent::EndpointsDrained);
        set_clock(node);
        node.second += 10;
        node.settle();
        assert_eq!(node.take_log(), "PreStop a, stop a-0 20, unmount, delete");
    });
}

#[test]
fn active_deadline_counts_the_time_that_has_passed() {
    let spec = json!({"activeDeadlineSeconds": 60, "containers": [{"name": "a", "image": "x"}]});
    for_each_step(&spec, |node, set_clock| {
        set_clock(node);
        node.advance_time(59);
        assert_eq!(node.status["phase"], "Running");
        node.advance_time(1);
        assert_eq!(node.status["reason"], "DeadlineExceeded");
    });
}

#[test]
fn pod_is_never_ready_since_a_time_in_the_future() {
    for_each_step(
        &json!({"containers": [{"name": "a", "image": "x"}]}),
        |node, set_clock| {
            set_clock(node);
            node.advance_time(0);
            let conditions = node
                .machine
                .status(at(node.second))
                .conditions
                .unwrap_or_default();
            let ready = condition::find(&conditions, "Ready").expect("a condition");
            assert_eq!(ready.transition_time(), Some(at(node.second.min(0))));
        },
    );
}
