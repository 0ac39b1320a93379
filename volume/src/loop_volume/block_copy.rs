//! Copies blocks of a volume while pods write to it, so that little is left to copy while it is
//! frozen.
//!
//! A copy is a sparse file in which each block has the offset that it has in the volume. So it does
//! not matter to which file a block belonged when it was read: it is current until the device
//! writes it again.

use std::fs::File;
use std::io::{self, ErrorKind};
use std::ops::Range;
use std::os::fd::OwnedFd;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::sync::{Arc, Once};
use std::time::Duration;

use parking_lot::Mutex;
use tracing::{debug, info, warn};

use super::changes::{BlockSet, Reader, Tracker};
use super::{LoopVolume, extents};
use crate::loop_device::LoopDevice;

const CHUNK: usize = 1 << 20;
/// Interval at which the events of writes are read, so that the buffer of the kernel does not
/// overflow.
const DRAIN_INTERVAL: Duration = Duration::from_millis(50);
/// Maximum number of rounds before the freeze. A pod that writes as fast as the node copies would
/// never let them end.
const MAX_ROUNDS: usize = 8;
/// A round that has copied at most this much is the last one before the freeze.
const SMALL_ROUND_BYTES: u64 = 8 << 20;

/// Returns whether a copy is no longer needed.
type Cancel<'a> = &'a dyn Fn() -> bool;

/// Copy of some blocks of a volume.
pub(super) struct BlockCopy {
    /// File of the volume.
    pub source: File,
    reader: Reader,
    pub target: File,
    /// `None` if writes are not tracked. All blocks then count as written in each round.
    writes: Option<Arc<Mutex<Writes>>>,
    /// Ranges that the last round has left in the target. The rest of it is holes.
    pub copied: Vec<Range<u64>>,
}

/// What the target holds in the ranges that are about to be copied.
#[derive(Clone, Copy, PartialEq, Eq)]
enum TargetContent {
    /// Chunks of zeros need not be written.
    Holes,
    OutdatedData,
}

/// Writes to a device.
struct Writes {
    device_name: String,
    tracker: Tracker,
    /// Blocks that were written since the last round began. `None` if events were lost.
    blocks: Option<BlockSet>,
}

/// Syncs the file systems and repeats `round` until little is left for a last round under a freeze.
/// `round` returns how many bytes it copied.
pub(super) fn repeat_until_small(
    roots: &[OwnedFd],
    mut round: impl FnMut() -> io::Result<u64>,
) -> io::Result<()> {
    for _ in 0..MAX_ROUNDS {
        roots.iter().try_for_each(rustix::fs::syncfs)?;
        if round()? <= SMALL_ROUND_BYTES {
            break;
        }
    }
    Ok(())
}

/// Logs why the writes to a volume are not tracked, so that it stays frozen for the whole copy.
fn log_untracked(volume: &LoopVolume, error: &io::Error) {
    static UNSUPPORTED: Once = Once::new();

    let path = volume.path();
    match error.kind() {
        // The kernel will not change while this process runs, so say it once.
        ErrorKind::Unsupported => UNSUPPORTED.call_once(|| {
            warn!(%error, "snapshots and backups copy all blocks while volumes are frozen");
        }),
        ErrorKind::ResourceBusy => info!(
            target: "orlop::volumes",
            ?path,
            "another copy traces the volume; copying all blocks while it is frozen"
        ),
        _ => warn!(%error, ?path, "cannot trace writes; copying all blocks during the freeze"),
    }
}

// === impl BlockCopy ===

impl BlockCopy {
    /// Begins a copy of a volume in a file that contains only zeros. The volume must keep its
    /// `device`, if it has one.
    pub fn new(volume: &LoopVolume, device: Option<&LoopDevice>, target: File) -> io::Result<Self> {
        let source = volume.open()?;
        let inode = source.metadata()?.ino();
        let writes = device.and_then(|device| {
            Writes::start(device, inode)
                .inspect_err(|error| log_untracked(volume, error))
                .ok()
        });

        Ok(Self {
            source,
            reader: Reader::open(volume.path())?,
            target,
            writes,
            copied: Vec::new(),
        })
    }

    /// Returns whether a round before the freeze shortens it.
    pub fn is_tracked(&self) -> bool {
        self.writes.is_some()
    }

    /// Like [`BlockCopy::update`], and then writes the target to the disk, so that this does not
    /// delay the last round.
    pub fn prepare(
        &mut self,
        needed: Vec<Range<u64>>,
        is_cancelled: Cancel<'_>,
    ) -> io::Result<u64> {
        let bytes = self.update(needed, is_cancelled)?;
        self.target.sync_data()?;
        Ok(bytes)
    }

    /// Makes the target hold exactly the `needed` ranges, and returns how many bytes were read. The
    /// result is only consistent if the volume is frozen or detached.
    pub fn update(&mut self, needed: Vec<Range<u64>>, is_cancelled: Cancel<'_>) -> io::Result<u64> {
        // A write that completes after this line is part of the next round.
        let written = self.writes.as_ref().and_then(|writes| writes.lock().take());
        let unchanged = match written {
            Some(written) => extents::subtract(&self.copied, &written),
            None => Vec::new(),
        };
        let added = extents::subtract(&needed, &self.copied);
        let outdated = extents::subtract(&extents::subtract(&needed, &added), &unchanged);

        // The volume may have been expanded.
        let source_size = self.source.metadata()?.len();
        let target_size = self.target.metadata()?.len();
        self.target.set_len(source_size.max(target_size))?;

        extents::punch(&self.target, &extents::subtract(&self.copied, &needed))?;
        self.copy(&added, TargetContent::Holes, is_cancelled)?;
        self.copy(&outdated, TargetContent::OutdatedData, is_cancelled)?;
        self.copied = needed;

        let bytes = extents::total(&added) + extents::total(&outdated);
        #[cfg(test)]
        super::tests::LAST_ROUNDS
            .lock()
            .insert(rustix::fs::fstat(&self.source)?.st_ino, bytes);
        Ok(bytes)
    }

    /// Copies ranges. Unlike `io::copy`, it never shares blocks between both files, because
    /// overwriting a shared block needs free space.
    fn copy(
        &mut self,
        ranges: &[Range<u64>],
        target_content: TargetContent,
        is_cancelled: Cancel<'_>,
    ) -> io::Result<()> {
        let zeros = vec![0; CHUNK];
        for range in ranges {
            for offset in range.clone().step_by(CHUNK) {
                if is_cancelled() {
                    return Err(ErrorKind::Interrupted.into());
                }
                let chunk = self
                    .reader
                    .read(offset..range.end.min(offset + CHUNK as u64))?;
                let can_stay_hole =
                    target_content == TargetContent::Holes && zeros.starts_with(chunk);
                if !can_stay_hole {
                    self.target.write_all_at(chunk, offset)?;
                }
            }
        }
        Ok(())
    }
}

// === impl Writes ===

impl Writes {
    /// Starts a thread that reads the events until the result is dropped, also while the caller
    /// waits or lists files.
    fn start(device: &LoopDevice, inode: u64) -> io::Result<Arc<Mutex<Self>>> {
        // Two copies of a volume use the same name for their trace instance. Start one at a time,
        // because the second could remove the instance until the first has opened its pipe.
        static STARTING: Mutex<()> = Mutex::new(());
        let _starting = STARTING.lock();
        let writes = Arc::new(Mutex::new(Self {
            device_name: device.name().to_owned(),
            tracker: Tracker::start(device, inode, "copy")?,
            blocks: None,
        }));

        let weak = Arc::downgrade(&writes);
        std::thread::Builder::new().spawn(move || {
            while let Some(writes) = weak.upgrade() {
                writes.lock().drain();
                // Do not keep the tracker alive during the sleep.
                drop(writes);
                std::thread::sleep(DRAIN_INTERVAL);
            }
        })?;
        Ok(writes)
    }

    fn drain(&mut self) {
        let device = &self.device_name;
        let Some(blocks) = &mut self.blocks else {
            // The next round copies everything anyway, so only empty the kernel's buffer.
            if let Err(error) = self.tracker.drain(&mut BlockSet::default()) {
                debug!(%error, device, "cannot discard write events, will retry");
            }
            return;
        };

        match self.tracker.drain(blocks) {
            Ok(true) => return,
            Ok(false) => warn!(
                device,
                "the kernel lost write events; copying all blocks again"
            ),
            Err(error) => warn!(%error, device, "cannot read write events; copying all blocks"),
        }
        self.blocks = None;
    }

    /// Returns the ranges that were written since the last call. `None` if they are not known.
    fn take(&mut self) -> Option<Vec<Range<u64>>> {
        self.drain();
        let written_blocks = self.blocks.replace(BlockSet::default())?;
        Some(written_blocks.ranges(u64::MAX).collect())
    }
}
