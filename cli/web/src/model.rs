//! What the page shows about a cluster, computed without I/O from the observation of `orlop status`.
//!
//! No rule about health is here: each mark is a finding of the server, or the phase of a pod or a build that has none.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use admin_commands::status::observation::{Observation, Reading, Source};
use admin_commands::status::report::{Finding, Health};
use admin_commands::status::{fields, sections};
use explain_types::ObjectId;
use explain_types::review::Answer;
use serde::Serialize;
use serde_json::Value;

mod applications;
pub mod apps;
pub mod images;
pub mod network;
pub mod nodes;
pub mod overview;
mod pod_index;
pub mod pods;
mod routes;
mod shortlist;
mod sources;
#[cfg(test)]
mod tests;

pub use sources::ADDITIONAL_SOURCES;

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
    /// Worst finding of each object.
    findings: BTreeMap<&'a ObjectId, Finding>,
    /// Answer of the server, if it has the findings of all objects that were checked.
    answer: Option<&'a Answer>,
}

// === impl Model ===

impl Model {
    pub fn of(observation: &Observation) -> Self {
        let report = sections::report(observation);
        let marks = Marks::new(observation);
        let pods = pods::all(observation, &marks);
        let known_pods = pods.as_deref().unwrap_or_default();
        let applications = applications::all(observation, &marks, known_pods);
        Self {
            overview: overview::Overview::of(observation, &report),
            apps: apps::all(observation, &marks, &applications),
            applications,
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
        let parts = self
            .applications
            .iter()
            .flat_map(applications::Application::items);
        let images = self.images.iter().flatten().map(|image| &image.item);
        let apps = self.apps.iter().flatten().map(|app| &app.item);
        apps.chain(parts)
            .chain(nodes)
            .chain(pods)
            .chain(images)
            .filter(move |item| seen.insert(&item.id))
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
        let Self {
            id,
            detail,
            message,
            ..
        } = self;
        format!("{} {id} {detail} {message} ", id.namespace)
    }
}

// === impl Marks ===

impl<'a> Marks<'a> {
    fn new(observation: &'a Observation) -> Self {
        let summary = observation.summary().ok();
        let mut findings = BTreeMap::new();
        for found in summary
            .iter()
            .flat_map(|summary| summary.findings.iter().chain(&summary.pods))
        {
            // The worst is first.
            findings
                .entry(&found.object)
                .or_insert_with(|| Finding::from(found));
        }

        let is_complete = summary.is_some_and(|summary| summary.omitted == 0);
        Self {
            findings,
            answer: if is_complete {
                observation.answer().ok()
            } else {
                None
            },
        }
    }

    /// Returns an object with its health. Without a finding it is healthy only if the server has checked it.
    fn item(&self, id: ObjectId, detail: String) -> Item {
        let is_checked = self.answer.is_some_and(|answer| {
            let has_kind = answer
                .summary
                .as_ref()
                .is_some_and(|summary| summary.counts.contains_key(&id.kind));
            has_kind && !answer.unchecked_namespaces.contains(&id.namespace)
        });
        let (health, message) = match self.findings.get(&id) {
            Some(finding) => (finding.health, finding.message.clone()),
            None if is_checked => (Health::Healthy, String::new()),
            None => (Health::Unknown, "could not be checked".to_owned()),
        };
        Item {
            id,
            health,
            message,
            detail,
        }
    }
}

fn id_of(source: Source, object: &Value) -> ObjectId {
    ObjectId::new(
        source.group,
        source.kind,
        fields::namespace(object),
        fields::name(object),
    )
}

/// Returns the objects of a source; none if it could not be read, which the caller has to report.
fn readable(observation: &Observation, source: Source) -> impl Iterator<Item = &Value> {
    observation
        .objects(source)
        .into_iter()
        .flat_map(BTreeMap::values)
}
