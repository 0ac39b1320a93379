//! Files of a replicated volume on all nodes, and the invariants of `docs/adr/076-replicated-volumes.md`.
//!
//! `one-writer`: no node acknowledges a write after another one has promoted its replica, unless a user has forced that.
//! `failover-loses-one-lease`: the acknowledged writes that a failover loses span at most a lease.
//! `switchover-loses-nothing`: the new primary has every acknowledged write. `replica-is-a-cut`: only a complete replica
//! is promoted, and a pod gets its volumes from one cut. `only-copy-kept`: each acknowledged write stays in a file.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use api_typed::replication::{File, LEASE, Record, Takeover};
use nodeagent_core::replication::{Files, Step};

use crate::event_loop::{MS, SECOND, Sim, Time};

/// Maximum error of the rate of a monotonic clock, in percent.
pub const MAX_DRIFT_PERCENT: u64 = 10;
/// Maximum duration of a lease, which the slowest clock measures.
const MAX_LEASE: Time = LEASE.as_secs() * SECOND * 100 / (100 - MAX_DRIFT_PERCENT) + MS;

/// Write that a pod has acknowledged to its client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Write {
    number: u64,
    at: Time,
}

/// Content of a file: its writes, in their order.
pub type Content = Vec<Write>;

/// Files of one volume. Each change is on the disk at once.
pub struct ReplicatedFiles {
    /// Name of the volume and of its claim.
    pub name: &'static str,
    sim: Sim,
    state: RefCell<State>,
}

#[derive(Default)]
struct State {
    nodes: BTreeMap<&'static str, NodeFiles>,
    /// Node that has promoted its replica in the latest epoch.
    primary: &'static str,
    epoch: u64,
    /// Content of the file of that node after its last write.
    acknowledged: Content,
    /// Nodes that may still write, because a user has forced a takeover.
    abandoned: BTreeSet<&'static str>,
    writes: u64,
}

#[derive(Default)]
struct NodeFiles {
    volume: Option<Content>,
    /// Replica with a complete cut.
    replica: Option<Content>,
    is_partial: bool,
    kept: Vec<Content>,
}

/// Checks the volumes that a pod gets. It writes to all of them, so they must have the same content.
pub fn check_mount(sim: &Sim, node: &'static str, volumes: &[Rc<ReplicatedFiles>]) {
    let contents: Vec<Option<Content>> =
        volumes.iter().map(|volume| volume.content(node)).collect();
    if contents
        .iter()
        .any(|content| Some(content) != contents.first())
    {
        sim.report_violation(
            "replica-is-a-cut",
            format!("{node} mounts volumes from different cuts"),
        );
    }
}

// === impl ReplicatedFiles ===

impl ReplicatedFiles {
    /// Creates an empty volume on a node.
    pub fn new(sim: &Sim, name: &'static str, primary: &'static str) -> Rc<Self> {
        let files = NodeFiles {
            volume: Some(Content::new()),
            ..NodeFiles::default()
        };
        let state = State {
            nodes: BTreeMap::from([(primary, files)]),
            primary,
            ..State::default()
        };
        Rc::new(Self {
            name,
            sim: sim.clone(),
            state: RefCell::new(state),
        })
    }

    /// Returns the node that has last promoted its replica.
    pub fn primary(&self) -> &'static str {
        self.state.borrow().primary
    }

    /// Returns the number of acknowledged writes.
    pub fn writes(&self) -> u64 {
        self.state.borrow().writes
    }

    /// Returns the files of a node, without `is_copied`.
    pub fn files(&self, node: &str) -> Files {
        let state = self.state.borrow();
        let Some(files) = state.nodes.get(node) else {
            return Files::default();
        };
        let replica = match files.replica {
            Some(_) => File::Replica,
            None if files.is_partial => File::Partial,
            None => File::Missing,
        };
        Files {
            has_volume: files.volume.is_some(),
            is_copied: false,
            replica,
        }
    }

    /// Returns the content of the file that pods can mount on a node.
    pub fn content(&self, node: &str) -> Option<Content> {
        self.state.borrow().nodes.get(node)?.volume.clone()
    }

    /// Returns the time of the last write in the replica of a node.
    pub fn replicated_at(&self, node: &str) -> Option<Time> {
        Some(
            self.state
                .borrow()
                .nodes
                .get(node)?
                .replica
                .as_ref()?
                .last()?
                .at,
        )
    }

    /// Appends a write to the file of a node, and acknowledges it.
    pub fn write(&self, node: &'static str) {
        let state = &mut *self.state.borrow_mut();
        state.writes += 1;
        let write = Write {
            number: state.writes,
            at: self.sim.now(),
        };
        state
            .nodes
            .entry(node)
            .or_default()
            .volume
            .get_or_insert_default()
            .push(write);

        if node == state.primary {
            state.acknowledged.push(write);
        } else if !state.abandoned.contains(node) {
            let message = format!(
                "{node} acknowledges write {}, but {} has taken over",
                write.number, state.primary
            );
            self.report("one-writer", &message);
        }
    }

    /// Begins the first copy to a node, unless it has a replica.
    pub fn begin_copy(&self, node: &'static str) {
        self.state
            .borrow_mut()
            .nodes
            .entry(node)
            .or_default()
            .is_partial = true;
    }

    /// Applies a cut to the replica of a node.
    pub fn apply(&self, node: &'static str, cut: Content) {
        let replaced = self
            .state
            .borrow_mut()
            .nodes
            .entry(node)
            .or_default()
            .replica
            .replace(cut);
        self.check_removal(node, replaced);
    }

    /// Changes the files of a node. Unlike a real node, it does not check again that the step is safe.
    pub fn execute(&self, node: &'static str, step: Step, record: &Record) {
        self.sim.trace(format_args!(
            "{node}: {step:?} of {} in epoch {}",
            self.name, record.epoch
        ));
        let removed = {
            let mut state = self.state.borrow_mut();
            let files = state.nodes.entry(node).or_default();
            files.is_partial = false;
            match step {
                Step::Promote => std::mem::replace(&mut files.volume, files.replica.take()),
                Step::Demote => std::mem::replace(&mut files.replica, files.volume.take()),
                Step::DeleteReplica => files.replica.take(),
                Step::KeepVolume => {
                    files.kept.extend(files.volume.take());
                    None
                }
                Step::KeepReplica => {
                    files.kept.extend(files.replica.take());
                    None
                }
            }
        };

        self.check_removal(node, removed);
        if step == Step::Promote {
            self.check_promotion(node, record);
        }
    }

    fn check_removal(&self, node: &str, removed: Option<Content>) {
        let Some(removed) = removed else { return };
        let state = self.state.borrow();
        let mut remaining = state
            .nodes
            .values()
            .flat_map(|it| it.volume.iter().chain(&it.replica).chain(&it.kept));
        if !remaining.any(|content| content.starts_with(&removed)) {
            self.report(
                "only-copy-kept",
                &format!("{node} removes the only copy of {:?}", removed.last()),
            );
        }
    }

    fn check_promotion(&self, node: &'static str, record: &Record) {
        let Some(content) = self.content(node) else {
            return self.report(
                "replica-is-a-cut",
                &format!("{node} promotes a replica without a complete cut"),
            );
        };
        let state = &mut *self.state.borrow_mut();
        if record.epoch < state.epoch {
            // The node has not yet seen that a user has given the volume to another one.
            state.abandoned.insert(node);
            return;
        }

        let common = state
            .acknowledged
            .iter()
            .zip(&content)
            .take_while(|(one, other)| one == other)
            .count();
        let lost = &state.acknowledged[common..];
        let span = lost
            .first()
            .zip(lost.last())
            .map_or(0, |(first, last)| last.at - first.at);
        let message = format!(
            "{node} takes over without {} writes, which span {} ms",
            lost.len(),
            span / MS
        );
        match record.takeover {
            // After a returned lease, the rules of a failover still hold.
            Some(Takeover::Forced) if !record.is_lease_revoked => {
                _ = state.abandoned.insert(state.primary)
            }
            Some(Takeover::Failover | Takeover::Forced) if span > MAX_LEASE => {
                self.report("failover-loses-one-lease", &message)
            }
            Some(Takeover::Failover | Takeover::Forced) => {}
            _ if !lost.is_empty() => self.report("switchover-loses-nothing", &message),
            _ => {}
        }

        state.abandoned.remove(node);
        state.primary = node;
        state.epoch = record.epoch;
        state.acknowledged = content;
    }

    fn report(&self, checker: &'static str, message: &str) {
        self.sim
            .report_violation(checker, format!("volume {}: {message}", self.name));
    }
}
