//! Events of the store: one per applied operation.

use bytes::Bytes;

/// Change of one key. Each revision has exactly one event.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KvEvent {
    /// Revision of the change.
    pub revision: u64,
    /// Changed key.
    pub key: Bytes,
    /// New and previous value.
    pub change: KvChange,
    /// Metadata of the replaced entry, needed to undo the event.
    pub(crate) previous_meta: Option<PreviousMeta>,
}

/// Type of change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum KvChange {
    /// The key was created or updated.
    Put {
        /// New value, with its revision inserted.
        value: Bytes,
        /// Replaced value, if the key existed.
        previous: Option<Bytes>,
    },
    /// The key was deleted.
    Delete {
        /// Last value, with the revision of the deletion inserted.
        final_value: Bytes,
        /// Last value as it was stored.
        previous: Bytes,
    },
}

/// Metadata of a replaced or deleted entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct PreviousMeta {
    pub(crate) create_revision: u64,
    pub(crate) revision: u64,
    pub(crate) expires_at_ms: i64,
    pub(crate) revision_offset: u32,
}

// === impl KvEvent ===

impl KvEvent {
    /// Creates an event for tests of event consumers.
    /// [`EventHistory`](crate::history::EventHistory) cannot undo it.
    pub fn for_tests(revision: u64, key: impl Into<Bytes>, change: KvChange) -> Self {
        Self {
            revision,
            key: key.into(),
            change,
            previous_meta: None,
        }
    }

    /// Returns the value before the change, or `None` if the change created the key.
    pub fn previous(&self) -> Option<&Bytes> {
        match &self.change {
            KvChange::Put { previous, .. } => previous.as_ref(),
            KvChange::Delete { previous, .. } => Some(previous),
        }
    }

    /// Approximate memory of an event in addition to its key and values.
    pub(crate) const OVERHEAD: usize = 192;

    /// Returns the approximate memory use in bytes.
    pub fn size(&self) -> usize {
        let values = match &self.change {
            KvChange::Put { value, previous } => {
                value.len() + previous.as_ref().map_or(0, Bytes::len)
            }
            KvChange::Delete {
                final_value,
                previous,
            } => final_value.len() + previous.len(),
        };
        values + self.key.len() + Self::OVERHEAD
    }
}
