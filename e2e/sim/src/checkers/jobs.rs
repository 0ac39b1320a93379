//! `job-counts-once`: no Job counts a pod twice, and its counters include every pod that it has recorded.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

use store_core::{KvChange, KvEvent};

use crate::event_loop::Sim;

/// Checker of the counters of Jobs.
pub struct Jobs {
    sim: Sim,
    /// Pods that have ever been in `status.uncountedTerminatedPods`, by the UID of the Job.
    recorded: RefCell<BTreeMap<String, BTreeSet<String>>>,
}

// === impl Jobs ===

impl Jobs {
    /// Creates the checker.
    pub fn new(sim: &Sim) -> Self {
        Self {
            sim: sim.clone(),
            recorded: RefCell::default(),
        }
    }

    /// Checks a store event of a Job.
    pub fn applied(&self, event: &KvEvent) {
        let KvChange::Put { value, .. } = &event.change else {
            return;
        };
        let job = super::decode(value);
        let mut recorded = self.recorded.borrow_mut();
        let pods = recorded
            .entry(job["metadata"]["uid"].to_string())
            .or_default();
        // The successes of an indexed Job are a set of indexes, which has no duplicates.
        let counters: &[&str] = if job["spec"]["completionMode"] == "Indexed" {
            &["failed"]
        } else {
            &["failed", "succeeded"]
        };
        let mut total = 0;
        for counter in counters {
            total += job["status"][counter].as_u64().unwrap_or(0);
            for uid in job["status"]["uncountedTerminatedPods"][counter]
                .as_array()
                .into_iter()
                .flatten()
            {
                total += 1;
                pods.insert(uid.to_string());
            }
        }
        if total != pods.len() as u64 {
            let key = String::from_utf8_lossy(&event.key);
            let message = format!(
                "{key} counts {total} pods, but has recorded {} different ones",
                pods.len()
            );
            self.sim.report_violation("job-counts-once", message);
        }
    }
}
