//! `stale-leaders-fenced`: writes of an elected component are never applied after the next leader term has begun.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use bytes::Bytes;
use store_core::{Op, Txn, Value};

use crate::event_loop::Sim;

/// Key prefix under which the API server stores the current leader terms.
const FENCES: &str = "/fences/";

/// Planned write of a key: the new value (`None` for a delete), and the leader term of the client.
struct FencedWrite {
    value: Option<Value>,
    term: Option<Rc<str>>,
}

/// Checker of leader terms.
pub struct Fences {
    sim: Sim,
    /// Current term of each lease.
    terms: RefCell<BTreeMap<String, Bytes>>,
    /// Planned writes by key.
    writes: RefCell<BTreeMap<Bytes, Vec<FencedWrite>>>,
}

// === impl Fences ===

impl Fences {
    /// Creates the checker.
    pub fn new(sim: &Sim) -> Self {
        Self {
            sim: sim.clone(),
            terms: RefCell::default(),
            writes: RefCell::default(),
        }
    }

    /// Records a planned transaction and the leader term of the client, if any.
    pub fn planned(&self, term: Option<&str>, txn: &Txn) {
        let mut writes = self.writes.borrow_mut();
        let term: Option<Rc<str>> = term.map(Into::into);
        for op in &txn.ops {
            let (key, value) = match op {
                Op::Put { key, value, .. } => (key, Some(value.clone())),
                Op::Delete { key } => (key, None),
            };
            writes.entry(key.clone()).or_default().push(FencedWrite {
                value,
                term: term.clone(),
            });
        }
    }

    /// Checks an applied write against the current leader term. `value` is `None` for a delete.
    pub fn applied(&self, key: &Bytes, revision: u64, value: Option<&Bytes>) {
        if let Some(lease) = std::str::from_utf8(key)
            .ok()
            .and_then(|key| key.strip_prefix(FENCES))
        {
            let mut terms = self.terms.borrow_mut();
            match value {
                Some(term) => drop(terms.insert(lease.to_owned(), term.clone())),
                None => drop(terms.remove(lease)),
            }
            return;
        }
        let writes = self.writes.borrow();
        let writes = writes
            .get(key)
            .into_iter()
            .flatten()
            .filter(|write| write.matches(revision, value));
        let terms: Vec<_> = writes.map(|write| write.term.as_deref()).collect();
        if !terms.is_empty() && !terms.iter().any(|term| self.is_current(*term)) {
            let key = String::from_utf8_lossy(key);
            let message = format!(
                "{key} was written at revision {revision} by a former leader with the term {terms:?}"
            );
            self.sim.report_violation("stale-leaders-fenced", message);
        }
    }

    /// Whether a term is the current one of its lease. Writes without a term are always allowed.
    fn is_current(&self, term: Option<&str>) -> bool {
        let Some((lease, term)) = term.map(|term| term.split_once(' ').unwrap_or((term, "")))
        else {
            return true;
        };
        self.terms
            .borrow()
            .get(lease)
            .is_some_and(|current| *current == term.as_bytes())
    }
}

// === impl FencedWrite ===

impl FencedWrite {
    /// Whether an applied value is the result of this write. The store inserts the revision into the value.
    fn matches(&self, revision: u64, found: Option<&Bytes>) -> bool {
        match (&self.value, found) {
            (Some(value), Some(found)) => {
                let digits = value
                    .revision_offset
                    .map_or(String::new(), |_| revision.to_string());
                let at = value
                    .revision_offset
                    .map_or(0, |at| at as usize)
                    .min(value.bytes.len());
                let (head, tail) = value.bytes.split_at(at);
                let rest = found
                    .strip_prefix(head)
                    .and_then(|rest| rest.strip_prefix(digits.as_bytes()));
                rest == Some(tail)
            }
            (None, None) => true,
            _ => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reports_write_of_previous_term() {
        for (term, found) in [
            (Some("a/b 1 x"), true),
            (Some("a/b 2 y"), false),
            (None, false),
        ] {
            let sim = Sim::new(1, false);
            let fences = Fences::new(&sim);
            let op = Op::Put {
                key: "/k".into(),
                value: Value::with_revision_offset("vw", 1),
                expires_at_ms: None,
            };
            let txn = Txn {
                compares: Vec::new(),
                ops: vec![op],
            };
            fences.planned(term, &txn);
            fences.applied(&"/fences/a/b".into(), 1, Some(&"1 x".into()));
            fences.applied(&"/fences/a/b".into(), 2, Some(&"2 y".into()));
            fences.applied(&"/k".into(), 3, Some(&"v3w".into()));
            assert_eq!(sim.violation().is_some(), found, "{term:?}");
        }
    }
}
