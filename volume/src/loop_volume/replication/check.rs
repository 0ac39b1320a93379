//! The full check: reads both copies of a volume from their disks, and repairs the damaged copy.
//!
//! A block that nobody has written since the last cut must be equal in both copies. If it is not,
//! the copy that matches the stored checksum is right. If neither copy matches, the difference is
//! *unattributed*, and both copies stay as they are.
//!
//! A check advances in short steps between cuts, so it sees no cut in progress.

use std::io::{self, ErrorKind};
use std::ops::Range;
use std::os::unix::fs::MetadataExt;
use std::sync::atomic::Ordering;

use tracing::{debug, warn};

use super::checksums::{self, Blocks, Checksum, WINDOW, ZEROS};
use super::inherited::INHERITED;
use super::protocol::{
    Cut, Difference, MAX_READ_BLOCKS, Offer, Request, Response, Stream, call, invalid,
};
use super::repair::{Patch, repair};
use super::source::Progress;
use super::{Source, acquire};
use crate::loop_volume::changes::{BLOCK, Reader};
use crate::loop_volume::{Freezer, extents};

/// One pass over a volume and its replica.
#[derive(Debug, Default)]
pub struct Check {
    report: CheckReport,
    /// Node of the replica, and inode of the primary. The pass starts over if they change.
    copies: Option<(String, u64)>,
    /// Whether the primary wins where no checksum decides.
    is_accepted: bool,
    /// Last cut in which the replica was found damaged. The cut after it has the repair.
    damaged_cut: Option<Cut>,
}

/// Result of [`Check::step`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CheckStep {
    /// More steps remain.
    Advanced {
        /// Data that the step read from the disk of the primary.
        read_bytes: u64,
    },
    /// The check can continue after the next cut.
    NeedsCut,
    /// The release on the replica's node has no full check.
    Unsupported,
    /// All blocks were checked, and all repairs are on the disks.
    Finished,
}

/// Progress and findings of a [`Check`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CheckReport {
    /// Offset up to which the volume was checked.
    pub checked_bytes: u64,
    /// Size of the volume.
    pub total_bytes: u64,
    /// Damage of the primary that was repaired from the replica.
    pub repaired_primary_bytes: u64,
    /// Damage of the replica. It is repaired when the check has finished.
    pub repaired_replica_bytes: u64,
    /// Damage of the primary that could not be repaired, although the replica is intact.
    pub damaged_primary_bytes: u64,
    /// Differences for which no checksum shows the right copy.
    pub unattributed_bytes: u64,
}

/// Block that differs between the copies. `None` stands for an unreadable block, or for an unknown
/// stored checksum.
#[derive(Clone, Copy)]
struct Suspect {
    offset: u64,
    primary: Option<Checksum>,
    replica: Option<Checksum>,
    stored: Option<Checksum>,
    /// Whether the difference is explained if the balloon has or had the block.
    may_be_punched: bool,
}

#[derive(Debug, PartialEq)]
enum Verdict {
    PrimaryDamaged,
    ReplicaDamaged,
    Unattributed,
}

/// Arguments of one step.
struct Step<'a> {
    source: &'a Source,
    progress: &'a mut Progress,
    stream: &'a mut dyn Stream,
    freezer: &'a Freezer,
    reader: Reader,
    is_thin: bool,
}

// === impl Check ===

impl Check {
    /// Returns a check that continues the pass of an earlier process at `offset`.
    pub fn starting_at(offset: u64) -> Self {
        let mut check = Self::default();
        check.report.checked_bytes = offset;
        check
    }

    /// Returns the progress, and the findings so far.
    pub fn report(&self) -> CheckReport {
        self.report
    }

    /// Checks and repairs the next blocks of a volume, whose replica is on the node `peer`. Call it
    /// between cuts, on their stream.
    ///
    /// # Errors
    /// If the stream or a node fails. The caller must close the stream, and can continue later.
    pub fn step(
        &mut self,
        source: &Source,
        peer: &str,
        stream: &mut dyn Stream,
        freezer: &Freezer,
    ) -> io::Result<CheckStep> {
        let mut progress = acquire(&source.progress)?;
        source.adopt_successor(peer, &mut progress)?;
        let reader = Reader::open(&source.files.volume.path)?;
        source.changes.track()?;
        let metadata = reader.file.metadata()?;
        let size = metadata.len();

        let copies = Some((peer.to_owned(), metadata.ino()));
        if self.copies != copies {
            let is_accepted = source
                .guard
                .is_check_accepted
                .swap(false, Ordering::Relaxed);
            if self.copies.is_some() {
                *self = Self::default();
            }
            self.copies = copies;
            self.is_accepted = is_accepted;
        }
        self.report.total_bytes = size;

        let mut step = Step {
            source,
            progress: &mut progress,
            stream,
            freezer,
            reader,
            is_thin: source.may_be_thin(),
        };
        if let Some(obstacle) = step.begin(size)? {
            return Ok(obstacle);
        }
        if self.report.checked_bytes < size {
            return self.check_window(&mut step);
        }
        if self.damaged_cut == step.progress.base {
            return Ok(CheckStep::NeedsCut);
        }

        // The replica now has its own checksums of all blocks on which the copies agree.
        call(step.stream, &Request::FinishCheck, &[])?;
        if self.report.damaged_primary_bytes == 0 && !source.needs_promoted_check() {
            source.files.remove(INHERITED)?;
        }
        Ok(CheckStep::Finished)
    }

    fn check_window(&mut self, step: &mut Step<'_>) -> io::Result<CheckStep> {
        let source = step.source;
        let size = self.report.total_bytes;
        let start = self.report.checked_bytes / BLOCK * BLOCK;
        let window = start..size.next_multiple_of(BLOCK).min(start + WINDOW);
        let read_bytes = extents::total(&extents::data_within(&step.reader.file, window.clone())?);
        let (mut suspects, mut next_offset) = step.compare(&window)?;

        let mut punched = Vec::new();
        for suspect in suspects.iter().filter(|suspect| suspect.may_be_punched) {
            punched.push(suspect.offset);
        }
        let punched = source.unused_among(&punched)?;

        // A write explains a difference, also if the write was still in flight during the read.
        let is_settled = source.changes.settle(&mut || {
            suspects.retain(|Suspect { offset, .. }| {
                !source.changes.contains(*offset) && !step.progress.sent.contains(*offset)
            });
            // A punched block is sent in either case, so it need not wait for an idle device.
            suspects
                .iter()
                .all(|suspect| punched.contains(&suspect.offset))
        })?;
        if !is_settled || source.changes.is_incomplete() {
            return Ok(CheckStep::NeedsCut);
        }
        if let Some(first_postponed) = suspects.get(MAX_READ_BLOCKS) {
            next_offset = first_postponed.offset;
            suspects.truncate(MAX_READ_BLOCKS);
        }

        let mut damaged_in_primary = Vec::new();
        let mut unattributed_bytes = 0;
        for suspect in suspects {
            let block = suspect.offset..suspect.offset + BLOCK;
            if punched.contains(&suspect.offset) {
                source.changes.mark(block);
                continue;
            }
            match suspect.verdict(self.is_accepted) {
                Verdict::PrimaryDamaged => damaged_in_primary.push(suspect),
                Verdict::Unattributed => unattributed_bytes += BLOCK,
                Verdict::ReplicaDamaged => {
                    source.changes.mark(block);
                    self.damaged_cut = step.progress.base;
                    self.report.repaired_replica_bytes += BLOCK;
                }
            }
        }
        if !damaged_in_primary.is_empty() && !self.repair_primary(step, &damaged_in_primary)? {
            return Ok(CheckStep::NeedsCut);
        }

        self.report.unattributed_bytes += unattributed_bytes;
        self.report.checked_bytes = next_offset.min(size);
        Ok(CheckStep::Advanced { read_bytes })
    }

    /// Repairs blocks from the replica. Returns `false` if the blocks must be checked again later.
    fn repair_primary(&mut self, step: &mut Step<'_>, damaged: &[Suspect]) -> io::Result<bool> {
        let offsets = damaged.iter().map(|suspect| suspect.offset).collect();
        let (_, data) = call(step.stream, &Request::Read(offsets), &[])?;
        if data.len() != damaged.len() * BLOCK as usize {
            return Err(invalid());
        }

        let mut patches = Vec::new();
        for (suspect, data) in damaged.iter().zip(data.chunks(BLOCK as usize)) {
            if Some(checksums::of_block(data)) != suspect.replica {
                return Err(io::Error::other(
                    "two reads of the replica returned different data",
                ));
            }
            patches.push(Patch {
                offset: suspect.offset,
                damaged: suspect.primary,
                data,
                is_applied: false,
            });
        }

        let result = repair(step.source, &mut patches, step.freezer);
        patches.retain(|patch| patch.is_applied);
        self.report.repaired_primary_bytes += patches.len() as u64 * BLOCK;
        step.source.retain_inherited_damage(&|offset, _| {
            patches
                .binary_search_by_key(&offset, |patch| patch.offset)
                .is_err()
        });
        // A successor may have received the damage, and the replica may lack the checksums.
        for patch in &patches {
            step.source.mark_for_all(patch.offset..patch.offset + BLOCK);
        }

        let volume = &step.source.files.id.name;
        let Err(error) = result else {
            return Ok(true);
        };
        if matches!(
            error.kind(),
            ErrorKind::ResourceBusy | ErrorKind::TimedOut | ErrorKind::Interrupted
        ) {
            debug!(%error, volume, "cannot repair the volume now, will retry");
            return Ok(false);
        }
        warn!(%error, volume, "cannot repair the volume; its replica has the intact blocks");
        self.report.damaged_primary_bytes += (damaged.len() - patches.len()) as u64 * BLOCK;
        Ok(true)
    }
}

// === impl Step ===

impl Step<'_> {
    /// Selects the replica for the following requests. Returns why it cannot be checked now.
    fn begin(&mut self, size: u64) -> io::Result<Option<CheckStep>> {
        if self.progress.base.is_none() || self.source.changes.is_incomplete() || size == 0 {
            return Ok(Some(CheckStep::NeedsCut));
        }

        let offer = Offer {
            volume: self.source.files.id.clone(),
            size,
            is_thin: self.is_thin,
            number: self.source.number()?,
            base: self.progress.base,
            staging_token: self.progress.staging,
        };
        let request = Request::Begin {
            volumes: vec![offer],
            idle_for: None,
        };
        let (Response::Begun(replicas), _) = call(self.stream, &request, &[])? else {
            return Err(invalid());
        };
        let replica = replicas.first().ok_or_else(invalid)?;
        self.source.handle_replica_state(self.progress, replica);

        if !replica.can_check {
            return Ok(Some(CheckStep::Unsupported));
        }
        if self.progress.base.is_none() || replica.size != Some(size) {
            return Ok(Some(CheckStep::NeedsCut));
        }
        Ok(None)
    }

    /// Returns the blocks of a window that differ, and the next offset at which a copy has data.
    fn compare(&mut self, window: &Range<u64>) -> io::Result<(Vec<Suspect>, u64)> {
        let primary = Blocks::read(&mut self.reader, window)?.checksums;
        let request = Request::Check {
            offset: window.start,
            checksums: primary.clone(),
        };
        let (
            Response::Checked {
                differences,
                next_data,
            },
            _,
        ) = call(self.stream, &request, &[])?
        else {
            return Err(invalid());
        };

        let index_of = |offset: u64| ((offset - window.start) / BLOCK) as usize;
        self.source.retain_inherited_damage(&|offset, damaged| {
            !window.contains(&offset) || primary[index_of(offset)] == damaged
        });

        // After a switchover, the replica has only the checksums of the blocks written since.
        let inherited = checksums::stored(&self.source.files.path(INHERITED), window);
        let mut suspects = Vec::new();
        let mut remaining = window.clone();
        for Difference {
            offset,
            replica,
            stored,
        } in differences
        {
            if !remaining.contains(&offset) || !offset.is_multiple_of(BLOCK) {
                return Err(invalid());
            }
            remaining.start = offset + BLOCK;

            // The balloon can also have punched the replica, while that file was the primary.
            let primary = primary[index_of(offset)];
            let is_punched_here = primary == Some(ZEROS) && (stored.is_none() || stored == replica);
            let was_punched_there = replica == Some(ZEROS) && stored.is_none();
            suspects.push(Suspect {
                offset,
                primary,
                replica,
                stored: stored.or(inherited[index_of(offset)]),
                may_be_punched: self.is_thin
                    && primary.is_some()
                    && (is_punched_here || was_punched_there),
            });
        }

        let own_next_data = extents::next_data(&self.reader.file, window.end)?;
        let next_offset = match own_next_data.into_iter().chain(next_data).min() {
            Some(offset) => window.end.max(offset / BLOCK * BLOCK),
            None => u64::MAX,
        };
        Ok((suspects, next_offset))
    }
}

// === impl Suspect ===

impl Suspect {
    fn verdict(&self, is_primary_accepted: bool) -> Verdict {
        let expected = match (self.stored, self.primary, self.replica) {
            (Some(stored), _, _) => Some(stored),
            (None, readable, None) | (None, None, readable) => readable,
            (None, Some(_), Some(_)) => None,
        };

        if self.replica.is_some() && self.replica == expected {
            Verdict::PrimaryDamaged
        } else if self.primary.is_some() && (self.primary == expected || is_primary_accepted) {
            Verdict::ReplicaDamaged
        } else {
            Verdict::Unattributed
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_verified_or_the_only_readable_copy_wins() {
        for (primary, replica, stored, expected) in [
            (Some(1), Some(2), Some(1), Verdict::ReplicaDamaged),
            (Some(1), Some(2), Some(2), Verdict::PrimaryDamaged),
            (Some(1), Some(2), Some(3), Verdict::Unattributed),
            (Some(1), Some(2), None, Verdict::Unattributed),
            (Some(1), None, None, Verdict::ReplicaDamaged),
            (Some(1), None, Some(3), Verdict::Unattributed),
            (None, Some(2), None, Verdict::PrimaryDamaged),
            (None, Some(2), Some(3), Verdict::Unattributed),
            (None, None, None, Verdict::Unattributed),
        ] {
            let suspect = Suspect {
                offset: 0,
                primary,
                replica,
                stored,
                may_be_punched: false,
            };
            assert_eq!(
                suspect.verdict(false),
                expected,
                "{primary:?} {replica:?} {stored:?}"
            );
        }
    }
}
