//! Startup, liveness and readiness probes that fail.

mod target;

use api_typed::pod_failure::{has_lost_readiness, run_seconds};
use explain_types::fix::Fix;
use explain_types::{Finding, Verdict};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{ContainerStateTerminated, Probe};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;

use super::subject::{PodContainer, PodEvent, Subject, duration, mentions};
use super::{dependencies, log};

/// Reason of a container that a probe has had killed.
pub const KILLED: &str = "KilledByProbe";
/// Minimum number of seconds for which a new container may fail its readiness probe.
const WARM_UP_SECONDS: i64 = 30;
/// Seconds from which the time that a probe allows stands for no limit, as for the health check of a Compose service.
const UNLIMITED_SECONDS: i64 = 86_400;
/// Minimum number of seconds that a proposed startup probe allows.
const PROPOSED_START_SECONDS: i64 = 300;

/// Probe of a container.
struct Check<'a> {
    subject: &'a Subject<'a>,
    container: &'a PodContainer<'a>,
    /// `Startup`, `Liveness` or `Readiness`, as in events.
    kind: &'static str,
    probe: &'a Probe,
}

/// Explains an exit if a probe has caused it.
pub fn killed(container: &PodContainer<'_>, exit: &ContainerStateTerminated) -> Option<Finding> {
    let spec = container.spec;
    spec.startup_probe
        .as_ref()
        .or(spec.liveness_probe.as_ref())?;
    let event = container
        .last_event(" probe, will be restarted")
        .filter(|event| explains(event, exit))?;
    let check = if event.message.contains("failed startup probe") {
        Check::new(container, "Startup", spec.startup_probe.as_ref()?)
    } else {
        Check::new(container, "Liveness", spec.liveness_probe.as_ref()?)
    };
    // A refused connection around a restart must not hide that the running program rejects the probe.
    let rejection = format!(
        "{} probe failed: HTTP probe failed with statuscode: 4",
        check.kind
    );
    let failure = container
        .last_event(&rejection)
        .or_else(|| check.last_failure());
    let failure = failure
        .map(|event| event.message.as_str())
        .unwrap_or_default();
    let mut finding = check.finding(KILLED, "was killed because it fails", failure);
    if let Some((evidence, fix)) = check
        .wrong_action(failure)
        .or_else(|| check.wrong_request(failure))
    {
        if let Some(path_fix) = check.readiness_path()
            && status_of(failure) == Some("404")
        {
            finding.fixes.push(path_fix);
        }
        return Some(finding.evidence(evidence).fix(fix));
    }

    let lines = log::read(container, container.has_next_instance());
    let has_answered = is_timeout(failure) || status_of(failure).is_some();
    if !has_answered && let Some((evidence, fix)) = check.other_port(&lines) {
        return Some(
            finding
                .evidence(evidence)
                .with_evidence(log::evidence(&lines))
                .fix(fix),
        );
    }

    // More time does not help a program that cannot reach what it needs.
    if dependencies::has_connection_error(&lines) {
        let problems = dependencies::problems(container, &lines);
        finding = finding.because(
            problems
                .into_iter()
                .filter(|problem| problem.verdict == Verdict::Broken),
        );
    }

    let allowed = check.allowed_seconds();
    let of_pod = container.subject.spec.termination_grace_period_seconds;
    let grace = check.probe.termination_grace_period_seconds.or(of_pod);
    // Only a program that ignores SIGTERM uses the grace period.
    let stopping = if exit.exit_code == 137 {
        grace.unwrap_or(30)
    } else {
        0
    };
    let earliest_kill = (allowed + check.period()).saturating_add(stopping);
    let has_started = !target::logged_ports(&lines).is_empty() && status_of(failure) != Some("503");
    let was_starting =
        !has_started && run_seconds(exit).is_some_and(|seconds| seconds <= earliest_kill);
    let finding = if !finding.causes.is_empty() {
        finding
    } else if is_timeout(failure) {
        check.timed_out(finding)
    } else if check.kind == "Startup" || (was_starting && spec.startup_probe.is_none()) {
        let evidence = format!("the probe allows only {} for the start", duration(allowed));
        finding.evidence(evidence).fix(check.longer_start())
    } else {
        finding
    };
    Some(finding.with_evidence(log::evidence(&lines)))
}

/// Whether the event of a kill belongs to an exit. Repeated events are rate limited, so the signal also counts.
pub fn explains(event: &PodEvent, exit: &ContainerStateTerminated) -> bool {
    exit.started_at
        .as_ref()
        .is_some_and(|start| event.time >= start.0)
        || matches!(exit.exit_code, 137 | 143)
}

/// Explains a container that has been running since `since`, and is not ready.
pub fn not_ready(container: &PodContainer<'_>, since: Timestamp) -> Finding {
    let subject = container.subject;
    let spec = container.spec;
    let is_started = container
        .status
        .is_some_and(|status| status.started == Some(true));
    let startup = spec
        .startup_probe
        .as_ref()
        .map(|probe| Check::new(container, "Startup", probe));
    let startup_seconds = startup.as_ref().map_or(0, Check::allowed_seconds);
    let readiness = spec
        .readiness_probe
        .as_ref()
        .map(|probe| Check::new(container, "Readiness", probe));
    let uptime = subject.age(since);
    let pending_check = if is_started {
        readiness
    } else {
        startup.or(readiness)
    };
    let Some(check) = pending_check else {
        return not_ready_without_probes(container, since);
    };

    let failure = check.last_failure().filter(|event| event.time >= since);
    let failures = failure.map_or(0, |event| event.count);
    let failure = failure
        .map(|event| event.message.as_str())
        .unwrap_or_default();
    let mut finding = check.finding("ProbeFails", "is not ready because it fails", failure);
    let is_startup = check.kind == "Startup";
    if let Some((evidence, fix)) = check.wrong_action(failure) {
        return finding.evidence(evidence).fix(fix);
    }

    let lines = if is_startup {
        Vec::new()
    } else {
        log::read(container, false)
    };
    let peers = dependencies::unpublished_peers(subject, &lines);
    // Any response can be the intended one while a program starts.
    if let Some((evidence, fix)) = check.wrong_request(failure)
        && !is_startup
    {
        // A program can answer with 404 until it has found its peers.
        finding = if peers.is_some() && status_of(failure) == Some("404") {
            finding.because(peers)
        } else {
            finding.evidence(evidence).fix(fix)
        };
        return finding.with_evidence(log::evidence(&lines));
    }

    // A program that is still starting refuses connections or answers with an error. This one is too slow.
    let is_repeated = failures >= check.probe.failure_threshold.unwrap_or(3).max(2)
        || uptime >= check.allowed_seconds();
    let is_too_slow = !is_startup && is_repeated && is_timeout(failure);
    // 503 is how a program says that it is not ready yet.
    let is_refusing =
        !is_startup && is_repeated && status_of(failure).is_some_and(|status| status != "503");
    let allowed = start_allowance(&check, startup_seconds, !failure.is_empty());
    let is_starting = uptime <= allowed && (is_startup || !has_lost_readiness(subject.pod));
    if dependencies::has_connection_error(&lines) {
        finding = finding.because(dependencies::problems(container, &lines));
    }
    if is_starting
        && !is_too_slow
        && !is_refusing
        && Verdict::of(&finding.causes) != Verdict::Broken
    {
        let kind = check.kind.to_lowercase();
        let uptime = duration(uptime);
        let message = format!(
            "is starting: its {container} has run for {uptime}, and awaits its {kind} probe"
        );
        let finding = Finding::starting("ContainerStarting", subject.id(), message)
            .evidence(format!("it counts as starting for {}", duration(allowed)));
        return if failure.is_empty() {
            finding
        } else {
            finding.evidence(failure)
        };
    }

    if is_timeout(failure) && Verdict::of(&finding.causes) != Verdict::Broken {
        finding = check.timed_out(finding);
    }
    finding.evidence.extend(log::evidence(&lines));
    if finding
        .causes
        .iter()
        .all(|cause| cause.reason != dependencies::UNPUBLISHED)
    {
        finding = finding.because(peers);
    }
    if finding.causes.is_empty() && finding.fixes.is_empty() {
        finding = finding.because(log::setting(container, &lines));
    }
    finding
}

/// Explains a container without probes. Only a postStart hook or awaited ports keep such a
/// container from being ready.
fn not_ready_without_probes(container: &PodContainer<'_>, since: Timestamp) -> Finding {
    let subject = container.subject;
    let uptime = subject.age(since);
    let verdict = if uptime > super::START_SECONDS {
        Verdict::Broken
    } else {
        Verdict::Starting
    };
    let message = format!(
        "has waited {} for the start of its {container} to end",
        duration(uptime)
    );
    Finding::new(verdict, "ContainerStarting", subject.id(), message)
}

/// Returns for how many seconds a container counts as starting while it awaits a probe.
/// `startup_seconds` is the time that its startup probe allows.
fn start_allowance(check: &Check<'_>, startup_seconds: i64, has_failed: bool) -> i64 {
    let seconds = if check.kind == "Startup" {
        startup_seconds + check.period()
    } else if has_failed {
        check.allowed_seconds().max(WARM_UP_SECONDS)
    } else {
        startup_seconds + check.allowed_seconds().max(WARM_UP_SECONDS)
    };

    if seconds < UNLIMITED_SECONDS {
        seconds
    } else {
        super::START_SECONDS
    }
}

// === impl Check ===

impl<'a> Check<'a> {
    fn new(container: &'a PodContainer<'a>, kind: &'static str, probe: &'a Probe) -> Self {
        Self {
            subject: container.subject,
            container,
            kind,
            probe,
        }
    }

    fn path(&self) -> String {
        self.container
            .field(&format!("{}Probe", self.kind.to_lowercase()))
    }

    fn period(&self) -> i64 {
        i64::from(self.probe.period_seconds.unwrap_or(10)).max(1)
    }

    /// Returns the seconds after which a container that never passes has failed.
    fn allowed_seconds(&self) -> i64 {
        i64::from(self.probe.initial_delay_seconds.unwrap_or(0))
            + self.period() * i64::from(self.probe.failure_threshold.unwrap_or(3))
    }

    fn last_failure(&self) -> Option<&'a PodEvent> {
        self.container.last_event(&format!("{} probe ", self.kind))
    }

    fn finding(&self, reason: &str, effect: &str, failure: &str) -> Finding {
        let action = match (&self.probe.http_get, self.port()) {
            (Some(get), Some((_, port))) => {
                format!(
                    "GET {} on port {}",
                    get.path.as_deref().unwrap_or("/"),
                    text(&port)
                )
            }
            (None, Some((_, port))) => format!("port {}", text(&port)),
            (_, None) => "a command".to_owned(),
        };
        let message = format!("{effect} its {} probe, {action}", self.kind.to_lowercase());
        let finding = self.container.broken(reason, &message).field(self.path());
        if failure.is_empty() {
            finding
        } else {
            finding.evidence(failure)
        }
    }

    /// Returns the field of the action, and its port.
    fn port(&self) -> Option<(&'static str, IntOrString)> {
        let probe = self.probe;
        let http = probe
            .http_get
            .as_ref()
            .map(|get| ("httpGet", get.port.clone()));
        let tcp = probe
            .tcp_socket
            .as_ref()
            .map(|socket| ("tcpSocket", socket.port.clone()));
        http.or(tcp).or(probe
            .grpc
            .as_ref()
            .map(|grpc| ("grpc", IntOrString::Int(grpc.port))))
    }

    /// Returns evidence and a fix if the probe cannot succeed, however far the program has started.
    fn wrong_action(&self, failure: &str) -> Option<(String, Fix)> {
        let http = self.probe.http_get.as_ref();
        let tcp = self.probe.tcp_socket.as_ref();
        let is_https = http.is_some_and(|get| get.scheme.as_deref() == Some("HTTPS"));
        if is_https && mentions(failure, &["http response to https client"]) {
            let field = format!("{}.httpGet.scheme", self.path());
            let fix = self
                .subject
                .set(Fix::observed("probe with the scheme HTTP"), &field, "HTTP");
            return Some((
                "httpGet.scheme is HTTPS, but the program answers without TLS".to_owned(),
                fix,
            ));
        }
        let host = http
            .and_then(|get| get.host.as_deref())
            .or(tcp.and_then(|socket| socket.host.as_deref()));
        let is_of_node = host.is_some_and(|host| ["localhost", "127.0.0.1", "::1"].contains(&host))
            && self.subject.spec.host_network != Some(true);
        let is_exec = self.probe.exec.is_some();
        let (evidence, advice) = if is_of_node && !failure.is_empty() {
            (
                "the node connects to the probe's host, so localhost is the node",
                "remove host from the probe",
            )
        } else if host.is_some() && mentions(failure, &["no such host", "lookup"]) {
            (
                "the node resolves the probe's host, without the cluster's DNS",
                "remove host; use httpHeaders",
            )
        } else if http.is_some() && mentions(failure, &["malformed http", "invalid http"]) {
            (
                "the program answers, but not in plain HTTP",
                "use the scheme HTTPS, or a tcpSocket or grpc probe",
            )
        } else if self.probe.grpc.is_some()
            && mentions(failure, &["unimplemented", "not implement"])
        {
            (
                "the program answers, but lacks the gRPC health service",
                "add that service, or use tcpSocket",
            )
        } else if is_exec
            && mentions(
                failure,
                &["not found in $path", ": not found", "command not found"],
            )
        {
            (
                "the image lacks the program of the probe",
                "use a program of the image, with each argument as an item",
            )
        } else if is_exec
            && mentions(
                failure,
                &[
                    "syntax error",
                    "usage:",
                    "unrecognized option",
                    "invalid option",
                ],
            )
        {
            (
                "the command of the probe is malformed",
                "correct exec.command; only sh -c interprets shell syntax",
            )
        } else {
            return self.wrong_port();
        };
        Some((evidence.to_owned(), Fix::guess(advice)))
    }

    /// Returns evidence and a fix if the program does not listen where the probe connects.
    fn wrong_port(&self) -> Option<(String, Fix)> {
        let (action, port) = self.port()?;
        let host = self
            .probe
            .http_get
            .as_ref()
            .and_then(|get| get.host.as_ref());
        if host
            .or(self
                .probe
                .tcp_socket
                .as_ref()
                .and_then(|socket| socket.host.as_ref()))
            .is_some()
        {
            return None;
        }
        let declared = self.container.spec.ports.as_deref().unwrap_or_default();
        let port = match port {
            IntOrString::Int(port) => port,
            IntOrString::String(name) => {
                match declared
                    .iter()
                    .find(|port| port.name.as_ref() == Some(&name))
                {
                    Some(named) => named.container_port,
                    None => {
                        let fix = Fix::guess(
                            "use the number or the name of one of the container's ports",
                        );
                        return Some((
                            format!("the container has no port with the name {name}"),
                            fix,
                        ));
                    }
                }
            }
        };
        let sockets = self.subject.cx.sockets(self.subject.pod).ok()?;
        let tcp = sockets.iter().filter(|socket| socket.protocol == "TCP");
        let (probed, others): (Vec<_>, Vec<_>) =
            tcp.partition(|socket| i32::from(socket.port) == port);
        if let Some(socket) = probed.first() {
            return probed
                .iter()
                .all(|socket| socket.address.is_loopback())
                .then(|| {
                    let evidence = format!(
                        "the program listens only on {}, but probes use the pod's IP",
                        socket.address
                    );
                    (
                        evidence,
                        Fix::observed("make the program listen on all addresses (0.0.0.0)"),
                    )
                });
        }
        // A program that starts can open its ports one by one, and a socket can belong to another container.
        let is_alone = self
            .subject
            .containers()
            .iter()
            .filter(|container| !container.must_complete())
            .count()
            == 1
            && self.subject.spec.host_network != Some(true);
        let is_declared = |port: i32| {
            declared
                .iter()
                .any(|declared_port| declared_port.container_port == port)
        };
        let open = others.iter().filter(|socket| !socket.address.is_loopback());
        let mut open: Vec<i32> = open.map(|socket| i32::from(socket.port)).collect();
        open.retain(|port| is_alone || is_declared(*port));
        open.sort_unstable();
        open.dedup();
        let uptime = self
            .container
            .running_since()
            .map(|since| self.subject.age(since));
        let is_warm = self.container.restarts() > 0
            || uptime.is_some_and(|seconds| seconds > self.allowed_seconds());
        let &[open] = open.as_slice() else {
            return None;
        };
        let is_evident = !is_declared(port) && (self.kind != "Startup" || is_declared(open));
        if !is_warm && !is_evident {
            return None;
        }
        let fix = Fix::observed(format!("probe port {open}"));
        let fix = self
            .subject
            .set(fix, &format!("{}.{action}.port", self.path()), open);
        Some((
            format!("the program listens on port {open}, not on {port}"),
            fix,
        ))
    }

    /// Returns evidence and a fix if the program rejects the request of the probe.
    fn wrong_request(&self, failure: &str) -> Option<(String, Fix)> {
        let (evidence, advice) = match status_of(failure) {
            Some("404") => (
                "either the path is wrong, or the program does not serve it yet",
                "check in its log whether the program waits for something; if not, probe a path that it serves",
            ),
            Some("405") => (
                "the program does not allow GET at this path",
                "probe a path that it serves",
            ),
            Some("401" | "403") => (
                "the program demands credentials",
                "probe a path that needs none",
            ),
            Some("400" | "421" | "426") => (
                "the program rejects the request",
                "check the probe's scheme and Host header",
            ),
            _ if mentions(failure, &[": stat "]) => (
                "the image lacks the program of the probe",
                "use a program of the image, or httpGet",
            ),
            _ => return None,
        };
        Some((evidence.to_owned(), Fix::guess(advice)))
    }

    /// Adds the field and the fix of a probe that times out.
    fn timed_out(&self, finding: Finding) -> Finding {
        let timeout = self.probe.timeout_seconds.unwrap_or(1);
        let field = format!("{}.timeoutSeconds", self.path());
        let seconds = timeout.saturating_mul(2).max(10);
        let fix = Fix::guess(format!("raise timeoutSeconds of the probe to {seconds}"));
        let fix = self.subject.set(fix, &field, seconds);
        finding
            .field(field)
            .evidence(format!("the probe must succeed within {timeout}s"))
            .fix(fix)
    }

    fn longer_start(&self) -> Fix {
        let seconds = self
            .allowed_seconds()
            .saturating_mul(2)
            .max(PROPOSED_START_SECONDS);
        let failures = i32::try_from(seconds / self.period()).unwrap_or(i32::MAX);
        let fix = Fix::guess(format!(
            "allow {} for the start with a startupProbe",
            duration(seconds)
        ));
        if self.kind == "Startup" {
            return self
                .subject
                .set(fix, &format!("{}.failureThreshold", self.path()), failures);
        }
        let probe = Probe {
            failure_threshold: Some(failures),
            initial_delay_seconds: None,
            ..self.probe.clone()
        };
        self.container
            .set(fix, "startupProbe", serde_json::json!(probe))
    }
}

fn status_of(failure: &str) -> Option<&str> {
    failure
        .rsplit_once("statuscode: ")
        .and_then(|(_, status)| status.split_whitespace().next())
}

fn is_timeout(failure: &str) -> bool {
    mentions(failure, &["timed out", "timeout", "deadline exceeded"])
}

fn text(port: &IntOrString) -> String {
    match port {
        IntOrString::Int(number) => number.to_string(),
        IntOrString::String(name) => name.clone(),
    }
}
