//! Finds the blocks of volumes that were written, and copies them up to one point in time while
//! pods go on writing. See `docs/adr/076-replicated-volumes.md`.
//!
//! The kernel emits a trace event for each completed write to a loop device. A *tracker* collects
//! these events, and *draining* it adds their blocks to the [`Changes`] of the volume. While a
//! volume has no tracker, a *fingerprint* of its file shows whether anything changed, but not what.
//! After such a change, or after lost events, the changes are *incomplete*, and the caller must
//! compare the whole volume.

mod block_set;
mod rounds;
mod tracker;

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::ops::Range;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::Path;
use std::time::{Duration, Instant};

use nix::libc;
use parking_lot::Mutex;
use rustix::fs::{Advice, fadvise};
use serde::{Deserialize, Serialize};
use tracing::warn;

use super::LoopVolume;
use crate::loop_device::LoopDevice;
pub use block_set::{BLOCK, BlockSet};
pub use rounds::{Options, Sink, copy, sync};
use tracker::Position;
pub(super) use tracker::Tracker;
pub use tracker::{probe, remove_detached_trackers};

/// Maximum time for which [`Changes::settle`] waits, and the interval at which it looks.
const SETTLE_TIMEOUT: Duration = Duration::from_millis(500);
const SETTLE_INTERVAL: Duration = Duration::from_millis(1);

/// Blocks of a volume that remain to be copied. It neither keeps the volume attached nor locks its
/// file.
pub struct Changes {
    volume: LoopVolume,
    /// End of the name of the trace instance.
    purpose: &'static str,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    tracker: Option<Tracker>,
    known: Known,
}

/// What is known about the changes of a volume.
#[derive(Default, Serialize, Deserialize)]
struct Known {
    blocks: BlockSet,
    /// Whether other blocks may have changed too.
    is_incomplete: bool,
    /// First reason for `is_incomplete`. It is only used for the log.
    #[serde(default)]
    gap: Option<Gap>,
    /// File as it was when all its changes were last accounted for.
    file: Option<Fingerprint>,
    /// All blocks that were written since [`Changes::start_history`]. A gap ends the history.
    #[serde(default)]
    history: Option<BlockSet>,
}

/// Reason why the recorded blocks may not be all the blocks that changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub(super) enum Gap {
    #[error("the kernel lost write events")]
    LostEvents,
    #[error("the write events could not be read")]
    Unreadable,
    #[error("the file of the volume was replaced, for example by a restore")]
    Replaced,
    #[error("the volume was resized while it was not in use")]
    Resized,
    #[error("the volume changed while the kernel was not tracing its writes")]
    Untraced,
}

/// State from which another process can continue to track changes.
#[derive(Serialize, Deserialize)]
pub(super) struct Suspended {
    tracker: Option<Position>,
    known: Known,
}

/// Metadata that differs after any change of a file.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct Fingerprint {
    inode: u64,
    size: u64,
    /// The file's `ctime`, in seconds and nanoseconds.
    changed: (i64, i64),
}

/// Reads a file with direct I/O if possible, so that a copy does not fill the page cache.
pub(super) struct Reader {
    pub file: File,
    is_direct: bool,
    buffer: Vec<u8>,
}

// === impl Changes ===

impl Changes {
    /// Returns an empty set of changes. There must be at most one such set for each volume.
    pub fn new(volume: LoopVolume) -> Self {
        Self {
            volume,
            purpose: "replica",
            state: Mutex::default(),
        }
    }

    /// Returns a second set of changes, which is independent of the set from [`Changes::new`].
    pub(super) fn for_successor(volume: LoopVolume) -> Self {
        Self {
            purpose: "successor",
            ..Self::new(volume)
        }
    }

    /// Adds all that another set of the same volume has recorded until now.
    pub(super) fn include(&self, other: &Self) -> io::Result<()> {
        self.track()?;
        other.drain()?;

        let gap = other.gap();
        let ranges: Vec<_> = other.state.lock().known.blocks.ranges(u64::MAX).collect();
        let known = &mut self.state.lock().known;
        for range in ranges {
            known.blocks.insert(range);
        }
        if let Some(gap) = gap {
            known.record_gap(gap);
        }
        Ok(())
    }

    /// Starts to record writes, unless the volume is detached or its writes are already recorded.
    ///
    /// # Errors
    /// `Unsupported` if the kernel cannot record them.
    pub fn track(&self) -> io::Result<()> {
        let mut state = self.state.lock();
        state.drain(&self.volume.path)?;

        if state.tracker.is_none()
            && let Some(device) = LoopDevice::find(&self.volume.path)?
        {
            let tracker = Tracker::start(
                &device,
                fs::metadata(&self.volume.path)?.ino(),
                self.purpose,
            )?;
            // Notices the writes before the start of the tracker.
            state.drain(&self.volume.path)?;
            state.tracker = Some(tracker);
        }
        Ok(())
    }

    /// Adds the blocks that were written since the last call. It is cheap, and must be called about
    /// every 250 ms, or the kernel's buffer overflows. [`copy`] calls it between its writes.
    ///
    /// # Errors
    /// If the file or the events cannot be read. The changes are then incomplete.
    pub fn drain(&self) -> io::Result<()> {
        self.state.lock().drain(&self.volume.path)
    }

    /// Adds the blocks that overlap a range of bytes.
    pub fn mark(&self, range: Range<u64>) {
        self.state.lock().known.blocks.insert(range);
    }

    /// Returns whether the block at an offset remains to be copied.
    pub(super) fn contains(&self, offset: u64) -> bool {
        self.state.lock().known.blocks.contains(offset)
    }

    /// Drains until the writes that are in flight now are recorded, or `is_done` returns `true`.
    /// `is_done` is called after each drain. Returns `false` if the device stays busy.
    pub(super) fn settle(&self, is_done: &mut dyn FnMut() -> bool) -> io::Result<bool> {
        let began = Instant::now();
        loop {
            let is_busy = match &self.state.lock().tracker {
                Some(tracker) => tracker.is_busy()?,
                None => false,
            };
            self.drain()?;
            if is_done() || !is_busy {
                return Ok(true);
            }
            if began.elapsed() > SETTLE_TIMEOUT {
                return Ok(false);
            }
            std::thread::sleep(SETTLE_INTERVAL);
        }
    }

    /// Runs `write`, which changes the file without its device, and does not count that as a gap.
    /// Nothing else may write the file meanwhile.
    pub(super) fn write_directly(&self, write: &dyn Fn() -> io::Result<()>) -> io::Result<()> {
        let mut state = self.state.lock();
        let written = write();
        state.known.accept_change_time(&self.volume.path)?;
        written
    }

    /// Begins to remember all written blocks, also after they were copied.
    pub(super) fn start_history(&self) {
        self.state.lock().known.history = Some(BlockSet::default());
    }

    pub(super) fn end_history(&self) {
        self.state.lock().known.history = None;
    }

    pub(super) fn has_history(&self) -> bool {
        self.state.lock().known.history.is_some()
    }

    /// Returns whether the history proves that nobody wrote the block at an offset.
    pub(super) fn is_untouched(&self, offset: u64) -> bool {
        let state = self.state.lock();
        state
            .known
            .history
            .as_ref()
            .is_some_and(|written| !written.contains(offset))
    }

    /// Returns the size of the blocks that remain to be copied.
    pub fn bytes(&self) -> u64 {
        self.state.lock().known.blocks.bytes()
    }

    /// Returns whether unknown blocks may have changed: events were lost, or the file has changed
    /// without a tracker.
    pub fn is_incomplete(&self) -> bool {
        self.state.lock().known.is_incomplete
    }

    /// Returns why the changes are incomplete, or `None` if they are complete.
    pub(super) fn gap(&self) -> Option<Gap> {
        let known = &self.state.lock().known;
        if !known.is_incomplete {
            return None;
        }
        // The state that an earlier version saved does not include the reason.
        Some(known.gap.unwrap_or(Gap::Untraced))
    }

    /// Forgets all changes, also the unknown ones. The caller must then find the blocks that it
    /// needs.
    pub fn clear(&self) {
        let known = &mut self.state.lock().known;
        known.blocks = BlockSet::default();
        known.is_incomplete = false;
        known.gap = None;
    }

    /// Stops, and forgets everything. Changes count from the next [`Changes::drain`].
    pub(super) fn reset(&self) {
        *self.state.lock() = State::default();
    }

    /// Stops, and leaves the trace instance to another process.
    pub(super) fn suspend(&self) -> Suspended {
        let State { tracker, known } = std::mem::take(&mut *self.state.lock());
        Suspended {
            tracker: tracker.map(Tracker::suspend),
            known,
        }
    }

    /// Continues from the state that [`Changes::suspend`] returned in an earlier process.
    pub(super) fn resume(&self, Suspended { tracker, known }: Suspended) {
        let tracker = match tracker.map(Tracker::resume).transpose() {
            Ok(tracker) => tracker,
            // The trace instance of a device that was detached meanwhile may have been removed.
            Err(error) if error.kind() == ErrorKind::NotFound => None,
            Err(error) => {
                warn!(
                    %error,
                    path = ?self.volume.path,
                    "cannot resume tracing writes; the volume is copied in full if it changed"
                );
                None
            }
        };
        *self.state.lock() = State { tracker, known };
    }
}

// === impl Suspended ===

impl Suspended {
    /// Forgets the trace instance, which a reboot has removed. Returns whether there was one.
    pub fn forget_tracker(&mut self) -> bool {
        self.tracker.take().is_some()
    }

    /// Declares that nobody has written the volume since. Returns whether its file changed anyway.
    pub fn assume_unwritten(&mut self, path: &Path) -> io::Result<bool> {
        let previous = self.known.file;
        self.known.accept_change_time(path)?;
        Ok(previous != self.known.file)
    }
}

// === impl Known ===

impl Known {
    fn record_gap(&mut self, gap: Gap) {
        self.is_incomplete = true;
        self.gap.get_or_insert(gap);
        if self.history.take().is_some() && gap != Gap::Replaced {
            warn!(cause = %gap, "cannot finish verifying a promoted replica against its checksums");
        }
    }

    /// Adds the blocks from a tracker's events. Returns `false` if events were lost.
    fn add_events(&mut self, tracker: &mut Tracker) -> io::Result<bool> {
        let Some(history) = &mut self.history else {
            return tracker.drain(&mut self.blocks);
        };
        let mut written = BlockSet::default();
        let has_all_events = tracker.drain(&mut written)?;
        for range in written.ranges(u64::MAX) {
            history.insert(range.clone());
            self.blocks.insert(range);
        }
        Ok(has_all_events)
    }

    /// Updates the time in the fingerprint. Another inode or size remains a gap.
    fn accept_change_time(&mut self, path: &Path) -> io::Result<()> {
        let metadata = fs::metadata(path)?;
        if let Some(file) = &mut self.file {
            file.changed = (metadata.ctime(), metadata.ctime_nsec());
        }
        Ok(())
    }
}

// === impl State ===

impl State {
    fn drain(&mut self, path: &Path) -> io::Result<()> {
        let drained = self.try_drain(path);
        if let Err(error) = &drained {
            self.tracker = None;
            if error.kind() == ErrorKind::NotFound {
                // The file is missing between the two renames of a restore.
                self.known.record_gap(Gap::Replaced);
            } else if !self.known.is_incomplete {
                warn!(%error, ?path, "cannot read write events; the volume will be copied in full");
                self.known.record_gap(Gap::Unreadable);
            }
        }
        drained
    }

    fn try_drain(&mut self, path: &Path) -> io::Result<()> {
        let metadata = fs::metadata(path).map_err(|error| {
            io::Error::new(
                error.kind(),
                format!("cannot read {}: {error}", path.display()),
            )
        })?;
        let changed = (metadata.ctime(), metadata.ctime_nsec());
        let file = Fingerprint {
            inode: metadata.ino(),
            size: metadata.len(),
            changed,
        };
        // The first call has nothing to compare with, so it finds no change.
        let previous = self.known.file.replace(file).unwrap_or(file);
        if previous.inode != file.inode {
            self.known.record_gap(Gap::Replaced);
        }

        if let Some(tracker) = &mut self.tracker {
            // The device holds the lock of the file, so nothing else can have changed the file if
            // the device is still attached.
            let is_attached = tracker.is_attached() && previous.inode == file.inode;
            let has_all_events = self.known.add_events(tracker)?;
            if !has_all_events {
                self.known.record_gap(Gap::LostEvents);
            }
            if is_attached {
                return Ok(());
            }
            self.tracker = None;
        }

        // Without a tracker, only the fingerprint shows whether the file changed.
        if previous.size != file.size {
            self.known.record_gap(Gap::Resized);
        } else if previous != file {
            self.known.record_gap(Gap::Untraced);
        }
        Ok(())
    }
}

// === impl Reader ===

impl Reader {
    pub fn open(path: &Path) -> io::Result<Self> {
        let (file, is_direct) = match File::options()
            .read(true)
            .custom_flags(libc::O_DIRECT)
            .open(path)
        {
            // The file system does not support direct I/O. The loop device then uses the page cache
            // too, so cached data is current.
            Err(error) if error.kind() == ErrorKind::InvalidInput => (File::open(path)?, false),
            file => (file?, true),
        };
        Ok(Self {
            file,
            is_direct,
            buffer: Vec::new(),
        })
    }

    /// Reads a range of whole blocks. Bytes after the end of the file are zeros.
    pub fn read(&mut self, range: Range<u64>) -> io::Result<&mut [u8]> {
        // Direct I/O needs a buffer that is aligned to a block.
        let length = (range.end - range.start) as usize;
        if self.buffer.len() < length + BLOCK as usize {
            self.buffer = vec![0; length + BLOCK as usize];
        }
        let padding = self.buffer.as_ptr().addr().wrapping_neg() % BLOCK as usize;
        let data = &mut self.buffer[padding..padding + length];

        let file_size = self.file.metadata()?.len();
        let available = file_size.saturating_sub(range.start).min(length as u64) as usize;
        let mut read_bytes = 0;
        while read_bytes < available {
            let offset = range.start + read_bytes as u64;
            let count = self.file.read_at(&mut data[read_bytes..], offset)?;
            if count == 0 {
                return Err(ErrorKind::UnexpectedEof.into());
            }
            read_bytes += count;
        }
        data[read_bytes..].fill(0);

        if !self.is_direct {
            fadvise(
                &self.file,
                range.start,
                std::num::NonZero::new(length as u64),
                Advice::DontNeed,
            )?;
        }
        Ok(data)
    }
}
