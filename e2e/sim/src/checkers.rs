//! Checkers of the invariants that `docs/contributing/simulator.md` lists. Each file begins with the IDs that it
//! checks.

pub mod apps;
pub mod capacity;
pub mod convergence;
pub mod fences;
pub mod garbage;
pub mod jobs;
pub mod linearizable;
pub mod pods;
pub mod preemptions;
pub mod replacements;
pub mod replicas;
pub mod replicated_files;
pub mod services;
pub mod stale_watches;
pub mod stateful_sets;
pub mod volumes;
pub mod watch;

use std::sync::Arc;

use store_core::{KvChange, KvEvent, Snapshot};

use crate::event_loop::Sim;

/// Checkers that run during the simulation. The checks at the end of a run are functions.
pub struct Checkers {
    sim: Sim,
    /// All members apply the same events.
    pub replicas: replicas::Replicas,
    /// The store is linearizable.
    pub store: linearizable::Linearizable,
    /// Watches deliver each event once.
    pub watch: watch::Watches,
    /// Pods are bound and started once.
    pub pods: pods::Pods,
    /// Jobs count each pod once.
    pub jobs: jobs::Jobs,
    /// An App runs its Job once for each change.
    pub tasks: apps::Tasks,
    /// Names of the pods of StatefulSets are unique.
    pub stateful_sets: stateful_sets::StatefulSets,
    /// Nodes are not overcommitted.
    pub capacity: capacity::Capacity,
    /// Victims have a lower priority, and are needed.
    pub preemptions: preemptions::Preemptions,
    /// Former leaders cannot write.
    pub fences: fences::Fences,
    /// Service addresses are unique.
    pub services: services::Services,
    /// Volumes have one claim and one node.
    pub volumes: volumes::Volumes,
}

/// Returns an object of the store. A checker that took an invalid one for an empty one would check nothing.
#[expect(clippy::expect_used, reason = "the panic fails the run")]
fn decode(value: &[u8]) -> serde_json::Value {
    serde_json::from_slice(value).expect("a stored object is JSON")
}

// === impl Checkers ===

impl Checkers {
    /// Creates the checkers of a run.
    pub fn new(sim: &Sim) -> Self {
        Self {
            sim: sim.clone(),
            replicas: replicas::Replicas::new(sim),
            store: linearizable::Linearizable::new(sim),
            watch: watch::Watches::new(sim),
            pods: pods::Pods::new(sim),
            jobs: jobs::Jobs::new(sim),
            tasks: apps::Tasks::new(sim),
            stateful_sets: stateful_sets::StatefulSets::new(sim),
            capacity: capacity::Capacity::new(sim),
            preemptions: preemptions::Preemptions::new(sim),
            fences: fences::Fences::new(sim),
            services: services::Services::new(sim),
            volumes: volumes::Volumes::new(sim),
        }
    }

    /// Checks a batch of events that a member has published, and its new snapshot.
    pub fn published(&self, member: u64, events: &[Arc<KvEvent>], snapshot: &Snapshot) {
        let acknowledged = self.store.acknowledged();
        for event in events {
            if self.replicas.published(member, event, acknowledged) {
                self.applied(event);
            }
        }
        self.replicas.state(member, snapshot);
    }

    fn applied(&self, event: &KvEvent) {
        let value = match &event.change {
            KvChange::Put { value, .. } => Some(value),
            KvChange::Delete { .. } => None,
        };
        self.fences.applied(&event.key, event.revision, value);
        match () {
            () if event.key.starts_with(b"/registers/") => self.store.applied(event),
            () if event.key.starts_with(b"/core/pods/") => {
                self.pods.applied(event);
                self.capacity.pod(event);
            }
            () if event.key.starts_with(b"/batch/jobs/") => {
                self.jobs.applied(event);
                self.tasks.applied(event);
            }
            () if event.key.starts_with(b"/core/nodes/") => {
                self.capacity.node(event);
                self.volumes.node(event);
            }
            () if event.key.starts_with(b"/core/persistentvolumeclaims/") => {
                self.volumes.claim(event)
            }
            () if event.key.starts_with(b"/core/persistentvolumes/") => self.volumes.volume(event),
            () if event.key.starts_with(b"/core/services/") => self.services.applied(event),
            () if let (Some(name), None) =
                (event.key.strip_prefix(b"/core/namespaces/"), value) =>
            {
                garbage::check_deleted_namespace(
                    &self.sim,
                    &self.replicas.event_log().newest(),
                    name,
                );
            }
            () => {}
        }
    }
}
