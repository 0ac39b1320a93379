//! Immutable snapshot of all live keys at one revision. Cheap to clone.

use std::ops::Bound;

use bytes::Bytes;
use imbl::OrdMap;

use crate::event::PreviousMeta;
use crate::hash;
use crate::stored_value::StoredValue;

/// Revision of an empty store. It is not 0, so that 0 can mean "any revision".
pub const INITIAL_REVISION: u64 = 1;

// These values stand for `None` in a `KeyValue`, where an `Option` would need more memory per key.
const NO_EXPIRY: i64 = i64::MAX;
const NO_REVISION_OFFSET: u32 = u32::MAX;

/// Live value of a key, with its metadata.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyValue {
    stored: StoredValue,
    /// Revision at which the key was created.
    pub create_revision: u64,
    /// Revision of the last write.
    pub mod_revision: u64,
    expires_at_ms: i64,
    revision_offset: u32,
}

/// All live keys at one revision. Clones share their memory.
#[derive(Clone, Debug)]
pub struct Snapshot {
    pub(crate) objects: OrdMap<Bytes, KeyValue>,
    pub(crate) revision: u64,
    pub(crate) compacted_revision: u64,
    pub(crate) hash: u64,
    pub(crate) data_bytes: u64,
}

// === impl KeyValue ===

impl KeyValue {
    pub(crate) fn new(
        value: Bytes,
        create_revision: u64,
        mod_revision: u64,
        expires_at_ms: Option<i64>,
        revision_offset: Option<u32>,
    ) -> Self {
        Self {
            stored: value.into(),
            create_revision,
            mod_revision,
            expires_at_ms: expires_at_ms.unwrap_or(NO_EXPIRY),
            revision_offset: revision_offset.unwrap_or(NO_REVISION_OFFSET),
        }
    }

    /// Returns the value, with its revision inserted. This can be a copy: see [`StoredValue`].
    pub fn value(&self) -> Bytes {
        self.stored.bytes()
    }

    /// Returns the length of the value in bytes.
    pub fn value_len(&self) -> usize {
        self.stored.len()
    }

    /// Returns the value without unpacking it.
    pub fn stored(&self) -> &StoredValue {
        &self.stored
    }

    /// Returns this entry with another form of the same value.
    pub(crate) fn with_stored(self, stored: StoredValue) -> Self {
        Self { stored, ..self }
    }

    fn unpacked(self) -> Self {
        if self.stored.is_packed() {
            Self {
                stored: self.value().into(),
                ..self
            }
        } else {
            self
        }
    }

    /// Returns when the key expires, in milliseconds since the Unix epoch.
    pub fn expires_at_ms(&self) -> Option<i64> {
        match self.expires_at_ms {
            NO_EXPIRY => None,
            time_ms => Some(time_ms),
        }
    }

    /// Returns the offset of the decimal revision in the value.
    pub fn revision_offset(&self) -> Option<u32> {
        match self.revision_offset {
            NO_REVISION_OFFSET => None,
            offset => Some(offset),
        }
    }

    pub(crate) fn previous_meta(&self) -> PreviousMeta {
        PreviousMeta {
            create_revision: self.create_revision,
            revision: self.mod_revision,
            expires_at_ms: self.expires_at_ms,
            revision_offset: self.revision_offset,
        }
    }

    pub(crate) fn from_previous(value: Bytes, previous_meta: PreviousMeta) -> Self {
        Self {
            stored: value.into(),
            create_revision: previous_meta.create_revision,
            mod_revision: previous_meta.revision,
            expires_at_ms: previous_meta.expires_at_ms,
            revision_offset: previous_meta.revision_offset,
        }
    }
}

// === impl Snapshot ===

impl Default for Snapshot {
    fn default() -> Self {
        Self {
            objects: OrdMap::new(),
            revision: INITIAL_REVISION,
            compacted_revision: INITIAL_REVISION,
            hash: 0,
            data_bytes: 0,
        }
    }
}

impl Snapshot {
    /// Creates a snapshot with these keys and values. They get consecutive revisions.
    pub fn for_tests<K: Into<Bytes>, V: Into<Bytes>>(
        objects: impl IntoIterator<Item = (K, V)>,
    ) -> Self {
        let mut snapshot = Self::default();
        for (key, value) in objects {
            snapshot.revision += 1;
            let entry = KeyValue::new(
                value.into(),
                snapshot.revision,
                snapshot.revision,
                None,
                None,
            );
            snapshot.put(key.into(), entry);
        }
        snapshot
    }

    /// Returns the revision of the last write in this snapshot.
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// Returns the compacted revision at the time of the snapshot: events up to and including it
    /// were no longer available.
    pub fn compacted_revision(&self) -> u64 {
        self.compacted_revision
    }

    /// Returns this snapshot with another compacted revision.
    pub fn with_compacted_revision(mut self, revision: u64) -> Self {
        self.compacted_revision = revision;
        self
    }

    /// Returns this snapshot without the keys that have this prefix. There are no events for the
    /// removal, so this is only for the initial state of a new cluster.
    pub fn without_prefix(mut self, prefix: &[u8]) -> Self {
        let keys: Vec<Bytes> = self.prefix(prefix).map(|(key, _)| key.clone()).collect();
        for key in keys {
            self.remove(&key);
        }
        self
    }

    /// Returns the state hash: the sum of the hashes of all live (key, revision, value).
    pub fn hash(&self) -> u64 {
        self.hash
    }

    /// Returns the size of all live keys and values in bytes.
    pub fn data_bytes(&self) -> u64 {
        self.data_bytes
    }

    /// Returns the number of live keys.
    pub fn len(&self) -> usize {
        self.objects.len()
    }

    /// Returns whether there are no live keys.
    pub fn is_empty(&self) -> bool {
        self.objects.is_empty()
    }

    /// Returns the live value of a key.
    pub fn get(&self, key: &[u8]) -> Option<&KeyValue> {
        self.objects.get(key)
    }

    /// Returns the live keys from `from` (inclusive) to `to` (exclusive), in order. Empty if `to`
    /// is not greater than `from`.
    pub fn range<'a>(
        &'a self,
        from: &[u8],
        to: &[u8],
    ) -> impl Iterator<Item = (&'a Bytes, &'a KeyValue)> + use<'a> {
        let upper = Bound::Excluded(to.max(from));
        self.objects
            .range::<_, [u8]>((Bound::Included(from), upper))
    }

    /// Returns the live keys with this prefix, in order.
    pub fn prefix<'a>(
        &'a self,
        prefix: &[u8],
    ) -> impl Iterator<Item = (&'a Bytes, &'a KeyValue)> + use<'a> {
        let end = prefix_end(prefix);
        let upper = end.as_deref().map_or(Bound::Unbounded, Bound::Excluded);
        self.objects
            .range::<_, [u8]>((Bound::Included(prefix), upper))
    }

    /// Returns clones of this snapshot's key and entry if they equal the arguments, so that both
    /// snapshots share the memory. Otherwise returns the arguments.
    pub(crate) fn reuse_if_equal(&self, key: Bytes, entry: KeyValue) -> (Bytes, KeyValue) {
        match self.objects.get_key_value(&key[..]) {
            Some((own_key, own_entry)) if *own_entry == entry => {
                (own_key.clone(), own_entry.clone())
            }
            _ => (key, entry),
        }
    }

    /// Stores an entry and updates hash and size. Returns the replaced entry, unpacked.
    pub(crate) fn put(&mut self, key: Bytes, entry: KeyValue) -> Option<KeyValue> {
        self.hash = self
            .hash
            .wrapping_add(hash::entry(&key, entry.mod_revision, &entry.value()));
        self.data_bytes += (key.len() + entry.value_len()) as u64;

        let previous = self.objects.insert(key.clone(), entry)?.unpacked();
        self.subtract(&key, &previous);
        Some(previous)
    }

    /// Removes an entry and updates hash and size. Returns the removed entry, unpacked.
    pub(crate) fn remove(&mut self, key: &[u8]) -> Option<(Bytes, KeyValue)> {
        let (key, previous) = self.objects.remove_with_key(key)?;
        let previous = previous.unpacked();
        self.subtract(&key, &previous);
        Some((key, previous))
    }

    /// Removes the contribution of an entry from the hash and the size.
    fn subtract(&mut self, key: &[u8], previous: &KeyValue) {
        self.hash =
            self.hash
                .wrapping_sub(hash::entry(key, previous.mod_revision, &previous.value()));
        self.data_bytes -= (key.len() + previous.value_len()) as u64;
    }
}

/// Returns the first key after all keys with this prefix, or `None` if there is none.
pub fn prefix_end(prefix: &[u8]) -> Option<Vec<u8>> {
    let last = prefix.iter().rposition(|byte| *byte != u8::MAX)?;
    let mut end = prefix[..=last].to_vec();
    end[last] += 1;
    Some(end)
}
