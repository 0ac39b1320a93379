//! Entries of a table. Of the kinds that are stored packed, only the objects that were used last are also stored unpacked.

use std::collections::VecDeque;
use std::sync::{Arc, OnceLock};

use api_typed::object::{ObjectKey as Key, TypedObject};
use client_core::packed_object::Packed;
use jiff::{SignedDuration, Timestamp};

/// Number of objects of a kind that stay unpacked. A pod or a workload needs 10 to 15 KB.
const UNPACKED_OBJECTS: usize = 256;

/// In a large cluster, one object in so many stays unpacked. The replacement of a pod causes several reconciles of its
/// workload, and many workloads change at the same time.
const OBJECTS_PER_UNPACKED_OBJECT: usize = 32;

/// Time for which more objects stay unpacked after a reconcile or a watch has needed more.
const RAISED_LIMIT_DURATION: SignedDuration = SignedDuration::from_secs(10);

/// Object in a table.
pub(super) enum Entry<K> {
    /// Object of a kind that is not packed, or from the response to a write.
    Plain(Arc<K>),
    /// Packed object from the informer.
    Packed(Arc<PackedEntry<K>>),
}

/// Object that is unpacked when it is first read.
pub(super) struct PackedEntry<K> {
    packed: Arc<dyn Packed<K>>,
    object: OnceLock<Arc<K>>,
}

/// Keys of the unpacked entries of a table and its snapshots.
#[derive(Default)]
pub(super) struct UnpackedKeys {
    /// The oldest is first.
    keys: VecDeque<Key>,
    /// Number of entries that reads have unpacked so far.
    reads: usize,
    /// Limit that replaces [`UNPACKED_OBJECTS`], and when it was set.
    raised_limit: Option<(usize, Timestamp)>,
}

// === impl Entry ===

impl<K> Entry<K> {
    /// Returns the entry of a packed object, without unpacking it.
    pub(super) fn packed(packed: Arc<dyn Packed<K>>) -> Self {
        Self::Packed(Arc::new(PackedEntry { packed, object: OnceLock::new() }))
    }
}

impl<K> Clone for Entry<K> {
    fn clone(&self) -> Self {
        match self {
            Self::Plain(object) => Self::Plain(Arc::clone(object)),
            Self::Packed(entry) => Self::Packed(Arc::clone(entry)),
        }
    }
}

impl<K: TypedObject> Entry<K> {
    /// Returns the object. If it has to be unpacked for that, `on_unpack` is called with its key.
    pub(super) fn object(&self, on_unpack: impl FnOnce(&Key)) -> &Arc<K> {
        match self {
            Self::Plain(object) => object,
            Self::Packed(entry) => entry.object.get_or_init(|| {
                on_unpack(entry.packed.key());
                Arc::new(entry.packed.unpack())
            }),
        }
    }

    /// Returns the revision of the object, without unpacking it.
    pub(super) fn revision(&self) -> Option<u64> {
        match self {
            Self::Plain(object) => object.revision(),
            Self::Packed(entry) => entry.packed.revision(),
        }
    }

    /// Whether the entry has an unpacked copy of a packed object.
    pub(super) fn is_unpacked(&self) -> bool {
        matches!(self, Self::Packed(entry) if entry.object.get().is_some())
    }

    /// Returns an equal entry without an unpacked copy; `None` if the object is not packed.
    pub(super) fn without_copy(&self) -> Option<Self> {
        let Self::Packed(entry) = self else { return None };
        Some(Self::packed(Arc::clone(&entry.packed)))
    }
}

// === impl UnpackedKeys ===

impl UnpackedKeys {
    /// Records that a change has unpacked an entry.
    pub(super) fn add_changed(&mut self, key: &Key) {
        self.keys.push_back(key.clone());
    }

    /// Records that a read has unpacked an entry.
    pub(super) fn add_read(&mut self, key: &Key) {
        self.keys.push_back(key.clone());
        self.reads = self.reads.wrapping_add(1);
    }

    /// Returns the number of entries that reads have unpacked so far.
    pub(super) fn reads(&self) -> usize {
        self.reads
    }

    /// Makes room for the objects that one reconcile has unpacked. Otherwise each reconcile of a large workload would
    /// unpack all its pods again. The same goes for a watch that reads the workloads of a namespace.
    pub(super) fn make_room(&mut self, count: usize, now: Timestamp) {
        let needed = count.saturating_mul(2);
        if needed > self.limit(now) {
            self.raised_limit = Some((needed, now));
        }
    }

    /// Removes and returns the oldest keys above the limit for a table with so many `objects`.
    pub(super) fn take_excess(&mut self, objects: usize, now: Timestamp) -> Vec<Key> {
        let limit = self.limit(now).max(objects / OBJECTS_PER_UNPACKED_OBJECT);
        let excess = self.keys.drain(..self.keys.len().saturating_sub(limit)).collect();
        self.keys.shrink_to(limit.saturating_mul(4));
        excess
    }

    fn limit(&self, now: Timestamp) -> usize {
        // The clock may have been set back.
        let raised =
            self.raised_limit.filter(|(_, at)| now.duration_since(*at).abs() < RAISED_LIMIT_DURATION);
        raised.map_or(UNPACKED_OBJECTS, |(limit, _)| limit)
    }
}

#[test]
fn more_pods_stay_unpacked_in_a_large_cluster() {
    let mut unpacked = UnpackedKeys::default();
    (0..1000).for_each(|_| unpacked.add_changed(&Key::new("a", "b")));
    assert_eq!(unpacked.take_excess(900 * OBJECTS_PER_UNPACKED_OBJECT, Timestamp::UNIX_EPOCH).len(), 100);
    assert_eq!(unpacked.take_excess(1000, Timestamp::UNIX_EPOCH).len(), 900 - UNPACKED_OBJECTS);
}
