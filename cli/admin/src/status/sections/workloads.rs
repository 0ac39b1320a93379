//! Section about Deployments, StatefulSets, DaemonSets, and the pods that belong to none of them.

use std::cmp::Reverse;

use api::component::json;
use api::json::fields::number_at;
use jiff::SignedDuration;
use k8s_openapi::Resource as _;
use k8s_openapi::api::apps::v1::{DaemonSet, ReplicaSet, StatefulSet};
use k8s_openapi::api::batch::v1::Job;
use kubectl::status_viewer;
use serde_json::Value;

use crate::status::fields::{self, condition_text, condition_with, controller_kind};
use crate::status::observation::{
    DAEMON_SETS, DEPLOYMENTS, Observation, PODS, Reading, STATEFUL_SETS, Source,
};
use crate::status::pod_health::{self, START_DEADLINE};
use crate::status::pod_index::PodIndex;
use crate::status::report::{Finding, Health, Section};

/// Time without any change after which a workload that waits for no pod is stuck.
const STALL_TIME: SignedDuration = SignedDuration::from_secs(60);
/// Maximum number of different reasons to name for the pods of one workload.
const MAX_REASONS: usize = 3;

/// Kind of workload.
struct Kind {
    name: &'static str,
    source: Source,
    /// Kind of the controller of its pods.
    pod_owner: &'static str,
    /// JSON pointers to the numbers of desired and of available pods.
    counts: [&'static str; 2],
}

const REPLICAS: [&str; 2] = ["/spec/replicas", "/status/availableReplicas"];
const KINDS: [Kind; 3] = [
    Kind { name: "Deployment", source: DEPLOYMENTS, pod_owner: "ReplicaSet", counts: REPLICAS },
    Kind { name: "StatefulSet", source: STATEFUL_SETS, pod_owner: "StatefulSet", counts: REPLICAS },
    Kind {
        name: "DaemonSet",
        source: DAEMON_SETS,
        pod_owner: "DaemonSet",
        counts: ["/status/desiredNumberScheduled", "/status/numberAvailable"],
    },
];

/// Checks that all workloads are rolled out and have their pods.
pub fn check(observation: &Observation) -> Reading<Section> {
    let mut results = Vec::new();
    let index = observation.objects(PODS).map(PodIndex::new);
    for kind in &KINDS {
        for workload in observation.objects(kind.source)?.values() {
            let selector = fields::selector(workload);
            let labels = &workload["spec"]["selector"]["matchLabels"];
            let index = index.as_ref().map_err(Clone::clone)?;
            let mut pods = index.select(fields::namespace(workload), labels, &selector);
            pods.retain(|pod| controller_kind(pod) == kind.pod_owner && !json::is_terminal(pod));
            results.push(
                check_workload(observation, kind, workload, &pods).map(|it| it.about(kind.name, workload)),
            );
        }
    }
    for pod in observation.objects(PODS)?.values().filter(|pod| is_separate(pod)) {
        results.push(pod_health::check(observation, pod, START_DEADLINE).map(|it| it.about("Pod", pod)));
    }
    let mut section = Section::counting(results, "ready");
    section.findings.extend(pod_health::unknown_nodes(observation));
    Ok(section)
}

/// Whether a pod is reported by itself, because no workload or Job stands for it.
fn is_separate(pod: &Value) -> bool {
    match controller_kind(pod) {
        "" => pod["status"]["phase"] != "Succeeded",
        Job::KIND | StatefulSet::KIND | DaemonSet::KIND => false,
        ReplicaSet::KIND if pod["metadata"]["labels"]["pod-template-hash"].is_string() => false,
        _ => !json::is_terminal(pod),
    }
}

fn check_workload(
    observation: &Observation,
    kind: &Kind,
    workload: &Value,
    pods: &[&Value],
) -> Option<Finding> {
    let deadline = workload["spec"]["progressDeadlineSeconds"]
        .as_i64()
        .map_or(START_DEADLINE, SignedDuration::from_secs);
    let mut findings: Vec<Finding> =
        pods.iter().filter_map(|pod| pod_health::check(observation, pod, deadline)).collect();
    let ready = i64::try_from(pods.len() - findings.len()).unwrap_or(i64::MAX);
    let [desired, available] = kind.counts.map(|pointer| number_at(workload, pointer));
    // The status still counts the pods of a node that has just failed.
    let available = available.min(ready);
    let rollout = pending_rollout(kind, workload);
    if available >= desired && rollout.is_none() {
        return None;
    }
    for (condition, status) in [("Progressing", "False"), ("ReplicaFailure", "True")] {
        if let Some(condition) = condition_with(workload, condition, status) {
            findings.push(
                Health::Problem.finding(fields::text_at(condition, "/reason"), condition_text(condition)),
            );
        }
    }
    // Pods that keep failing and being replaced are always young, and look as if they were starting.
    let unavailable_since =
        condition_with(workload, "Available", "False").and(fields::transition_time(workload, "Available"));
    if unavailable_since.is_some()
        && observation.age(unavailable_since) > deadline
        && findings.iter().all(|finding| finding.health != Health::Problem)
    {
        findings.push(Health::Problem.finding("Unavailable", "unavailable beyond its progress deadline"));
    }
    if findings.is_empty() {
        let is_paused = workload["spec"]["paused"] == true && available >= desired;
        findings.push(if is_paused {
            Health::Progressing.finding("Paused", "the rollout is paused")
        } else {
            let health = Health::problem_if(is_stalled(observation, workload, pods));
            health.finding("Incomplete", rollout.clone().unwrap_or_else(|| "waiting for pods".to_owned()))
        });
    }
    findings.sort_by_key(|finding| (Reverse(finding.health), finding.message.clone()));
    findings.dedup();
    let reasons: Vec<&str> = findings.iter().take(MAX_REASONS).map(|it| it.message.as_str()).collect();
    let state = if available >= desired { ", rollout unfinished" } else { "" };
    let message = format!("{available} of {desired} available{state}: {}", reasons.join("; "));
    findings.first().map(|worst| worst.health.finding(&worst.reason, message))
}

/// Returns what `orlop rollout status` would wait for.
fn pending_rollout(kind: &Kind, workload: &Value) -> Option<String> {
    if number_at(workload, "/metadata/generation") > number_at(workload, "/status/observedGeneration") {
        return Some("the controller has not seen the last change".to_owned());
    }
    if workload["spec"]["updateStrategy"]["type"] == "OnDelete" {
        return None;
    }
    match status_viewer::of(kind.name, workload, 0) {
        Ok(progress) if progress.done => None,
        Ok(progress) => progress.text.trim_end_matches('.').rsplit(": ").next().map(str::to_owned),
        Err(error) => Some(error.to_string()),
    }
}

/// Whether neither a workload nor its pods have changed for too long.
fn is_stalled(observation: &Observation, workload: &Value, pods: &[&Value]) -> bool {
    let pod_changed = pods.iter().filter_map(|pod| fields::transition_time(pod, "Ready")).max();
    let min_ready = SignedDuration::from_secs(number_at(workload, "/spec/minReadySeconds"));
    observation.age(pod_changed.max(fields::spec_changed(workload))) > STALL_TIME.saturating_add(min_ready)
}
