//! Jobs: why one has failed, or does not end.

mod deadline;

use std::sync::Arc;

use api_typed::condition::HasConditions as _;
use api_typed::object::Object as _;
use api_typed::pod::{container_statuses, is_active, phase};
use explain_types::fix::Fix;
use explain_types::{Finding, ObjectId, Verdict};
use k8s_openapi::api::batch::v1::{Job, JobCondition, JobSpec};
use k8s_openapi::api::core::v1::{ContainerStatus, Pod};

use super::refusal::{self, MissingPods};
use super::workload;
use crate::context::{Context, ExplainResult};

/// Number of lines of a log that are shown.
const LOG_LINES: usize = 3;

pub fn explain(cx: &Context<'_>, job: &Job) -> ExplainResult {
    let id = ObjectId::of(job);
    let Some(spec) = &job.spec else {
        return Ok(Vec::new());
    };
    let status = job.status.clone().unwrap_or_default();
    let succeeded = status.succeeded.unwrap_or(0);
    let failed = status.failed.unwrap_or(0);
    let counts = format!("{succeeded} of its pods succeeded, {failed} failed");
    if job
        .true_condition("Complete")
        .or(job.true_condition("SuccessCriteriaMet"))
        .is_some()
    {
        return Ok(vec![Finding::healthy(
            "Complete",
            id,
            format!("is complete: {counts}"),
        )]);
    }
    let pods = cx.controlled_by::<Pod>(job)?;
    if let Some(failure) = job
        .true_condition("Failed")
        .or(job.true_condition("FailureTarget"))
    {
        return Ok(vec![has_failed(cx, job, spec, failure, &pods)]);
    }
    if spec.suspend == Some(true) {
        let finding = Finding::notice("Suspended", id, "is suspended").field("spec.suspend");
        let resume = Fix::guess("resume it, unless a queue is meant to do that");
        return Ok(vec![finding.fix_field(resume, false)]);
    }
    if spec.parallelism == Some(0) {
        return Ok(vec![
            Finding::notice("NoParallelism", id, "may run 0 pods at a time")
                .field("spec.parallelism"),
        ]);
    }
    let active = workload::active(&pods);
    if let Some(manager) = spec
        .managed_by
        .as_deref()
        .filter(|name| *name != "kubernetes.io/job-controller")
    {
        let message = format!("is left to the controller {manager}: {counts}");
        return Ok(vec![
            Finding::unknown("ManagedElsewhere", id, message).field("spec.managedBy"),
        ]);
    }
    let (notices, mut causes): (Vec<Finding>, Vec<Finding>) = workload::pod_findings(cx, &pods)
        .into_iter()
        .partition(|cause| cause.verdict == Verdict::Notice);
    let left = spec.completions.map_or(i32::from(succeeded == 0), |all| {
        all.saturating_sub(succeeded)
    });
    let count = workload::count(left.min(spec.parallelism.unwrap_or(1))).saturating_sub(active);
    causes.extend(refusal::of_pods(
        cx,
        job,
        &MissingPods::new("job-controller", &spec.template, count),
    ));
    let mut findings = vec![if !causes.is_empty() {
        Finding::new(
            Verdict::of(&causes),
            "NotComplete",
            id.clone(),
            format!("is not complete: {counts}"),
        )
        .because(causes)
    } else if active > 0 && failed > 0 && succeeded == 0 {
        Finding::notice("Retrying", id.clone(), format!("is trying again: {counts}"))
            .because(last_failure(cx, &pods))
    } else if active > 0 {
        Finding::healthy("Running", id.clone(), format!("is running: {counts}"))
    } else if failed > 0 {
        Finding::notice(
            "Retrying",
            id.clone(),
            format!("waits to try again: {counts}"),
        )
        .because(last_failure(cx, &pods))
    } else {
        workload::without_cause(cx, id.clone(), job, &pods, "has no running pod")
    }];
    findings.extend(
        pods.iter()
            .filter(|pod| is_active(pod))
            .find_map(|pod| lingering_container(cx, pod)),
    );
    findings.extend(workload::pod_notice(&id, notices));
    findings.extend(workload::access(cx, &id, &pods));
    Ok(findings)
}

fn has_failed(
    cx: &Context<'_>,
    job: &Job,
    spec: &JobSpec,
    failure: &JobCondition,
    pods: &[Arc<Pod>],
) -> Finding {
    let reason = failure.reason.as_deref().unwrap_or_default();
    let message = format!(
        "has failed ({reason}): {}",
        failure.message.as_deref().unwrap_or_default()
    );
    let finding = Finding::broken("Failed", ObjectId::of(job), message);

    let exceeded = if reason == "DeadlineExceeded" {
        spec.active_deadline_seconds
    } else {
        None
    };
    // The pods that the deadline has ended are being deleted, and their exit says nothing.
    let mut pods = pods.to_vec();
    pods.retain(|pod| exceeded.is_none() || !pod.is_terminating());
    let mut causes = last_failure(cx, &pods);
    if exceeded.is_some() && causes.is_empty() {
        causes = deadline::start_failures(cx, job, spec);
    }

    if causes.is_empty()
        && let Some(seconds) = exceeded
    {
        return finding
            .field("spec.activeDeadlineSeconds")
            .evidence(format!(
                "it may take {seconds} s, including all retries and the time until its pods start"
            ))
            .advice("create the Job again with a longer deadline");
    }
    let mut finding = finding.advice("remove the cause, then delete the Job and create it again");
    if causes.is_empty() {
        let line = "its pods are deleted, and their logs with them; with restartPolicy Never, failed pods stay";
        finding = finding.evidence(line);
    }
    finding.because(causes)
}

/// Returns why the last pod has failed.
fn last_failure(cx: &Context<'_>, pods: &[Arc<Pod>]) -> Vec<Finding> {
    let failed = pods.iter().filter(|pod| phase(pod) == "Failed");
    let Some(pod) = failed.max_by_key(|pod| pod.creation_timestamp()) else {
        return Vec::new();
    };
    let id = ObjectId::of::<Pod>(pod);
    let causes = cx.causes(&id);
    if Verdict::of(&causes) == Verdict::Broken {
        return causes;
    }
    let ended = container_statuses(pod)
        .find_map(|status| Some((status, exit_code(status).filter(|code| *code != 0)?)));
    let Some((container, code)) = ended else {
        return vec![Finding::broken("Failed", id, "has failed")];
    };
    let message = format!(
        "has failed: container {} has exited with code {code}",
        container.name
    );
    let log = cx.log(pod, &container.name, false).unwrap_or_default();
    let last = log.iter().skip(log.len().saturating_sub(LOG_LINES));
    vec![
        Finding::broken("Failed", id, message)
            .with_evidence(last.map(|line| format!("log: {line}"))),
    ]
}

/// Returns the finding that a container keeps a pod running after another one has succeeded.
fn lingering_container(cx: &Context<'_>, pod: &Pod) -> Option<Finding> {
    let statuses = pod.status.as_ref()?.container_statuses.as_ref()?;
    let done = statuses
        .iter()
        .find(|status| exit_code(status) == Some(0))?;
    let running = statuses.iter().find(|status| {
        status
            .state
            .as_ref()
            .is_some_and(|state| state.running.is_some())
    })?;
    let index = pod
        .spec
        .as_ref()?
        .containers
        .iter()
        .position(|container| container.name == running.name)?;
    let template = cx.pod_template(pod);
    let name = &running.name;
    let message = format!(
        "is not complete while container {name} runs, although {} has succeeded",
        done.name
    );
    let summary =
        format!("if {name} is a sidecar, move it to initContainers, with restartPolicy: Always");
    let field = template.field(&format!("spec.containers[{index}]"));
    Some(
        Finding::notice("ContainerKeepsRunning", template.object, message)
            .field(field)
            .advice(summary),
    )
}

fn exit_code(status: &ContainerStatus) -> Option<i32> {
    Some(status.state.as_ref()?.terminated.as_ref()?.exit_code)
}

#[test]
fn fixtures() {
    crate::fixture::check(include_str!("testdata/job.txt"));
}
