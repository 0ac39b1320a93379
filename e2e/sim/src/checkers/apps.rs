//! `task-runs-once`: an App creates no Job with the template of its last completed Job, or of a Job
//! that still runs. `app-whole-revision`: at the end, an App has exactly the objects of its target
//! revision.

use std::cell::RefCell;
use std::collections::BTreeMap;

use api_typed::app::APP_LABEL;
use serde_json::Value;
use store_core::{KvChange, KvEvent};

use crate::checkers::convergence::objects;
use crate::checkers::replicas::State;
use crate::event_loop::Sim;

/// Key prefixes of the kinds that simulated Apps have, except Jobs.
const PREFIXES: [&str; 3] = ["/apps/deployments/", "/core/configmaps/", "/core/services/"];

/// Checker of the Job of an App. A simulation has one App with one Job, whose image identifies its template.
pub struct Tasks {
    sim: Sim,
    /// Images of the Jobs that have not ended, by key.
    running: RefCell<BTreeMap<String, Value>>,
    /// Image of the last Job that has completed.
    completed: RefCell<Value>,
}

// === impl Tasks ===

impl Tasks {
    /// Creates the checker.
    pub fn new(sim: &Sim) -> Self {
        Self {
            sim: sim.clone(),
            running: RefCell::default(),
            completed: RefCell::default(),
        }
    }

    /// Checks a store event of a Job.
    pub fn applied(&self, event: &KvEvent) {
        let key = String::from_utf8_lossy(&event.key).into_owned();
        let mut running = self.running.borrow_mut();
        let KvChange::Put { value, previous } = &event.change else {
            return drop(running.remove(&key));
        };
        let job = super::decode(value);
        if job["metadata"]["labels"][APP_LABEL].is_null() {
            return;
        }
        let image = &job["spec"]["template"]["spec"]["containers"][0]["image"];
        if previous.is_none() {
            if *image == *self.completed.borrow() || running.values().any(|other| other == image) {
                self.sim.report_violation(
                    "task-runs-once",
                    format!("{key} runs {image} a second time"),
                );
            }
            running.insert(key.clone(), image.clone());
        }
        let has = |kind: &str| {
            job["status"]["conditions"]
                .as_array()
                .into_iter()
                .flatten()
                .any(|it| it["type"] == kind)
        };
        if (has("Complete") || has("Failed")) && running.remove(&key).is_some() && has("Complete") {
            // Whether a Job that was being stopped has had its effect is unknown.
            let is_stopped = !job["metadata"]["deletionTimestamp"].is_null();
            self.completed.replace(if is_stopped {
                Value::Null
            } else {
                image.clone()
            });
        }
    }
}

/// Returns the differences between the Apps and their target revisions, one line each.
pub fn differences(state: &State) -> Vec<String> {
    let mut found = Vec::new();
    for (key, app) in objects(state, "/orlop.dev/apps/") {
        let name = &app["metadata"]["name"];
        let status = &app["status"];
        let is_settled = status["phase"] == "Succeeded" || status["phase"] == "RolledBack";
        if !is_settled || status["observedGeneration"] != app["metadata"]["generation"] {
            found.push(format!("{key} has not settled: {}", status["conditions"]));
            continue;
        }
        let number = &status["targetRevision"];
        let is_own = |object: &Value| object["metadata"]["labels"][APP_LABEL] == *name;
        let mut revisions = objects(state, "/apps/controllerrevisions/")
            .map(|(_, it)| it)
            .filter(is_own);
        let spec = revisions
            .find(|it| it["revision"] == *number)
            .map(|mut it| it["data"].take())
            .unwrap_or_default();
        if status["phase"] == "Succeeded" && spec["objects"] != app["spec"]["objects"] {
            found.push(format!(
                "{key} has succeeded with revision {number}, which is not its spec"
            ));
        }
        let entries: Vec<&Value> = spec["objects"]
            .as_array()
            .into_iter()
            .flatten()
            .filter(|it| it["kind"] != "Job")
            .collect();
        let mut live: Vec<_> = PREFIXES
            .iter()
            .flat_map(|prefix| objects(state, prefix))
            .filter(|(_, it)| is_own(it))
            .collect();
        for entry in entries {
            match live.iter().position(|(_, object)| contains(object, entry)) {
                Some(index) => drop(live.swap_remove(index)),
                None => found.push(format!(
                    "{key} lacks {} {} of revision {number}",
                    entry["kind"], entry["metadata"]["name"]
                )),
            }
        }
        found.extend(
            live.iter()
                .map(|(other, _)| format!("{other} is not that of revision {number} of {key}")),
        );
    }
    found
}

/// Returns whether an object has all fields of an entry, and lists of the same length.
fn contains(object: &Value, entry: &Value) -> bool {
    match (object, entry) {
        (_, Value::Object(fields)) => fields
            .iter()
            .all(|(name, value)| contains(&object[name], value)),
        (Value::Array(live), Value::Array(items)) => {
            live.len() == items.len()
                && live
                    .iter()
                    .zip(items)
                    .all(|(live, item)| contains(live, item))
        }
        _ => object == entry,
    }
}
