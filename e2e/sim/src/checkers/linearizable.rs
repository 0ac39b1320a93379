//! `store-linearizable`: the responses to all clients fit one order of transactions that agrees with real time.
//!
//! Every operation has a revision, so the order is known. The checker tests:
//!
//! - An acknowledged write was applied as requested, and its conditions were true at its revision. This revision is
//!   newer than everything that was acknowledged before the write began.
//! - After a conflict, the condition was false at some time between request and response.
//! - A read returns the state of its revision. This revision is not older than what was acknowledged before the read
//!   began.
//! - A rejected write is never applied, and no write is applied twice.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;

use bytes::Bytes;
use store_core::{Condition, KvChange, KvEvent, Op, Txn};

use crate::checkers::replicas::EventLog;
use crate::event_loop::Sim;

const ID: &str = "store-linearizable";

/// Linearizability checker of the store.
pub struct Linearizable {
    sim: Sim,
    acknowledged: Cell<u64>,
    seen: RefCell<BTreeSet<Bytes>>,
    rejected: RefCell<BTreeSet<Bytes>>,
}

// === impl Linearizable ===

impl Linearizable {
    /// Creates the checker.
    pub fn new(sim: &Sim) -> Self {
        Self {
            sim: sim.clone(),
            acknowledged: Cell::new(0),
            seen: RefCell::default(),
            rejected: RefCell::default(),
        }
    }

    /// Returns the newest revision in any response. An operation that begins now must not see an older state.
    pub fn acknowledged(&self) -> u64 {
        self.acknowledged.get()
    }

    /// Records a revision that a client has received.
    pub fn acknowledge(&self, revision: u64) {
        self.acknowledged.set(self.acknowledged.get().max(revision));
    }

    /// Checks an applied event: its value must be new, and must not belong to a rejected write.
    pub fn applied(&self, event: &KvEvent) {
        let KvChange::Put { value, .. } = &event.change else {
            return;
        };
        if !event.key.starts_with(b"/registers/") {
            return;
        }
        if !self.seen.borrow_mut().insert(value.clone()) {
            self.report(format!(
                "{} was written twice, the second time at revision {}",
                shorten(value),
                event.revision
            ));
        }
        if self.rejected.borrow().contains(value) {
            self.report(format!(
                "{} was rejected, but was applied at revision {}",
                shorten(value),
                event.revision
            ));
        }
    }

    /// Checks an acknowledged transaction. `floor` is the newest acknowledged revision when it began.
    pub fn committed(&self, event_log: &EventLog, floor: u64, txn: &Txn, revisions: &[u64]) {
        for (op, revision) in txn.ops.iter().zip(revisions) {
            let event = event_log.event(*revision);
            let is_applied = event.is_some_and(|event| match (op, &event.change) {
                (Op::Put { key, value, .. }, KvChange::Put { value: stored, .. }) => {
                    event.key == *key && *stored == value.bytes
                }
                (Op::Delete { key }, KvChange::Delete { .. }) => event.key == *key,
                _ => false,
            });
            // Deleting an absent key creates no revision. The response has the previous one.
            let is_noop = matches!(op, Op::Delete { key } if !exists(event_log, key, *revision));
            if !is_applied && !is_noop {
                self.report(format!(
                    "{op:?} was acknowledged with revision {revision}, which is another event"
                ));
            }
            if *revision < floor || (*revision == floor && !is_noop) {
                self.report(format!(
                    "{op:?} got revision {revision}, but {floor} was acknowledged before it began"
                ));
            }
        }
        if let Some(first) = revisions
            .first()
            .filter(|_| txn.ops.iter().all(|op| matches!(op, Op::Put { .. })))
        {
            let violated = txn
                .compares
                .iter()
                .find(|compare| !is_true_at(event_log, &compare.key, compare.expect, first - 1));
            if let Some(compare) = violated {
                self.report(format!(
                    "a transaction was applied at revision {first} although {compare:?} was false"
                ));
            }
        }
        revisions
            .iter()
            .for_each(|revision| self.acknowledge(*revision));
    }

    /// Checks a conflict. `floor` is the newest acknowledged revision when the transaction began.
    pub fn conflicted(&self, event_log: &EventLog, floor: u64, txn: &Txn, compare: usize) {
        let Some(compare) = txn.compares.get(compare) else {
            return;
        };
        let changes = event_log
            .versions(&compare.key)
            .iter()
            .map(|(revision, _)| *revision);
        let mut states = changes.filter(|revision| *revision > floor).chain([floor]);
        if states.all(|revision| is_true_at(event_log, &compare.key, compare.expect, revision)) {
            self.report(format!(
                "a conflict was reported although {compare:?} was true since revision {floor}"
            ));
        }
        self.reject(txn);
    }

    /// Records a rejected transaction, which must never be applied.
    pub fn reject(&self, txn: &Txn) {
        for op in &txn.ops {
            let Op::Put { value, .. } = op else { continue };
            if self.seen.borrow().contains(&value.bytes) {
                self.report(format!(
                    "{} was rejected, but was applied",
                    shorten(&value.bytes)
                ));
            }
            self.rejected.borrow_mut().insert(value.bytes.clone());
        }
    }

    /// Checks a read. `floor` is the newest acknowledged revision when it began.
    pub fn read(
        &self,
        event_log: &EventLog,
        floor: u64,
        key: &[u8],
        revision: u64,
        found: Option<&Bytes>,
    ) {
        if revision < floor {
            self.report(format!(
                "a read returns revision {revision}, but {floor} was acknowledged before it began"
            ));
        }
        let Some(state) = event_log.state(revision) else {
            return;
        };
        let expected = state.get(key).map(|(_, value)| value);
        if expected != found {
            let key = String::from_utf8_lossy(key);
            self.report(format!(
                "a read of {key} at revision {revision} returns {found:?}, not {expected:?}"
            ));
        }
        self.acknowledge(revision);
    }

    fn report(&self, message: String) {
        self.sim.report_violation(ID, message);
    }
}

fn exists(event_log: &EventLog, key: &[u8], revision: u64) -> bool {
    is_true_at(event_log, key, Condition::Present, revision)
}

fn is_true_at(event_log: &EventLog, key: &[u8], expect: Condition, revision: u64) -> bool {
    let versions = event_log.versions(key);
    let known = versions.partition_point(|(at, _)| *at <= revision);
    let current = known
        .checked_sub(1)
        .and_then(|index| versions.get(index))
        .filter(|(_, exists)| *exists);
    match expect {
        Condition::Absent => current.is_none(),
        Condition::Present => current.is_some(),
        Condition::Revision(wanted) => current.is_some_and(|(at, _)| *at == wanted),
    }
}

fn shorten(value: &Bytes) -> String {
    String::from_utf8_lossy(value.get(..value.len().min(40)).unwrap_or_default()).into_owned()
}
