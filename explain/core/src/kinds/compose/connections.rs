//! Compares the addresses that a service connects to with the services of its App.
//!
//! A variable can be unused, or be meant for browsers. So a wrong address counts only with a sign that it is used.

use api_typed::app::SERVICE_LABEL;
use api_typed::object::Object as _;
use api_typed::pod::is_host_gateway;
use explain_types::{Finding, Fix, ObjectId, Verdict};
use k8s_openapi::api::core::v1::Service;

use super::addresses::{self, Address};
use super::member::Member;
use super::peers::{self, Peer};
use super::{health, networks};
use crate::kinds::network_policy::flow::uses_host_network;
use crate::kinds::pod::dependencies::has_connection_error;
use crate::kinds::service::sockets::{Listening, listening};
use crate::kinds::service::with_alias;
use crate::near_match;

/// Reason of a service that looks for another one on its own host.
pub(super) const LOCALHOST: &str = "ConnectsToLocalhost";
/// Reason of a service that connects to the published port of another one.
pub(super) const PUBLISHED_PORT: &str = "PublishedPortUsed";
/// Reason of a service that connects to a name which no service has.
pub(super) const UNKNOWN_HOST: &str = "UnknownHost";
/// Maximum number of findings about one container.
const MAX_FINDINGS: usize = 3;
/// Seconds for which a failed lookup or a dropped packet counts: the longest backoff of a container, and a minute.
const RECENT_SECONDS: u64 = 360;

/// Container that connects to the other services.
struct Client<'a> {
    member: &'a Member<'a>,
    peers: &'a [Peer],
    dependencies: Vec<String>,
}

/// Address at which no connection can succeed.
struct Mistake<'a> {
    finding: Finding,
    /// Service that is meant.
    peer: Option<&'a Peer>,
}

/// Returns the wrong addresses that explain the failure of a program with these last lines.
pub(super) fn of_failing(member: &Member<'_>, lines: &[String]) -> Vec<Finding> {
    let peers = peers::of_app(member.cx, &member.origin);
    let client = Client::new(member, &peers);
    let errors = errors(lines);
    let mut addresses = configured(member);

    // The log has the port of the only variable that names localhost without one.
    let mut logged = errors.iter().flat_map(|line| addresses::in_text(line));
    let local_port = logged
        .find(Address::is_loopback)
        .and_then(|address| address.port);
    let local_port =
        local_port.filter(|port| addresses.iter().all(|address| address.port != Some(*port)));
    let mut portless: Vec<&mut Address> = addresses
        .iter_mut()
        .filter(|address| address.is_loopback() && address.port.is_none())
        .collect();
    if let [only] = portless.as_mut_slice() {
        only.logged_port = local_port;
    }

    let found = addresses.iter().filter_map(|address| {
        let mistake = client.check(address)?;
        let is_backend = !address.usual_ports.is_empty();
        let is_likely = if errors.is_empty() {
            is_backend && lines.is_empty()
        } else {
            is_backend || client.depends_on(mistake.peer)
        };
        let is_used = is_likely
            || address.logged_port.is_some()
            || errors.iter().any(|line| address.is_named_in(line))
            || client.has_seen_failure(address, &mistake);
        is_used.then_some(mistake.finding)
    });
    let found: Vec<Finding> = found.take(MAX_FINDINGS).collect();
    if !found.is_empty() {
        return found;
    }

    // An address in a file or in the program shows only in the log.
    let mut logged = errors.iter().flat_map(|line| addresses::in_text(line));
    let first = logged.find_map(|address| {
        let mistake = client.check(&address)?;
        let is_certain =
            mistake.finding.reason != UNKNOWN_HOST || client.has_seen_failure(&address, &mistake);
        is_certain.then_some(mistake.finding)
    });
    Vec::from_iter(first)
}

/// Returns the wrong addresses of a program that keeps running. They are broken only if it is seen to fail at them.
pub(super) fn of_running(member: &Member<'_>) -> Vec<Finding> {
    let addresses = configured(member);
    if addresses.is_empty() {
        return Vec::new();
    }

    let peers = peers::of_app(member.cx, &member.origin);
    let client = Client::new(member, &peers);

    let found = addresses.iter().filter_map(|address| {
        let mistake = client.check(address)?;
        let is_backend = !address.usual_ports.is_empty();
        let is_dependency = client.depends_on(mistake.peer);
        let is_for_browsers = !is_backend && !is_dependency && address.is_local();
        if is_for_browsers || (mistake.peer.is_none() && !is_backend) {
            return None;
        }

        let lines = if member.may_read_log() {
            member.log(false)
        } else {
            Vec::new()
        };
        let error = errors(&lines)
            .into_iter()
            .find(|line| address.is_named_in(line));
        let has_failed = error.is_some() || client.has_seen_failure(address, &mistake);
        let is_used = has_failed || (is_backend && is_dependency);
        if !is_used {
            return None;
        }

        // Without a service that is meant, it is often an optional one.
        let verdict = if has_failed && mistake.peer.is_some() {
            Verdict::Broken
        } else {
            Verdict::Notice
        };
        // Programs log the URLs that fail, with their passwords.
        let logged = error
            .filter(|line| !line.contains('@'))
            .map(|line| format!("log: {}", line.trim()));
        Some(
            Finding {
                verdict,
                ..mistake.finding
            }
            .with_evidence(logged),
        )
    });
    found.take(MAX_FINDINGS).collect()
}

/// Returns why the services are broken that a failing program has the right addresses of, and cannot connect to.
pub(super) fn failed_peers(member: &Member<'_>, lines: &[String]) -> Vec<Finding> {
    let errors = errors(lines);
    let mut addresses = configured(member);
    addresses.retain(|address| {
        errors
            .iter()
            .any(|line| !address.usual_ports.is_empty() || address.is_named_in(line))
    });

    let peers = peers::of_app(member.cx, &member.origin);
    let used = peers.iter().filter(|peer| {
        !is_own(member, peer) && addresses.iter().any(|address| peer.has_name(&address.host))
    });
    let causes = used
        .take(MAX_FINDINGS)
        .flat_map(|peer| member.cx.causes(&ObjectId::of::<Service>(&peer.service)));
    causes
        .filter(|cause| cause.verdict == Verdict::Broken)
        .collect()
}

/// Returns the addresses in `environment`, except those whose names `extra_hosts` defines.
fn configured(member: &Member<'_>) -> Vec<Address> {
    let Some(environment) = member.environment() else {
        return Vec::new();
    };
    let aliases = member
        .pod
        .spec
        .iter()
        .flat_map(|spec| spec.host_aliases.iter().flatten());
    let defined: Vec<&String> = aliases
        .flat_map(|alias| alias.hostnames.iter().flatten())
        .collect();

    let mut found = addresses::in_variables(&environment);
    found.retain(|address| {
        !defined.contains(&&address.host) && !is_host_gateway(member.pod, &address.host)
    });
    found
}

/// Returns the lines about failed connections, the last one first.
fn errors(lines: &[String]) -> Vec<&String> {
    lines
        .iter()
        .rev()
        .filter(|line| has_connection_error(std::slice::from_ref(*line)))
        .collect()
}

fn is_own(member: &Member<'_>, peer: &Peer) -> bool {
    member.pod.label(SERVICE_LABEL) == Some(peer.name.as_str())
}

// === impl Client ===

impl<'a> Client<'a> {
    fn new(member: &'a Member<'a>, peers: &'a [Peer]) -> Self {
        Self {
            member,
            peers,
            dependencies: member.dependencies(),
        }
    }

    fn depends_on(&self, peer: Option<&Peer>) -> bool {
        peer.is_some_and(|peer| self.dependencies.contains(&peer.name))
    }

    /// Whether a node has seen the lookup of an unknown host fail, or has dropped a packet between networks.
    fn has_seen_failure(&self, address: &Address, mistake: &Mistake<'_>) -> bool {
        let Member { cx, pod, .. } = *self.member;
        if mistake.finding.reason == UNKNOWN_HOST && self.member.may_read_log() {
            return cx.failed_lookups(pod).is_ok_and(|lookups| {
                lookups.iter().any(|lookup| {
                    lookup.name == address.host && lookup.age_seconds <= RECENT_SECONDS
                })
            });
        }

        if mistake.finding.reason != networks::SEPARATE {
            return false;
        }
        let Some(server) = mistake.peer.and_then(|peer| peer.pod.as_ref()) else {
            return false;
        };
        let own = api_typed::pod::addresses(pod);
        cx.policy_drops(server).is_ok_and(|drops| {
            drops.iter().any(|packet| {
                own.contains(&packet.peer.to_string().as_str())
                    && packet.age_seconds <= RECENT_SECONDS
            })
        })
    }

    fn check(&self, address: &Address) -> Option<Mistake<'a>> {
        if self.peers.is_empty() || uses_host_network(self.member.pod) {
            return None;
        }
        match self.peers.iter().find(|peer| peer.has_name(&address.host)) {
            Some(peer) if is_own(self.member, peer) => None,
            Some(peer) => Some(Mistake {
                finding: self.at_peer(address, peer)?,
                peer: Some(peer),
            }),
            None if address.is_local() => self.local(address).or_else(|| self.unknown(address)),
            None => self.unknown(address),
        }
    }

    /// Returns the other service that has one of the ports of an address, with its port in the container.
    fn by_port(&self, address: &Address) -> Option<(&'a Peer, u16)> {
        let peers = self.peers;
        address.ports().into_iter().find_map(|port| {
            let others = peers.iter().filter(|peer| !is_own(self.member, peer));
            let mut found: Vec<(&'a Peer, u16)> = others
                .filter_map(|peer| {
                    let own = || peer.has_port(self.member.cx, port).then_some(port);
                    Some((peer, peer.target_of(port).or_else(own)?))
                })
                .collect();
            if found.len() > 1 {
                found.retain(|(peer, _)| self.dependencies.contains(&peer.name));
            }
            if let [only] = found[..] {
                Some(only)
            } else {
                None
            }
        })
    }

    fn local(&self, address: &Address) -> Option<Mistake<'a>> {
        let (peer, port) = self.by_port(address)?;
        if self.has_own_port(address.port.unwrap_or(port)) {
            return None;
        }

        let name = &peer.name;
        let what = if address.is_loopback() {
            "is its own container, not"
        } else {
            "does not lead to"
        };
        let message = format!("connects to {address}, which {what} the service {name}");
        let finding = self.member.broken(
            LOCALHOST,
            &variable_key(address.variable.as_deref()),
            message,
        );
        let finding = finding.evidence(format!("the service {name} has the port {port}"));
        Some(Mistake {
            finding: finding.fix(self.redirect(address, name, Some(port))),
            peer: Some(peer),
        })
    }

    /// Whether the pod itself listens on a port, or is meant to.
    fn has_own_port(&self, port: u16) -> bool {
        let Member { cx, pod, .. } = *self.member;
        let mut own = self.peers.iter().filter(|peer| is_own(self.member, peer));
        own.any(|peer| peer.declares(port) || peer.target_of(port).is_some())
            || (self.member.uptime().is_some()
                && matches!(
                    listening(cx, pod, "TCP", port),
                    Listening::Yes | Listening::Loopback
                ))
    }

    /// Checks a host that is no service of the App.
    fn unknown(&self, address: &Address) -> Option<Mistake<'a>> {
        let Member { cx, pod, .. } = *self.member;
        let host = address.host.as_str();
        let is_internal =
            !address.is_loopback() && (!host.contains('.') || host.ends_with(".docker.internal"));
        let is_missing = || matches!(cx.get::<Service>(pod.namespace(), host), Ok(None));
        if !is_internal || !is_missing() || with_alias(cx, pod.namespace(), host).is_some() {
            return None;
        }

        // Docker names a container PROJECT-SERVICE-1, or PROJECT_SERVICE_1.
        let peers = self.peers;
        let others = || peers.iter().filter(|peer| !is_own(self.member, peer));
        let similar = near_match::closest(host, others().map(|peer| peer.name.as_str()));
        let words = format!("-{}-", host.replace('_', "-"));
        let named = others().find(|peer| words.contains(&format!("-{}-", peer.service.name())));
        let peer = named
            .or_else(|| others().find(|peer| Some(peer.name.as_str()) == similar))
            .or_else(|| {
                let (peer, _) = self.by_port(address)?;
                if address.is_local() { None } else { Some(peer) }
            });

        let message = format!("connects to {address}, but no service has the name {host}");
        let names: Vec<&str> = others().map(|peer| peer.name.as_str()).collect();
        let finding = self.member.broken(
            UNKNOWN_HOST,
            &variable_key(address.variable.as_deref()),
            message,
        );
        let evidence =
            (!names.is_empty()).then(|| format!("the other services: {}", names.join(", ")));

        let fix = match peer {
            Some(peer) => self.redirect(address, &peer.name, address.port),
            None => {
                let fix = Fix::guess(format!(
                    "add a service {host}, or name a host that the cluster can reach"
                ));
                self.member.origin.edit(fix, Vec::new())
            }
        };
        Some(Mistake {
            finding: finding.with_evidence(evidence).fix(fix),
            peer,
        })
    }

    /// Checks an address with the name of another service.
    fn at_peer(&self, address: &Address, peer: &Peer) -> Option<Finding> {
        let Member { cx, pod, .. } = *self.member;
        let name = &peer.name;

        // A published port is open to all networks.
        let is_published = peer
            .published
            .iter()
            .any(|(_, target)| address.ports().contains(target));
        let server = peer.pod.as_deref();
        if !is_published
            && let Some(server) = server
            && let Some(finding) = networks::separate(cx, pod, server)
        {
            return Some(finding);
        }

        let is_on_loopback = |port: &u16| matches!(peer.listening(cx, *port), Listening::Loopback);
        let Some(port) = address.port.filter(|port| !is_on_loopback(port)) else {
            let port = address.ports().into_iter().find(is_on_loopback)?;
            let workload = cx.pod_template(server?).object;
            return Member::all(cx, server?, &workload)
                .first()
                .map(|member| health::on_loopback(member, port));
        };

        let key = variable_key(
            address
                .port_variable
                .as_deref()
                .or(address.variable.as_deref()),
        );
        if let Some(target) = peer
            .target_of(port)
            .filter(|target| *target != port && !peer.has_port(cx, port))
        {
            let message = format!(
                "connects to {address}, but {port} is the published port of the service {name}"
            );
            let finding = self.member.broken(PUBLISHED_PORT, &key, message);
            let finding = finding.evidence(format!(
                "services reach each other at the port of the container, {target}"
            ));
            return Some(finding.fix(self.redirect(address, &address.host, Some(target))));
        }

        let Listening::No(open) = peer.listening(cx, port) else {
            return None;
        };
        let meant = if open.len() == 1 {
            open.first()
        } else {
            open.iter().find(|port| address.usual_ports.contains(port))
        };
        let all: Vec<String> = open.iter().map(u16::to_string).collect();
        // A service that has opened no port yet, or not this one that it declares, is starting or has its own problem.
        if open.is_empty() || peer.declares(port) {
            return None;
        }

        let message = format!(
            "connects to {address}, but the service {name} listens on port {}",
            all.join(", ")
        );
        let fix = meant.map(|port| self.redirect(address, &address.host, Some(*port)));
        Some(
            self.member
                .broken("WrongPort", &key, message)
                .optional_fix(fix),
        )
    }

    /// Returns the fix that replaces an address.
    fn redirect(&self, address: &Address, host: &str, port: Option<u16>) -> Fix {
        let with_port = port.map(|port| format!(":{port}")).unwrap_or_default();
        if address.variable.is_none() {
            return Fix::observed(format!(
                "configure the program to connect to {host}{with_port}, and deploy"
            ));
        }

        let origin = &self.member.origin;
        let old = address.lines(&address.host, address.port);
        let explicit_port = if address.port.is_some() { port } else { None };
        let new = address.lines(host, explicit_port);
        origin.edit(
            Fix::observed(format!("connect to {host}{with_port}")),
            origin.diff("environment", &old, &new),
        )
    }
}

fn variable_key(variable: Option<&str>) -> String {
    variable
        .map(|name| format!("environment.{name}"))
        .unwrap_or_default()
}
