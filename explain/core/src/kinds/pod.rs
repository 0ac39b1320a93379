//! Pods: why one does not start, crashes, is not ready, or has failed.

mod cluster_image;
mod config;
mod container;
pub(super) mod dependencies;
mod exit;
mod failed;
mod gates;
mod hints;
mod image;
mod log;
pub(super) mod logged_errors;
mod paths;
mod probes;
mod requests;
mod resources;
mod subject;
mod template;
mod values;
mod variables;

use api_typed::condition::{Condition as _, HasConditions as _};
use api_typed::network_attachment::{NETWORK_STATUS, NETWORKS, status_error};
use api_typed::node::DISK_HANGS;
use api_typed::object::Object as _;
use api_typed::pod::{holds_state, is_ready, is_terminal, node_name, phase};
use api_typed::pod_failure::{is_lost, is_stopped_by_node, is_stuck_terminating};
use explain_types::{Finding, ObjectId, Verdict};
use k8s_openapi::api::core::v1::{Node, Pod};

pub(super) use self::hints::advice;
pub(super) use self::log::errors;
pub(super) use self::paths::MISSING_FILE;
pub use self::requests::follow_errors;
use self::subject::{PodEvent, Subject};
pub(super) use self::subject::{duration, mentions};
pub(super) use self::template::missing_config;
use super::{scheduling, volumes};
use crate::context::{Context, ExplainResult};

/// Reason of a pod whose start is overdue, without a known cause.
pub(crate) const NOT_STARTED: &str = "NotStarted";
/// Reason of a pod whose interface on the LAN does not work.
const LAN_FAILS: &str = "NetworkAttachmentFails";
/// Seconds for which a node's failures to set up a pod count as part of its start.
const SETUP_RETRY_SECONDS: i64 = 30;
/// Seconds after which a pod that makes no visible progress no longer counts as starting.
const START_SECONDS: i64 = 600;
/// Reasons of the events about failures before any container is created.
const SETUP_FAILURES: [&str; 6] = [
    "FailedMount",
    "FailedMapVolume",
    "FailedAttachVolume",
    "FailedCreatePodSandBox",
    "FailedPrepareDynamicResources",
    "NetworkNotReady",
];
/// Parts of the errors with which a node waits for something that is in progress.
const TRANSIENT_ERRORS: [&str; 7] = [
    " yet",
    "is not bound",
    "waiting ",
    "not ready",
    "registered",
    "multi-attach",
    "kube-root-ca.crt",
];

pub fn explain(cx: &Context<'_>, pod: &Pod) -> ExplainResult {
    let Some(spec) = &pod.spec else {
        return Ok(vec![Finding::unknown(
            "NoSpec",
            ObjectId::of(pod),
            "has no spec",
        )]);
    };
    let subject = Subject::new(cx, pod, spec);
    match phase(pod) {
        "Succeeded" => {
            return Ok(vec![Finding::healthy(
                "Completed",
                subject.id(),
                "has completed",
            )]);
        }
        _ if pod.is_terminating() => return Ok(vec![terminating(&subject)]),
        "Failed" => return Ok(failed::explain(&subject)),
        _ if is_stopped_by_node(pod) => return Ok(failed::explain(&subject)),
        _ => {}
    }
    if !is_ready(pod) || node_name(pod).is_some_and(|node| super::node::silence(cx, node).is_some())
    {
        let Some(node) = node_name(pod) else {
            return scheduling::explain_unscheduled(cx, pod);
        };
        // The statuses of the containers are outdated if the node does not report.
        if let Some(finding) = node_problem(&subject, node).or_else(|| volumes::unmounted(cx, pod))
        {
            return Ok(vec![finding]);
        }
    }
    let containers = subject.containers();
    let mut findings: Vec<Finding> = containers.iter().flat_map(container::explain).collect();
    findings.extend(resources::notices(&subject, &containers));
    findings.extend(config::notices(&subject, &containers));
    if is_ready(pod) {
        let lan_error = pod.annotation(NETWORK_STATUS).and_then(status_error);
        findings.extend(lan_error.map(|error| Finding::broken(LAN_FAILS, subject.id(), error)));
        findings.extend(volume_notice(&subject));
        findings.extend(containers.iter().flat_map(paths::notices));
        if findings.is_empty() {
            findings.push(Finding::healthy(
                "Ready",
                subject.id(),
                "is running and ready",
            ));
        }
    } else if findings
        .iter()
        .all(|finding| finding.verdict == Verdict::Notice)
    {
        let is_set_up = containers.iter().any(|container| {
            container.running_since().is_some() || container.last_exit().is_some()
        });
        // After a reboot, a pod whose containers have run is set up again.
        let is_set_up = is_set_up
            && (containers
                .iter()
                .any(|container| container.running_since().is_some())
                || !last_of_node(&subject).is_some_and(is_setup_failure));
        findings.push(if is_set_up {
            not_ready(&subject)
        } else {
            setting_up(&subject)
        });
    }
    Ok(findings)
}

/// Explains a deleted pod. Only its node can confirm that it has stopped.
fn terminating(subject: &Subject<'_>) -> Finding {
    let node = node_name(subject.pod).filter(|name| subject.may_get("nodes", "", name));
    let causes = node
        .map(|name| subject.cx.node_problems(name, &["Unreachable", DISK_HANGS]))
        .unwrap_or_default();
    let message = "stays Terminating until its node confirms that it has stopped";
    if !causes.is_empty() {
        return Finding::broken("NodeNotReady", subject.id(), message).because(causes);
    }

    // Finalizers have findings of their own.
    let pod = subject.pod;
    let has_stopped = is_terminal(pod) || node_name(pod).is_none();
    if (has_stopped && !pod.finalizers().is_empty()) || !is_stuck_terminating(pod, subject.cx.now())
    {
        return Finding::starting("Terminating", subject.id(), "is shutting down");
    }

    Finding::broken("StuckTerminating", subject.id(), message)
        .evidence("its grace period has been over for more than a minute")
        .advice(
            "read in the log of its node why a container does not stop or a volume stays mounted",
        )
        .with_evidence(last_of_node(subject).map(|event| format!("last event: {}", event.message)))
}

/// Returns the last event, except for the scheduler's event, whose time is more precise and can
/// seem later.
fn last_of_node<'a>(subject: &'a Subject<'_>) -> Option<&'a PodEvent> {
    subject
        .events()
        .iter()
        .rfind(|event| event.reason != "Scheduled")
}

fn is_setup_failure(event: &PodEvent) -> bool {
    SETUP_FAILURES.contains(&event.reason.as_str())
}

fn node_problem(subject: &Subject<'_>, name: &str) -> Option<Finding> {
    let cx = subject.cx;
    if !subject.may_get("nodes", "", name) {
        return None;
    }
    let id = ObjectId::named::<Node>("", name);
    let Some(node) = cx.get::<Node>("", name).ok()? else {
        let template = cx.pod_template(subject.pod);
        let summary = "remove nodeName, so that the scheduler chooses a node";
        // The fix is dropped if the scheduler has set the name, because the template then has none.
        let fix = scheduling::change(&template, summary, "spec.nodeName", None);
        let message = format!("is bound to node {name}, which does not exist");
        let finding = Finding::broken("NodeNotFound", subject.id(), message).field("spec.nodeName");
        return Some(finding.with_evidence(cx.not_found(&id).evidence).fix(fix));
    };
    if node.true_condition("Ready").is_some() && super::node::silence(cx, name).is_none() {
        return None;
    }
    let causes = cx.causes(&id);
    let verdict = if causes.is_empty() {
        Verdict::Broken
    } else {
        Verdict::of(&causes)
    };
    let message = format!("is not ready, and neither is its node {name}");
    Some(Finding::new(verdict, "NodeNotReady", subject.id(), message).because(causes))
}

/// Returns the problems of the volumes that are not made from API objects.
fn volume_problems(subject: &Subject<'_>) -> Vec<Finding> {
    if !subject.spec.volumes.iter().flatten().any(holds_state) {
        return Vec::new();
    }
    let problems = volumes::problems_of_pod(subject.cx, subject.pod);
    problems.unwrap_or_else(|error| vec![error.finding(subject.id())])
}

fn volume_notice(subject: &Subject<'_>) -> Option<Finding> {
    let mut problems = volume_problems(subject);
    problems.retain(|problem| matches!(problem.verdict, Verdict::Notice | Verdict::Broken));
    if problems.is_empty() {
        problems = volumes::shortages_of_pod(subject.cx, subject.pod);
    }
    (!problems.is_empty()).then(|| {
        Finding::notice(
            "VolumeProblem",
            subject.id(),
            "is ready, but has a problem with a volume",
        )
        .because(problems)
    })
}

/// Explains a pod none of whose containers has run.
fn setting_up(subject: &Subject<'_>) -> Finding {
    let missing = config::missing(subject, &config::volume_references(subject));
    let is_config_complete = missing.as_ref().is_ok_and(Vec::is_empty);
    let mut causes = missing.unwrap_or_default();
    causes.extend(volume_problems(subject));
    if Verdict::of(&causes) == Verdict::Broken {
        return Finding::broken(
            "VolumesNotMounted",
            subject.id(),
            "cannot mount its volumes",
        )
        .because(causes);
    }
    if let Some(finding) = subject.containers().iter().find_map(resources::too_low) {
        return finding;
    }

    let scheduled = subject
        .pod
        .true_condition("PodScheduled")
        .and_then(|condition| condition.transition_time());
    let age = subject.age(scheduled.unwrap_or_else(|| subject.pod.creation_timestamp()));
    // Any later event shows that the node got further.
    let last = last_of_node(subject);
    let failure = last.filter(|event| {
        let is_about_config = ["configmap \"", "secret \"", "non-existent"]
            .iter()
            .any(|part| event.message.contains(part));
        is_setup_failure(event) && !(is_about_config && is_config_complete)
    });
    let is_about_lan =
        |text: &str| text.contains("NetworkAttachmentDefinition") || text.contains(NETWORKS);
    let (verdict, reason, message) = match failure {
        Some(event)
            if is_about_lan(&event.message) && (age > SETUP_RETRY_SECONDS || event.count > 1) =>
        {
            (
                Verdict::Broken,
                LAN_FAILS,
                "cannot get its interface on the LAN".to_owned(),
            )
        }
        Some(event)
            if age > SETUP_RETRY_SECONDS
                || (event.count > 1 && !mentions(&event.message, &TRANSIENT_ERRORS)) =>
        {
            (
                Verdict::Broken,
                "SetupFails",
                "cannot be set up by its node".to_owned(),
            )
        }
        _ if age > START_SECONDS => (
            overdue_verdict(subject, &causes),
            NOT_STARTED,
            format!("has not started for {}", duration(age)),
        ),
        _ => (
            Verdict::Starting,
            "Creating",
            "is being started by its node".to_owned(),
        ),
    };
    let evidence = last.map(|event| {
        format!(
            "last event, {} ago: {}",
            duration(subject.age(event.time)),
            event.message
        )
    });
    if verdict != Verdict::Starting
        && let Some(node) = node_name(subject.pod)
    {
        let mut problems = subject.cx.node_causes(node);
        problems.retain(|problem| problem.verdict >= verdict);
        causes.extend(problems);
    }
    Finding::new(verdict, reason, subject.id(), message)
        .with_evidence(evidence)
        .because(causes)
}

/// Returns the verdict about a start that is overdue. A large image or volume can take that long without a fault.
fn overdue_verdict(subject: &Subject<'_>, causes: &[Finding]) -> Verdict {
    let is_pulling = last_of_node(subject).is_some_and(|event| event.reason == "Pulling");
    if is_pulling || Verdict::of(causes) == Verdict::Starting {
        Verdict::Unknown
    } else {
        Verdict::Broken
    }
}

/// Explains a pod that is not ready, although none of its containers has a problem.
fn not_ready(subject: &Subject<'_>) -> Finding {
    let pod = subject.pod;
    let containers = subject.containers();
    let regular = || containers.iter().filter(|container| !container.is_init);
    if let Some(done) =
        regular().find(|container| container.current_exit().is_some_and(|exit| !is_lost(exit)))
    {
        // It will not be ready again, which only a Job does not need.
        let is_of_job = pod.controller().is_some_and(|owner| owner.kind == "Job");
        let verdict = if is_of_job {
            Verdict::Healthy
        } else {
            Verdict::Notice
        };
        let message = format!("is running, and its {done} has completed");
        return Finding::new(verdict, "PartlyCompleted", subject.id(), message);
    }
    let starts = containers
        .iter()
        .filter_map(|container| container.running_since());
    let ends = containers
        .iter()
        .filter_map(|container| Some(container.last_exit()?.finished_at.as_ref()?.0));
    let ready = pod.condition("Ready");
    let changed = starts
        .chain(ends)
        .chain(ready.and_then(|ready| ready.transition_time()))
        .max();
    let age = changed.map_or(0, |time| subject.age(time));
    if let Some(waiting) = containers.iter().find(|container| {
        container.running_since().is_none() && container.current_exit().is_none_or(is_lost)
    }) {
        let verdict = if age > START_SECONDS {
            overdue_verdict(subject, &[])
        } else {
            Verdict::Starting
        };
        let message = format!("waits for the start of its {waiting}");
        let evidence = subject
            .events()
            .last()
            .map(|event| format!("last event: {}", event.message));
        return Finding::new(verdict, "Creating", subject.id(), message).with_evidence(evidence);
    }
    if let Some(finding) = gates::explain(subject, age) {
        return finding;
    }
    // The node controller marks the pods of a lost node like this. The caller may be unable to read that node.
    let finding = Finding::unknown(
        "NotReady",
        subject.id(),
        "is not ready, although its containers were",
    )
    .with_evidence(ready.and_then(|ready| ready.message.clone()));
    let node = node_name(pod).map(|node| subject.cx.node_causes(node));
    finding.because(node.unwrap_or_default())
}

#[test]
fn fixtures() {
    crate::fixture::check(include_str!("testdata/pod.txt"));
    crate::fixture::check(include_str!("testdata/pod_failure.txt"));
    crate::fixture::check(include_str!("testdata/pod_settings.txt"));
}
