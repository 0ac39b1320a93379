//! Chooses the explanation of a container by its state.

use explain_types::fix::Fix;
use explain_types::{Finding, Verdict};
use k8s_openapi::api::core::v1::{ContainerStateTerminated, ContainerStateWaiting};

use super::subject::{PodContainer, Subject, duration, run_seconds};
use super::{START_SECONDS, config, dependencies, exit, image, log, probes};

/// Seconds after which a running container has left a crash loop. The node then resets its backoff.
const STABLE_SECONDS: i64 = 600;
/// Seconds for which an OOM kill is reported. A leak takes longer to recur than a crash.
const OOM_NOTICE_SECONDS: i64 = 3600;
/// Seconds that an init container may retry connections without a known cause.
const INIT_RETRY_SECONDS: i64 = 60;
/// Seconds after which an init container without errors in its log may be waiting for a Service.
const INIT_WAIT_SECONDS: i64 = 10;
/// User that is proposed for an image that runs as root.
const PROPOSED_USER: i64 = 1000;

/// Returns nothing for a container that works, has completed, or waits for the rest of the pod.
pub fn explain(subject: &Subject<'_>, container: &PodContainer<'_>) -> Vec<Finding> {
    if let Some(waiting) = container.state().and_then(|state| state.waiting.as_ref()) {
        return Vec::from_iter(of_waiting(subject, container, waiting));
    }
    if let Some(last) = container.current_exit() {
        if exit::is_for_resize(subject, container, last) {
            let message = format!("restarts its {container} for a resize");
            return vec![Finding::starting("Resizing", subject.id(), message)];
        }
        let policy = container.spec.restart_policy.as_deref().or(subject.spec.restart_policy.as_deref());
        let is_done = last.exit_code == 0 && (container.must_complete() || policy != Some("Always"));
        return Vec::from_iter((!is_done).then(|| exit::explain(subject, container, last)));
    }
    let Some(since) = container.running_since() else { return Vec::new() };
    let uptime = subject.age(since);
    let mut findings = Vec::from_iter(
        container.last_exit().and_then(|last| after_restart(subject, container, last, uptime)),
    );
    if Verdict::of(&findings) == Verdict::Broken {
        return findings;
    }
    if container.must_complete() {
        findings.push(running_init(subject, container, uptime));
    } else if container.status.is_some_and(|status| !status.ready) {
        findings.push(probes::not_ready(subject, container, since));
    }
    findings
}

fn of_waiting(
    subject: &Subject<'_>,
    container: &PodContainer<'_>,
    waiting: &ContainerStateWaiting,
) -> Option<Finding> {
    let reason = waiting.reason.as_deref().filter(|reason| api_typed::pod::is_start_failure(reason))?;
    let message = waiting.message.as_deref().unwrap_or(reason);
    Some(match (reason, container.last_exit()) {
        ("ErrImagePull" | "ImagePullBackOff" | "ErrImageNeverPull" | "InvalidImageName", _) => {
            image::explain(subject, container, reason, message)
        }
        ("CreateContainerConfigError", _) => config_error(subject, container, message),
        ("CrashLoopBackOff", Some(last)) => exit::explain(subject, container, last),
        ("CrashLoopBackOff", None) => subject.broken("Crashes", container, "crashes").evidence(message),
        ("RestartingAllContainers", _) => {
            Finding::starting("Restarting", subject.id(), "restarts all its containers")
        }
        _ => exit::start_error(subject, container, message),
    })
}

fn config_error(subject: &Subject<'_>, container: &PodContainer<'_>, message: &str) -> Finding {
    let finding = subject.broken("ConfigError", container, "cannot be created");
    if message.contains("runAsNonRoot") || message.contains("non-root policy") {
        let problem = if message.contains("non-numeric") {
            "has runAsNonRoot, but its image names a user without an ID, which could run as root"
        } else {
            "has runAsNonRoot, but would run as root"
        };
        let field = container.field("securityContext.runAsUser");
        let fix = Fix::guess(format!("run it as a user that the image supports, such as {PROPOSED_USER}"));
        return subject
            .broken("RunsAsRoot", container, problem)
            .fix(subject.set(fix, &field, PROPOSED_USER))
            .field(field);
    }
    let is_about_reference = message.ends_with("\" not found") || message.starts_with("couldn't find key");
    match config::missing(subject, &config::variable_references(container)) {
        Ok(missing) if !missing.is_empty() => finding.because(missing),
        Ok(_) if is_about_reference => {
            let message = format!("has the configuration of its {container} by now, and is about to start");
            Finding::starting("ConfigAvailable", subject.id(), message)
        }
        _ => finding.evidence(message),
    }
}

/// Explains the last exit of a container that runs again, unless that is long ago.
fn after_restart(
    subject: &Subject<'_>,
    container: &PodContainer<'_>,
    last: &ContainerStateTerminated,
    uptime: i64,
) -> Option<Finding> {
    let is_oom = exit::is_oom(last);
    let is_recent = uptime < if is_oom { OOM_NOTICE_SECONDS } else { STABLE_SECONDS };
    // All containers are restarted after a reboot, and init containers run again.
    if !is_recent || exit::is_lost(last) || (last.exit_code == 0 && container.must_complete()) {
        return None;
    }
    if exit::is_for_resize(subject, container, last) {
        return None;
    }
    let mut finding = exit::explain(subject, container, last);
    let lasted = run_seconds(last).unwrap_or(0);
    let has_outlived = lasted >= STABLE_SECONDS || uptime > 2 * lasted + 10;
    // A program can fail once because it starts before its database. Limits and probes strike again.
    let recurs = is_oom || finding.reason == probes::KILLED || container.restarts() > 1;
    let has_recovered = finding.reason == exit::CRASHES
        && container.spec.readiness_probe.is_some()
        && container.status.is_some_and(|status| status.ready);
    if has_outlived || !recurs || has_recovered {
        finding.verdict = Verdict::Notice;
        finding.message = format!("{}; it has been running again for {}", finding.message, duration(uptime));
    }
    Some(finding)
}

fn running_init(subject: &Subject<'_>, container: &PodContainer<'_>, uptime: i64) -> Finding {
    let lines = log::read(subject, container, false);
    let cannot_connect = dependencies::has_connection_error(&lines);
    let causes = if cannot_connect || uptime >= INIT_WAIT_SECONDS {
        dependencies::problems(subject, container, &lines)
    } else {
        Vec::new()
    };
    let verdict = match Verdict::of(&causes) {
        Verdict::Broken => Verdict::Broken,
        Verdict::Starting => Verdict::Starting,
        _ if uptime > if cannot_connect { INIT_RETRY_SECONDS } else { START_SECONDS } => Verdict::Unknown,
        _ => Verdict::Starting,
    };
    let message = format!("waits for its {container}, which has been running for {}", duration(uptime));
    let mut finding = Finding::new(verdict, "InitRunning", subject.id(), message).field(container.path());
    finding.evidence.extend(log::evidence(&lines));
    if verdict == Verdict::Unknown && !cannot_connect {
        finding = finding.fix(Fix::guess("if it never ends, make it a sidecar with restartPolicy: Always"));
    }
    finding.because(causes)
}
