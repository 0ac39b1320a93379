//! Entries of a table.
//!
//! Objects of numerous kinds are stored *packed*, in a compact encoding. Reading a packed object
//! *unpacks* it, and the entry keeps that copy for later reads. [`UnpackedKeys`] limits the number
//! of copies, and the oldest copies are dropped first.

use std::any::{Any, type_name};
use std::collections::VecDeque;
use std::sync::{Arc, OnceLock};

use api_typed::object::{Object, ObjectKey as Key};
use client_core::packed_object::Packed;
use client_core::reflector::wrong_type;
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

/// Number of objects of a kind that stay unpacked. A pod or a workload needs 10 to 15 KB.
const UNPACKED_OBJECTS: usize = 256;

/// In a large cluster, the limit of unpacked objects is the number of objects divided by this
/// value. Replacing a pod causes several reconciles of its workload, and many workloads change at
/// once.
const OBJECTS_PER_UNPACKED_OBJECT: usize = 32;

/// Time for which more objects stay unpacked after a reconcile or a watch has needed more.
const RAISED_LIMIT_DURATION: SignedDuration = SignedDuration::from_secs(10);

/// `Arc<K>` of any kind `K`.
pub(crate) trait SharedObject: Any + Send + Sync {
    /// Returns the metadata.
    fn metadata(&self) -> &ObjectMeta;

    /// Returns the `K`.
    fn as_any(&self) -> &dyn Any;
}

/// Object in a table, of any kind. Cloning is cheap.
#[derive(Clone)]
pub(crate) struct Entry(Arc<dyn StoredObject>);

/// Form in which an object is stored: a [`PackedEntry`] from an informer of packed objects,
/// otherwise an `Arc<K>`.
trait StoredObject: Send + Sync {
    /// Returns the object. If it has to be unpacked for that, `on_unpack` is called with its key.
    fn object(&self, on_unpack: &dyn Fn(&Key)) -> &dyn SharedObject;

    /// Returns the key, without unpacking the object.
    fn key(&self) -> Key;

    /// Returns the revision, without unpacking the object.
    fn revision(&self) -> Option<u64>;

    /// Whether there is an unpacked copy of a packed object.
    fn is_unpacked(&self) -> bool {
        false
    }

    /// Returns an equal entry without an unpacked copy; `None` if the object is not packed.
    fn without_copy(&self) -> Option<Entry> {
        None
    }
}

/// Object that is unpacked when it is first read.
struct PackedEntry<K, P> {
    packed: Arc<P>,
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

// === impl SharedObject ===

impl<K: Object> SharedObject for Arc<K> {
    fn metadata(&self) -> &ObjectMeta {
        K::metadata(self)
    }

    fn as_any(&self) -> &dyn Any {
        Arc::<K>::as_ref(self)
    }
}

impl dyn SharedObject {
    /// Returns an object that is known to be of kind `K`, because it is from the table of that
    /// kind.
    pub(crate) fn typed<K: Object>(&self) -> &Arc<K> {
        let Some(object) = (self as &dyn Any).downcast_ref() else {
            wrong_type(type_name::<K>())
        };
        object
    }
}

// === impl Entry ===

impl Entry {
    /// Returns the entry of an object that is not packed.
    pub(crate) fn plain<K: Object>(object: Arc<K>) -> Self {
        // Controllers borrow an `Arc<K>`, so the pointer itself must be stored. Pods do not pay for
        // this allocation.
        Self(Arc::new(object))
    }

    /// Returns the entry of a packed object, without unpacking it.
    pub(super) fn packed<K: Object, P: Packed<K>>(packed: Arc<P>) -> Self {
        Self(Arc::new(PackedEntry::<K, P> {
            packed,
            object: OnceLock::new(),
        }))
    }

    /// Returns the object, and unpacks it if necessary.
    pub(crate) fn object(&self) -> &dyn SharedObject {
        self.0.object(&|_| {})
    }

    /// Returns the metadata, and unpacks the object if necessary.
    pub(crate) fn metadata(&self) -> &ObjectMeta {
        self.object().metadata()
    }

    /// Returns the object. If it has to be unpacked for that, `on_unpack` is called with its key.
    pub(super) fn read(&self, on_unpack: &dyn Fn(&Key)) -> &dyn SharedObject {
        self.0.object(on_unpack)
    }

    /// Returns the key of the object, without unpacking it.
    pub(super) fn key(&self) -> Key {
        self.0.key()
    }

    /// Returns the revision of the object, without unpacking it.
    pub(super) fn revision(&self) -> Option<u64> {
        self.0.revision()
    }

    /// Whether the entry has an unpacked copy of a packed object.
    pub(super) fn is_unpacked(&self) -> bool {
        self.0.is_unpacked()
    }

    /// Returns an equal entry without an unpacked copy; `None` if the object is not packed.
    pub(super) fn without_copy(&self) -> Option<Self> {
        self.0.without_copy()
    }
}

// === impl StoredObject ===

impl<K: Object> StoredObject for Arc<K> {
    fn object(&self, _: &dyn Fn(&Key)) -> &dyn SharedObject {
        self
    }

    fn key(&self) -> Key {
        Key::of_meta(K::metadata(self))
    }

    fn revision(&self) -> Option<u64> {
        K::metadata(self).revision()
    }
}

impl<K: Object, P: Packed<K>> StoredObject for PackedEntry<K, P> {
    fn object(&self, on_unpack: &dyn Fn(&Key)) -> &dyn SharedObject {
        let object: &Arc<K> = self.object.get_or_init(|| {
            on_unpack(P::key(&self.packed));
            Arc::new(self.packed.unpack())
        });
        object
    }

    fn key(&self) -> Key {
        P::key(&self.packed).clone()
    }

    fn revision(&self) -> Option<u64> {
        P::revision(&self.packed)
    }

    fn is_unpacked(&self) -> bool {
        self.object.get().is_some()
    }

    fn without_copy(&self) -> Option<Entry> {
        Some(Entry::packed::<K, P>(Arc::clone(&self.packed)))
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

    /// Makes room for the objects that one reconcile has unpacked. Otherwise each reconcile of a
    /// large workload would unpack all its pods again. The same goes for a watch that reads the
    /// workloads of a namespace.
    pub(super) fn make_room(&mut self, count: usize, now: Timestamp) {
        let needed = count.saturating_mul(2);
        if needed > self.limit(now) {
            self.raised_limit = Some((needed, now));
        }
    }

    /// Removes and returns the oldest keys above the limit. `objects` is the size of the table.
    pub(super) fn take_excess(&mut self, objects: usize, now: Timestamp) -> Vec<Key> {
        let limit = self.limit(now).max(objects / OBJECTS_PER_UNPACKED_OBJECT);
        let excess = self
            .keys
            .drain(..self.keys.len().saturating_sub(limit))
            .collect();
        self.keys.shrink_to(limit.saturating_mul(4));
        excess
    }

    fn limit(&self, now: Timestamp) -> usize {
        match self.raised_limit {
            // The age is negative if the clock was set back.
            Some((limit, raised_at))
                if now.duration_since(raised_at).abs() < RAISED_LIMIT_DURATION =>
            {
                limit
            }
            _ => UNPACKED_OBJECTS,
        }
    }
}

#[test]
fn more_pods_stay_unpacked_in_a_large_cluster() {
    let mut unpacked = UnpackedKeys::default();
    (0..1000).for_each(|_| unpacked.add_changed(&Key::new("a", "b")));
    assert_eq!(
        unpacked
            .take_excess(900 * OBJECTS_PER_UNPACKED_OBJECT, Timestamp::UNIX_EPOCH)
            .len(),
        100
    );
    assert_eq!(
        unpacked.take_excess(1000, Timestamp::UNIX_EPOCH).len(),
        900 - UNPACKED_OBJECTS
    );
}
