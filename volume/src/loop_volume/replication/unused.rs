//! Finds the blocks of a primary whose content does not matter.
//!
//! The balloon of a thin volume turns blocks into zeros without a write to the device. So does a
//! damaged disk, but only the balloon is limited to blocks that no file of a pod uses.

use std::collections::BTreeSet;
use std::io;
use std::ops::Range;

use tracing::debug;

use super::Source;
use crate::ext4;
use crate::loop_volume::balloon::BALLOON;
use crate::loop_volume::{Content, extents};

impl Source {
    /// Returns the ranges that the balloon of a thin volume occupies. The list is empty if the
    /// balloon cannot be read.
    pub(super) fn balloon_ranges(&self) -> io::Result<Vec<Range<u64>>> {
        match ext4::extents_of_root_file(&self.open_metadata()?, BALLOON) {
            Ok(ranges) => Ok(extents::merge(ranges)),
            Err(error) => {
                debug!(%error, "cannot read the balloon; treating its blocks as used");
                Ok(Vec::new())
            }
        }
    }

    /// Returns the blocks among the ascending `offsets` that are free, or belong to the balloon.
    pub(super) fn unused_among(&self, offsets: &[u64]) -> io::Result<BTreeSet<u64>> {
        let mut unused = BTreeSet::new();
        if offsets.is_empty() || self.files.id.content != Content::Ext4 {
            return Ok(unused);
        }

        // Blocks move between the balloon and the free space, so read the balloon on both sides.
        let mut balloon = Vec::new();
        let is_thin = self.may_be_thin();
        if is_thin {
            balloon.extend(self.balloon_ranges()?);
        }
        match ext4::free_among(&self.open_metadata()?, offsets) {
            Ok(free) => unused.extend(free),
            Err(error) => debug!(%error, "cannot read a block bitmap; treating its blocks as used"),
        }
        if is_thin {
            balloon.extend(self.balloon_ranges()?);
        }

        let balloon = extents::merge(balloon);
        for offset in offsets {
            let index = balloon.partition_point(|range| range.end <= *offset);
            if balloon
                .get(index)
                .is_some_and(|range| range.contains(offset))
            {
                unused.insert(*offset);
            }
        }
        Ok(unused)
    }

    /// Returns whether the volume is thin, or too damaged to tell.
    pub(super) fn may_be_thin(&self) -> bool {
        match self.is_thin() {
            Ok(is_thin) => is_thin,
            Err(error) => {
                debug!(%error, "cannot read the superblock; treating the volume as thin");
                true
            }
        }
    }
}
