//! Decides whether a pod is ready, is still starting, or has a problem.

use api::component::json;
use api::json::fields::{items, number_at};
use api::time::human_duration;
use jiff::SignedDuration;
use serde_json::Value;

use super::fields::{self, condition_with, text_at, time_at};
use super::node_liveness;
use super::observation::{NODES, Observation};
use super::report::{Finding, Health};

/// Time in which a pod is expected to become ready: the default `progressDeadlineSeconds` of a Deployment.
pub const START_DEADLINE: SignedDuration = SignedDuration::from_mins(10);
/// Time in which the scheduler and the controllers are expected to react.
pub const REACTION_TIME: SignedDuration = SignedDuration::from_secs(10);
/// Time after the end of its grace period at which the deletion of a pod is stuck.
const DELETION_DEADLINE: SignedDuration = SignedDuration::from_secs(60);
/// Time for which a container that has crashed repeatedly must run until it counts as ready.
const STABLE_TIME: SignedDuration = SignedDuration::from_secs(30);
/// Reason of a pod that is on its way to readiness, or has exceeded its deadline for that.
pub const STARTING: &str = "Starting";
/// Reason of a running pod that was ready before.
pub const NOT_READY: &str = "NotReady";

/// Returns why a pod does not count as ready; `None` if it does, or has succeeded.
pub fn check(observation: &Observation, pod: &Value, start_deadline: SignedDuration) -> Option<Finding> {
    match text_at(pod, "/status/phase") {
        "Succeeded" => return None,
        "Failed" => {
            let why =
                containers(pod).find_map(exit_text).unwrap_or_else(|| fields::condition_text(&pod["status"]));
            return Some(Health::Problem.finding("Failed", format!("failed: {why}")));
        }
        _ => {}
    }
    if let Some(finding) = node_finding(observation, pod) {
        return Some(finding);
    }
    if fields::is_terminating(pod) {
        let is_stuck = observation.age(time_at(pod, "/metadata/deletionTimestamp")) > DELETION_DEADLINE;
        return Some(Health::problem_if(is_stuck).finding("Terminating", "terminating"));
    }
    if let Some(finding) = containers(pod).find_map(|container| container_finding(observation, container)) {
        return Some(finding);
    }
    if json::is_ready(pod) {
        return None;
    }
    let age = observation.age(fields::created(pod));
    if text_at(pod, "/spec/nodeName").is_empty() {
        let condition = condition_with(pod, "PodScheduled", "False");
        let is_refused = condition.is_some_and(|it| it["reason"] != "SchedulingGated") && age > REACTION_TIME;
        let why = condition.map_or("waiting for the scheduler", |it| text_at(it, "/message"));
        let health = Health::problem_if(is_refused || age > start_deadline);
        return Some(health.finding("Unschedulable", format!("not scheduled: {why}")));
    }
    Some(if was_ready(pod) {
        Health::Problem.finding(NOT_READY, "running, but no longer ready")
    } else if age > start_deadline {
        Health::Problem.finding(STARTING, format!("not ready {} after its creation", human_duration(age)))
    } else {
        Health::Progressing.finding(STARTING, "starting")
    })
}

/// Returns why the node of a pod does not count as ready. The caller reports if the nodes are unknown.
pub fn node_finding(observation: &Observation, pod: &Value) -> Option<Finding> {
    let name = Some(text_at(pod, "/spec/nodeName")).filter(|name| !name.is_empty())?;
    let health = match observation.get(NODES, "", name).ok()? {
        Some(node) => node_liveness::check(observation, node)?.health,
        None => Health::Problem,
    };
    let state = if health == Health::Unknown { "may be down" } else { "is silent or not ready" };
    Some(health.finding("NodeNotReady", format!("node {name} {state}")))
}

/// Returns a finding if it is unknown whether the nodes of the pods work.
pub fn unknown_nodes(observation: &Observation) -> Option<Finding> {
    observation.objects(NODES).err().map(Finding::from)
}

fn containers(pod: &Value) -> impl Iterator<Item = &Value> {
    items(&pod["status"]["initContainerStatuses"]).iter().chain(items(&pod["status"]["containerStatuses"]))
}

fn exit_text(container: &Value) -> Option<String> {
    let code = number_at(container, "/state/terminated/exitCode");
    (code != 0).then(|| format!("container {} exited with code {code}", text_at(container, "/name")))
}

fn container_finding(observation: &Observation, container: &Value) -> Option<Finding> {
    let name = text_at(container, "/name");
    let last = &container["lastState"]["terminated"];
    let last_exit = match (last["exitCode"].as_i64(), text_at(last, "/reason")) {
        (Some(_), "OOMKilled") => " (OOMKilled)".to_owned(),
        (Some(code), _) => format!(" (exit code {code})"),
        (None, _) => String::new(),
    };
    let waiting = text_at(container, "/state/waiting/reason");
    if !matches!(waiting, "" | "PodInitializing" | "ContainerCreating") {
        return Some(Health::Problem.finding(waiting, format!("container {name}: {waiting}{last_exit}")));
    }
    if let Some(text) = exit_text(container) {
        return Some(Health::Problem.finding("ContainerFailed", text));
    }
    // A container without a readiness probe is ready between its crashes.
    let restarts = number_at(container, "/restartCount");
    let started = time_at(container, "/state/running/startedAt");
    let is_looping =
        restarts > 1 && number_at(last, "/exitCode") != 0 && observation.age(started).abs() < STABLE_TIME;
    let message = format!("container {name} has restarted {restarts} times{last_exit}");
    is_looping.then(|| Health::Problem.finding("Restarting", message))
}

/// Whether a pod lost its readiness well after its containers had started.
fn was_ready(pod: &Value) -> bool {
    let started = containers(pod).filter_map(|it| time_at(it, "/state/running/startedAt")).max();
    let times = started.zip(fields::transition_time(pod, "Ready"));
    times.is_some_and(|(started, changed)| changed.duration_since(started) > SignedDuration::from_secs(3))
}
