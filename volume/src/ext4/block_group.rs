//! Block groups. A group consists of a superblock and a block of descriptors (only some groups),
//! the bitmap of its blocks, the bitmap of its inodes, the inode table, and data.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

use super::record::{BLOCK_SIZE, Checksum, Record, offset_of};

/// Usual number of blocks in a group, which is the most that one block of bitmap describes: 128
/// MiB.
pub(super) const BLOCKS_PER_GROUP: u32 = 8 * BLOCK_SIZE as u32;
/// Number of blocks in the smallest group, which has room for the largest inode table and the
/// smallest journal.
const MIN_BLOCKS_PER_GROUP: u32 = 4096;
/// Number of reserved inodes, at the start of the first group.
pub(super) const RESERVED_INODES: u32 = 10;
/// Size of an inode in bytes.
pub(super) const INODE_SIZE: u32 = 256;
/// Size of a group descriptor in bytes.
pub(super) const DESCRIPTOR_SIZE: u32 = 64;
/// Number of groups whose descriptors share a block.
const META_GROUP_SIZE: u32 = BLOCK_SIZE as u32 / DESCRIPTOR_SIZE;

const BG_BLOCK_BITMAP: usize = 0x0;
const BG_BLOCK_BITMAP_CSUM_LO: usize = 0x18;
const BG_CHECKSUM: usize = 0x1E;
const BG_BLOCK_BITMAP_CSUM_HI: usize = 0x38;
/// Flag of a group: the bitmap of its blocks was never written.
const BLOCK_UNINIT: u32 = 0x2;
/// Flag of a group: the kernel need not write zeros to its inode table.
const INODE_ZEROED: u32 = 0x4;

/// Block group of a file system.
#[derive(Clone, Copy)]
pub(super) struct Group {
    /// Position in the file system, from 0.
    pub number: u32,
    /// Number of blocks in each group but the last.
    pub blocks: u32,
    /// Number of inodes in each group.
    pub inodes: u32,
    /// Checksum of the file system's UUID, with which all other checksums start.
    pub checksum: Checksum,
}

/// Returns whether a group has the superblock or a backup of it: the first one, and the powers of
/// 3, 5 and 7.
pub(super) fn has_superblock(group: u32) -> bool {
    group == 0
        || [3_u32, 5, 7]
            .into_iter()
            .any(|base| base.pow(group.ilog(base)) == group)
}

// === impl Group ===

impl Group {
    /// Returns whether a file system can have groups of this size.
    pub fn is_valid(self) -> bool {
        (MIN_BLOCKS_PER_GROUP..=BLOCKS_PER_GROUP).contains(&self.blocks)
            && self.blocks.is_multiple_of(8)
            && self.inodes <= BLOCKS_PER_GROUP
    }

    /// Returns the block of a group that follows its superblock, or its first block if it has none.
    fn after_superblock(self, group: u32) -> u32 {
        group * self.blocks + u32::from(has_superblock(group))
    }

    /// Returns the groups that have the block with the descriptor of this group. The first has the
    /// primary copy.
    fn descriptor_groups(self) -> [u32; 3] {
        let first = self.number - self.number % META_GROUP_SIZE;
        [first, first + 1, first + META_GROUP_SIZE - 1]
    }

    /// Returns the offset of the block with the descriptor of this group.
    pub fn descriptor_offset(self) -> u64 {
        offset_of(self.after_superblock(self.descriptor_groups()[0]))
    }

    /// Returns the offsets of this group's descriptor block and of its backups, in a file system
    /// with `groups` groups.
    pub fn descriptor_copies(self, groups: u32) -> impl Iterator<Item = u64> {
        let existing = self
            .descriptor_groups()
            .into_iter()
            .filter(move |group| *group < groups);
        existing.map(move |group| offset_of(self.after_superblock(group)))
    }

    /// Returns the block with the block bitmap. It follows the descriptors, if the group has any.
    fn block_bitmap(self) -> u32 {
        self.after_superblock(self.number)
            + u32::from(self.descriptor_groups().contains(&self.number))
    }

    /// Returns the first block of the inode table.
    pub fn inode_table(self) -> u32 {
        self.block_bitmap() + 2
    }

    /// Returns the first block after the inode table.
    pub fn first_data_block(self) -> u32 {
        self.inode_table() + self.inodes * INODE_SIZE / BLOCK_SIZE as u32
    }

    /// Reads the bitmap of the blocks. `None` if it does not have the checksum in the descriptor,
    /// for example because the kernel has added the group and has not used it yet.
    pub fn read_block_bitmap(self, file: &File) -> io::Result<Option<Record>> {
        let offset = self.descriptor_offset() + self.descriptor_position() as u64;
        let descriptor = Record::read(file, offset, DESCRIPTOR_SIZE as usize)?;
        let bitmap = Record::read(file, offset_of(descriptor.u32(BG_BLOCK_BITMAP)), BLOCK_SIZE)?;

        let stored_checksum = (descriptor.u32(BG_BLOCK_BITMAP_CSUM_LO) & 0xFFFF)
            | (descriptor.u32(BG_BLOCK_BITMAP_CSUM_HI) << 16);
        let is_initialized = descriptor.u32(0x12) & BLOCK_UNINIT == 0; // bg_flags
        if !is_initialized || stored_checksum != self.checksum_of(&bitmap) {
            return Ok(None);
        }
        Ok(Some(bitmap))
    }

    /// Returns the checksum of a bitmap of blocks, which does not cover its padding.
    fn checksum_of(self, bitmap: &Record) -> u32 {
        self.checksum
            .update(&bitmap.0[..self.blocks as usize / 8])
            .0
    }

    /// Returns how many of the first `blocks` blocks of the file system are in this group.
    fn blocks_in_group(self, blocks: u32) -> u32 {
        (blocks - self.number * self.blocks).min(self.blocks)
    }

    /// Returns the offset of the descriptor in its block.
    fn descriptor_position(self) -> usize {
        (self.number % META_GROUP_SIZE * DESCRIPTOR_SIZE) as usize
    }

    /// Writes the bitmaps of a new group in a file system of `blocks` blocks, and sets its
    /// descriptor. The first `data_blocks` are in use. Returns the number of free blocks.
    pub fn initialize(
        self,
        file: &File,
        blocks: u32,
        data_blocks: u32,
        descriptors: &mut Record,
    ) -> io::Result<u32> {
        let mut descriptor = Record::zeroed(DESCRIPTOR_SIZE as usize);
        let inode_bitmap = self.block_bitmap() + 1;
        descriptor.set_u32(BG_BLOCK_BITMAP, self.block_bitmap());
        descriptor.set_u32(0x4, inode_bitmap); // bg_inode_bitmap
        descriptor.set_u32(0x8, self.inode_table()); // bg_inode_table

        let (used_inodes, directories) = if self.number == 0 {
            (RESERVED_INODES, 1)
        } else {
            (0, 0)
        };
        descriptor.set_u16(0xE, self.inodes - used_inodes); // bg_free_inodes_count
        descriptor.set_u16(0x10, directories); // bg_used_dirs_count
        descriptor.set_u16(0x12, INODE_ZEROED); // bg_flags
        descriptor.set_u16(0x1C, self.inodes - used_inodes); // bg_itable_unused

        // Write the inode bitmap. Its checksum does not cover the padding.
        let mut bitmap = Record::zeroed(self.inodes as usize / 8);
        bitmap.set_bits(0..used_inodes, true);
        descriptor.set_split(0x1A, 0x3A, self.checksum.update(&bitmap.0).0); // bg_inode_bitmap_csum
        bitmap.0.resize(BLOCK_SIZE, u8::MAX);
        file.write_all_at(&bitmap.0, offset_of(inode_bitmap))?;
        descriptors.set(self.descriptor_position(), &descriptor.0);

        // Write the block bitmap. Blocks after the end of the group count as used.
        let used = self.blocks_in_group(self.first_data_block() + data_blocks);
        let size = self.blocks_in_group(blocks);
        let mut bitmap = Record::zeroed(BLOCK_SIZE);
        bitmap.set_bits(0..used, true);
        bitmap.set_bits(size..BLOCKS_PER_GROUP, true);
        self.write_block_bitmap(file, &bitmap, descriptors)?;
        Ok(size - used)
    }

    /// Adds blocks to the last group of a file system that grows from `old_blocks` to `blocks`, and
    /// returns their number. A repeated call has the same result.
    pub fn extend(
        self,
        file: &File,
        old_blocks: u32,
        blocks: u32,
        descriptors: &mut Record,
    ) -> io::Result<u32> {
        let old_size = self.blocks_in_group(old_blocks);
        let size = self.blocks_in_group(blocks);
        if old_size < size {
            let offset = offset_of(descriptors.u32(self.descriptor_position() + BG_BLOCK_BITMAP));
            let mut bitmap = Record::read(file, offset, BLOCK_SIZE)?;
            bitmap.set_bits(old_size..size, false);
            self.write_block_bitmap(file, &bitmap, descriptors)?;
        }
        Ok(size - old_size)
    }

    /// Writes the bitmap, and sets the fields of the descriptor that depend on it.
    fn write_block_bitmap(
        self,
        file: &File,
        bitmap: &Record,
        descriptors: &mut Record,
    ) -> io::Result<()> {
        let start = self.descriptor_position();
        let free_blocks = bitmap.0.iter().map(|byte| byte.count_zeros()).sum();
        descriptors.set_u16(start + 0xC, free_blocks); // bg_free_blocks_count
        descriptors.set_split(
            start + BG_BLOCK_BITMAP_CSUM_LO,
            start + BG_BLOCK_BITMAP_CSUM_HI,
            self.checksum_of(bitmap),
        );

        descriptors.set_u16(start + BG_CHECKSUM, 0);
        let descriptor = &descriptors.0[start..start + DESCRIPTOR_SIZE as usize];
        let checksum = self
            .checksum
            .update(&self.number.to_le_bytes())
            .update(descriptor);
        descriptors.set_u16(start + BG_CHECKSUM, checksum.0);
        file.write_all_at(
            &bitmap.0,
            offset_of(descriptors.u32(start + BG_BLOCK_BITMAP)),
        )
    }
}
