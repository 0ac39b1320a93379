//! `node-not-overcommitted`: the pods that the scheduler binds to a node do not request more CPU than it has.

use std::cell::RefCell;
use std::collections::BTreeMap;

use bytes::Bytes;
use store_core::{KvChange, KvEvent};

use crate::event_loop::Sim;

/// Checker of CPU requests per node.
pub struct Capacity {
    sim: Sim,
    nodes: RefCell<BTreeMap<String, i64>>,
    /// Node and CPU request of each bound pod, in millicores.
    placed: RefCell<BTreeMap<Bytes, (String, i64)>>,
}

// === impl Capacity ===

impl Capacity {
    /// Creates the checker.
    pub fn new(sim: &Sim) -> Self {
        Self {
            sim: sim.clone(),
            nodes: RefCell::default(),
            placed: RefCell::default(),
        }
    }

    /// Records the CPU of a node from a store event.
    pub fn node(&self, event: &KvEvent) {
        if let KvChange::Put { value, .. } = &event.change {
            let node = super::decode(value);
            let name = node["metadata"]["name"]
                .as_str()
                .unwrap_or_default()
                .to_owned();
            let cpu = node["status"]["allocatable"]["cpu"]
                .as_str()
                .map_or(i64::MAX, milli);
            self.nodes.borrow_mut().insert(name, cpu);
        }
    }

    /// Checks a store event of a pod.
    pub fn pod(&self, event: &KvEvent) {
        let mut placed = self.placed.borrow_mut();
        let KvChange::Put { value, .. } = &event.change else {
            placed.remove(&event.key);
            return;
        };
        let pod = super::decode(value);
        let ended = matches!(
            pod["status"]["phase"].as_str(),
            Some("Succeeded" | "Failed")
        );
        let Some(node) = pod["spec"]["nodeName"].as_str().filter(|_| !ended) else {
            placed.remove(&event.key);
            return;
        };
        let containers = pod["spec"]["containers"].as_array().into_iter().flatten();
        let requested = containers
            .map(|it| it["resources"]["requests"]["cpu"].as_str().map_or(0, milli))
            .sum();
        let before = placed.insert(event.key.clone(), (node.to_owned(), requested));
        if before.is_some() {
            return;
        }
        let used: i64 = placed
            .values()
            .filter(|(on, _)| on == node)
            .map(|(_, cpu)| cpu)
            .sum();
        let allocatable = self.nodes.borrow().get(node).copied().unwrap_or(i64::MAX);
        if used > allocatable {
            let key = String::from_utf8_lossy(&event.key);
            let message = format!(
                "{key} is bound to {node}, whose pods now request {used}m of {allocatable}m"
            );
            self.sim.report_violation("node-not-overcommitted", message);
        }
    }
}

/// Parses a CPU quantity to millicores.
pub fn milli(text: &str) -> i64 {
    match text.strip_suffix('m') {
        Some(number) => number.parse().unwrap_or(0),
        None => text.parse::<i64>().unwrap_or(0) * 1000,
    }
}
