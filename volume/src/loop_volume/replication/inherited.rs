//! Verifies a promoted replica against the checksums that it had.
//!
//! A failover waits for no check, and the next replica is a copy of the promoted file. A comparison
//! of the two would never show damage that the file had before its promotion. So the primary
//! *inherits* the checksums, and verifies once all blocks that nobody has written since.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tracing::{debug, warn};

use super::checksums::{self, Blocks, Checksum, WINDOW, ZEROS};
use super::replica::CHECKSUMS;
use super::{Files, Source};
use crate::loop_volume::changes::{BLOCK, Gap, Reader};
use crate::loop_volume::extents;

/// Extension of the file with the checksums at the time of the promotion.
pub(super) const INHERITED: &str = "inherited";
/// Extension of the file with the [`Damage`].
const DAMAGE: &str = "damage";
/// Extension of an empty file that exists until the verification has ended.
const UNVERIFIED: &str = "unverified";
/// Maximum number of damaged blocks that are remembered.
const MAX_DAMAGED_BLOCKS: usize = 16_384;

/// Progress and result of the verification.
#[derive(Default)]
pub(super) struct Inherited {
    /// Whether the file [`UNVERIFIED`] exists.
    is_unverified: AtomicBool,
    next_offset: AtomicU64,
    damage: Mutex<Damage>,
}

#[derive(Default, Serialize, Deserialize)]
struct Damage {
    /// Inode of the damaged file. A restore changes the inode.
    inode: u64,
    /// Offsets of the damaged blocks, with the checksums of their damaged content.
    blocks: BTreeMap<u64, Option<Checksum>>,
}

impl Inherited {
    pub fn load(files: &Files) -> Self {
        let inherited = Self {
            is_unverified: AtomicBool::new(files.path(UNVERIFIED).exists()),
            ..Self::default()
        };
        match files.read(DAMAGE) {
            Ok(Some(damage)) => *inherited.damage.lock() = damage,
            Ok(None) => {}
            Err(error) => warn!(%error, "cannot read the list of damaged blocks; ignoring it"),
        }
        inherited
    }
}

impl Source {
    /// Returns whether [`Source::check_promoted`] has work left. That work is abandoned if a write
    /// to the volume is not recorded.
    pub fn needs_promoted_check(&self) -> bool {
        self.changes.has_history()
    }

    /// Returns `true` once if the work of [`Source::check_promoted`] was abandoned.
    pub fn take_abandoned_check(&self) -> bool {
        // The flag is read on both sides, because a verification can begin or end meanwhile.
        let is_unverified = || self.inherited.is_unverified.load(Ordering::SeqCst);
        if !is_unverified() {
            return false;
        }
        if self.needs_promoted_check() || !is_unverified() {
            return false;
        }

        if let Err(error) = self.end_verification() {
            debug!(%error, "cannot save the end of a verification; a restart reports it again");
        }
        self.changes.gap() != Some(Gap::Replaced)
    }

    fn end_verification(&self) -> io::Result<()> {
        self.inherited.is_unverified.store(false, Ordering::SeqCst);
        self.files.remove(UNVERIFIED)
    }

    /// Verifies the next blocks of a promoted replica. Returns the number of bytes that it read, or
    /// `None` when no blocks remain.
    ///
    /// # Errors
    /// If the volume cannot be read or traced, or the result cannot be saved.
    pub fn check_promoted(&self) -> io::Result<Option<u64>> {
        if !self.needs_promoted_check() {
            return Ok(None);
        }
        self.changes.track()?;
        let mut reader = Reader::open(&self.files.volume.path)?;
        let metadata = reader.file.metadata()?;
        let start = self.inherited.next_offset.load(Ordering::Relaxed);
        let window = start..(start + WINDOW).min(metadata.len().next_multiple_of(BLOCK));
        if window.is_empty() {
            self.end_verification()?;
            self.changes.end_history();
            return Ok(None);
        }

        let stored = checksums::stored(&self.files.path(INHERITED), &window);
        let read_bytes = extents::total(&extents::data_within(&reader.file, window.clone())?);
        let actual = if read_bytes == 0 {
            vec![Some(ZEROS); stored.len()]
        } else {
            Blocks::read(&mut reader, &window)?.checksums
        };
        let mut suspects = BTreeMap::new();
        for ((offset, actual), stored) in checksums::offsets(&window).zip(actual).zip(stored) {
            if actual.is_none() || (stored.is_some() && stored != actual) {
                suspects.insert(offset, actual);
            }
        }

        let offsets: Vec<u64> = suspects.keys().copied().collect();
        let unused = self.unused_among(&offsets)?;
        let is_settled = self.changes.settle(&mut || {
            suspects
                .retain(|offset, _| !unused.contains(offset) && self.changes.is_untouched(*offset));
            suspects.is_empty()
        })?;
        if is_settled {
            self.add_inherited_damage(metadata.ino(), suspects)?;
            self.inherited
                .next_offset
                .store(window.end, Ordering::Relaxed);
        }
        Ok(Some(read_bytes))
    }

    /// Returns the size of the damage that [`Source::check_promoted`] found, unless the blocks were
    /// repaired, rewritten, restored or accepted since.
    pub fn inherited_damage_bytes(&self) -> u64 {
        let damage = self.inherited.damage.lock();
        if damage.blocks.is_empty() {
            return 0;
        }
        match fs::metadata(&self.files.volume.path) {
            Ok(file) if file.ino() != damage.inode => 0,
            // A file that cannot be inspected counts as the damaged file.
            _ => damage.blocks.len() as u64 * BLOCK,
        }
    }

    fn add_inherited_damage(
        &self,
        inode: u64,
        blocks: BTreeMap<u64, Option<Checksum>>,
    ) -> io::Result<()> {
        let mut damage = self.inherited.damage.lock();
        if blocks.is_empty() || damage.blocks.len() >= MAX_DAMAGED_BLOCKS {
            return Ok(());
        }
        self.guard.wants_check.store(true, Ordering::Relaxed);
        damage.inode = inode;
        damage.blocks.extend(blocks);
        self.files.write(DAMAGE, &*damage)
    }

    /// Forgets the damaged blocks for whose offset and damaged checksum `is_damaged` is false.
    pub(super) fn retain_inherited_damage(
        &self,
        is_damaged: &dyn Fn(u64, Option<Checksum>) -> bool,
    ) {
        let mut damage = self.inherited.damage.lock();
        let count = damage.blocks.len();
        damage
            .blocks
            .retain(|offset, checksum| is_damaged(*offset, *checksum));
        if damage.blocks.len() < count
            && let Err(error) = self.files.write(DAMAGE, &*damage)
        {
            warn!(%error, "cannot save the list of damaged blocks; a restart reports them again");
        }
    }

    /// Takes over the checksums of the replica that has just become the volume.
    pub(super) fn inherit_checksums(&self) {
        let inherited = self
            .forget_inherited()
            .and_then(|()| fs::rename(self.files.path(CHECKSUMS), self.files.path(INHERITED)))
            .and_then(|()| fs::write(self.files.path(UNVERIFIED), ""));
        match inherited {
            Ok(()) => {
                self.changes.start_history();
                self.inherited.is_unverified.store(true, Ordering::SeqCst);
            }
            Err(error) => debug!(%error, "the promoted replica has no checksums; not verifying it"),
        }
    }

    pub(super) fn forget_inherited(&self) -> io::Result<()> {
        self.inherited.next_offset.store(0, Ordering::Relaxed);
        *self.inherited.damage.lock() = Damage::default();
        self.end_verification()?;
        self.files.remove(INHERITED)?;
        self.files.remove(DAMAGE)
    }
}
