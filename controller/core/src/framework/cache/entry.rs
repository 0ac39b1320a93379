//! Entries of a table. Pods are stored packed, and only those that were used last are also stored unpacked.

use std::collections::VecDeque;
use std::sync::{Arc, OnceLock};

use api_typed::object::{ObjectKey as Key, TypedObject};
use client_core::packed_pod::PackedPod;
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::Pod;

/// Number of pods that stay unpacked. Each needs about 10 KB.
const UNPACKED_PODS: usize = 512;

/// In a large cluster, one pod in so many stays unpacked. The replacement of a pod causes several reconciles of its
/// workload, and many workloads change at the same time.
const PODS_PER_UNPACKED_POD: usize = 32;

/// Time for which more pods stay unpacked after a reconcile has needed more.
const RAISED_LIMIT_DURATION: SignedDuration = SignedDuration::from_secs(10);

/// Object in a table.
pub(super) enum Entry<K> {
    /// Object of any kind but Pod, or a pod from the response to a write.
    Plain(Arc<K>),
    /// Pod from the informer.
    Packed(Arc<PackedEntry<K>>),
}

/// Pod that is unpacked when it is first read. `K` is [`Pod`].
pub(super) struct PackedEntry<K> {
    pod: Arc<PackedPod>,
    unpack: fn(&PackedPod) -> K,
    object: OnceLock<Arc<K>>,
}

/// Keys of the unpacked entries of a table and its snapshots.
#[derive(Default)]
pub(super) struct UnpackedKeys {
    /// The oldest is first.
    keys: VecDeque<Key>,
    /// Number of entries that reads have unpacked so far.
    reads: usize,
    /// Limit that replaces [`UNPACKED_PODS`], and when it was set.
    raised_limit: Option<(usize, Timestamp)>,
}

// === impl Entry ===

impl Entry<Pod> {
    /// Returns the entry of a pod, without unpacking it.
    pub(super) fn packed(pod: Arc<PackedPod>) -> Self {
        Self::Packed(Arc::new(PackedEntry { pod, unpack: PackedPod::unpack, object: OnceLock::new() }))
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
                on_unpack(entry.pod.key());
                Arc::new((entry.unpack)(&entry.pod))
            }),
        }
    }

    /// Returns the revision of the object, without unpacking it.
    pub(super) fn revision(&self) -> Option<u64> {
        match self {
            Self::Plain(object) => object.revision(),
            Self::Packed(entry) => entry.pod.revision(),
        }
    }

    /// Whether the entry has an unpacked copy of a packed pod.
    pub(super) fn is_unpacked(&self) -> bool {
        matches!(self, Self::Packed(entry) if entry.object.get().is_some())
    }

    /// Returns an equal entry without an unpacked copy; `None` if the object is not packed.
    pub(super) fn without_copy(&self) -> Option<Self> {
        let Self::Packed(entry) = self else { return None };
        let (pod, unpack) = (Arc::clone(&entry.pod), entry.unpack);
        Some(Self::Packed(Arc::new(PackedEntry { pod, unpack, object: OnceLock::new() })))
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

    /// Makes room for the pods that one reconcile has unpacked. Otherwise each reconcile of a large workload would
    /// unpack all its pods again.
    pub(super) fn make_room(&mut self, count: usize, now: Timestamp) {
        let needed = count.saturating_mul(2);
        if needed > self.limit(now) {
            self.raised_limit = Some((needed, now));
        }
    }

    /// Removes and returns the oldest keys above the limit for a table with so many `pods`.
    pub(super) fn take_excess(&mut self, pods: usize, now: Timestamp) -> Vec<Key> {
        let limit = self.limit(now).max(pods / PODS_PER_UNPACKED_POD);
        let excess = self.keys.drain(..self.keys.len().saturating_sub(limit)).collect();
        self.keys.shrink_to(limit.saturating_mul(4));
        excess
    }

    fn limit(&self, now: Timestamp) -> usize {
        // The clock may have been set back.
        let raised =
            self.raised_limit.filter(|(_, at)| now.duration_since(*at).abs() < RAISED_LIMIT_DURATION);
        raised.map_or(UNPACKED_PODS, |(limit, _)| limit)
    }
}

#[test]
fn more_pods_stay_unpacked_in_a_large_cluster() {
    let mut unpacked = UnpackedKeys::default();
    (0..1000).for_each(|_| unpacked.add_changed(&Key::new("a", "b")));
    assert_eq!(unpacked.take_excess(900 * PODS_PER_UNPACKED_POD, Timestamp::UNIX_EPOCH).len(), 100);
    assert_eq!(unpacked.take_excess(1000, Timestamp::UNIX_EPOCH).len(), 900 - UNPACKED_PODS);
}
