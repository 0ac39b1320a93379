//! Chooses the explanation of a container by its state.

use api_typed::object::Object as _;
use api_typed::pod_failure::ContainerFailure;
use explain_types::fix::Fix;
use explain_types::{Finding, Verdict};

use super::subject::{PodContainer, Subject, duration};
use super::{START_SECONDS, config, dependencies, exit, image, log, probes};

/// Seconds that an init container may retry connections without a known cause.
const INIT_RETRY_SECONDS: i64 = 60;
/// Seconds after which an init container without errors in its log may be waiting for a Service.
const INIT_WAIT_SECONDS: i64 = 10;
/// User that is proposed for an image that runs as root.
const PROPOSED_USER: i64 = 1000;

/// Returns nothing for a container that works, has completed, or waits for the rest of the pod.
pub fn explain(container: &PodContainer<'_>) -> Vec<Finding> {
    let failure = container.failure();
    let mut findings = Vec::from_iter(failure.and_then(|failure| of_failure(container, failure)));
    if Verdict::of(&findings) == Verdict::Broken {
        return findings;
    }
    let Some(since) = container.running_since() else {
        return findings;
    };

    if container.must_complete() {
        findings.push(running_init(container, container.subject.age(since)));
    } else if container.status.is_some_and(|status| !status.ready) {
        findings.push(probes::not_ready(container, since));
    }
    findings
}

fn of_failure(container: &PodContainer<'_>, failure: ContainerFailure<'_>) -> Option<Finding> {
    match failure {
        ContainerFailure::CannotStart { reason, message } => {
            Some(cannot_start(container, reason, message))
        }
        ContainerFailure::Crashing(last) | ContainerFailure::Restarted { exit: last, .. }
            if exit::is_for_resize(container, last) =>
        {
            let message = format!("restarts its {container} for a resize");
            let finding = Finding::starting("Resizing", container.subject.id(), message);
            container.running_since().is_none().then_some(finding)
        }
        ContainerFailure::Crashing(last) => Some(exit::explain(container, last)),
        ContainerFailure::Restarted {
            exit: last,
            uptime,
            is_stable,
        } => {
            let mut finding = exit::explain(container, last);
            // Only events show that a probe has killed it, and will do so again.
            if is_stable || finding.reason != probes::KILLED {
                finding.verdict = Verdict::Notice;
                finding.message = format!(
                    "{}; it has been running again for {}",
                    finding.message,
                    duration(uptime)
                );
            }
            Some(finding)
        }
    }
}

fn cannot_start(container: &PodContainer<'_>, reason: &str, message: &str) -> Finding {
    match reason {
        "ErrImagePull" | "ImagePullBackOff" | "ErrImageNeverPull" | "InvalidImageName" => {
            image::explain(container, reason, message)
        }
        "CreateContainerConfigError" => config_error(container, message),
        "CrashLoopBackOff" => container.broken(exit::CRASHES, "crashes").evidence(message),
        _ => exit::start_error(container, message),
    }
}

fn config_error(container: &PodContainer<'_>, message: &str) -> Finding {
    let subject = container.subject;
    let finding = container.broken("ConfigError", "cannot be created");
    if message.contains("runAsNonRoot") || message.contains("non-root policy") {
        let problem = if message.contains("non-numeric") {
            "has runAsNonRoot, but its image names a user without an ID, which could run as root"
        } else {
            "has runAsNonRoot, but would run as root"
        };
        let field = container.field("securityContext.runAsUser");
        let fix = Fix::guess(format!(
            "run it as a user that the image supports, such as {PROPOSED_USER}"
        ));
        return container
            .broken("RunsAsRoot", problem)
            .fix(subject.set(fix, &field, PROPOSED_USER))
            .field(field);
    }
    let is_about_reference =
        message.ends_with("\" not found") || message.starts_with("couldn't find key");
    match config::missing(subject, &config::variable_references(container)) {
        Ok(missing) if !missing.is_empty() => finding.because(missing),
        Ok(_) if is_about_reference => {
            let message =
                format!("has the configuration of its {container} by now, and is about to start");
            Finding::starting("ConfigAvailable", subject.id(), message)
        }
        _ => finding.evidence(message),
    }
}

fn running_init(container: &PodContainer<'_>, uptime: i64) -> Finding {
    let subject = container.subject;
    let lines = log::read(container, false);
    let cannot_connect = dependencies::has_connection_error(&lines);
    let causes = if cannot_connect || uptime >= INIT_WAIT_SECONDS {
        dependencies::problems(container, &lines)
    } else {
        Vec::new()
    };
    // A Job often does its work in an init container, such as a dump that the next container uploads.
    let is_of_job = subject
        .pod
        .controller()
        .is_some_and(|owner| owner.kind == "Job");
    let verdict = match Verdict::of(&causes) {
        Verdict::Broken => Verdict::Broken,
        Verdict::Starting => Verdict::Starting,
        _ if uptime > START_SECONDS && (cannot_connect || !is_of_job) => Verdict::Broken,
        _ if uptime
            > if cannot_connect {
                INIT_RETRY_SECONDS
            } else {
                START_SECONDS
            } =>
        {
            Verdict::Unknown
        }
        _ => Verdict::Starting,
    };
    let message = format!(
        "waits for its {container}, which has been running for {}",
        duration(uptime)
    );
    let mut finding =
        Finding::new(verdict, "InitRunning", subject.id(), message).field(container.path());
    finding.evidence.extend(log::evidence(&lines));
    let is_unexplained = causes.is_empty() && !cannot_connect;
    let port = if is_unexplained && uptime >= INIT_WAIT_SECONDS {
        listening_port(subject)
    } else {
        None
    };
    finding
        .evidence
        .extend(port.map(|port| format!("it listens on port {port}, like a server")));
    if is_unexplained && (uptime > START_SECONDS || port.is_some()) {
        finding = finding.advice("if it never ends, make it a sidecar with restartPolicy: Always");
    }
    finding.because(causes)
}

/// Returns a TCP port on which the running init container listens; `None` if the port can belong to
/// another program.
fn listening_port(subject: &Subject<'_>) -> Option<u16> {
    let has_sidecar = subject
        .containers()
        .iter()
        .any(|container| container.is_init && !container.must_complete());
    if has_sidecar || subject.spec.host_network == Some(true) {
        return None;
    }

    let Ok(sockets) = subject.cx.sockets(subject.pod) else {
        return None;
    };
    sockets
        .iter()
        .find(|socket| socket.protocol == "TCP")
        .map(|socket| socket.port)
}
