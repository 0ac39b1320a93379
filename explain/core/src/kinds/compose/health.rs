//! Services that never become healthy. Their startup probe never gives up, so the App's deadline is the limit.

use std::collections::BTreeSet;

use api_typed::app::{App, RolloutPolicy, WorkloadState};
use explain_types::{Finding, Fix, ObjectId, Verdict};
use k8s_openapi::api::core::v1::Probe;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;

use super::member::Member;
use super::{PROBE_FAILS, addresses, wording};
use crate::kinds::pod::duration;
use crate::kinds::service::START_SECONDS;
use crate::kinds::service::sockets::{Listening, listening, only_loopback};

/// Start of the evidence that says for how long a container may start.
const ALLOWED: &str = "it counts as starting for";
/// Number of lines of a log that are shown.
const LOG_LINES: usize = 3;

/// Replaces the finding about a container that has not passed its startup probe, if more is known.
pub(super) fn amend(member: &Member<'_>, findings: &mut [Finding]) {
    let probe = member
        .container
        .startup_probe
        .as_ref()
        .filter(|probe| probe.failure_threshold == Some(i32::MAX));
    let (Some(probe), Some(uptime)) = (probe, member.uptime()) else {
        return;
    };
    if member
        .status()
        .is_some_and(|status| status.started == Some(true))
    {
        return;
    }
    let container = format!("container {} ", member.container.name);
    let Some(finding) = findings.iter_mut().find(|finding| {
        ["ContainerStarting", PROBE_FAILS].contains(&finding.reason.as_str())
            && finding.message.contains(&container)
    }) else {
        return;
    };

    let (deadline, has_failed) = deadline(member);
    let is_overdue = uptime > deadline || has_failed;
    let is_healthcheck = probe.exec.is_some();
    finding.evidence.retain(|line| !line.starts_with(ALLOWED));

    // A program that starts can open its ports one by one.
    let sockets = port(probe).map(|port| (port, listening(member.cx, member.pod, "TCP", port)));
    let cause = match sockets {
        Some((port, Listening::Loopback)) if !is_healthcheck => Some(on_loopback(member, port)),
        Some((port, Listening::No(open)))
            if is_overdue || (open.len() == 1 && uptime >= START_SECONDS) =>
        {
            on_other_port(member, is_healthcheck, port, &open)
        }
        _ => None,
    };
    if cause.is_none() && finding.verdict == Verdict::Broken {
        return;
    }
    if cause.is_none() && !is_overdue {
        finding
            .evidence
            .push(format!("{ALLOWED} {}", duration(deadline)));
        return;
    }

    let (problem, field) = if is_healthcheck {
        ("fails its healthcheck", "startupProbe")
    } else {
        ("does not accept connections at its port", "ports")
    };
    let message = format!("has a problem: {container}{problem}");
    let mut failure = Finding::broken(PROBE_FAILS, ObjectId::of(member.pod), message)
        .field(format!("{}.{field}", member.path()));
    if cause.is_none() {
        let lines = member.log(false);
        let last = lines
            .iter()
            .rev()
            .take(LOG_LINES)
            .rev()
            .map(|line| format!("log: {}", line.trim()));
        failure = failure
            .with_evidence(std::mem::take(&mut finding.evidence))
            .with_evidence(last);
    }
    *finding = failure.because(cause);
}

/// Returns the finding that a service listens only on the loopback address.
pub(super) fn on_loopback(member: &Member<'_>, port: u16) -> Finding {
    let origin = &member.origin;
    let message = format!(
        "listens on port {port} only on 127.0.0.1, which nothing outside of its container can reach"
    );
    let finding = Finding {
        message,
        evidence: Vec::new(),
        ..only_loopback(member.cx, member.pod, port)
    };

    let variable = member
        .environment()
        .and_then(|environment| addresses::loopback_variable(&environment));
    let Some(address) = variable else {
        return finding.field(origin.key(""));
    };
    let old = address.lines(&address.host, address.port);
    let diff = origin.diff("environment", &old, &address.lines("0.0.0.0", address.port));
    let fix = origin.edit(Fix::guess("make the program listen on all addresses"), diff);

    let key = origin.key(&format!(
        "environment.{}",
        address.variable.unwrap_or_default()
    ));
    Finding {
        fixes: vec![fix],
        ..finding.field(key)
    }
}

/// Returns the finding that the healthcheck, or the traffic from outside, goes to none of the `open` ports.
fn on_other_port(
    member: &Member<'_>,
    is_healthcheck: bool,
    port: u16,
    open: &BTreeSet<u16>,
) -> Option<Finding> {
    let origin = &member.origin;
    let first = open.first()?;
    let (user, key, prefix) = if is_healthcheck {
        (
            "its healthcheck connects",
            "healthcheck",
            "test: ...:".to_owned(),
        )
    } else {
        let (key, prefix) =
            wording::port_setting(member.cx, origin, &member.workload.name, port.into());
        ("its traffic goes", key, prefix)
    };

    let all: Vec<String> = open.iter().map(u16::to_string).collect();
    let message = format!(
        "listens on port {}, but {user} to port {port}",
        all.join(", ")
    );
    let finding = member.broken("ListensOnOtherPort", key, message);
    if open.len() > 1 {
        return Some(finding);
    }

    let diff = origin.diff(
        key,
        &[format!("{prefix}{port}")],
        &[format!("{prefix}{first}")],
    );
    Some(finding.fix(origin.edit(Fix::observed(format!("use port {first}")), diff)))
}

/// Returns the port of the container that a probe connects to.
fn port(probe: &Probe) -> Option<u16> {
    if let Some(IntOrString::Int(port)) = probe.tcp_socket.as_ref().map(|socket| &socket.port) {
        return u16::try_from(*port).ok();
    }

    let command = probe.exec.as_ref()?.command.as_ref()?.join(" ");
    let named = addresses::in_text(&command)
        .into_iter()
        .find(|address| address.is_loopback());
    let is_http = ["http://localhost", "http://127.0.0.1"].iter().any(|url| {
        command
            .split_once(*url)
            .is_some_and(|(_, rest)| !rest.starts_with(':'))
    });
    named
        .and_then(|address| address.port)
        .or(is_http.then_some(80))
}

/// Returns the seconds in which a service must be healthy, and whether its first start has failed the rollout.
fn deadline(member: &Member<'_>) -> (i64, bool) {
    let origin = &member.origin;
    let Some(app) = member
        .cx
        .get_if_allowed::<App>(&origin.namespace, &origin.app)
    else {
        return (
            i64::from(RolloutPolicy::default().progress_deadline_seconds),
            false,
        );
    };

    let mut workloads = app.status.iter().flat_map(|status| &status.workloads);
    let has_failed = workloads.any(|workload| {
        workload.name == member.workload.name && workload.state == WorkloadState::Failed
    });
    let is_first_start = member
        .status()
        .is_some_and(|status| status.restart_count == 0);
    (
        i64::from(app.spec.rollout.progress_deadline_seconds),
        has_failed && is_first_start,
    )
}
