//! Rebuilds an older snapshot by undoing one event at a time.

use super::{EventSlice, NewValue, StoredEvent};
use crate::packing::{MIN_STORE_BYTES, Packer};
use crate::snapshot::{KeyValue, Snapshot};

// === impl EventSlice ===

impl EventSlice {
    /// Returns the snapshot before the requested events. The slice must cover all keys, and end at
    /// the revision of `newer`.
    pub fn rewind(self, newer: &Snapshot) -> Snapshot {
        let mut snapshot = newer.clone();
        let is_large = newer.data_bytes() > MIN_STORE_BYTES;
        let requested = self
            .stored
            .iter()
            .filter(|(revision, _)| self.revisions.contains(revision));

        for (revision, stored) in requested.rev() {
            let key = stored.key();
            if let Some(mut entry) = stored.replaced_entry(&snapshot) {
                // Pack only the values that stay. A value that a requested event wrote is about to
                // be undone as well.
                if is_large && entry.mod_revision < self.revisions.start {
                    entry = Packer::at(&snapshot, key).pack(entry);
                }
                snapshot.put(key.clone(), entry);
            } else {
                snapshot.remove(key);
            }
            snapshot.revision = *revision - 1;
        }
        snapshot
    }
}

// === impl StoredEvent ===

impl StoredEvent {
    /// Returns the entry that this event replaced or deleted, or `None` if it created its key.
    /// `snapshot` is the state at the revision of the event.
    fn replaced_entry(&self, snapshot: &Snapshot) -> Option<KeyValue> {
        match self {
            Self::Created { .. } | Self::CreatedThenReplaced { .. } => None,
            Self::Packed(packed) => {
                let new_value = match &packed.new_value {
                    NewValue::Inline(value) => value.clone(),
                    NewValue::Live { .. } | NewValue::InNextEvent => {
                        snapshot.get(&packed.key)?.value()
                    }
                };
                // Cannot fail: the delta was made from this value.
                let previous = packed.delta.apply(&new_value).unwrap_or_default();
                Some(KeyValue::from_previous(previous, packed.previous_meta))
            }
            Self::Full(event) => Some(KeyValue::from_previous(
                event.previous()?.clone(),
                event.previous_meta?,
            )),
        }
    }
}
