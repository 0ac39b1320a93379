//! Deterministic state machine: applies commands in log order, with the same result on each member.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use crate::command::{Command, ProposalId, RaftRequest};
use crate::corruption_check::CorruptionChecker;
use crate::event::{KvChange, KvEvent};
use crate::membership::Membership;
use crate::packing::Sweeper;
use crate::snapshot::{KeyValue, Snapshot};
use crate::txn::{Compare, Condition, Op, Txn, TxnOutcome, Value};

/// Upper bound for the size of an expired key in a command, in addition to the key itself.
const EXPIRED_KEY_OVERHEAD: usize = 32;

/// Replicated state: live keys, log position, sessions for deduplication, and members.
#[derive(Clone, Debug, Default)]
pub struct StateMachine {
    pub(crate) live: Snapshot,
    pub(crate) applied: LogPosition,
    pub(crate) sessions: BTreeMap<u64, ClientSession>,
    pub(crate) members: Membership,
    pub(crate) corruption_checker: CorruptionChecker,
    /// Keys that expire, ordered by their expiry time in milliseconds.
    expiries: BTreeSet<(i64, Bytes)>,
    /// The sweeper *packs* values: it compresses them in memory as deltas to similar values (see
    /// `packing.rs`). It is not replicated, because packing changes only how this member holds its
    /// values.
    sweeper: Sweeper,
}

/// Position in the Raft log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LogPosition {
    /// Index of the last applied entry.
    pub index: u64,
    /// Term of that entry.
    pub term: u64,
}

/// Record of the applied commands of one member: the newest command, and a window of older
/// commands.
///
/// An *incarnation* is a number that grows each time the process of a member starts. A running
/// process also takes a new one if it finds that an earlier process had a higher one.
///
/// Commands older than the window, or of an earlier incarnation, count as applied. A command is
/// therefore never applied twice, but a command that arrives very late is not applied at all.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ClientSession {
    /// Newest incarnation of the member.
    pub incarnation: u64,
    /// Highest applied sequence number of that incarnation.
    pub highest: u64,
    /// Bit n is set if sequence number `highest - n` was applied.
    pub window: u64,
}

// === impl ClientSession ===

impl ClientSession {
    /// Size of the window: a command can still be applied if it is less than this far behind the
    /// newest command.
    pub const WINDOW: u64 = 64;

    /// Returns whether a command was applied before, or is too old to know.
    fn counts_as_applied(&self, origin: ProposalId) -> bool {
        // A trial on a copy follows the rules of `mark_applied` without changing this session.
        let mut trial = *self;
        let is_new = trial.mark_applied(origin);
        !is_new
    }

    /// Marks a command as applied. Returns `false` if it was applied before, or is too old to know.
    fn mark_applied(&mut self, origin: ProposalId) -> bool {
        if origin.incarnation < self.incarnation {
            return false;
        }
        if origin.incarnation > self.incarnation {
            *self = Self {
                incarnation: origin.incarnation,
                highest: origin.sequence,
                window: 1,
            };
            return true;
        }

        if origin.sequence > self.highest {
            let ahead = origin.sequence - self.highest;
            let shifted = if ahead < Self::WINDOW {
                self.window << ahead
            } else {
                0
            };
            self.window = shifted | 1;
            self.highest = origin.sequence;
            return true;
        }

        let behind = self.highest - origin.sequence;
        let seen = behind >= Self::WINDOW || self.window & (1 << behind) != 0;
        if !seen {
            self.window |= 1 << behind;
        }
        !seen
    }
}

// === impl StateMachine ===

impl StateMachine {
    /// Creates an empty state.
    pub fn new() -> Self {
        Self::default()
    }

    /// Creates a state for a simulation. The new state shares its memory with `snapshot`. The keys
    /// that it inherits from `snapshot` never expire, because they are not added to `expiries`.
    pub fn fork(snapshot: &Snapshot) -> Self {
        Self {
            live: snapshot.clone(),
            ..Self::default()
        }
    }

    /// Creates a state from the contents of a checkpoint.
    pub(crate) fn restore(
        live: Snapshot,
        applied: LogPosition,
        sessions: BTreeMap<u64, ClientSession>,
        members: Membership,
    ) -> Self {
        let expiring = live
            .objects
            .iter()
            .filter_map(|(key, entry)| Some((entry.expires_at_ms()?, key.clone())));
        let expiries = expiring.collect();
        let corruption_checker = CorruptionChecker::default();
        let sweeper = Sweeper::after_loading(&live);
        Self {
            live,
            applied,
            sessions,
            members,
            corruption_checker,
            expiries,
            sweeper,
        }
    }

    /// Packs some of the values that have not changed for a moment, to save memory. Returns the
    /// time until the next call, or `None` if there is nothing to do until more is written.
    pub fn pack_values(&mut self) -> Option<Duration> {
        self.sweeper.step(&mut self.live)
    }

    /// Packs all values at once if many were written. This takes long, so it is only for the replay
    /// of the log.
    pub(crate) fn pack_replayed_values(&mut self) {
        self.sweeper.catch_up(&mut self.live);
    }

    /// Returns the live keys. Cheap.
    pub fn snapshot(&self) -> &Snapshot {
        &self.live
    }

    /// Returns the position of the last applied entry.
    pub fn applied(&self) -> LogPosition {
        self.applied
    }

    /// Returns the members.
    pub fn members(&self) -> &Membership {
        &self.members
    }

    /// Returns the results of the corruption checks.
    pub fn corruption_checker(&self) -> &CorruptionChecker {
        &self.corruption_checker
    }

    /// Sets the position of the last applied entry.
    pub fn advance(&mut self, applied: LogPosition) {
        self.applied = applied;
    }

    /// Returns the minimum number for the next incarnation of a member.
    pub fn next_incarnation(&self, member: u64) -> u64 {
        self.sessions
            .get(&member)
            .map_or(1, |session| session.incarnation + 1)
    }

    /// Returns when the next key expires.
    pub fn next_expiry_ms(&self) -> Option<i64> {
        self.expiries.first().map(|(expiry_ms, _)| *expiry_ms)
    }

    /// Returns expired keys with their revisions, in the order of their expiry. The list is cut off
    /// so that it fits into one command of at most `limit` bytes.
    pub fn expired(&self, now_ms: i64, limit: usize) -> Vec<(Bytes, u64)> {
        let mut keys = Vec::new();
        let mut remaining_bytes = limit;
        for (expiry_ms, key) in &self.expiries {
            let bytes = key.len() + EXPIRED_KEY_OVERHEAD;
            if *expiry_ms > now_ms || bytes > remaining_bytes {
                break;
            }
            remaining_bytes -= bytes;
            if let Some(entry) = self.live.get(key) {
                keys.push((key.clone(), entry.mod_revision));
            }
        }
        keys
    }

    /// Applies the command in the log entry at `index` and appends its events. Returns one outcome
    /// per request, or `None` if the command was applied before.
    pub fn apply(
        &mut self,
        command: &Command,
        index: u64,
        events: &mut Vec<Arc<KvEvent>>,
    ) -> Option<Vec<TxnOutcome>> {
        if !self.mark_applied(command.origin) {
            return None;
        }

        let mut outcomes = Vec::with_capacity(command.requests.len());
        for request in &command.requests {
            outcomes.push(self.apply_request(request, command.origin.member, index, events));
        }
        Some(outcomes)
    }

    /// Applies one request that `member` proposed in the log entry at `index`.
    fn apply_request(
        &mut self,
        request: &RaftRequest,
        member: u64,
        index: u64,
        events: &mut Vec<Arc<KvEvent>>,
    ) -> TxnOutcome {
        match request {
            RaftRequest::Txn(txn) => return self.apply_txn(txn, events),
            RaftRequest::ExpireKeys(keys) => return self.expire(keys, events),
            RaftRequest::SetMemberInfo(info) => {
                // A removed member must not add itself again.
                if self.members.get(member).is_some() {
                    self.members.set(member, info.clone());
                }
            }
            RaftRequest::ComputeHash => self
                .corruption_checker
                .record_local_hash(index, self.hash()),
            RaftRequest::ReportHash { check_index, hash } => {
                self.corruption_checker
                    .record_hash(*check_index, member, *hash)
            }
        }
        TxnOutcome::Committed {
            revisions: Vec::new(),
        }
    }

    /// Returns whether the command was applied, or never will be.
    pub fn is_resolved(&self, origin: ProposalId) -> bool {
        self.sessions
            .get(&origin.member)
            .is_some_and(|session| session.counts_as_applied(origin))
    }

    /// Returns the hash for the corruption check: it covers the live keys and the revision.
    pub fn hash(&self) -> u64 {
        // Members compare this value with each other, so all of them must use the same formula,
        // including the rotation.
        self.live.hash.rotate_left(1) ^ self.live.revision
    }

    /// Applies a transaction without a log, for tests and simulations.
    pub fn commit(&mut self, txn: &Txn) -> (TxnOutcome, Vec<Arc<KvEvent>>) {
        let mut events = Vec::new();
        let outcome = self.apply_txn(txn, &mut events);
        (outcome, events)
    }

    fn mark_applied(&mut self, origin: ProposalId) -> bool {
        self.sessions
            .entry(origin.member)
            .or_default()
            .mark_applied(origin)
    }

    fn apply_txn(&mut self, txn: &Txn, events: &mut Vec<Arc<KvEvent>>) -> TxnOutcome {
        if let Some(failed_index) = txn
            .compares
            .iter()
            .position(|compare| !self.is_met(compare))
        {
            // The field `compare` holds the index of the first comparison that failed.
            return TxnOutcome::Conflict {
                compare: failed_index,
            };
        }

        let mut revisions = Vec::with_capacity(txn.ops.len());
        for op in &txn.ops {
            match op {
                Op::Put {
                    key,
                    value,
                    expires_at_ms,
                } => {
                    events.push(Arc::new(self.put(key, value, *expires_at_ms)));
                }
                Op::Delete { key } => {
                    if let Some(event) = self.delete(key) {
                        events.push(Arc::new(event));
                    }
                }
            }
            revisions.push(self.live.revision);
        }
        TxnOutcome::Committed { revisions }
    }

    /// Deletes expired keys, except the keys that were written again after the leader listed them.
    fn expire(&mut self, keys: &[(Bytes, u64)], events: &mut Vec<Arc<KvEvent>>) -> TxnOutcome {
        let mut revisions = Vec::new();
        for (key, revision) in keys {
            let mod_revision = self.live.get(key).map(|entry| entry.mod_revision);
            if mod_revision == Some(*revision)
                && let Some(event) = self.delete(key)
            {
                events.push(Arc::new(event));
                revisions.push(self.live.revision);
            }
        }
        TxnOutcome::Committed { revisions }
    }

    fn is_met(&self, compare: &Compare) -> bool {
        let mod_revision = self.live.get(&compare.key).map(|entry| entry.mod_revision);
        match compare.expect {
            Condition::Absent => mod_revision.is_none(),
            Condition::Present => mod_revision.is_some(),
            Condition::Revision(revision) => mod_revision == Some(revision),
        }
    }

    fn put(&mut self, key: &Bytes, value: &Value, expires_at_ms: Option<i64>) -> KvEvent {
        self.live.revision += 1;
        let revision = self.live.revision;
        let (bytes, revision_offset) = write_revision(value, revision);

        // Copy the key, so that the map and the events do not keep the buffer of the whole command
        // in memory.
        let (key, created) = match self.live.objects.get_key_value(&key[..]) {
            Some((stored_key, entry)) => (stored_key.clone(), entry.create_revision),
            None => (Bytes::copy_from_slice(key), revision),
        };
        let entry = KeyValue::new(
            bytes.clone(),
            created,
            revision,
            expires_at_ms,
            revision_offset,
        );
        let previous = self.live.put(key.clone(), entry);

        if let Some(expiry_ms) = previous.as_ref().and_then(KeyValue::expires_at_ms) {
            self.expiries.remove(&(expiry_ms, key.clone()));
        }
        // `KeyValue` stores "never" as `i64::MAX`, so such a key must not be listed as expiring.
        if let Some(expiry_ms) = expires_at_ms.filter(|expiry_ms| *expiry_ms != i64::MAX) {
            self.expiries.insert((expiry_ms, key.clone()));
        }

        let previous_meta = previous.as_ref().map(KeyValue::previous_meta);
        let change = KvChange::Put {
            value: bytes,
            previous: previous.map(|previous| previous.value()),
        };
        KvEvent {
            revision,
            key,
            change,
            previous_meta,
        }
    }

    fn delete(&mut self, key: &Bytes) -> Option<KvEvent> {
        let (key, previous) = self.live.remove(key)?;
        self.live.revision += 1;
        let revision = self.live.revision;
        if let Some(expiry_ms) = previous.expires_at_ms() {
            self.expiries.remove(&(expiry_ms, key.clone()));
        }

        let previous_meta = Some(previous.previous_meta());
        let change = KvChange::Delete {
            final_value: replace_revision(&previous, revision),
            previous: previous.value(),
        };
        Some(KvEvent {
            revision,
            key,
            change,
            previous_meta,
        })
    }
}

/// Inserts the decimal revision into a value that has a `revision_offset`, and returns the bytes
/// and that offset. This is how an object gets its `metadata.resourceVersion`: the writer cannot
/// fill it in, because the revision is only assigned when the write is applied.
fn write_revision(value: &Value, revision: u64) -> (Bytes, Option<u32>) {
    let Some(offset) = value.revision_offset else {
        return (Bytes::copy_from_slice(&value.bytes), None);
    };
    let offset = value.bytes.len().min(offset as usize);
    let (head, tail) = value.bytes.split_at(offset);
    (
        join_with_revision(head, revision, tail),
        Some(offset as u32),
    )
}

/// Returns the stored value with another revision.
fn replace_revision(entry: &KeyValue, revision: u64) -> Bytes {
    let Some(offset) = entry.revision_offset() else {
        return entry.value();
    };
    let value = entry.value();
    let (head, rest) = value.split_at(offset as usize);
    join_with_revision(head, revision, &rest[digits(entry.mod_revision)..])
}

/// Concatenates `head`, the decimal revision and `tail` in a buffer of exactly that size.
fn join_with_revision(head: &[u8], revision: u64, tail: &[u8]) -> Bytes {
    let width = digits(revision);
    let mut out = Vec::with_capacity(head.len() + width + tail.len());
    out.extend_from_slice(head);
    out.resize(head.len() + width, b'0');
    let mut remaining = revision;
    for digit in out[head.len()..].iter_mut().rev() {
        *digit += (remaining % 10) as u8;
        remaining /= 10;
    }
    out.extend_from_slice(tail);
    Bytes::from(out)
}

fn digits(number: u64) -> usize {
    number.checked_ilog10().map_or(1, |log| log as usize + 1)
}

#[cfg(test)]
mod tests;
