//! Finds and allocates the extents of files. Lists of ranges are in bytes, in ascending order, and
//! disjoint.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::fd::AsRawFd;

use rustix::fs::{Advice, FallocateFlags, SeekFrom, fadvise, fallocate, seek};
use rustix::io::Errno;

use super::Content;
use crate::ext4;

/// Number of extents that one request returns.
const EXTENTS_PER_REQUEST: usize = 32;

/// Flags of an extent whose blocks do not simply hold its data: `ENCODED`, `NOT_ALIGNED`.
const EXTENT_NOT_PLAIN: u32 = 0x8 | 0x100;
/// Flags of an extent whose blocks are not chosen or not written yet: `UNKNOWN`, `UNWRITTEN`.
const EXTENT_NO_DATA: u32 = 0x2 | 0x800;

/// Part of a file that is contiguous on its device.
pub(super) struct Mapping {
    /// Start in the file.
    pub offset: u64,
    /// Place on the device.
    pub device: Range<u64>,
    /// Whether the extent was written. If not, it reads as zeros whatever the device holds. This is
    /// only reliable while the file system is frozen.
    pub has_data: bool,
}

/// `struct fiemap`, with room for its extents.
#[repr(C)]
#[derive(Default)]
struct ExtentMap {
    start: u64,
    length: u64,
    flags: u32,
    mapped: u32,
    count: u32,
    reserved: u32,
    extents: [Extent; EXTENTS_PER_REQUEST],
}

/// `struct fiemap_extent`.
#[repr(C)]
#[derive(Default)]
struct Extent {
    logical: u64,
    physical: u64,
    length: u64,
    reserved: [u64; 2],
    flags: [u32; 4],
}

mod ioctl {
    nix::ioctl_readwrite_bad!(
        fiemap,
        nix::request_code_readwrite!(b'f', 11, 32),
        super::ExtentMap
    );
}

/// Returns the sum of the lengths of ranges.
pub(super) fn total(ranges: &[Range<u64>]) -> u64 {
    ranges.iter().map(|range| range.end - range.start).sum()
}

/// Returns the parts of `ranges` that are not in `removed`.
pub(super) fn subtract(ranges: &[Range<u64>], removed: &[Range<u64>]) -> Vec<Range<u64>> {
    let mut rest = Vec::new();
    for range in ranges {
        let mut start = range.start;
        let first = removed.partition_point(|gap| gap.end <= range.start);
        for gap in removed[first..]
            .iter()
            .take_while(|gap| gap.start < range.end)
        {
            rest.push(start..gap.start);
            start = gap.end;
        }
        rest.push(start..range.end);
    }

    // A removed range that covers either end of a range has left an empty or reversed range.
    rest.retain(|range| !range.is_empty());
    rest
}

/// Sorts ranges, and joins those that touch or overlap.
pub(super) fn merge(mut ranges: Vec<Range<u64>>) -> Vec<Range<u64>> {
    ranges.sort_unstable_by_key(|range| range.start);
    ranges.dedup_by(|next, last| {
        let is_joined = next.start <= last.end;
        if is_joined {
            last.end = last.end.max(next.end);
        }
        is_joined
    });
    ranges
}

/// Returns where the blocks of a file, from an offset on, are on its device.
pub(super) fn physical(file: &File, offset: u64) -> io::Result<Vec<Range<u64>>> {
    let mappings = mappings(file, offset, usize::MAX)?;
    let ranges = mappings.into_iter().map(|mapping| mapping.device).collect();
    Ok(merge(ranges))
}

/// Returns the extents of a file from an offset on, in the order of the file. Fails if there are
/// more than `limit`.
pub(super) fn mappings(file: &File, mut offset: u64, limit: usize) -> io::Result<Vec<Mapping>> {
    let mut mappings = Vec::new();
    let end = file.metadata()?.len();
    while offset < end {
        let count = EXTENTS_PER_REQUEST as u32;
        let mut map = ExtentMap {
            start: offset,
            length: end - offset,
            count,
            ..ExtentMap::default()
        };
        // SAFETY: `map` has the layout that the kernel expects, and room for `count` extents.
        unsafe { ioctl::fiemap(file.as_raw_fd(), &mut map) }?;
        if map.mapped == 0 {
            break;
        }

        for extent in map.extents.iter().take(map.mapped as usize) {
            if extent.flags[0] & EXTENT_NOT_PLAIN != 0 || mappings.len() == limit {
                return Err(io::Error::other(
                    "a file has too many extents, or is not stored in plain blocks",
                ));
            }

            // The first extent can begin before the requested offset.
            let skipped = offset.saturating_sub(extent.logical);
            let device = extent.physical + skipped..extent.physical + extent.length;
            let has_data = extent.flags[0] & EXTENT_NO_DATA == 0;
            mappings.push(Mapping {
                offset: extent.logical + skipped,
                device,
                has_data,
            });
            offset = extent.logical + extent.length;
        }
    }
    Ok(mappings)
}

/// Allocates the holes in some ranges of a file.
pub(super) fn allocate(file: &File, ranges: &[Range<u64>]) -> io::Result<()> {
    fallocate_ranges(file, FallocateFlags::KEEP_SIZE, ranges)
}

/// Turns some ranges of a file into holes.
pub(super) fn punch(file: &File, ranges: &[Range<u64>]) -> io::Result<()> {
    fallocate_ranges(
        file,
        FallocateFlags::KEEP_SIZE | FallocateFlags::PUNCH_HOLE,
        ranges,
    )
}

fn fallocate_ranges(file: &File, mode: FallocateFlags, ranges: &[Range<u64>]) -> io::Result<()> {
    for range in ranges {
        fallocate(file, mode, range.start, range.end - range.start)?;
    }
    Ok(())
}

/// Returns the ranges that a copy of a volume needs. Its file system must be frozen or not mounted.
pub(super) fn used(file: &File, content: Content) -> io::Result<Vec<Range<u64>>> {
    let written = written(file)?;
    match content {
        Content::Ext4 => Ok(subtract(&written, &ext4::unused(file)?)),
        Content::Block => Ok(written),
    }
}

/// Returns the byte ranges that may contain other values than zeros.
pub(super) fn written(file: &File) -> io::Result<Vec<Range<u64>>> {
    // Allocated blocks that were never written count as data while they are in the page cache.
    fadvise(file, 0, None, Advice::DontNeed)?;
    data_within(file, 0..u64::MAX)
}

/// Returns the parts of a range of a file that are not holes.
pub(super) fn data_within(file: &File, mut range: Range<u64>) -> io::Result<Vec<Range<u64>>> {
    let mut ranges = Vec::new();
    while let Some(start) = next_data(file, range.start)?.filter(|start| *start < range.end) {
        range.start = seek(file, SeekFrom::Hole(start))?;
        ranges.push(start..range.start.min(range.end));
    }
    Ok(ranges)
}

/// Returns the first offset from `offset` on that is not in a hole.
pub(super) fn next_data(file: &File, offset: u64) -> io::Result<Option<u64>> {
    match seek(file, SeekFrom::Data(offset)) {
        Err(Errno::NXIO) => Ok(None),
        start => Ok(Some(start?)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn merged_ranges_are_sorted_and_disjoint() {
        assert_eq!(merge(vec![8..9, 0..5, 1..2, 5..6]), [0..6, 8..9]);
    }

    #[test]
    fn subtraction_splits_shortens_and_removes_ranges() {
        let rest = subtract(
            &[0..10, 12..14, 20..30, 40..50],
            &[2..4, 4..5, 8..22, 30..40, 49..60],
        );
        assert_eq!(rest, [0..2, 5..8, 22..30, 40..49]);
    }
}
