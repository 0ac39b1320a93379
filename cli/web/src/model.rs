//! What the page shows about a cluster, computed without I/O from the observation of `orlop status`.
//!
//! No rule about health is here: each mark is a finding of `status` or a problem of `why`, or the phase of a build.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use admin::status::observation::{Observation, Reading, Source};
use admin::status::report::{Health, Report};
use admin::status::{fields, sections};
use explain_types::ObjectId;
use serde::Serialize;
use serde_json::Value;

mod applications;
pub mod apps;
pub mod images;
pub mod network;
pub mod nodes;
pub mod overview;
pub mod pods;
mod routes;
mod shortlist;
#[cfg(test)]
mod tests;

/// Sources that the page needs and `status` does not.
pub const ADDITIONAL_SOURCES: [Source; 3] = [routes::HTTP_ROUTES, routes::GRPC_ROUTES, images::BUILDS];

/// State of a cluster, or of one of its namespaces.
pub struct Model {
    pub overview: overview::Overview,
    /// Applications, those with a problem first.
    pub applications: Vec<applications::Application>,
    /// Apps, those with a problem first.
    pub apps: Reading<Vec<apps::App>>,
    /// Why applications or parts of them are missing.
    pub application_gaps: Vec<String>,
    /// Why a pod that reports to be ready may not be.
    pub pod_gaps: Vec<String>,
    /// Nodes, those with a problem first.
    pub nodes: Reading<Vec<nodes::Node>>,
    /// Overlay network; `None` if no node uses it.
    pub network: Reading<Option<network::Map>>,
    /// Images, those with a problem first.
    pub images: Reading<Vec<images::Image>>,
    /// Builds, the newest first.
    pub builds: Reading<Vec<images::Build>>,
    /// Pods, those with a problem first.
    pub pods: Reading<Vec<Arc<pods::Pod>>>,
}

/// Object with its health.
#[derive(Clone, Serialize)]
pub struct Item {
    pub id: ObjectId,
    pub health: Health,
    /// Why it is not healthy; empty if it is.
    pub message: String,
    /// Short facts, such as the ports of a Service.
    pub detail: String,
}

/// Health of all objects.
struct Marks<'a> {
    report: &'a Report,
    /// Worst finding by kind, namespace and name.
    findings: BTreeMap<(&'a str, &'a str, &'a str), (Health, String)>,
    /// Namespaces for which the list of problems is incomplete; `None` if that applies to all.
    unchecked: Option<&'a [String]>,
}

// === impl Model ===

impl Model {
    pub fn of(observation: &Observation) -> Self {
        let report = sections::report(observation);
        let marks = Marks::new(observation, &report);
        let pods = pods::all(observation);
        let known_pods = pods.as_deref().unwrap_or_default();
        Self {
            overview: overview::Overview::of(observation, &report),
            applications: applications::all(observation, &marks, known_pods),
            apps: apps::all(observation, &marks),
            application_gaps: applications::gaps(observation),
            pod_gaps: pods::gaps(observation),
            nodes: nodes::all(observation, &marks, known_pods),
            network: network::of(observation, &report),
            images: images::all(observation, &marks),
            builds: images::builds(observation, &marks),
            pods,
        }
    }

    /// Returns each object once: Apps, the parts of applications, then nodes, pods and images.
    pub fn items(&self) -> impl Iterator<Item = &Item> {
        let mut seen = BTreeSet::new();
        let nodes = self.nodes.iter().flatten().map(|node| &node.item);
        let pods = self.pods.iter().flatten().map(|pod| &pod.item);
        let parts = self.applications.iter().flat_map(applications::Application::items);
        let images = self.images.iter().flatten().map(|image| &image.item);
        let apps = self.apps.iter().flatten().map(|app| &app.item);
        apps.chain(parts).chain(nodes).chain(pods).chain(images).filter(move |item| seen.insert(&item.id))
    }
}

impl shortlist::HasHealth for Item {
    fn health(&self) -> Health {
        self.health
    }
}

impl Item {
    /// Returns the text in which a filter looks for its words.
    pub fn search_text(&self) -> String {
        let Self { id, detail, message, .. } = self;
        format!("{} {id} {detail} {message} ", id.namespace)
    }
}

// === impl Marks ===

impl<'a> Marks<'a> {
    fn new(observation: &'a Observation, report: &'a Report) -> Self {
        let answer = observation.problems.as_ref().ok();
        let problems = answer.map_or(&[][..], |answer| &answer.problems);
        let is_cut = problems.iter().any(|problem| problem.omitted_affected > 0);
        let complete = answer.filter(|answer| answer.omitted_problems == 0 && !is_cut);
        let mut findings = BTreeMap::new();
        let mut add = |key, health: Health, message: String| {
            let known = findings.entry(key).or_insert((Health::Healthy, String::new()));
            if health > known.0 {
                *known = (health, message);
            }
        };
        // Events outlive their cause.
        let current = report.sections.iter().filter(|named| !matches!(named.key, "warnings" | "problems"));
        for it in current.flat_map(|named| &named.section.findings) {
            add((&*it.kind, &*it.namespace, &*it.name), it.health, it.message.clone());
        }
        for problem in problems {
            for id in &problem.affected {
                let message = format!("{} {}", problem.cause.object, problem.cause.message);
                add((&*id.kind, &*id.namespace, &*id.name), problem.verdict.into(), message);
            }
        }
        Self { report, findings, unchecked: complete.map(|answer| &answer.unchecked_namespaces[..]) }
    }

    /// Returns an object with its health. Without a finding it is healthy only if the `section` of `status` that checks
    /// its kind has a result.
    fn item(&self, section: &str, id: ObjectId, detail: String) -> Item {
        let is_checked = if section == "problems" {
            self.unchecked.is_some_and(|unchecked| !unchecked.contains(&id.namespace))
        } else {
            self.report.sections.iter().any(|named| named.key == section && !named.section.counts.is_empty())
        };
        let (health, message) = match self.findings.get(&(&*id.kind, &*id.namespace, &*id.name)) {
            Some(finding) => finding.clone(),
            None if is_checked => (Health::Healthy, String::new()),
            None => (Health::Unknown, "could not be checked".to_owned()),
        };
        Item { id, health, message, detail }
    }
}

fn id_of(source: Source, kind: &str, object: &Value) -> ObjectId {
    ObjectId::new(source.group, kind, fields::namespace(object), fields::name(object))
}

/// Returns the objects of a source; none if it could not be read, which the caller has to report.
fn readable(observation: &Observation, source: Source) -> impl Iterator<Item = &Value> {
    observation.objects(source).into_iter().flat_map(BTreeMap::values)
}
