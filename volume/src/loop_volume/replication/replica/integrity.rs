//! Compares a replica with what its node knows about it, and with its primary.

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;

use tracing::{debug, warn};

use super::{CHECKSUMS, CUT, Locked, Replica, STAGED, check_range};
use crate::ext4;
use crate::loop_volume::changes::{BLOCK, Reader};
use crate::loop_volume::replication::checksums::{self, Blocks, Checksum, ChecksumFile, ZEROS};
use crate::loop_volume::replication::protocol::{self, CHUNK, Difference, Response};
use crate::loop_volume::{Content, extents};

/// Damage of a replica that was found outside a full check. The next cut repairs it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReplicaDamage {
    /// The file is gone.
    #[error("the file of the replica was deleted")]
    Deleted,
    /// The file does not have the size of its cut.
    #[error("the file of the replica was truncated or extended")]
    Resized,
    /// Another file has the name of the replica.
    #[error("the file of the replica was replaced")]
    Replaced,
    /// A resynchronization found damaged blocks.
    #[error("blocks of the replica were unreadable, or did not match their checksums")]
    Blocks,
}

impl Replica {
    /// Takes the damage that was found since the last call.
    pub fn take_damage(&self) -> Option<ReplicaDamage> {
        self.damage.lock().take()
    }
}

impl Locked<'_> {
    /// Makes the replica partial or missing if its file is no longer the file that has the cut.
    pub(super) fn verify_file(&mut self) -> io::Result<()> {
        let Some(expected) = self.inner.file else {
            return Ok(());
        };
        let damage = match atomic_file::if_exists(fs::metadata(&self.files.replica.path))? {
            None => ReplicaDamage::Deleted,
            Some(file) if file.ino() != expected.inode => ReplicaDamage::Replaced,
            Some(file) if file.len() != expected.size => ReplicaDamage::Resized,
            Some(_) => return Ok(()),
        };

        self.report(damage);
        self.files.remove(CUT)?;
        self.recover()
    }

    pub(super) fn report(&self, damage: ReplicaDamage) {
        if self.replica.damage.lock().replace(damage).is_none() {
            warn!(volume = %self.files.id.name, %damage, "the replica is damaged; copying it again");
        }
    }

    /// Returns the number of errors that the file system in the replica recorded, if it is known.
    pub(super) fn error_count(&self) -> Option<u32> {
        if self.files.id.content != Content::Ext4 || self.inner.cut.is_none() {
            return None;
        }
        match self
            .files
            .replica
            .open()
            .and_then(|file| ext4::error_count(&file))
        {
            Ok(count) => count,
            Err(error) => {
                debug!(%error, "cannot read the superblock of a replica; left to the full check");
                None
            }
        }
    }

    /// Changes the stored checksums. If that fails, all checksums become unknown, because they must
    /// neither be outdated nor block a failover.
    pub(super) fn update_checksums(
        &self,
        size: u64,
        update: impl FnOnce(&ChecksumFile) -> io::Result<()>,
    ) -> io::Result<()> {
        let path = self.files.path(CHECKSUMS);
        if let Err(error) = ChecksumFile::open(&path, size).and_then(|file| update(&file)) {
            warn!(%error, ?path, "cannot store checksums; the next full check computes them again");
            self.files.remove(CHECKSUMS)?;
        }
        Ok(())
    }

    /// Returns the offsets of the chunks whose hashes differ from `hashes`. Staged blocks count as
    /// if they were already applied.
    pub fn differing(&self, size: u64, hashes: &[(u64, u128)]) -> io::Result<Vec<u64>> {
        self.require_begun()?;
        let mut replica = Reader::open(&self.files.replica.path)?;
        let mut staged = if self.inner.staged.bytes() > 0 {
            Some(Reader::open(&self.files.path(STAGED))?)
        } else {
            None
        };

        let mut differing = Vec::new();
        for &(start, hash) in hashes {
            let volume_end = size.next_multiple_of(BLOCK);
            let range = start..start.saturating_add(CHUNK).min(volume_end);
            check_range(&range, size)?;
            let mut chunk = Blocks::read(&mut replica, &range)?;
            let stored = checksums::stored(&self.files.path(CHECKSUMS), &range);

            let mut has_staged_blocks = false;
            let blocks = chunk.data.chunks_mut(BLOCK as usize);
            for (offset, block) in checksums::offsets(&range).zip(blocks) {
                if let Some(staged) = &mut staged
                    && self.inner.staged.contains(offset)
                {
                    block.copy_from_slice(staged.read(offset..offset + BLOCK)?);
                    has_staged_blocks = true;
                }
            }

            let is_unreadable = chunk.checksums.contains(&None);
            if is_unreadable || protocol::hash(&chunk.data) != hash {
                differing.push(start);
                let mut pairs = stored.iter().zip(&chunk.checksums);
                let is_altered = pairs.any(|(stored, actual)| stored.is_some() && stored != actual);
                if self.inner.cut.is_some() && (is_unreadable || is_altered) {
                    self.report(ReplicaDamage::Blocks);
                }
            } else if !has_staged_blocks && stored != chunk.checksums {
                let size = size.max(self.size());
                self.update_checksums(size, |file| file.write(start, &chunk.checksums))?;
            }
        }
        Ok(differing)
    }

    /// Compares the blocks of the last cut, from `start` on, with their checksums on the primary.
    pub fn check(&self, start: u64, primary: &[Option<Checksum>]) -> io::Result<Response> {
        self.require_begun()?;
        let range = start..start.saturating_add(primary.len() as u64 * BLOCK);
        check_range(&range, self.size())?;
        let mut reader = Reader::open(&self.files.replica.path)?;
        let actual = Blocks::read(&mut reader, &range)?.checksums;
        let stored = checksums::stored(&self.files.path(CHECKSUMS), &range);

        let mut differences = Vec::new();
        let mut corrected = stored.clone();
        let mut needs_update = false;
        for (index, offset) in checksums::offsets(&range).enumerate() {
            if actual[index].is_some() && actual[index] == primary[index] {
                // Two copies that agree outvote the stored checksum.
                corrected[index] = actual[index];
                needs_update |= actual[index] != stored[index].or(Some(ZEROS));
            } else {
                // Without an entry, the block would count as zeros once the file is complete.
                needs_update |= stored[index].is_none();
                differences.push(Difference {
                    offset,
                    replica: actual[index],
                    stored: stored[index],
                });
            }
        }

        if needs_update {
            self.update_checksums(self.size(), |file| {
                file.write(start, &corrected)?;
                file.sync()
            })?;
        }
        Ok(Response::Checked {
            differences,
            next_data: extents::next_data(&reader.file, range.end)?,
        })
    }

    /// Notes that a full check has visited every block with data.
    pub fn finish_check(&self) -> io::Result<()> {
        self.require_begun()?;
        self.update_checksums(self.size(), ChecksumFile::set_complete)
    }

    /// Returns the content of some blocks of the last cut.
    pub fn read(&self, offsets: &[u64]) -> io::Result<Vec<u8>> {
        self.require_begun()?;
        let mut reader = Reader::open(&self.files.replica.path)?;
        let mut data = Vec::new();
        for &offset in offsets {
            let block = offset..offset.saturating_add(BLOCK);
            check_range(&block, self.size())?;
            data.extend_from_slice(reader.read(block)?);
        }
        Ok(data)
    }
}
