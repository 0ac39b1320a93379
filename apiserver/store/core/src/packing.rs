//! Packs values in memory as deltas to their neighbors in key order, which are often almost equal
//! (docs/adr/064-packed-values.md).
//!
//! A *plain* value is stored as it is. A *packed* value is a delta to a plain value, its *base*. A
//! *sweep* visits all keys in small steps, and tries to pack the values that were written since the
//! previous sweep.
//!
//! Packing changes nothing that a reader, a file or another member can see. So each member does it
//! when it has time.

use std::ops::Bound;
use std::time::Duration;

use bytes::Bytes;

use crate::hash;
use crate::snapshot::{KeyValue, Snapshot};
use crate::stored_value::StoredValue;

/// Size of the keys and values up to which a store packs nothing.
pub(crate) const MIN_STORE_BYTES: u64 = 4 << 20;
/// Smaller values are neither packed nor used as a base.
const MIN_VALUE_BYTES: usize = 256;
/// A delta above this size must be at most a third of its value. Otherwise the value stays plain,
/// as a better base for the following values.
const SMALL_DELTA_BYTES: usize = 384;
/// Average number of bytes of deltas for each byte of the values that stay plain only to be a fresh
/// base.
const DELTA_BYTES_PER_BASE_BYTE: usize = 8;

/// Minimum number of writes between two sweeps.
const MIN_SWEEP_WRITES: u64 = 512;
/// Maximum number of keys that sweeps visit for each write.
const KEYS_PER_WRITE: u64 = 64;
/// Number of replayed writes after which they are packed.
const REPLAY_SWEEP_WRITES: u64 = 32_768;
/// Minimum age of a value that is packed. Many values are replaced within moments.
const MIN_AGE: Duration = Duration::from_millis(500);
/// Pause after each step. With [`STEP_WORK`], it limits packing to a few percent of a core.
const STEP_PAUSE: Duration = Duration::from_millis(50);
/// Work of one step, about 2 ms. The unit is one byte of a value.
const STEP_WORK: usize = 2 << 20;
/// Work of packing a value, in addition to its length.
const VALUE_WORK: usize = 8192;
/// Work of visiting a key.
const KEY_WORK: usize = 64;

/// Packs values that are passed to it in key order.
#[derive(Clone, Debug, Default)]
pub(crate) struct Packer {
    /// Most recent value. The next value is packed against the base of this value.
    previous: Option<StoredValue>,
}

/// Packs written values in sweeps over all keys. Each value gets one attempt.
#[derive(Clone, Debug, Default)]
pub(crate) struct Sweeper {
    /// Values up to this revision have had their attempt.
    swept_revision: u64,
    sweep: Option<Sweep>,
}

/// Sweep in progress.
#[derive(Clone, Debug, Default)]
struct Sweep {
    /// Later values are left to the next sweep.
    revision: u64,
    next_key: Bytes,
    packer: Packer,
}

// === impl Packer ===

impl Packer {
    /// Creates a packer for a value of `key`. It starts from the value of that key in `snapshot`,
    /// or else from the value of the preceding key.
    pub(crate) fn at(snapshot: &Snapshot, key: &Bytes) -> Self {
        Self {
            previous: snapshot
                .objects
                .get_prev(key)
                .map(|(_, entry)| entry.stored().clone()),
        }
    }

    /// Returns the entry, packed if its value is similar to the previous value.
    pub(crate) fn pack(&mut self, entry: KeyValue) -> KeyValue {
        let entry = match self.try_pack(&entry) {
            Some(packed) => entry.with_stored(packed),
            None => entry,
        };
        self.remember(&entry);
        entry
    }

    /// Makes an entry the previous value, unless it is too small to be a base.
    fn remember(&mut self, entry: &KeyValue) {
        if entry.value_len() >= MIN_VALUE_BYTES {
            self.previous = Some(entry.stored().clone());
        }
    }

    /// Returns the packed form of a value, or `None` if the value should stay as it is.
    fn try_pack(&self, entry: &KeyValue) -> Option<StoredValue> {
        let value = entry.stored();
        let previous = self.previous.as_ref()?;
        // A packed value keeps its base in memory even after the key of the base is deleted. So
        // reject a base that is much larger than the value.
        if value.is_packed()
            || value.len() < MIN_VALUE_BYTES
            || previous.base().len() > 2 * value.len()
        {
            return None;
        }

        let packed = value.packed_like(previous)?;
        if packed.own_bytes() > SMALL_DELTA_BYTES.max(value.len() / 3) {
            return None;
        }

        // Leave a pseudo-random share of the values plain, or a mediocre base would be used
        // forever. The larger the deltas are, the sooner their base is replaced.
        let random = hash::entry(&[], entry.mod_revision, &[]) as usize;
        let becomes_base = random % (DELTA_BYTES_PER_BASE_BYTE * value.len()) < packed.own_bytes();
        if becomes_base { None } else { Some(packed) }
    }
}

// === impl Sweeper ===

impl Sweeper {
    /// Creates a sweeper for a state whose values were packed while it was loaded.
    pub(crate) fn after_loading(live: &Snapshot) -> Self {
        Self {
            swept_revision: live.revision,
            sweep: None,
        }
    }

    /// Does a bounded amount of work. Returns the time until the next step, or `None` if there is
    /// nothing to do until more is written.
    pub(crate) fn step(&mut self, live: &mut Snapshot) -> Option<Duration> {
        let Some(sweep) = &mut self.sweep else {
            if !self.has_backlog(live, MIN_SWEEP_WRITES) {
                return None;
            }
            self.sweep = Some(Sweep {
                revision: live.revision,
                ..Sweep::default()
            });
            return Some(MIN_AGE);
        };

        if sweep.advance(live, self.swept_revision) {
            self.swept_revision = sweep.revision;
            self.sweep = None;
        }
        Some(STEP_PAUSE)
    }

    /// Packs without pauses if many writes wait for it.
    pub(crate) fn catch_up(&mut self, live: &mut Snapshot) {
        if self.has_backlog(live, REPLAY_SWEEP_WRITES) {
            while self.step(live).is_some() {}
        }
    }

    fn has_backlog(&self, live: &Snapshot, min_writes: u64) -> bool {
        let writes = live.revision.saturating_sub(self.swept_revision);
        live.data_bytes > MIN_STORE_BYTES
            && writes >= min_writes.max(live.len() as u64 / KEYS_PER_WRITE)
    }
}

// === impl Sweep ===

impl Sweep {
    /// Packs the next values that were written after `swept_revision`. Returns whether the sweep is
    /// complete.
    fn advance(&mut self, live: &mut Snapshot, swept_revision: u64) -> bool {
        let mut work = 0;
        let mut next_key = None;
        let mut packed = Vec::new();
        // Looking at the value of each skipped key would cost a cache miss. Only the last skipped
        // value is needed, as a possible base.
        let mut last_skipped = None;
        let rest = (Bound::Included(&self.next_key[..]), Bound::Unbounded);
        for (key, entry) in live.objects.range::<_, [u8]>(rest) {
            if work >= STEP_WORK {
                next_key = Some(key.clone());
                break;
            }
            work += KEY_WORK;
            if entry.mod_revision <= swept_revision {
                last_skipped = Some(entry);
            } else if entry.mod_revision <= self.revision && entry.value_len() >= MIN_VALUE_BYTES {
                if let Some(last_skipped) = last_skipped.take() {
                    self.packer.remember(last_skipped);
                }
                work += VALUE_WORK + entry.value_len();
                let entry = self.packer.pack(entry.clone());
                if entry.stored().is_packed() {
                    packed.push((key.clone(), entry));
                }
            }
        }

        if let Some(last_skipped) = last_skipped {
            self.packer.remember(last_skipped);
        }
        for (key, entry) in packed {
            live.objects.insert(key, entry);
        }

        let is_complete = next_key.is_none();
        self.next_key = next_key.unwrap_or_default();
        is_complete
    }
}

#[cfg(test)]
mod tests;
