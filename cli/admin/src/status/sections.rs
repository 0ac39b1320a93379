//! Registration of the sections of `orlop status`. To add one, copy a neighbour and its cases in `fixtures/`.

use std::cmp::Reverse;

use super::observation::{APPS, IMAGES, Observation, Reading};
use super::report::{NamedSection, Report, Section};

mod alerts;
mod api_server;
pub mod apps;
mod backups;
mod certificates;
mod claims;
mod components;
pub mod images;
mod jobs;
pub mod network;
pub mod nodes;
mod problems;
mod servers;
mod services;
mod versions;
mod warnings;
mod workloads;

/// Evaluates one section. It fails if a read that it needs has failed, and the section is then unknown.
type Check = fn(&Observation) -> Reading<Section>;

/// Key in the JSON format, title and function of each section.
const SECTIONS: &[(&str, &str, Check)] = &[
    ("apiServer", "API server", api_server::check),
    ("servers", "Servers", servers::check),
    ("components", "Components", components::check),
    (nodes::KEY, "Nodes", nodes::check),
    (network::KEY, "Network", network::check),
    (apps::KEY, "Apps", apps::check),
    ("workloads", "Workloads", workloads::check),
    ("jobs", "Jobs", jobs::check),
    ("claims", "Claims", claims::check),
    (images::KEY, "Images", images::check),
    ("services", "Services", services::check),
    ("certificates", "Certificates", certificates::check),
    ("versions", "Versions", versions::check),
    ("backups", "Backups", backups::check),
    ("alerts", "Alerts", alerts::check),
    ("problems", "Root causes", problems::check),
    ("warnings", "Warnings", warnings::check),
];

/// Evaluates all sections.
pub fn report(observation: &Observation) -> Report {
    let evaluate = |&(key, title, check): &(&'static str, &'static str, Check)| {
        let mut section = check(observation).unwrap_or_else(Section::unknown);
        section.findings.sort_by_key(|finding| Reverse(finding.health));
        section.findings.dedup();
        NamedSection { key, title, section }
    };
    let sections = SECTIONS.iter().filter(|(key, ..)| match *key {
        network::KEY => network::exists(observation),
        apps::KEY => observation.may_have(APPS),
        images::KEY => observation.may_have(IMAGES),
        _ => true,
    });
    Report { time: observation.server.now, sections: sections.map(evaluate).collect() }
}
