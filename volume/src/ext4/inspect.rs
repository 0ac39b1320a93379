//! Reads facts from a file system that may be damaged. If the file system is mounted, only its
//! device has the current values.

use std::fs::File;
use std::io::{self, ErrorKind};
use std::ops::Range;

use super::block_group::{Group, INODE_SIZE};
use super::inodes::ROOT;
use super::record::{BLOCK_SIZE, Checksum, Record, offset_of};
use super::{
    S_BLOCKS_COUNT, S_CHECKSUM, SUPERBLOCK_OFFSET, SUPERBLOCK_SIZE, first_group, has_known_format,
    is_clean, read_superblock,
};

const S_ERROR_COUNT: usize = 0x194;
/// Position and size of `i_block`, the root of the extent tree, in an inode.
const I_BLOCK: u64 = 0x28;
const I_BLOCK_SIZE: usize = 60;
const EXTENT_MAGIC: u32 = 0xF30A;
/// Size of the header and of each entry of a node in an extent tree.
const EXTENT_ENTRY_SIZE: usize = 12;
/// Maximum number of blocks of an extent. It is added to the length of an unwritten extent.
const MAX_EXTENT_BLOCKS: u32 = 0x8000;
/// Maximum number of nodes that are read from an extent tree, which may have a cycle.
const MAX_EXTENT_NODES: usize = 4096;
/// Size of a directory entry without its name.
const DIRECTORY_ENTRY_SIZE: usize = 8;

/// Returns the number of errors that the kernel recorded since the last `e2fsck`. `None` if the
/// superblock is damaged.
pub(crate) fn error_count(file: &File) -> io::Result<Option<u32>> {
    let superblock = read_superblock(file)?;
    if !is_intact(&superblock) {
        return Ok(None);
    }
    Ok(Some(superblock.u32(S_ERROR_COUNT)))
}

/// Returns whether a file is shorter than the file system in it.
pub(crate) fn is_truncated(file: &File) -> io::Result<bool> {
    let superblock = match read_superblock(file) {
        Err(error) if error.kind() == ErrorKind::UnexpectedEof => return Ok(true),
        superblock => superblock?,
    };
    let size = offset_of(superblock.u32(S_BLOCKS_COUNT));
    Ok(is_intact(&superblock) && file.metadata()?.len() < size)
}

/// Returns the checksum of the superblock in `first_block`, if the file system was unmounted
/// cleanly. Each writable mount and each `e2fsck` changes this checksum.
pub(crate) fn unmount_checksum(first_block: &[u8]) -> Option<u32> {
    let start = SUPERBLOCK_OFFSET as usize;
    let superblock = Record(first_block.get(start..start + SUPERBLOCK_SIZE)?.to_vec());
    if !is_clean(&superblock) {
        return None;
    }
    Some(superblock.u32(S_CHECKSUM))
}

/// Returns the offsets among the ascending `offsets` that an intact bitmap shows as free.
pub(crate) fn free_among(file: &File, offsets: &[u64]) -> io::Result<Vec<u64>> {
    let superblock = known_superblock(file)?;
    let first = first_group(&superblock);
    let group_bytes = offset_of(first.blocks);
    let size = offset_of(superblock.u32(S_BLOCKS_COUNT));
    let (inside, outside) = offsets.split_at(offsets.partition_point(|offset| *offset < size));

    let mut free = Vec::new();
    for in_group in inside.chunk_by(|left, right| left / group_bytes == right / group_bytes) {
        let number = (in_group[0] / group_bytes) as u32;
        let group = Group { number, ..first };
        let Some(bitmap) = group.read_block_bitmap(file)? else {
            continue;
        };
        for offset in in_group {
            let bit = (offset % group_bytes) as usize / BLOCK_SIZE;
            if bitmap.0[bit / 8] & (1 << (bit % 8)) == 0 {
                free.push(*offset);
            }
        }
    }
    free.extend(outside);
    Ok(free)
}

/// Returns the byte ranges, in any order, that a file occupies. The file must be listed in the
/// first block of the root directory.
pub(crate) fn extents_of_root_file(file: &File, name: &str) -> io::Result<Vec<Range<u64>>> {
    let superblock = known_superblock(file)?;
    let root = extents_of_inode(file, &superblock, ROOT)?;
    let directory = Record::read(file, root.first().ok_or_else(damaged)?.start, BLOCK_SIZE)?;

    let mut position = 0;
    while position + DIRECTORY_ENTRY_SIZE <= BLOCK_SIZE {
        let name_start = position + DIRECTORY_ENTRY_SIZE;
        let name_end = name_start + usize::from(directory.0[position + 6]); // name_len
        if directory.0.get(name_start..name_end) == Some(name.as_bytes()) {
            return extents_of_inode(file, &superblock, directory.u32(position));
        }
        let entry_size = (directory.u32(position + 4) & 0xFFFF) as usize; // rec_len
        position += entry_size.max(DIRECTORY_ENTRY_SIZE);
    }
    Err(damaged())
}

fn extents_of_inode(file: &File, superblock: &Record, inode: u32) -> io::Result<Vec<Range<u64>>> {
    let first = first_group(superblock);
    let index = inode.checked_sub(1).ok_or_else(damaged)?;
    let number = index.checked_div(first.inodes).ok_or_else(damaged)?;
    if number >= superblock.u32(S_BLOCKS_COUNT).div_ceil(first.blocks) {
        return Err(damaged());
    }
    let group = Group { number, ..first };
    let offset = offset_of(group.inode_table()) + u64::from(index % first.inodes * INODE_SIZE);

    let mut ranges = Vec::new();
    let mut unread_nodes = vec![(offset + I_BLOCK, I_BLOCK_SIZE)];
    for _ in 0..MAX_EXTENT_NODES {
        let Some((offset, size)) = unread_nodes.pop() else {
            return Ok(ranges);
        };
        let node = Record::read(file, offset, size)?;
        let entries = (node.u32(0) >> 16) as usize; // eh_entries
        let is_leaf = node.u32(4) >> 16 == 0; // eh_depth
        if node.u32(0) & 0xFFFF != EXTENT_MAGIC || (entries + 1) * EXTENT_ENTRY_SIZE > size {
            return Err(damaged());
        }

        for entry in (1..=entries).map(|index| index * EXTENT_ENTRY_SIZE) {
            if is_leaf {
                let mut blocks = node.u32(entry + 4) & 0xFFFF; // ee_len
                if blocks > MAX_EXTENT_BLOCKS {
                    blocks -= MAX_EXTENT_BLOCKS;
                }
                let start = offset_of(node.u32(entry + 8)); // ee_start_lo
                ranges.push(start..start + offset_of(blocks));
            } else {
                unread_nodes.push((offset_of(node.u32(entry + 4)), BLOCK_SIZE)); // ei_leaf_lo
            }
        }
    }
    Err(damaged())
}

fn known_superblock(file: &File) -> io::Result<Record> {
    let superblock = read_superblock(file)?;
    if !has_known_format(&superblock) {
        return Err(damaged());
    }
    Ok(superblock)
}

fn is_intact(superblock: &Record) -> bool {
    superblock.u32(S_CHECKSUM) == Checksum::START.update(&superblock.0[..S_CHECKSUM]).0
}

fn damaged() -> io::Error {
    io::Error::other("the file system is damaged, or has an unknown format")
}
