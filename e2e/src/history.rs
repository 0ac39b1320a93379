//! History of concurrent client operations, and the check that it is linearizable.
//!
//! Each write gets a unique revision from one sequence, so the order of the writes is known. The check only has to
//! compare this order with what the clients saw (Herlihy and Wing, "Linearizability").

use std::collections::BTreeMap;
use std::fmt;
use std::time::Instant;

use anyhow::{Result, bail, ensure};
use parking_lot::Mutex;

/// Operation on one object, as its client saw it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Operation {
    /// Name of the object.
    pub key: String,
    /// Read or write.
    pub kind: Kind,
    /// When the client sent the request.
    pub started: Instant,
    /// When the client got the response; `None` if the outcome is unknown.
    pub finished: Option<Instant>,
    /// Revision of the object in the response.
    pub revision: Option<u64>,
    /// Value that was written or read.
    pub value: String,
}

/// Kind of an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// Sets the object to a unique value.
    Write,
    /// Reads the object.
    Read,
}

/// All operations of a test.
#[derive(Default)]
pub struct History(Mutex<Vec<Operation>>);

/// Numbers of operations.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Summary {
    /// Acknowledged writes.
    pub writes: usize,
    /// Successful reads.
    pub reads: usize,
    /// Writes with an unknown outcome.
    pub unknown: usize,
}

impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} writes, {} reads, {} unknown",
            self.writes, self.reads, self.unknown
        )
    }
}

// === impl History ===

impl History {
    /// Adds a finished operation.
    pub fn add(&self, operation: Operation) {
        self.0.lock().push(operation);
    }

    /// Times of the last acknowledged write before `moment` and of the first one after it.
    pub fn gap(&self, moment: Instant) -> (Option<Instant>, Option<Instant>) {
        let all = self.0.lock();
        let writes = || {
            all.iter()
                .filter(|one| one.kind == Kind::Write)
                .filter_map(|one| one.finished)
        };
        (
            writes().filter(|at| *at <= moment).max(),
            writes().filter(|at| *at > moment).min(),
        )
    }

    /// Acknowledged writes by object: revisions and values.
    pub fn acknowledged(&self) -> BTreeMap<String, BTreeMap<u64, String>> {
        let all = self.0.lock();
        let mut found: BTreeMap<String, BTreeMap<u64, String>> = BTreeMap::new();
        for one in all.iter().filter(|one| one.kind == Kind::Write) {
            if let Some(revision) = one.revision {
                found
                    .entry(one.key.clone())
                    .or_default()
                    .insert(revision, one.value.clone());
            }
        }
        found
    }

    /// Checks that the history is linearizable.
    ///
    /// # Errors
    /// If it is not; names the operations that contradict each other.
    pub fn check(&self) -> Result<Summary> {
        let all = self.0.lock();
        let mut by_key: BTreeMap<&str, Vec<&Operation>> = BTreeMap::new();
        for operation in all.iter() {
            by_key.entry(&operation.key).or_default().push(operation);
        }
        let mut summary = Summary::default();
        for operations in by_key.values() {
            check_values(operations)?;
            check_times(operations)?;
        }
        for operation in all.iter() {
            match (operation.kind, operation.revision) {
                (Kind::Write, Some(_)) => summary.writes += 1,
                (Kind::Write, None) => summary.unknown += 1,
                (Kind::Read, _) => summary.reads += 1,
            }
        }
        Ok(summary)
    }
}

/// Checks that each revision has one value and that this value was written by a client.
fn check_values(operations: &[&Operation]) -> Result<()> {
    let mut values: BTreeMap<u64, &Operation> = BTreeMap::new();
    for operation in operations {
        let Some(revision) = operation.revision else {
            continue;
        };
        match values.get(&revision) {
            Some(known) if known.value != operation.value => {
                bail!("two values with the same revision: {known:?} and {operation:?}")
            }
            Some(known) if known.kind == Kind::Write && operation.kind == Kind::Write => {
                bail!("two writes with the same revision: {known:?} and {operation:?}")
            }
            _ => drop(values.insert(revision, operation)),
        }
        let written = |one: &&&Operation| one.kind == Kind::Write && one.value == operation.value;
        ensure!(
            operations.iter().any(|one| written(&one)),
            "read a value that was never written: {operation:?}"
        );
    }
    Ok(())
}

/// Checks real-time order. If an operation finished before another one started, a later read must see the same or a
/// newer revision, and a later write must get a newer one.
fn check_times(operations: &[&Operation]) -> Result<()> {
    let mut by_end: Vec<&&Operation> = operations
        .iter()
        .filter(|one| one.finished.is_some())
        .collect();
    by_end.sort_by_key(|one| one.finished);
    let mut by_start: Vec<&&Operation> = operations
        .iter()
        .filter(|one| one.revision.is_some())
        .collect();
    by_start.sort_by_key(|one| one.started);
    let mut next: usize = 0;
    let mut highest: Option<&Operation> = None;
    for operation in by_start {
        while let Some(finished_before) = by_end
            .get(next)
            .filter(|one| one.finished < Some(operation.started))
        {
            if finished_before.revision > highest.and_then(|one| one.revision) {
                highest = Some(finished_before);
            }
            next += 1;
        }
        let Some(highest) = highest else { continue };
        let is_consistent = match operation.kind {
            Kind::Read => operation.revision >= highest.revision,
            Kind::Write => operation.revision > highest.revision,
        };
        ensure!(
            is_consistent,
            "the later operation saw an older state: {highest:?}, then {operation:?}"
        );
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    /// Checks a history of lines `KIND START-END REVISION VALUE`, with times in milliseconds and `?` for unknown.
    fn check(lines: &[&str], is_linearizable: bool) {
        let start = Instant::now();
        let history = History::default();
        for line in lines {
            let words: Vec<&str> = line.split(' ').collect();
            let (from, to) = words[1].split_once('-').unwrap();
            let at = |text: &str| start + Duration::from_millis(text.parse().unwrap());
            history.add(Operation {
                key: "k".to_owned(),
                kind: if words[0] == "write" {
                    Kind::Write
                } else {
                    Kind::Read
                },
                started: at(from),
                finished: (to != "?").then(|| at(to)),
                revision: words[2].parse().ok(),
                value: words[3].to_owned(),
            });
        }
        assert_eq!(
            history.check().is_ok(),
            is_linearizable,
            "{lines:?}: {:?}",
            history.check()
        );
    }

    #[test]
    fn history_is_linearizable() {
        check(&["write 0-1 5 a", "read 2-3 5 a"], true);
        check(&["write 0-1 5 a", "write 2-3 6 b", "read 4-5 5 a"], false);
        check(
            &[
                "write 0-1 5 a",
                "write 2-9 6 b",
                "read 4-5 5 a",
                "read 6-7 6 b",
            ],
            true,
        );
        check(
            &[
                "write 0-1 5 a",
                "write 2-9 6 b",
                "read 4-5 6 b",
                "read 6-7 5 a",
            ],
            false,
        );
        check(&["write 0-1 5 a", "write 2-3 4 b"], false);
        check(&["write 0-? ? a", "read 2-3 5 a"], true);
        check(&["read 2-3 5 a"], false);
        check(&["write 0-1 5 a", "write 0-1 5 b"], false);
        check(&["write 0-1 5 a", "read 2-3 5 b", "write 0-? ? b"], false);
    }
}
