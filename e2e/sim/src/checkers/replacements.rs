//! `replacement-first`: a stateless pod is not deleted before its replacement is ready. `state-not-doubled`: a pod that
//! must not exist twice gets no replacement while it exists. `stalls-evict-nothing`: no pod is deleted.
//! `node-loss-heals`: the pods of a lost node are replaced, and their Service uses only the replacements.
//!
//! They hold only while nobody changes the workloads, so they are checked in the runs of `run/node_failures.rs`.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use serde_json::Value;
use store_core::KvChange;

use crate::checkers::convergence::{is_ready, objects};
use crate::checkers::replicas::{EventLog, State};
use crate::event_loop::Sim;

/// Label `app` of the stateless pods, and name of their Service. All other pods must not exist twice.
pub const STATELESS: &str = "web";

/// Checker of the creations and deletions of pods.
pub struct Replacements {
    sim: Sim,
    /// Number of replicas of each workload.
    replicas: usize,
    /// Last revision that was checked.
    revision: u64,
    /// Keys of the existing pods, by their label `app`.
    existing: BTreeMap<String, BTreeSet<Bytes>>,
    /// Keys of the stateless pods that have been ready, and are not terminating.
    started: BTreeSet<Bytes>,
    /// Whether any deletion is a violation.
    forbids_deletions: bool,
}

// === impl Replacements ===

impl Replacements {
    /// Creates the checker. Each workload has `replicas` pods.
    pub fn new(sim: &Sim, replicas: usize, forbids_deletions: bool) -> Self {
        let existing = BTreeMap::new();
        let started = BTreeSet::new();
        Self {
            sim: sim.clone(),
            replicas,
            revision: 0,
            existing,
            started,
            forbids_deletions,
        }
    }

    /// Checks the events since the last call.
    pub fn check(&mut self, event_log: &EventLog) {
        let events =
            (self.revision + 1..=event_log.revision()).filter_map(|at| event_log.event(at));
        for event in events.filter(|event| event.key.starts_with(b"/core/pods/")) {
            match &event.change {
                KvChange::Put { value, .. } => {
                    self.written(&event.key, &super::decode(value));
                }
                KvChange::Delete { .. } => {
                    for pods in self.existing.values_mut() {
                        pods.remove(&event.key);
                    }
                    self.deleted(&event.key);
                }
            }
        }
        self.revision = event_log.revision();
    }

    fn written(&mut self, key: &Bytes, pod: &Value) {
        let app = pod["metadata"]["labels"]["app"]
            .as_str()
            .unwrap_or_default();
        let existing = self.existing.entry(app.to_owned()).or_default();
        existing.insert(key.clone());
        if app != STATELESS && existing.len() > self.replicas {
            let message = format!(
                "{app} has {} replicas, and the pods {existing:?}",
                self.replicas
            );
            self.sim.report_violation("state-not-doubled", message);
        }
        if !pod["metadata"]["deletionTimestamp"].is_null() {
            self.deleted(key);
        } else if app == STATELESS && is_ready(pod) {
            self.started.insert(key.clone());
        }
    }

    fn deleted(&mut self, key: &Bytes) {
        if self.forbids_deletions {
            self.sim
                .report_violation("stalls-evict-nothing", format!("{key:?} was deleted"));
        } else if self.started.remove(key) && self.started.len() < self.replicas {
            let message = format!("{key:?} was deleted before its replacement was ready");
            self.sim.report_violation("replacement-first", message);
        }
    }
}

/// Returns the node of each ready stateless pod.
pub fn stateless_nodes(state: &State) -> Vec<String> {
    let pods = objects(state, "/core/pods/").map(|(_, pod)| pod);
    let ready = pods.filter(|pod| pod["metadata"]["labels"]["app"] == STATELESS && is_ready(pod));
    ready
        .filter_map(|pod| pod["spec"]["nodeName"].as_str().map(str::to_owned))
        .collect()
}

/// Returns what is missing until the stateless pods of a lost node are replaced, or `None` if they are.
pub fn unhealed(state: &State, lost: &str, replicas: usize) -> Option<String> {
    let pods = stateless_nodes(state);
    let mut endpoints = Vec::new();
    for (_, slice) in objects(state, "/discovery.k8s.io/endpointslices/default/") {
        if slice["metadata"]["labels"]["kubernetes.io/service-name"] == STATELESS {
            let all = slice["endpoints"].as_array().into_iter().flatten();
            let ready = all.filter(|endpoint| endpoint["conditions"]["ready"] == true);
            endpoints.extend(
                ready.filter_map(|endpoint| endpoint["nodeName"].as_str().map(str::to_owned)),
            );
        }
    }
    let is_healed =
        |nodes: &[String]| nodes.len() == replicas && nodes.iter().all(|node| node != lost);
    (!is_healed(&pods) || !is_healed(&endpoints)).then(|| {
        format!("{replicas} pods are wanted; ready pods are on {pods:?}, ready endpoints on {endpoints:?}")
    })
}
