//! The port or path that a probe was meant to have. A killed container has no sockets that could show it.

use std::collections::BTreeSet;

use api_typed::object::Object as _;
use controller_core::network_rules::target_port;
use explain_types::fix::Fix;
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;

use super::Check;
use crate::kinds::pod::dependencies::selects;
use crate::kinds::pod::subject::mentions;
use crate::kinds::service::sockets::{Listening, listening};
use crate::kinds::service::{ports, protocol};

/// Parts of the lines with which a program reports its port.
const LISTENING: [&str; 4] = ["listen", "running on", "serving", "started on"];

// === impl Check ===

impl Check<'_> {
    /// Returns evidence and a fix if the log, or else the pod and its Services, name one other port than the probe.
    pub(super) fn other_port(&self, lines: &[String]) -> Option<(String, Fix)> {
        let (action, IntOrString::Int(port)) = self.port()? else {
            return None;
        };
        let is_open = u16::try_from(port).is_ok_and(|port| {
            matches!(
                listening(self.subject.cx, self.subject.pod, "TCP", port),
                Listening::Yes
            )
        });
        if is_open {
            return None;
        }

        let logged = logged_ports(lines);
        let (known, source) = if logged.is_empty() {
            (
                self.configured_ports(),
                "its ports, its readiness probe and its Services name",
            )
        } else {
            (logged, "its log names")
        };
        let other = known
            .first()
            .copied()
            .filter(|other| known.len() == 1 && *other != port)?;

        let field = format!("{}.{action}.port", self.path());
        let fix = self
            .subject
            .set(Fix::guess(format!("probe port {other}")), &field, other);
        Some((format!("{source} only port {other}, not {port}"), fix))
    }

    /// Returns the fix that uses the path of the readiness probe, if the program serves that.
    pub(super) fn readiness_path(&self) -> Option<Fix> {
        let own = self.probe.http_get.as_ref()?;
        let readiness = self
            .container
            .spec
            .readiness_probe
            .as_ref()?
            .http_get
            .as_ref()?;
        if readiness.port != own.port || readiness.path == own.path {
            return None;
        }
        let path = readiness.path.as_deref()?;

        let failure = self.container.last_event("Readiness probe ");
        if failure.is_some_and(|event| event.message.contains("statuscode")) {
            return None;
        }
        let fix = Fix::guess(format!(
            "probe the path {path}, as the readiness probe does"
        ));
        Some(
            self.subject
                .set(fix, &format!("{}.httpGet.path", self.path()), path),
        )
    }

    fn configured_ports(&self) -> BTreeSet<i32> {
        let spec = self.container.spec;
        let mut known: BTreeSet<i32> = spec
            .ports
            .iter()
            .flatten()
            .map(|port| port.container_port)
            .collect();

        let readiness = spec
            .readiness_probe
            .as_ref()
            .and_then(|probe| Check { probe, ..*self }.port());
        if let Some((_, IntOrString::Int(port))) = readiness {
            known.insert(port);
        }

        // The target of a Service can be any container of the pod.
        let pod = self.subject.pod;
        if self.subject.spec.containers.len() == 1 {
            let services = self.subject.cx.list_if_allowed::<Service>(pod.namespace());
            let all = services
                .iter()
                .filter(|service| selects(service, pod))
                .flat_map(|service| ports(service));
            known.extend(
                all.filter(|port| protocol(port) == "TCP")
                    .filter_map(|port| target_port(port, pod)),
            );
        }
        known
    }
}

/// Returns the ports on which a log says that the program listens. If there is one, the program has started.
pub(super) fn logged_ports(lines: &[String]) -> BTreeSet<i32> {
    let mut found = BTreeSet::new();
    for line in lines.iter().map(|line| line.to_lowercase()) {
        // The start of the line is skipped, because its timestamp or process ID could be taken for a port.
        let start = LISTENING.iter().filter_map(|part| line.find(part)).min();
        let Some(rest) = start.and_then(|start| line.get(start..)) else {
            continue;
        };
        if mentions(&line, &["error", "fail", "cannot"]) {
            continue;
        }

        let marked = rest.replace("port ", ":").replace("on ", ":");
        let numbers = marked.split(':').skip(1).filter_map(|text| {
            let word = text
                .trim_start()
                .split(|character: char| !character.is_ascii_alphanumeric() && character != '.')
                .next()?;
            word.trim_end_matches('.').parse::<u16>().ok()
        });
        found.extend(numbers.filter(|number| *number >= 80).map(i32::from));
    }
    found
}

#[test]
fn a_log_names_the_port_but_no_time_or_process() {
    let ports = |line: &str| Vec::from_iter(logged_ports(&[line.to_owned()]));

    assert_eq!(
        ports("2026-01-01 10:00:00 [812] Listening at: http://0.0.0.0:8000 (812)"),
        [8000]
    );
    assert_eq!(ports("Server running on port 3000."), [3000]);
    assert_eq!(ports("listening on 8080"), [8080]);
    assert!(ports("loading 500 items").is_empty());
}
