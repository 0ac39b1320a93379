//! The two files of an empty file system: the root directory and the journal.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;

use super::block_group::{Group, INODE_SIZE};
use super::record::{BLOCK_SIZE, Checksum, Record, offset_of};

/// Inode of the root directory.
pub(super) const ROOT: u32 = 2;
/// Inode of the journal.
pub(super) const JOURNAL: u32 = 8;
/// Size of the fields of an inode after its first 128 bytes.
pub(super) const EXTRA_SIZE: u32 = 32;

/// Returns the number of blocks of the journal.
pub(super) fn journal_blocks(file: &File, first_group: Group) -> io::Result<u32> {
    Ok(read_journal_inode(file, first_group)?.u32(0x4) / BLOCK_SIZE as u32) // i_size_lo
}

/// Returns the blocks of the journal after its superblock. `None` unless the journal is one extent.
pub(super) fn journal_records(file: &File, first_group: Group) -> io::Result<Option<Range<u32>>> {
    let inode = read_journal_inode(file, first_group)?;
    // eh_magic and eh_entries; eh_depth.
    let is_one_extent = inode.u32(0x28) == 0x1_F30A && inode.u32(0x2C) >> 16 == 0;
    if !is_one_extent {
        return Ok(None);
    }

    let start = inode.u32(0x3C); // ee_start
    let blocks = inode.u32(0x38) & 0x7FFF; // ee_len
    Ok(Some(start.saturating_add(1)..start.saturating_add(blocks)))
}

fn read_journal_inode(file: &File, first_group: Group) -> io::Result<Record> {
    let offset = offset_of(first_group.inode_table()) + u64::from((JOURNAL - 1) * INODE_SIZE);
    Record::read(file, offset, INODE_SIZE as usize)
}

/// Writes both files to the first group of a file system. Returns how many data blocks they use.
pub(super) fn write(
    file: &File,
    first_group: Group,
    journal_blocks: u32,
    uuid: &[u8; 16],
    time: u32,
) -> io::Result<u32> {
    let root = first_group.first_data_block();
    let journal = root + 1..root + 1 + journal_blocks;
    file.write_all_at(&root_directory(first_group).0, offset_of(root))?;
    file.write_all_at(
        &journal_superblock(journal_blocks, uuid).0,
        offset_of(journal.start),
    )?;

    for (number, mode, links, extent) in [
        (ROOT, 0o040_777, 2, root..root + 1),
        (JOURNAL, 0o100_600, 1, journal),
    ] {
        let mut inode = inode(mode, links, extent, time);
        inode.set_split(
            0x7C,
            0x82,
            checksum_seed(first_group, number).update(&inode.0).0,
        ); // i_checksum
        file.write_all_at(
            &inode.0,
            offset_of(first_group.inode_table()) + u64::from((number - 1) * INODE_SIZE),
        )?;
    }
    Ok(1 + journal_blocks)
}

/// Returns the start of the checksums of an inode of generation 0, and of its blocks.
fn checksum_seed(first_group: Group, inode: u32) -> Checksum {
    first_group
        .checksum
        .update(&inode.to_le_bytes())
        .update(&[0; 4])
}

/// Returns an inode whose data is one extent of blocks. Its checksum is not set yet.
fn inode(mode: u32, links: u32, extent: Range<u32>, time: u32) -> Record {
    let blocks = extent.end - extent.start;
    let bytes = blocks * BLOCK_SIZE as u32;

    let mut inode = Record::zeroed(INODE_SIZE as usize);
    inode.set_u16(0x0, mode); // i_mode
    inode.set_u32(0x4, bytes); // i_size
    inode.set_u32(0x8, time); // i_atime
    inode.set_u32(0xC, time); // i_ctime
    inode.set_u32(0x10, time); // i_mtime
    inode.set_u16(0x1A, links); // i_links_count
    inode.set_u32(0x1C, bytes / 512); // i_blocks
    inode.set_u32(0x20, 0x8_0000); // i_flags: has extents

    inode.set_u16(0x28, 0xF30A); // eh_magic
    inode.set_u16(0x2A, 1); // eh_entries
    inode.set_u16(0x2C, 4); // eh_max
    inode.set_u16(0x38, blocks); // ee_len
    inode.set_u32(0x3C, extent.start); // ee_start
    inode.set_u16(0x80, EXTRA_SIZE); // i_extra_isize
    inode
}

/// Returns a block with the entries `.` and `..`, and a last entry that contains the checksum.
fn root_directory(first_group: Group) -> Record {
    const ENTRY: usize = 12;
    const TAIL: usize = BLOCK_SIZE - ENTRY;
    const TYPE_DIRECTORY: u8 = 2;
    const TYPE_CHECKSUM: u8 = 0xDE;

    let mut block = Record::zeroed(BLOCK_SIZE);
    for (offset, end, inode, file_type, name) in [
        (0, ENTRY, ROOT, TYPE_DIRECTORY, "."),
        (ENTRY, TAIL, ROOT, TYPE_DIRECTORY, ".."),
        (TAIL, BLOCK_SIZE, 0, TYPE_CHECKSUM, ""),
    ] {
        block.set_u32(offset, inode);
        block.set_u16(offset + 4, (end - offset) as u32); // rec_len
        block.set(offset + 6, &[name.len() as u8, file_type]);
        block.set(offset + 8, name.as_bytes());
    }

    block.set_u32(
        TAIL + 8,
        checksum_seed(first_group, ROOT).update(&block.0[..TAIL]).0,
    );
    block
}

/// Returns the superblock of an empty journal. Its fields are big-endian.
fn journal_superblock(blocks: u32, uuid: &[u8; 16]) -> Record {
    let mut block = Record::zeroed(BLOCK_SIZE);
    let mut set = |offset: usize, value: u32| block.set(offset, &value.to_be_bytes());
    set(0x0, 0xC03B_3998); // h_magic
    set(0x4, 4); // h_blocktype: superblock, version 2
    set(0xC, BLOCK_SIZE as u32); // s_blocksize
    set(0x10, blocks); // s_maxlen
    set(0x14, 1); // s_first
    set(0x18, 1); // s_sequence
    set(0x40, 1); // s_nr_users
    block.set(0x30, uuid); // s_uuid
    block
}
