//! Recent events, for watches and paged lists. Compaction drops the oldest events, by size and age.
//!
//! Objects such as Leases and pod statuses are rewritten all the time, so full copies of each
//! version would be large. Therefore only the newest value is stored (in the live state); each
//! event keeps a delta to the value it replaced. Older values are rebuilt from newest to oldest
//! when a reader needs them.

mod rewind;

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;

use crate::delta::Delta;
use crate::event::{KvChange, KvEvent, PreviousMeta};
use crate::snapshot::{KeyValue, Snapshot};

/// Capacity, in events, below which the queue is never shrunk.
const MIN_CAPACITY: usize = 256;

/// Limits of the event history. When a limit is exceeded, the oldest events are dropped.
#[derive(Clone, Copy, Debug)]
pub struct HistoryLimits {
    /// Maximum memory of the events in bytes. A large store has more: see
    /// [`EventHistory::set_data_bytes`].
    pub bytes: usize,
    /// Maximum age of an event in milliseconds.
    pub age_ms: i64,
}

/// Recent events, one per revision.
#[derive(Debug)]
pub struct EventHistory {
    /// Events with their time in milliseconds, oldest first.
    events: VecDeque<(i64, StoredEvent)>,
    compacted_revision: u64,
    bytes: usize,
    limits: HistoryLimits,
    /// Size of the live keys and values.
    data_bytes: usize,
}

/// Requested events, and the later events that are needed to rebuild their values. Cheap to create;
/// [`EventSlice::events`] or [`EventSlice::rewind`] does the work.
#[derive(Debug)]
pub struct EventSlice {
    /// Requested revisions.
    revisions: Range<u64>,
    /// Events with their revisions, oldest first.
    stored: Vec<(u64, StoredEvent)>,
}

/// Events of the requested keys.
#[derive(Clone, Debug)]
pub struct EventsSince {
    /// Events, oldest first.
    pub events: Vec<Arc<KvEvent>>,
    /// Newest revision that was searched, also if it changed another key.
    pub newest: u64,
}

/// The requested revision has been compacted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("revision {requested} has been compacted; the oldest available revision is {oldest}")]
pub struct CompactedError {
    /// Requested revision.
    pub requested: u64,
    /// Oldest available revision.
    pub oldest: u64,
}

/// Compact form of an event.
#[derive(Clone, Debug)]
enum StoredEvent {
    /// Created a key. Its value is still live, with this length.
    Created { key: Bytes, length: u32 },
    /// Created a key. A later event contains the value as its previous value.
    CreatedThenReplaced { key: Bytes },
    /// Updated or deleted a key, with the previous value as a delta.
    Packed(Arc<DeltaEvent>),
    /// Complete event, if a delta would save nothing.
    Full(Arc<KvEvent>),
}

#[derive(Clone, Debug)]
struct DeltaEvent {
    key: Bytes,
    new_value: NewValue,
    previous_meta: PreviousMeta,
    /// Delta from the new to the previous value.
    delta: Delta,
    is_deletion: bool,
}

/// New value of an event. For a deletion: the last value, with the revision of the deletion.
#[derive(Clone, Debug)]
enum NewValue {
    /// The value itself. Only deletions need this, because their value is not live.
    Inline(Bytes),
    /// Still live, with this length. A reference to it would keep it in memory after it was packed.
    Live { length: usize },
    /// Contained in a later event as its previous value.
    InNextEvent,
}

// === impl HistoryLimits ===

impl Default for HistoryLimits {
    fn default() -> Self {
        Self {
            bytes: 32 << 20,
            age_ms: 5 * 60 * 1000,
        }
    }
}

// === impl EventHistory ===

impl EventHistory {
    /// Creates an empty history that starts after `revision`.
    pub fn new(revision: u64, limits: HistoryLimits) -> Self {
        Self {
            events: VecDeque::new(),
            compacted_revision: revision,
            bytes: 0,
            limits,
            data_bytes: 0,
        }
    }

    /// Returns the compacted revision: events up to and including it are no longer available.
    pub fn compacted_revision(&self) -> u64 {
        self.compacted_revision
    }

    /// Sets the size of the live keys and values. The events may use a quarter of that size, even
    /// if this exceeds the limit: a list of a large store takes longer, and must end before its
    /// revision is compacted.
    pub fn set_data_bytes(&mut self, bytes: u64) {
        self.data_bytes = usize::try_from(bytes).unwrap_or(usize::MAX);
    }

    /// Drops all events and restarts after `revision`.
    pub fn restart(&mut self, revision: u64) {
        *self = Self::new(revision, self.limits);
    }

    /// Appends the events of a batch and drops events beyond the limits.
    pub fn push(&mut self, events: &[Arc<KvEvent>], now_ms: i64) {
        for event in events {
            let stored = StoredEvent::new(event);
            if let Some(previous_meta) = event.previous_meta {
                self.drop_value(previous_meta.revision);
            }
            self.bytes += stored.size();
            self.events.push_back((now_ms, stored));
        }
        self.trim(now_ms);
    }

    /// Compacts the history: drops events beyond the limits.
    pub fn trim(&mut self, now_ms: i64) {
        let max_bytes = self.limits.bytes.max(self.data_bytes / 4);
        while let Some((time_ms, stored)) = self.events.front() {
            if self.bytes <= max_bytes && now_ms.saturating_sub(*time_ms) <= self.limits.age_ms {
                break;
            }
            self.bytes -= stored.size();
            self.compacted_revision += 1;
            self.events.pop_front();
        }

        // After a burst of writes, the empty slots would keep megabytes.
        if self.events.capacity() > MIN_CAPACITY.max(4 * self.events.len()) {
            self.events.shrink_to(2 * self.events.len());
        }
    }

    /// Returns the events after `revision`.
    ///
    /// # Errors
    /// Returns an error if `revision` was compacted.
    pub fn since(&self, revision: u64) -> Result<EventSlice, CompactedError> {
        self.since_matching(revision, |_| true)
    }

    /// Returns the events after `revision` whose keys match. Events of other keys are neither
    /// copied nor rebuilt.
    ///
    /// # Errors
    /// Returns an error if `revision` was compacted.
    pub fn since_matching(
        &self,
        revision: u64,
        matches: impl Fn(&[u8]) -> bool,
    ) -> Result<EventSlice, CompactedError> {
        let first = self.offset(revision)?;
        Ok(self.slice(first, self.events.len(), matches))
    }

    /// Returns the events that lead from revision `older` to revision `newer`.
    ///
    /// # Errors
    /// Returns an error if either revision was compacted.
    pub fn between(&self, older: u64, newer: u64) -> Result<EventSlice, CompactedError> {
        let first = self.offset(older)?;
        let end = self.offset(newer)?;
        Ok(self.slice(first.min(end), end, |_| true))
    }

    /// Returns the matching events at the offsets `first..end`, with all later matching events.
    ///
    /// Values are rebuilt only from later events of the same key, so the filter drops nothing that
    /// is needed.
    fn slice(&self, first: usize, end: usize, matches: impl Fn(&[u8]) -> bool) -> EventSlice {
        let revision = |offset: usize| self.compacted_revision + 1 + offset as u64;
        let mut stored = Vec::new();
        for (offset, (_, event)) in (first..).zip(self.events.range(first..)) {
            if matches(event.key()) {
                stored.push((revision(offset), event.clone()));
            }
        }
        EventSlice {
            revisions: revision(first)..revision(end),
            stored,
        }
    }

    /// Returns the offset in `events` of the first event after `revision`.
    fn offset(&self, revision: u64) -> Result<usize, CompactedError> {
        if revision < self.compacted_revision {
            return Err(CompactedError {
                requested: revision,
                oldest: self.compacted_revision,
            });
        }
        let offset = usize::try_from(revision - self.compacted_revision).unwrap_or(usize::MAX);
        Ok(offset.min(self.events.len()))
    }

    /// Drops the value of the event at `revision`: the newest event contains it as its previous
    /// value.
    fn drop_value(&mut self, revision: u64) {
        if revision <= self.compacted_revision {
            return;
        }
        let offset = usize::try_from(revision - self.compacted_revision - 1).unwrap_or(usize::MAX);
        let Some((_, stored)) = self.events.get_mut(offset) else {
            return;
        };
        self.bytes -= stored.size();
        stored.drop_value();
        self.bytes += stored.size();
    }
}

// === impl EventSlice ===

impl EventSlice {
    /// Returns about how much memory the rebuilt values of [`Self::events`] need. This can be much
    /// more than the history itself, if large objects had small changes.
    pub fn rebuilt_bytes(&self, live: &Snapshot) -> usize {
        let unpacked_len = |key: &Bytes| {
            live.get(key)
                .filter(|entry| entry.stored().is_packed())
                .map_or(0, KeyValue::value_len)
        };

        let rebuilt = self.stored.iter().map(|(_, stored)| match stored {
            StoredEvent::Created { key, .. } => unpacked_len(key),
            StoredEvent::CreatedThenReplaced { .. } | StoredEvent::Full(_) => 0,
            StoredEvent::Packed(packed) => match &packed.new_value {
                NewValue::Inline(value) => value.len(),
                NewValue::Live { length } => *length,
                NewValue::InNextEvent => live.get(&packed.key).map_or(0, KeyValue::value_len),
            },
        });
        rebuilt.sum()
    }

    /// Returns the events, oldest first. `live` must be the state at the time when this slice was
    /// created.
    pub fn events(self, live: &Snapshot) -> Vec<Arc<KvEvent>> {
        if self.revisions.is_empty() {
            return Vec::new();
        }

        // Values of the requested events, found as the previous values of later events.
        let mut replaced: BTreeMap<u64, Bytes> = BTreeMap::new();
        let mut events = Vec::new();
        for (revision, stored) in self.stored.iter().rev() {
            let is_requested = self.revisions.contains(revision);
            let replaced_revision = stored
                .replaced_revision()
                .filter(|revision| *revision >= self.revisions.start);
            if !is_requested && replaced_revision.is_none() {
                continue;
            }

            let event = stored.rebuild(*revision, live, &mut replaced);
            if let (Some(revision), Some(previous)) = (replaced_revision, event.previous()) {
                replaced.insert(revision, previous.clone());
            }
            if is_requested {
                events.push(event);
            }
        }

        events.reverse();
        events
    }

    /// Returns the events and the newest revision that was searched.
    pub fn recent(self, live: &Snapshot) -> EventsSince {
        let newest = self.revisions.end - 1;
        EventsSince {
            events: self.events(live),
            newest,
        }
    }
}

// === impl StoredEvent ===

impl StoredEvent {
    fn new(event: &Arc<KvEvent>) -> Self {
        let (new_value, previous, is_deletion) = match &event.change {
            KvChange::Put {
                value,
                previous: Some(previous),
            } => (value, previous, false),
            KvChange::Delete {
                final_value,
                previous,
            } => (final_value, previous, true),
            KvChange::Put {
                value,
                previous: None,
            } => {
                let length = u32::try_from(value.len()).unwrap_or(u32::MAX);
                return Self::Created {
                    key: event.key.clone(),
                    length,
                };
            }
        };

        let (Some(previous_meta), Some(delta)) =
            (event.previous_meta, Delta::diff(previous, new_value))
        else {
            return Self::Full(event.clone());
        };
        let new_value = if is_deletion {
            NewValue::Inline(new_value.clone())
        } else {
            NewValue::Live {
                length: new_value.len(),
            }
        };
        Self::Packed(Arc::new(DeltaEvent {
            key: event.key.clone(),
            new_value,
            previous_meta,
            delta,
            is_deletion,
        }))
    }

    fn key(&self) -> &Bytes {
        match self {
            Self::Created { key, .. } | Self::CreatedThenReplaced { key } => key,
            Self::Packed(packed) => &packed.key,
            Self::Full(event) => &event.key,
        }
    }

    /// Returns the revision of the event that wrote the replaced value.
    fn replaced_revision(&self) -> Option<u64> {
        match self {
            Self::Created { .. } | Self::CreatedThenReplaced { .. } => None,
            Self::Packed(packed) => Some(packed.previous_meta.revision),
            Self::Full(event) => Some(event.previous_meta?.revision),
        }
    }

    /// Returns the size that counts against the limit, in bytes. It includes a value that is still
    /// live, because the history has to hold that value once its key is deleted.
    fn size(&self) -> usize {
        match self {
            Self::Created { key, length } => *length as usize + key.len() + KvEvent::OVERHEAD,
            Self::CreatedThenReplaced { key } => key.len() + KvEvent::OVERHEAD,
            Self::Packed(packed) => {
                let new_value = match &packed.new_value {
                    NewValue::Inline(value) => value.len(),
                    NewValue::Live { length } => *length,
                    NewValue::InNextEvent => 0,
                };
                new_value + packed.delta.size() + packed.key.len() + KvEvent::OVERHEAD
            }
            Self::Full(event) => event.size(),
        }
    }

    /// Drops the new value, because a later event contains it. [`Self::Full`] stays as it is.
    fn drop_value(&mut self) {
        match self {
            Self::Created { key, .. } => *self = Self::CreatedThenReplaced { key: key.clone() },
            Self::CreatedThenReplaced { .. } | Self::Full(_) => {}
            Self::Packed(packed) => Arc::make_mut(packed).new_value = NewValue::InNextEvent,
        }
    }

    /// Rebuilds the event. `replaced` has the previous values of later events, by the revision that
    /// wrote them; the value of this event is removed from it.
    fn rebuild(
        &self,
        revision: u64,
        live: &Snapshot,
        replaced: &mut BTreeMap<u64, Bytes>,
    ) -> Arc<KvEvent> {
        // The value can always be rebuilt: a value that is no longer live is contained in the later
        // event that replaced it, and events are dropped oldest first.
        let mut take_value = || replaced.remove(&revision).unwrap_or_default();
        let live_value = || {
            live.get(self.key())
                .map(KeyValue::value)
                .unwrap_or_default()
        };

        let mut previous_meta = None;
        let change = match self {
            Self::Created { .. } => KvChange::Put {
                value: live_value(),
                previous: None,
            },
            Self::CreatedThenReplaced { .. } => KvChange::Put {
                value: take_value(),
                previous: None,
            },
            Self::Packed(packed) => {
                let new_value = match &packed.new_value {
                    NewValue::Inline(value) => value.clone(),
                    NewValue::Live { .. } => live_value(),
                    NewValue::InNextEvent => take_value(),
                };
                let previous = packed.delta.apply(&new_value).unwrap_or_default();
                previous_meta = Some(packed.previous_meta);
                if packed.is_deletion {
                    KvChange::Delete {
                        final_value: new_value,
                        previous,
                    }
                } else {
                    KvChange::Put {
                        value: new_value,
                        previous: Some(previous),
                    }
                }
            }
            Self::Full(event) => return event.clone(),
        };
        Arc::new(KvEvent {
            revision,
            key: self.key().clone(),
            change,
            previous_meta,
        })
    }
}

#[cfg(test)]
mod tests;
