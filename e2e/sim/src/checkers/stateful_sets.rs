//! `stateful-pod-unique`: no StatefulSet has two running pods with one name, even if a node is cut off.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use api_typed::object::{Object as _, ObjectKey};
use k8s_openapi::api::core::v1::Pod;

use crate::event_loop::Sim;
use crate::runtime::Runtime;

/// Checker of the container starts of StatefulSets. It asks the runtimes, not the API.
pub struct StatefulSets {
    sim: Sim,
    /// UID and runtime of the pod that was last started with each name.
    started: RefCell<BTreeMap<ObjectKey, (String, Rc<Runtime>)>>,
}

// === impl StatefulSets ===

impl StatefulSets {
    /// Creates the checker.
    pub fn new(sim: &Sim) -> Self {
        Self {
            sim: sim.clone(),
            started: RefCell::default(),
        }
    }

    /// Checks a container start.
    pub fn started(&self, target: &Pod, runtime: &Rc<Runtime>) {
        let runs = |runtime: &Runtime, uid: &str| {
            runtime.running().iter().any(|(running, _)| running == uid)
        };
        let key = ObjectKey::of_meta(&target.metadata);
        let uid = target.uid();
        let is_stateful = target
            .metadata
            .labels
            .iter()
            .any(|labels| labels.contains_key("statefulset.kubernetes.io/pod-name"));
        if !is_stateful || !runs(runtime, uid) {
            return;
        }
        let previous = self
            .started
            .borrow_mut()
            .insert(key.clone(), (uid.to_owned(), runtime.clone()));
        if let Some((other, _)) =
            previous.filter(|(other, runtime)| other != uid && runs(runtime, other))
        {
            self.sim.report_violation(
                "stateful-pod-unique",
                format!("the pod {key} runs as {other} and as {uid}"),
            );
        }
    }
}
