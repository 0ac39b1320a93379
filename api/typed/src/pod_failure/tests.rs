//! Tests of what is wrong with a pod.

use serde_json::{Value, json};

use super::*;

const NOW: i64 = 1000;

fn at(second: i64) -> Timestamp {
    Timestamp::from_second(second).unwrap()
}

/// Returns the state after a run of 20 seconds.
fn exit(code: i32, reason: &str) -> Value {
    let exit = json!({"exitCode": code, "reason": reason, "startedAt": at(0).to_string(), "finishedAt": at(20).to_string()});
    json!({"terminated": exit})
}

fn running(uptime: i64) -> Value {
    json!({"running": {"startedAt": at(NOW - uptime).to_string()}})
}

fn waiting(reason: &str) -> Value {
    json!({"waiting": {"reason": reason}})
}

/// Returns the name of the failure of the only container of a pod with this spec.
fn failure(spec: &Value, restarts: i32, state: Value, last_state: Value) -> String {
    let status = json!({"name": "c", "ready": true, "restartCount": restarts, "state": state, "lastState": last_state});
    let ready =
        json!({"type": "Ready", "status": "True", "lastTransitionTime": at(NOW - 5).to_string()});
    let pod =
        json!({"spec": spec, "status": {"conditions": [ready], "containerStatuses": [status]}});
    let pod: Pod = serde_json::from_value(pod).unwrap();

    let status = container_statuses(&pod).next().unwrap();
    let text = of_container(&pod, status, at(NOW))
        .map_or("None".to_owned(), |failure| format!("{failure:?}"));
    text.split(['(', ' ']).next().unwrap().to_owned()
}

#[test]
fn each_state_of_a_crash_loop_is_the_same_failure() {
    let crash = || exit(1, "Error");
    let states = [
        crash(),
        waiting("CrashLoopBackOff"),
        waiting("ContainerCreating"),
        waiting("PodInitializing"),
        running(0),
        running(25),
        // The cache of the controllers.
        Value::Null,
    ];

    for container in [
        json!({"name": "c"}),
        json!({"name": "c", "readinessProbe": {}}),
    ] {
        for state in &states {
            let spec = json!({"containers": [container]});
            assert_eq!(
                failure(&spec, 3, state.clone(), crash()),
                "Crashing",
                "{state}"
            );
        }
    }
}

#[test]
fn crash_loop_ends_when_a_run_outlasts_the_previous_one() {
    let plain = json!({"containers": [{"name": "c"}]});
    let probed = json!({"containers": [{"name": "c", "readinessProbe": {}}]});

    for (spec, restarts, uptime, reason, expected) in [
        (&plain, 3, 50, "Error", "Crashing"),
        (&plain, 3, 51, "Error", "Restarted"),
        (&probed, 3, 31, "Error", "Restarted"),
        (&plain, 3, 600, "Error", "None"),
        (&plain, 1, 0, "Error", "Restarted"),
        (&probed, 1, 31, "OOMKilled", "Crashing"),
        (&plain, 1, 600, "OOMKilled", "Restarted"),
    ] {
        assert_eq!(
            failure(spec, restarts, running(uptime), exit(1, reason)),
            expected,
            "{uptime} {reason}"
        );
    }
}

#[test]
fn reboot_and_completion_are_no_crashes() {
    let service = json!({"containers": [{"name": "c"}]});
    let job = json!({"restartPolicy": "OnFailure", "containers": [{"name": "c"}]});
    let init = json!({"containers": [], "initContainers": [{"name": "c"}]});
    let sidecar =
        json!({"containers": [], "initContainers": [{"name": "c", "restartPolicy": "Always"}]});

    for (spec, state, expected) in [
        (&service, exit(137, "ContainerStatusUnknown"), "None"),
        (&service, exit(0, "Completed"), "Crashing"),
        (&job, exit(0, "Completed"), "None"),
        (&init, exit(0, "Completed"), "None"),
        (&sidecar, exit(0, "Completed"), "Crashing"),
        (&service, waiting("ContainerCreating"), "None"),
        (&service, waiting("ErrImagePull"), "CannotStart"),
    ] {
        assert_eq!(
            failure(spec, 0, state.clone(), json!({})),
            expected,
            "{spec} {state}"
        );
    }
}

#[test]
fn record_names_the_run_that_has_crashed_and_nothing_that_it_wrote() {
    let pod = |name: &str, status: Value| -> Pod {
        let status = json!({"containerStatuses": [status]});
        serde_json::from_value(
            json!({"metadata": {"name": name}, "spec": {"nodeName": "n"}, "status": status}),
        )
        .unwrap()
    };
    let mut crash = exit(137, "OOMKilled");
    crash["terminated"]["message"] = json!("password");
    let crashed = pod(
        "a",
        json!({"name": "c", "restartCount": 3, "state": running(1), "lastState": crash}),
    );
    let unready = pod(
        "b",
        json!({"name": "c", "ready": false, "state": running(1)}),
    );
    let record = |pods: &[&Pod]| {
        let FailedPod {
            name,
            restarts,
            message,
            ..
        } = FailedPod::among(pods, at(NOW)).unwrap();
        format!("{name} {restarts}: {message}")
    };

    assert_eq!(
        record(&[&crashed, &unready]),
        "a 2: container c exited with code 137 (OOMKilled)"
    );
    assert_eq!(record(&[&unready]), "b 0: container c was not ready");
}
