//! Packs values in memory as deltas to their neighbors in key order, which are often almost equal
//! (docs/adr/064-packed-values.md).
//!
//! Packing changes nothing that a reader, a file or another member can see. So each member does it when it has time.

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
/// A larger delta must be at most a third of its value. Otherwise the value is a better base for those after it.
const SMALL_DELTA_BYTES: usize = 384;
/// Ratio of the memory of deltas to that of the values that stay plain only to be a fresh base.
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

/// Packs values that it gets in key order.
#[derive(Clone, Debug, Default)]
pub(crate) struct Packer {
    /// The value before the next one.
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
    /// Creates a packer for a value of `key`. It follows the value of that key in `snapshot`, or else the previous one.
    pub(crate) fn at(snapshot: &Snapshot, key: &Bytes) -> Self {
        Self {
            previous: snapshot
                .objects
                .get_prev(key)
                .map(|(_, entry)| entry.stored().clone()),
        }
    }

    /// Returns the entry, packed if its value is similar to the previous one.
    pub(crate) fn pack(&mut self, entry: KeyValue) -> KeyValue {
        let entry = match self.packed(&entry) {
            Some(packed) => entry.with_stored(packed),
            None => entry,
        };
        self.pass(&entry);
        entry
    }

    /// Notes an entry that stays as it is.
    fn pass(&mut self, entry: &KeyValue) {
        if entry.value_len() >= MIN_VALUE_BYTES {
            self.previous = Some(entry.stored().clone());
        }
    }

    fn packed(&self, entry: &KeyValue) -> Option<StoredValue> {
        let value = entry.stored();
        let previous = self.previous.as_ref()?;
        // A value may become the last user of its base, which therefore must not be much larger.
        if value.is_packed()
            || value.len() < MIN_VALUE_BYTES
            || previous.base().len() > 2 * value.len()
        {
            return None;
        }
        let packed = value.packed_like(previous)?;
        let is_similar = packed.own_bytes() <= SMALL_DELTA_BYTES.max(value.len() / 3);
        // A mediocre base would be passed on for ever. The larger the deltas are, the sooner it is replaced.
        let lot = hash::entry(&[], entry.mod_revision, &[]) as usize
            % (DELTA_BYTES_PER_BASE_BYTE * value.len());
        (is_similar && lot >= packed.own_bytes()).then_some(packed)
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

    /// Does a bounded amount of work. Returns the time until the next step, or `None` if only writes can cause one.
    pub(crate) fn step(&mut self, live: &mut Snapshot) -> Option<Duration> {
        let Some(sweep) = &mut self.sweep else {
            let is_due = self.has_backlog(live, MIN_SWEEP_WRITES);
            self.sweep = is_due.then(|| Sweep {
                revision: live.revision,
                ..Sweep::default()
            });
            return is_due.then_some(MIN_AGE);
        };
        if sweep.advance(live, self.swept_revision) {
            (self.swept_revision, self.sweep) = (sweep.revision, None);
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
    /// Packs the next values that were written after `swept_revision`. Returns whether the sweep is complete.
    fn advance(&mut self, live: &mut Snapshot, swept_revision: u64) -> bool {
        let mut work = 0;
        let mut next_key = None;
        let mut packed = Vec::new();
        // Looking at the value of each key would cost a cache miss. Only the last of a run is needed.
        let mut passed = None;
        let rest = (Bound::Included(&self.next_key[..]), Bound::Unbounded);
        for (key, entry) in live.objects.range::<_, [u8]>(rest) {
            if work >= STEP_WORK {
                next_key = Some(key.clone());
                break;
            }
            work += KEY_WORK;
            if entry.mod_revision <= swept_revision {
                passed = Some(entry);
            } else if entry.mod_revision <= self.revision && entry.value_len() >= MIN_VALUE_BYTES {
                if let Some(passed) = passed.take() {
                    self.packer.pass(passed);
                }
                work += VALUE_WORK + entry.value_len();
                let entry = self.packer.pack(entry.clone());
                if entry.stored().is_packed() {
                    packed.push((key.clone(), entry));
                }
            }
        }
        if let Some(passed) = passed {
            self.packer.pass(passed);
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
