//! Sets of blocks, as sparse bitmaps.

use std::collections::BTreeMap;
use std::ops::Range;

use serde::{Deserialize, Serialize};

/// Size of a block in bytes.
pub const BLOCK: u64 = 4096;
/// The bitmap is stored in *pages* of this many 64-bit words, with one bit for each block.
const PAGE_WORDS: usize = 32;
const PAGE_BLOCKS: u64 = PAGE_WORDS as u64 * 64;

/// Set of the blocks of a volume. It takes 256 bytes for each 8 MiB of the volume in which it has a
/// block. All offsets and ranges are in bytes.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct BlockSet {
    /// Parts of the bitmap, by their index. A page is removed when its last bit is cleared.
    pages: BTreeMap<u64, [u64; PAGE_WORDS]>,
    /// Number of blocks in the set.
    blocks: u64,
}

/// Returns the index of a block's page, the index of its word in that page, and its bit mask.
fn position(block: u64) -> (u64, usize, u64) {
    (
        block / PAGE_BLOCKS,
        (block % PAGE_BLOCKS / 64) as usize,
        1 << (block % 64),
    )
}

impl BlockSet {
    /// Returns the size of all blocks.
    pub fn bytes(&self) -> u64 {
        self.blocks * BLOCK
    }

    /// Adds the blocks that overlap a range.
    pub fn insert(&mut self, range: Range<u64>) {
        for (page, word, bit) in (range.start / BLOCK..range.end.div_ceil(BLOCK)).map(position) {
            let word = &mut self.pages.entry(page).or_default()[word];
            if *word & bit == 0 {
                self.blocks += 1;
            }
            *word |= bit;
        }
    }

    /// Returns whether the set has the block at an offset.
    pub fn contains(&self, offset: u64) -> bool {
        let (page, word, bit) = position(offset / BLOCK);
        self.pages
            .get(&page)
            .is_some_and(|words| words[word] & bit != 0)
    }

    /// Returns the adjacent blocks in ascending order, in ranges of at most `max_bytes`.
    pub fn ranges(&self, max_bytes: u64) -> impl Iterator<Item = Range<u64>> {
        std::iter::successors(self.next(0, max_bytes), move |last| {
            self.next(last.end, max_bytes)
        })
    }

    /// Removes and returns the first adjacent blocks from an offset on, at most `max_bytes`.
    pub fn pop(&mut self, offset: u64, max_bytes: u64) -> Option<Range<u64>> {
        let range = self.next(offset, max_bytes)?;
        for (page, word, bit) in (range.start / BLOCK..range.end / BLOCK).map(position) {
            let words = self.pages.get_mut(&page)?;
            words[word] &= !bit;
            self.blocks -= 1;
            if words[word] == 0 && *words == [0; PAGE_WORDS] {
                self.pages.remove(&page);
            }
        }
        Some(range)
    }

    /// Returns the first run of adjacent blocks at or after `offset`, limited to `max_bytes`.
    fn next(&self, offset: u64, max_bytes: u64) -> Option<Range<u64>> {
        let first = offset / BLOCK;
        let block = self
            .pages
            .range(first / PAGE_BLOCKS..)
            .find_map(|(page, words)| {
                let mut blocks = first.max(page * PAGE_BLOCKS)..(page + 1) * PAGE_BLOCKS;
                blocks.find(|block| {
                    let (_, word, bit) = position(*block);
                    words[word] & bit != 0
                })
            })?;

        let mut range = block * BLOCK..(block + 1) * BLOCK;
        while range.end - range.start < max_bytes && self.contains(range.end) {
            range.end += BLOCK;
        }
        Some(range)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_are_rounded_joined_and_limited() {
        let far = 10 << 40;
        let mut set = BlockSet::default();
        for range in [1..2, BLOCK..3 * BLOCK, 5..BLOCK + 1, far - 1..far + 1] {
            set.insert(range);
        }
        assert_eq!(set.bytes(), 5 * BLOCK);
        let ranges: Vec<_> = set.ranges(2 * BLOCK).collect();
        assert_eq!(
            ranges,
            [0..2 * BLOCK, 2 * BLOCK..3 * BLOCK, far - BLOCK..far + BLOCK]
        );

        assert_eq!(set.pop(3 * BLOCK, u64::MAX), Some(far - BLOCK..far + BLOCK));
        assert_eq!(set.pop(0, u64::MAX), Some(0..3 * BLOCK));
        assert!(set.bytes() == 0 && set.pages.is_empty());
    }
}
