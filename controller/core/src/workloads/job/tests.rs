//! Tests of the Job controller.

use rand::Rng;
use serde_json::{Value, json};

use super::*;
use crate::cluster::pod_gc::PodGarbageCollector;
use crate::fake_cluster::{FakeCluster, text};

fn start(spec: Value) -> FakeCluster {
    let mut cluster = FakeCluster::new(1, &[JobController::NAME]);
    let template =
        json!({"metadata": {"labels": {"job": "j"}}, "spec": {"containers": [{"name": "c"}]}});
    let base =
        json!({"selector": {"matchLabels": {"job": "j"}}, "template": template, "completions": 1});
    cluster.put("jobs", json!({"metadata": {"name": "j"}, "spec": base}));
    change(&mut cluster, spec);
    cluster
}

fn change(cluster: &mut FakeCluster, spec: Value) {
    cluster.patch("jobs", "j", json!({"spec": spec}));
    wait(cluster, 0);
}

/// Lets time pass, and schedules new pods.
fn wait(cluster: &mut FakeCluster, seconds: i64) {
    cluster.advance(seconds);
    cluster.settle();
    for pod in active(cluster) {
        cluster.patch("pods", &pod, json!({"spec": {"nodeName": "n"}}));
    }
}

fn active(cluster: &FakeCluster) -> Vec<String> {
    let is_active = |pod: &&Value| {
        pod["status"]["phase"].is_null() && pod["metadata"]["deletionTimestamp"].is_null()
    };
    cluster
        .list("pods")
        .iter()
        .filter(is_active)
        .map(|pod| text(&pod["metadata"]["name"]))
        .collect()
}

fn set_exit_code(cluster: &mut FakeCluster, pod: &str, code: i32) {
    let state = json!({"terminated": {"exitCode": code, "finishedAt": cluster.now.to_string()}});
    let phase = if code == 0 { "Succeeded" } else { "Failed" };
    cluster.patch(
        "pods",
        pod,
        json!({"status": {"phase": phase, "containerStatuses": [{"name": "c", "state": state}]}}),
    );
}

/// Ends the first active pod, by name.
fn exit(cluster: &mut FakeCluster, code: i32) {
    let pod = active(cluster).remove(0);
    set_exit_code(cluster, &pod, code);
    wait(cluster, 0);
}

fn stop_deleted_pods(cluster: &mut FakeCluster) {
    cluster.run_pods(100, |_| false);
    wait(cluster, 0);
}

fn status(cluster: &FakeCluster) -> Value {
    cluster.get("jobs", "j")["status"].clone()
}

/// Checks the numbers of active, succeeded and failed pods, and the latest condition.
#[track_caller]
fn check(cluster: &FakeCluster, counters: [i64; 3], condition: &str) {
    let status = status(cluster);
    let last = status["conditions"].as_array().and_then(|all| all.last());
    let last = last
        .map(|last| format!("{} {}", text(&last["type"]), text(&last["reason"])))
        .unwrap_or_default();
    let actual = ["active", "succeeded", "failed"].map(|name| status[name].as_i64().unwrap_or(0));
    assert_eq!((actual, last.as_str()), (counters, condition));
}

#[test]
fn runs_no_more_pods_than_needed() {
    let mut cluster = start(json!({"completions": 3, "parallelism": 2}));
    for counters in [[2, 0, 0], [2, 1, 0], [1, 2, 0]] {
        check(&cluster, counters, "");
        exit(&mut cluster, 0);
    }
    check(&cluster, [0, 3, 0], "Complete CompletionsReached");
    assert_eq!(cluster.log.last().unwrap(), "Completed: Job completed");
}

#[test]
fn work_queue_ends_after_the_first_success() {
    let mut cluster = start(json!({"completions": null, "parallelism": 2}));
    exit(&mut cluster, 0);
    check(&cluster, [1, 1, 0], "");
    exit(&mut cluster, 1);
    check(&cluster, [0, 1, 1], "Complete CompletionsReached");
}

#[test]
fn backoff_doubles_and_survives_a_restart() {
    let mut cluster = start(json!({"backoffLimit": 2}));
    for (failed, delay) in [(1, 10), (2, 20)] {
        exit(&mut cluster, 1);
        cluster.restart();
        wait(&mut cluster, delay - 1);
        check(&cluster, [0, 0, failed], "");
        assert!(
            cluster
                .events
                .last()
                .unwrap()
                .starts_with("BackOff: Pod j-")
        );
        wait(&mut cluster, 1);
    }
    exit(&mut cluster, 1);
    check(&cluster, [0, 0, 3], "Failed BackoffLimitExceeded");
}

#[test]
fn restarts_count_and_the_job_fails_when_its_pods_have_stopped() {
    let mut cluster =
        start(json!({"backoffLimit": 2, "template": {"spec": {"restartPolicy": "OnFailure"}}}));
    let pod = active(&cluster).remove(0);
    cluster.patch(
        "pods",
        &pod,
        json!({"status": {"containerStatuses": [{"name": "c", "restartCount": 2}]}}),
    );
    cluster.settle();
    check(&cluster, [0, 0, 1], "FailureTarget BackoffLimitExceeded");
    stop_deleted_pods(&mut cluster);
    check(&cluster, [0, 0, 1], "Failed BackoffLimitExceeded");
}

#[test]
fn suspension_is_no_failure_and_resets_the_deadline() {
    let mut cluster = start(json!({"activeDeadlineSeconds": 60}));
    change(&mut cluster, json!({"suspend": true}));
    wait(&mut cluster, 100);
    check(&cluster, [0, 0, 0], "Suspended JobSuspended");
    change(&mut cluster, json!({"suspend": false}));
    wait(&mut cluster, 59);
    check(&cluster, [1, 0, 0], "Suspended JobResumed");
    wait(&mut cluster, 1);
    check(&cluster, [0, 0, 1], "FailureTarget DeadlineExceeded");
}

#[test]
fn steps_of_the_clock_do_not_count_for_the_deadline() {
    for step in [100_000_000, -7200] {
        let mut cluster = start(json!({"activeDeadlineSeconds": 60}));
        wait(&mut cluster, 10);
        cluster.step_wall_clock(step);
        wait(&mut cluster, 49);
        assert_eq!(active(&cluster).len(), 1, "{step}");
        wait(&mut cluster, 1);
        check(&cluster, [0, 0, 1], "FailureTarget DeadlineExceeded");
    }
}

#[test]
fn evicted_pod_that_exits_with_0_is_repeated_only_in_an_app() {
    let rules = json!([{"action": "Ignore", "onPodConditions": [{"type": "DisruptionTarget"}]}]);
    for (label, replacements) in [(api_typed::app::APP_LABEL, 1), ("other", 0)] {
        let mut cluster = start(json!({"backoffLimit": 0, "podFailurePolicy": {"rules": rules}}));
        let pod = active(&cluster).remove(0);
        let evicted = json!({
            "metadata": {"labels": {label: "shop"}},
            "status": {"conditions": [{"type": "DisruptionTarget", "status": "True"}]},
        });
        cluster.patch("pods", &pod, evicted);

        exit(&mut cluster, 0);
        wait(&mut cluster, 20);
        assert_eq!(active(&cluster).len(), replacements, "{label}");
    }
}

#[test]
fn first_matching_rule_of_the_failure_policy_applies() {
    let rules = json!([{"action": "Ignore", "onPodConditions": [{"type": "DisruptionTarget"}]},
        {"action": "FailJob", "onExitCodes": {"operator": "NotIn", "values": [1]}}]);
    let mut cluster = start(json!({"podFailurePolicy": {"rules": rules}}));
    let pod = active(&cluster).remove(0);
    cluster.patch(
        "pods",
        &pod,
        json!({"status": {"conditions": [{"type": "DisruptionTarget", "status": "True"}]}}),
    );
    for code in [137, 1, 42] {
        exit(&mut cluster, code);
        wait(&mut cluster, 20);
    }
    check(&cluster, [0, 0, 2], "Failed PodFailurePolicy");
    assert!(
        cluster
            .log
            .last()
            .unwrap()
            .ends_with("exit code 42 matching FailJob rule at index 1")
    );
}

#[test]
fn indexes_fail_independently() {
    let rules = json!([{"action": "FailIndex", "onExitCodes": {"operator": "In", "values": [42]}}]);
    let mut cluster = start(
        json!({"completionMode": "Indexed", "completions": 3, "backoffLimitPerIndex": 1,
        "podFailurePolicy": {"rules": rules}}),
    );
    for (host, failures, code) in [
        ("j-0", "0", 1),
        ("j-0", "1", 1),
        ("j-1", "0", 0),
        ("j-2", "0", 42),
    ] {
        let name = active(&cluster).remove(0);
        let pod = cluster.get("pods", &name);
        assert_eq!(pod["spec"]["hostname"], host);
        assert_eq!(
            pod["metadata"]["annotations"][backoff::FAILURE_COUNT],
            failures
        );
        exit(&mut cluster, code);
        cluster.delete("pods", &name);
        cluster.restart();
        wait(&mut cluster, 10);
    }
    check(&cluster, [0, 1, 3], "Failed FailedIndexes");
    assert_eq!(
        [
            &status(&cluster)["completedIndexes"],
            &status(&cluster)["failedIndexes"]
        ],
        ["1", "0,2"]
    );

    let mut cluster = start(json!({
        "completionMode": "Indexed",
        "completions": 3,
        "backoffLimitPerIndex": 0,
        "maxFailedIndexes": 0,
    }));
    exit(&mut cluster, 1);
    check(&cluster, [0, 0, 1], "Failed MaxFailedIndexesExceeded");
}

#[test]
fn success_policy_stops_the_other_pods() {
    for rule in [
        json!({"succeededIndexes": "1"}),
        json!({"succeededCount": 2}),
        json!({"succeededIndexes": "1-3", "succeededCount": 1}),
    ] {
        let mut cluster = start(json!({
            "completionMode": "Indexed",
            "completions": 4,
            "parallelism": 4,
            "successPolicy": {"rules": [rule]},
        }));
        exit(&mut cluster, 0);
        check(&cluster, [3, 1, 0], "");
        exit(&mut cluster, 0);
        stop_deleted_pods(&mut cluster);
        check(&cluster, [0, 2, 0], "Complete SuccessPolicy");
    }
}

#[test]
fn scaling_down_removes_the_highest_indexes() {
    let mut cluster =
        start(json!({"completionMode": "Indexed", "completions": 4, "parallelism": 4}));
    change(&mut cluster, json!({"completions": 1, "parallelism": 1}));
    check(&cluster, [1, 0, 0], "");
    assert!(active(&cluster)[0].starts_with("j-0-"));
}

#[test]
fn replacement_policy_decides_about_terminating_pods() {
    for (policy, counters) in [("Failed", [0, 0, 0]), ("TerminatingOrFailed", [1, 0, 1])] {
        let mut cluster = start(json!({"podReplacementPolicy": policy}));
        let pod = active(&cluster).remove(0);
        cluster.delete("pods", &pod);
        wait(&mut cluster, 30);
        check(&cluster, counters, "");
        assert!(
            cluster
                .events
                .last()
                .unwrap()
                .ends_with("node n has not confirmed that it has stopped")
        );
    }
}

#[test]
fn deleted_pod_that_was_never_scheduled_is_replaced() {
    let mut cluster = start(json!({"podReplacementPolicy": "Failed"}));
    let pod = active(&cluster).remove(0);
    cluster.patch("pods", &pod, json!({"spec": {"nodeName": null}}));
    cluster.delete("pods", &pod);
    // Only the first write: the fake cluster would delete the pod in spite of its finalizer.
    cluster.restart_after::<PodGarbageCollector>(&Key::new("default", pod.as_str()), 1);
    wait(&mut cluster, 10);
    check(&cluster, [1, 0, 1], "");
}

#[test]
fn job_of_another_manager_is_ignored() {
    let cluster = start(json!({"managedBy": "example.com/queue"}));
    assert!(status(&cluster).is_null() && active(&cluster).is_empty());
}

#[test]
fn only_pods_of_a_running_job_have_the_finalizer() {
    let mut cluster = start(json!({}));
    let pod = active(&cluster).remove(0);
    let tracked = |cluster: &mut FakeCluster| {
        cluster.settle();
        cluster
            .list("pods")
            .iter()
            .filter(|pod| pod["metadata"]["finalizers"][0] == TRACKING_FINALIZER)
            .count()
    };
    cluster.patch(
        "pods",
        &pod,
        json!({"metadata": {"ownerReferences": null, "finalizers": null}}),
    );
    assert_eq!((tracked(&mut cluster), active(&cluster).len()), (1, 1));
    cluster.patch("pods", &pod, json!({"metadata": {"labels": null}}));
    assert_eq!((tracked(&mut cluster), active(&cluster).len()), (1, 2));
    cluster.delete("jobs", "j");
    assert_eq!(tracked(&mut cluster), 0);
}

#[test]
fn every_pod_is_counted_once_wherever_the_controller_stops() {
    for spec in [
        json!({}),
        json!({"completionMode": "Indexed"}),
        json!({"completionMode": "Indexed", "backoffLimitPerIndex": 99}),
    ] {
        let mut cluster = start(spec);
        change(
            &mut cluster,
            json!({"completions": 20, "parallelism": 3, "backoffLimit": 999}),
        );
        let mut exits = [0, 0];
        for _ in 0..300 {
            if status(&cluster)["completionTime"].is_string() {
                break;
            }
            if let Some(pod) = active(&cluster).first() {
                let has_failed = cluster.rng.random_bool(0.4);
                exits[usize::from(has_failed)] += 1;
                set_exit_code(&mut cluster, pod, has_failed.into());
                cluster.delete("pods", pod);
            }
            cluster.advance(600);
            let writes = cluster.rng.random_range(0..4);
            cluster.restart_after::<JobController>(&Key::new("default", "j"), writes);
        }
        check(
            &cluster,
            [0, exits[0], exits[1]],
            "Complete CompletionsReached",
        );
        assert_eq!((exits[0], cluster.list("pods").len()), (20, 0));
    }
}
