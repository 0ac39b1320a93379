//! Finds the blocks of a file system whose content does not matter, so that a copy can leave them
//! out.

use std::fs::File;
use std::io;
use std::ops::Range;

use super::block_group::Group;
use super::record::offset_of;
use super::{
    S_BLOCKS_COUNT, S_STATE, STATE_CLEAN, first_group, has_known_format, inodes, is_clean,
    read_superblock,
};

/// Returns the free blocks and the records of the journal, as byte ranges in ascending order. The
/// list is empty unless the file system is frozen or was unmounted without errors, because its
/// bitmaps may be out of date otherwise.
pub(crate) fn unused(file: &File) -> io::Result<Vec<Range<u64>>> {
    let superblock = read_superblock(file)?;
    let state = superblock.u32(S_STATE) & 0xFFFF;
    if is_clean(&superblock) && state == STATE_CLEAN {
        estimate_unused(file)
    } else {
        Ok(Vec::new())
    }
}

/// Estimates the result of [`unused`] from the device of a file system that is in use.
pub(crate) fn estimate_unused(device: &File) -> io::Result<Vec<Range<u64>>> {
    let superblock = read_superblock(device)?;
    if !has_known_format(&superblock) {
        return Ok(Vec::new());
    }

    let first = first_group(&superblock);
    let mut ranges: Vec<Range<u32>> = Vec::new();
    for number in 0..superblock.u32(S_BLOCKS_COUNT).div_ceil(first.blocks) {
        let group = Group { number, ..first };
        let Some(bitmap) = group.read_block_bitmap(device)? else {
            continue;
        };

        // Free blocks that share a byte of the bitmap with used ones are not worth a range.
        for (index, byte) in (0_u32..).zip(&bitmap.0) {
            if *byte != 0 {
                continue;
            }
            let start = number * first.blocks + index * 8;
            match ranges.last_mut() {
                Some(last) if last.end == start => last.end += 8,
                _ => ranges.push(start..start + 8),
            }
        }
    }

    ranges.extend(inodes::journal_records(device, first)?);
    ranges.sort_unstable_by_key(|range| range.start);
    Ok(ranges
        .into_iter()
        .map(|range| offset_of(range.start)..offset_of(range.end))
        .collect())
}
