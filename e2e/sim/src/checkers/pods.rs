//! `pod-bound-once`: a bound pod stays on its node. `pod-runs-once`: no container runs twice at the same time, and no
//! pod is started on a second node.

use std::cell::RefCell;
use std::collections::BTreeMap;

use store_core::{KvChange, KvEvent};

use crate::event_loop::Sim;

/// Checker of bindings and container starts.
pub struct Pods {
    sim: Sim,
    /// Node on which each pod was started, by UID.
    started: RefCell<BTreeMap<String, String>>,
    /// Node to which each pod was bound, by UID.
    bound: RefCell<BTreeMap<String, String>>,
}

// === impl Pods ===

impl Pods {
    /// Creates the checker.
    pub fn new(sim: &Sim) -> Self {
        Self {
            sim: sim.clone(),
            started: RefCell::default(),
            bound: RefCell::default(),
        }
    }

    /// Checks a container start. `count` is the number of running containers with this name in the pod.
    pub fn started(&self, node: &str, uid: &str, container: &str, count: usize) {
        if count > 1 {
            let message =
                format!("the container {container} of pod {uid} runs {count} times on {node}");
            self.sim.report_violation("pod-runs-once", message);
        }
        let mut started = self.started.borrow_mut();
        let first = started
            .entry(uid.to_owned())
            .or_insert_with(|| node.to_owned());
        if first != node {
            let message = format!("the pod {uid} was started on {first}, and now on {node}");
            self.sim.report_violation("pod-runs-once", message);
        }
    }

    /// Checks a store event of a pod.
    pub fn applied(&self, event: &KvEvent) {
        let KvChange::Put { value, .. } = &event.change else {
            return;
        };
        let pod = super::decode(value);
        let (Some(uid), Some(node)) = (
            pod["metadata"]["uid"].as_str(),
            pod["spec"]["nodeName"].as_str(),
        ) else {
            return;
        };
        let mut bound = self.bound.borrow_mut();
        let first = bound
            .entry(uid.to_owned())
            .or_insert_with(|| node.to_owned());
        if first != node {
            let key = String::from_utf8_lossy(&event.key);
            self.sim.report_violation(
                "pod-bound-once",
                format!("{key} ({uid}) was bound to {first}, and now to {node}"),
            );
        }
    }
}
