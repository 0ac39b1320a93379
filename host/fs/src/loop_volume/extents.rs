//! Finds, allocates and copies the extents of files. Lists of ranges are in bytes, in ascending order, and disjoint.

use std::fs::File;
use std::io::{self, ErrorKind};
use std::ops::Range;
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileExt;
use std::sync::atomic::{AtomicBool, Ordering};

use rustix::fs::{Advice, FallocateFlags, SeekFrom, fadvise, fallocate, seek};
use rustix::io::Errno;

use super::Content;
use crate::ext4;

const CHUNK: usize = 1 << 20;
/// Number of extents that one request returns.
const EXTENTS_PER_REQUEST: usize = 32;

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
    nix::ioctl_readwrite_bad!(fiemap, nix::request_code_readwrite!(b'f', 11, 32), super::ExtentMap);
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
        for gap in removed[first..].iter().take_while(|gap| gap.start < range.end) {
            rest.push(start..gap.start);
            start = gap.end;
        }
        rest.push(start..range.end);
    }
    rest.retain(|range| !range.is_empty());
    rest
}

/// Returns where the blocks of a file, from an offset on, are on its device.
pub(super) fn physical(file: &File, mut offset: u64) -> io::Result<Vec<Range<u64>>> {
    let mut ranges = Vec::new();
    let end = file.metadata()?.len();
    while offset < end {
        let count = EXTENTS_PER_REQUEST as u32;
        let mut map = ExtentMap { start: offset, length: end - offset, count, ..ExtentMap::default() };
        // SAFETY: `map` has the layout that the kernel expects, and room for `count` extents.
        unsafe { ioctl::fiemap(file.as_raw_fd(), &mut map) }?;
        if map.mapped == 0 {
            break;
        }
        for extent in map.extents.iter().take(map.mapped as usize) {
            ranges.push(
                extent.physical + offset.saturating_sub(extent.logical)..extent.physical + extent.length,
            );
            offset = extent.logical + extent.length;
        }
    }
    ranges.sort_unstable_by_key(|range| range.start);
    Ok(ranges)
}

/// Allocates the holes in some ranges of a file.
pub(super) fn allocate(file: &File, ranges: &[Range<u64>]) -> io::Result<()> {
    change(file, FallocateFlags::KEEP_SIZE, ranges)
}

/// Turns some ranges of a file into holes.
pub(super) fn punch(file: &File, ranges: &[Range<u64>]) -> io::Result<()> {
    change(file, FallocateFlags::KEEP_SIZE | FallocateFlags::PUNCH_HOLE, ranges)
}

fn change(file: &File, mode: FallocateFlags, ranges: &[Range<u64>]) -> io::Result<()> {
    Ok(ranges.iter().try_for_each(|range| fallocate(file, mode, range.start, range.end - range.start))?)
}

/// Returns the ranges that a copy of a volume needs. Its file system must be frozen or not mounted.
pub(super) fn used(file: &File, content: Content) -> io::Result<Vec<Range<u64>>> {
    let written = written(file)?;
    Ok(if content == Content::Ext4 { subtract(&written, &ext4::unused(file)?) } else { written })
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

/// Copies a volume into one that contains only zeros, until `is_cancelled` is set. Unlike `io::copy`, it never shares
/// blocks between both files, which would need free space when they are overwritten.
pub(super) fn copy(
    source: &File,
    content: Content,
    target: &File,
    is_cancelled: &AtomicBool,
) -> io::Result<()> {
    if source.metadata()?.len() > target.metadata()?.len() {
        return Err(io::Error::other("the source is larger than the new volume"));
    }
    let mut buffer = vec![0; CHUNK];
    let zeros = vec![0; CHUNK];
    for range in used(source, content)? {
        for offset in range.clone().step_by(CHUNK) {
            if is_cancelled.load(Ordering::Relaxed) {
                return Err(ErrorKind::Interrupted.into());
            }
            let chunk = &mut buffer[..(range.end - offset).min(CHUNK as u64) as usize];
            source.read_exact_at(chunk, offset)?;
            if !zeros.starts_with(chunk) {
                target.write_all_at(chunk, offset)?;
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn subtraction_splits_shortens_and_removes_ranges() {
        let rest = subtract(&[0..10, 12..14, 20..30, 40..50], &[2..4, 4..5, 8..22, 30..40, 49..60]);
        assert_eq!(rest, [0..2, 5..8, 22..30, 40..49]);
    }
}
