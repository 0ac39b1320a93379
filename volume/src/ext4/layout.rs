//! Sizes of the groups, of the journal and of the inode tables, which are chosen when a file system
//! is created and never change.

use std::io;
use std::ops::Range;

use super::block_group::{BLOCKS_PER_GROUP, Group, INODE_SIZE};
use super::record::{BLOCK_SIZE, Checksum, offset_of};

/// Size of the smallest file system.
const MIN_BYTES: u64 = 16 << 20;
/// A file system below this size gets one inode per block, like the type `small` of mke2fs.conf(5).
const SMALL_BYTES: u64 = 512 << 20;
/// Below this size, the groups are as large as the initial file system. Only a new group adds
/// inodes, and with groups of the usual size, doubling such a file system would add none.
const SMALL_GROUPS_BYTES: u64 = 72 << 20;
/// One inode per 16 KiB, as `mkfs.ext4` does by default.
const DEFAULT_INODES_PER_GROUP: u32 = BLOCKS_PER_GROUP / 4;
const INODES_PER_BLOCK: u32 = BLOCK_SIZE as u32 / INODE_SIZE;
/// A last group is left out unless it has this many blocks besides its inode table.
const MIN_GROUP_BLOCKS: u32 = 512;
/// The journal has between 4 and 64 MiB, so that it is one extent.
const MIN_JOURNAL_BLOCKS: u32 = 1024;
const MAX_JOURNAL_BLOCKS: u32 = 16_384;

/// Parameters of a file system.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Layout {
    /// Number of blocks in each group.
    pub blocks_per_group: u32,
    /// Number of inodes in each group.
    pub inodes_per_group: u32,
    /// Size of the journal.
    pub journal_blocks: u32,
    /// Whether the file system belongs to a thin volume.
    pub is_thin: bool,
}

fn blocks_in(bytes: u64) -> u32 {
    u32::try_from(bytes / BLOCK_SIZE as u64).unwrap_or(u32::MAX)
}

// === impl Layout ===

impl Layout {
    /// Returns the layout for a fully allocated file of this size.
    pub fn full(bytes: u64) -> Self {
        let blocks_per_group = if bytes < SMALL_GROUPS_BYTES {
            blocks_in(bytes).next_multiple_of(8)
        } else {
            BLOCKS_PER_GROUP
        };
        let inodes_per_group = if bytes < SMALL_BYTES {
            blocks_in(bytes)
                .min(BLOCKS_PER_GROUP)
                .next_multiple_of(INODES_PER_BLOCK)
        } else {
            DEFAULT_INODES_PER_GROUP
        };
        let journal_blocks = (blocks_in(bytes) / 32).clamp(MIN_JOURNAL_BLOCKS, MAX_JOURNAL_BLOCKS);

        Self {
            blocks_per_group,
            inodes_per_group,
            journal_blocks,
            is_thin: false,
        }
    }

    /// Returns the layout for a thin volume. Journal and inode tables are always allocated, so
    /// their size follows the size of the disk if the volume is larger.
    pub fn thin(bytes: u64, disk_bytes: u64) -> Self {
        let mut layout = Self {
            is_thin: true,
            ..Self::full(bytes)
        };
        if bytes > disk_bytes.max(SMALL_BYTES) {
            // Spread one inode per 16 KiB of the disk over the groups of the volume.
            let groups = blocks_in(bytes).div_ceil(BLOCKS_PER_GROUP);
            let inodes = blocks_in(disk_bytes) / 4 / groups;
            layout.inodes_per_group = inodes
                .next_multiple_of(INODES_PER_BLOCK)
                .max(2 * INODES_PER_BLOCK);
        }
        layout.with_journal_limit(blocks_in(disk_bytes) / 64)
    }

    /// Limits the number of blocks of the journal, as far as possible.
    pub fn with_journal_limit(self, blocks: u32) -> Self {
        Self {
            journal_blocks: self.journal_blocks.min(blocks).max(MIN_JOURNAL_BLOCKS),
            ..self
        }
    }

    /// Adopts the `original` number of inodes per group, so that the files of the original fit into
    /// a copy. If either file system is larger than its disk, the number is also scaled to this
    /// disk.
    fn with_inodes_like(self, original: u32) -> Self {
        let inodes = if original < DEFAULT_INODES_PER_GROUP {
            original.max(self.inodes_per_group)
        } else {
            let is_limited_by_disk =
                self.is_thin && self.inodes_per_group < DEFAULT_INODES_PER_GROUP;
            let base_inodes = if is_limited_by_disk {
                self.inodes_per_group
            } else {
                DEFAULT_INODES_PER_GROUP
            };
            base_inodes * original.min(BLOCKS_PER_GROUP) / DEFAULT_INODES_PER_GROUP
        };

        Self {
            inodes_per_group: inodes.next_multiple_of(INODES_PER_BLOCK),
            ..self
        }
    }

    /// Adopts the blocks and inodes per group of an original, so that its files fit into a copy.
    /// `blocks` may be 0 for groups of the usual size.
    pub fn with_groups_like(self, blocks: u32, inodes: u32) -> Self {
        let group = Group {
            number: 0,
            blocks,
            inodes,
            checksum: Checksum::START,
        };
        if !group.is_valid() || blocks == BLOCKS_PER_GROUP {
            return self.with_inodes_like(inodes);
        }

        let inodes_per_group = inodes
            .next_multiple_of(INODES_PER_BLOCK)
            .max(2 * INODES_PER_BLOCK);
        Self {
            blocks_per_group: blocks,
            inodes_per_group,
            journal_blocks: MIN_JOURNAL_BLOCKS,
            ..self
        }
    }

    /// Returns the size of a group in bytes.
    pub fn group_bytes(self) -> u64 {
        offset_of(self.blocks_per_group)
    }

    /// Returns the number of blocks of a file system that fills a file of this size.
    pub fn usable_blocks(self, bytes: u64) -> io::Result<u32> {
        let blocks = match u32::try_from(bytes / BLOCK_SIZE as u64) {
            Ok(blocks) if bytes >= MIN_BYTES => blocks,
            _ => {
                return Err(io::Error::other(
                    "a file system needs between 16Mi and 16Ti",
                ));
            }
        };

        let groups = blocks.div_ceil(self.blocks_per_group);
        if groups.checked_mul(self.inodes_per_group).is_none() {
            return Err(io::Error::other(
                "the file system would have too many inodes; choose a smaller size",
            ));
        }

        let last_group_blocks = blocks % self.blocks_per_group;
        let inode_table_blocks = self.inodes_per_group / INODES_PER_BLOCK;
        if last_group_blocks < inode_table_blocks + MIN_GROUP_BLOCKS {
            return Ok(blocks - last_group_blocks);
        }
        Ok(blocks)
    }

    /// Returns the byte ranges with metadata that a file system gets when its file grows from
    /// `old_bytes`, which is 0 for a new one, to `bytes`.
    pub fn metadata(self, old_bytes: u64, bytes: u64) -> io::Result<Vec<Range<u64>>> {
        let groups = |bytes| {
            self.usable_blocks(bytes)
                .map(|blocks| blocks.div_ceil(self.blocks_per_group))
        };
        let old_groups = if old_bytes == 0 {
            0
        } else {
            groups(old_bytes)?
        };

        let mut ranges = Vec::new();
        for number in old_groups..groups(bytes)? {
            let blocks = self.blocks_per_group;
            let group = Group {
                number,
                blocks,
                inodes: self.inodes_per_group,
                checksum: Checksum::START,
            };
            // The first group also holds the root directory and the journal.
            let files = if number == 0 {
                1 + self.journal_blocks
            } else {
                0
            };
            ranges.push(offset_of(number * blocks)..offset_of(group.first_data_block() + files));
        }
        Ok(ranges)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_file_systems_have_one_inode_per_block() {
        let inodes = [16, 64, 128, 511, 512].map(|mib| Layout::full(mib << 20).inodes_per_group);
        assert_eq!(inodes, [4096, 16_384, 32_768, 32_768, 8192]);
    }

    #[test]
    fn copy_has_the_inodes_of_its_original_as_far_as_the_disk_needs_them() {
        let inodes = |mib: u64, original| {
            Layout::thin(mib << 20, 2 << 30)
                .with_inodes_like(original)
                .inodes_per_group
        };
        assert_eq!(
            [inodes(128, 8192), inodes(1024, 32_768), inodes(128, 0)],
            [8192, 32_768, 32_768]
        );
        assert_eq!(
            [inodes(8192, 8192), inodes(8192, 1024), inodes(8192, 4096)],
            [2048, 2048, 4096]
        );
    }

    #[test]
    fn copy_has_the_small_groups_of_its_original() {
        let groups = |mib: u64, blocks, inodes| {
            let layout = Layout::full(mib << 20).with_groups_like(blocks, inodes);
            (layout.blocks_per_group, layout.inodes_per_group)
        };
        assert_eq!(
            [groups(1024, 4096, 4096), groups(16, 0, 8192)],
            [(4096, 4096), (4096, 8192)]
        );
        assert_eq!(
            [groups(1024, 8, 8192), groups(1024, 4097, 8192)],
            [(32_768, 8192); 2]
        );
    }

    #[test]
    fn metadata_of_a_thin_volume_is_limited_by_the_disk() {
        let mib = |gib: u64, disk_gib: u64| {
            let ranges = Layout::thin(gib << 30, disk_gib << 30)
                .metadata(0, gib << 30)
                .unwrap();
            ranges
                .iter()
                .map(|range| range.end - range.start)
                .sum::<u64>()
                >> 20
        };
        assert_eq!(
            [mib(8, 1), mib(8, 2), mib(8, 100), mib(100, 2)],
            [32, 64, 192, 72]
        );
    }
}
