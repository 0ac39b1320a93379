//! Registration of the sections of `orlop status`, and which of the server's findings each one shows.

use std::cmp::Reverse;

use explain_types::Verdict;
use explain_types::review::Count;

use super::observation::{Cause, Observation, ReadFailure, Reading};
use super::report::{Finding, NamedSection, Report, Section};

mod alerts;
mod api_server;
mod backups;
mod certificates;
mod components;
pub mod network;
pub mod nodes;
mod problems;
mod replicas;
mod servers;
mod versions;
mod warnings;

/// Fills one section. It fails if a read that it needs has failed, and the section is then unknown.
type Fill = fn(&Observation) -> Reading<Section>;

/// Key in the JSON format, title and function of each section.
const SECTIONS: &[(&str, &str, Fill)] = &[
    ("apiServer", "API server", api_server::section),
    ("servers", "Servers", servers::section),
    ("components", "Components", components::section),
    (nodes::KEY, "Nodes", nodes::section),
    (network::KEY, "Network", network::section),
    ("apps", "Apps", |observation| {
        counted(observation, "apps", "ready")
    }),
    ("workloads", "Workloads", |observation| {
        counted(observation, "workloads", "ready")
    }),
    ("jobs", "Jobs", |observation| {
        counted(observation, "jobs", "ok")
    }),
    ("claims", "Claims", |observation| {
        counted(observation, "claims", "ok")
    }),
    (replicas::KEY, "Replicas", replicas::section),
    ("images", "Images", |observation| {
        counted(observation, "images", "available")
    }),
    ("services", "Services", |observation| {
        counted(observation, "services", "ready")
    }),
    ("routes", "Routes", |observation| {
        counted(observation, "routes", "ok")
    }),
    ("certificates", "Certificates", certificates::section),
    ("versions", "Versions", versions::section),
    ("backups", "Backups", backups::section),
    ("alerts", "Alerts", alerts::section),
    ("problems", "Root causes", problems::section),
    ("warnings", "Warnings", warnings::section),
];

/// Sections that are left out in a cluster that has no such objects.
const OPTIONAL: [&str; 4] = ["apps", "images", replicas::KEY, "routes"];

/// Kinds of each section. Findings about other kinds are only among the root causes.
const KINDS: [(&str, &[&str]); 14] = [
    ("servers", &["Server", "Cluster"]),
    ("components", &["Component"]),
    (nodes::KEY, &["Node"]),
    ("apps", &["App"]),
    (
        "workloads",
        &[
            "Deployment",
            "StatefulSet",
            "DaemonSet",
            "ReplicaSet",
            "ReplicationController",
            "Pod",
        ],
    ),
    ("jobs", &["Job", "CronJob"]),
    ("claims", &["PersistentVolumeClaim"]),
    ("images", &["Image"]),
    ("services", &["Service"]),
    (
        "routes",
        &[
            "Ingress",
            "Gateway",
            "HTTPRoute",
            "GRPCRoute",
            "TCPRoute",
            "TLSRoute",
        ],
    ),
    ("certificates", &["Key"]),
    ("versions", &["Upgrade"]),
    ("backups", &["Backup"]),
    ("alerts", &["Alerting"]),
];

/// Fills all sections.
pub fn report(observation: &Observation) -> Report {
    let mut sections = Vec::new();
    for &(key, title, fill) in SECTIONS {
        let mut section = fill(observation).unwrap_or_else(Section::unknown);
        section
            .findings
            .sort_by_key(|finding| Reverse(finding.health));
        section.findings.dedup();

        let is_unused = OPTIONAL.contains(&key)
            && section.counts.get("total") == Some(&0)
            && section.findings.is_empty();
        if !is_unused && (key != network::KEY || network::exists(observation)) {
            sections.push(NamedSection {
                key,
                title,
                section,
            });
        }
    }
    Report {
        time: observation.server.now,
        sections,
    }
}

/// Returns the key of the section that shows a finding.
fn section_of(finding: &explain_types::Finding) -> Option<&'static str> {
    let kind = finding.object.kind.as_str();
    let by_kind = KINDS
        .iter()
        .find(|(_, kinds)| kinds.contains(&kind))
        .map(|(key, _)| *key);
    let root_reason = &finding.causes.first().unwrap_or(finding).reason;

    match by_kind? {
        "claims" if finding.reason.contains("Backup") => Some("backups"),
        "claims" if explain_types::replica::is_about_replica(finding) => Some(replicas::KEY),
        "routes" | nodes::KEY if root_reason.starts_with("Certificate") => Some("certificates"),
        nodes::KEY if explain_types::network::REASONS.contains(&finding.reason.as_str()) => {
            Some(network::KEY)
        }
        "servers" if finding.object.name == nodes::KEY => Some(nodes::KEY),
        key => Some(key),
    }
}

/// Returns the server's findings for a section, including healthy ones.
fn found<'a>(observation: &'a Observation, key: &str) -> Reading<Vec<&'a explain_types::Finding>> {
    Ok(observation
        .summary()?
        .findings
        .iter()
        .filter(|finding| section_of(finding) == Some(key))
        .collect())
}

/// Returns what the server has found wrong in a section, or why that is unknown.
fn findings(observation: &Observation, key: &str) -> Vec<Finding> {
    match found(observation, key) {
        Ok(all) => all
            .into_iter()
            .filter(|finding| finding.verdict != Verdict::Healthy)
            .map(Finding::from)
            .collect(),
        Err(failure) => vec![failure.into()],
    }
}

/// Returns a section that counts the objects of its kinds.
fn counted(observation: &Observation, key: &str, ready_word: &str) -> Reading<Section> {
    let counts = &observation.summary()?.counts;
    let kinds = KINDS
        .iter()
        .filter(|(section, _)| *section == key)
        .flat_map(|(_, kinds)| *kinds);
    let known: Vec<&Count> = kinds.filter_map(|kind| counts.get(*kind)).collect();
    if known.is_empty() {
        return Err(forbidden(key));
    }

    let total = known.iter().map(|count| count.total).sum();
    let ready = known.iter().map(|count| count.ready).sum();
    Ok(Section::counting(
        Count { total, ready },
        ready_word,
        findings(observation, key),
    ))
}

fn forbidden(what: &str) -> ReadFailure {
    ReadFailure::new(
        Cause::Forbidden,
        format!("cannot read {what}: forbidden, you have no permission"),
    )
}
