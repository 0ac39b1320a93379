//! `replicas-agree`: at each revision, all members have applied the same event and have the same state hash.
//! `acknowledged-survives`: an acknowledged write is never replaced by another one.
//!
//! This checker also collects all events in an [`EventLog`], which the other checkers use.

use std::cell::{Ref, RefCell};
use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use imbl::OrdMap;
use store_core::snapshot::INITIAL_REVISION;
use store_core::{KvChange, KvEvent, Snapshot, hash};

use crate::event_loop::Sim;

/// Number of recent states that are stored.
const KEPT_STATES: usize = 4000;

/// Keys with their revisions and values.
pub type State = OrdMap<Bytes, (u64, Bytes)>;

/// All committed events in order, and the states after them.
pub struct EventLog {
    events: Vec<Arc<KvEvent>>,
    hashes: Vec<u64>,
    states: BTreeMap<u64, State>,
    /// Revisions at which each key changed, and whether it existed afterwards.
    versions: BTreeMap<Bytes, Vec<(u64, bool)>>,
}

/// Checker that all members agree.
pub struct Replicas {
    sim: Sim,
    event_log: RefCell<EventLog>,
}

// === impl EventLog ===

impl EventLog {
    /// Returns the newest revision.
    pub fn revision(&self) -> u64 {
        INITIAL_REVISION + self.events.len() as u64
    }

    /// Returns the event of a revision.
    pub fn event(&self, revision: u64) -> Option<&Arc<KvEvent>> {
        self.events
            .get(usize::try_from(revision.checked_sub(INITIAL_REVISION + 1)?).ok()?)
    }

    /// Returns all events, oldest first.
    pub fn events(&self) -> &[Arc<KvEvent>] {
        &self.events
    }

    /// Returns the state at a revision, or `None` if it is too old.
    pub fn state(&self, revision: u64) -> Option<&State> {
        self.states.get(&revision)
    }

    /// Returns the newest state.
    pub fn newest(&self) -> State {
        self.states
            .last_key_value()
            .map(|(_, state)| state.clone())
            .unwrap_or_default()
    }

    /// Returns the revisions at which a key changed, and whether it existed afterwards.
    pub fn versions(&self, key: &[u8]) -> &[(u64, bool)] {
        self.versions
            .get(key)
            .map(Vec::as_slice)
            .unwrap_or_default()
    }

    fn push(&mut self, event: &Arc<KvEvent>) {
        let mut state = self.newest();
        let mut sum = self.hashes.last().copied().unwrap_or(0);
        if let Some((revision, value)) = state.get(&event.key) {
            sum = sum.wrapping_sub(hash::entry(&event.key, *revision, value));
        }
        let exists = match &event.change {
            KvChange::Put { value, .. } => {
                sum = sum.wrapping_add(hash::entry(&event.key, event.revision, value));
                state.insert(event.key.clone(), (event.revision, value.clone()));
                true
            }
            KvChange::Delete { .. } => {
                state.remove(&event.key);
                false
            }
        };
        self.versions
            .entry(event.key.clone())
            .or_default()
            .push((event.revision, exists));
        self.events.push(event.clone());
        self.hashes.push(sum);
        self.states.insert(event.revision, state);
        if self.states.len() > KEPT_STATES {
            self.states.pop_first();
        }
    }
}

// === impl Replicas ===

impl Replicas {
    /// Creates the checker.
    pub fn new(sim: &Sim) -> Self {
        let states = BTreeMap::from([(INITIAL_REVISION, State::new())]);
        let event_log = EventLog {
            events: Vec::new(),
            hashes: Vec::new(),
            states,
            versions: BTreeMap::new(),
        };
        Self {
            sim: sim.clone(),
            event_log: RefCell::new(event_log),
        }
    }

    /// Returns the event log.
    pub fn event_log(&self) -> Ref<'_, EventLog> {
        self.event_log.borrow()
    }

    /// Checks an event that a member has applied. Returns true if it is the first member that has applied this event.
    pub fn published(&self, member: u64, event: &Arc<KvEvent>, acknowledged: u64) -> bool {
        let mut event_log = self.event_log.borrow_mut();
        if event.revision == event_log.revision() + 1 {
            event_log.push(event);
            return true;
        }
        let revision = event.revision;
        match event_log.event(revision) {
            Some(known) if known == event => {}
            Some(known) => {
                let id = if revision <= acknowledged {
                    "acknowledged-survives"
                } else {
                    "replicas-agree"
                };
                let one = describe(known);
                let other = describe(event);
                let message = format!(
                    "at revision {revision}, member {member} has {other}, others have {one}"
                );
                self.sim.report_violation(id, message);
            }
            None => {
                let newest = event_log.revision();
                let message = format!(
                    "member {member} publishes revision {revision}, but the newest one is {newest}"
                );
                self.sim.report_violation("replicas-agree", message);
            }
        }
        false
    }

    /// Checks the state hash of a member.
    pub fn state(&self, member: u64, snapshot: &Snapshot) {
        let event_log = self.event_log.borrow();
        let revision = snapshot.revision();
        let known = match revision.checked_sub(INITIAL_REVISION + 1) {
            None => Some(0),
            Some(index) => event_log.hashes.get(index as usize).copied(),
        };
        if known != Some(snapshot.hash()) {
            let hash = snapshot.hash();
            let message = format!(
                "at revision {revision}, member {member} has the state hash {hash:x}, not {known:x?}"
            );
            self.sim.report_violation("replicas-agree", message);
        }
    }
}

fn describe(event: &KvEvent) -> String {
    let key = String::from_utf8_lossy(&event.key);
    match &event.change {
        KvChange::Put { value, .. } => {
            let value =
                String::from_utf8_lossy(value.get(..value.len().min(200)).unwrap_or_default());
            format!("put {key} = {value}")
        }
        KvChange::Delete { .. } => format!("delete {key}"),
    }
}
