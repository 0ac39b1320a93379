//! Sends a cut of a group of volumes.
//!
//! 1. `Begin` asks what the replicas have. For an idle group, that is the whole cut.
//! 2. `Compare` finds the chunks that differ, if the written blocks are unknown.
//! 3. `Write` stages the blocks that differ or were written.
//! 4. `Commit` makes the staged blocks the new state of all replicas.

use std::fs;
use std::io::{self, ErrorKind};
use std::ops::Range;
use std::os::unix::fs::MetadataExt;
use std::slice;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use rustix::fs::{SeekFrom, seek};

use super::full_copy::Cause;
use super::protocol::{
    self, CHUNK, Cut, Extent, MAX_DATA_BYTES, MAX_EXTENTS, MAX_HASHES, Offer, Request, Response,
    Stream, Undo, invalid,
};
use super::source::{Progress, Source};
use super::{Refusal, acquire, random};
use crate::loop_volume::changes::{self, BLOCK, Changes, Options, Reader};
use crate::loop_volume::{Freezer, extents};

/// Maximum number of holes of a volume that one cut sends.
const HOLES_PER_CUT: usize = 128;

struct Sender<'a> {
    stream: &'a mut dyn Stream,
    members: Vec<Member<'a>>,
    /// Blocks that wait for the next `Write` request. `data` is their content.
    extents: Vec<Extent>,
    data: Vec<u8>,
}

/// Volume of the group, whose progress is locked for the duration of the cut.
struct Member<'a> {
    source: &'a Source,
    progress: &'a mut Progress,
    reader: Reader,
    size: u64,
    is_thin: bool,
    inode: u64,
    /// Whether the user accepted the file before this cut began.
    is_accepted: bool,
    /// Whether a restore replaced the file since the last cut.
    is_restored: bool,
    /// Last cut of the replica.
    replica_cut: Option<Cut>,
    /// Number of recorded file system errors beyond which the cut is refused.
    max_error_count: Option<u32>,
    undo: Undo,
}

/// Sends one cut of a group to the node `peer`, and waits for its acknowledgement. The replicas
/// then have all that pods have written before the returned time. After an error, the next call
/// goes on where this one has ended.
///
/// # Errors
/// `Unsupported` if the kernel cannot record writes. `StorageFull` if a disk is full. `TimedOut` if
/// the volumes are written too fast. `Interrupted` once `is_cancelled` is set. A [`Refusal`] if a
/// volume may be damaged.
pub fn send_cut(
    group: &[&Source],
    peer: &str,
    stream: &mut dyn Stream,
    freezer: &Freezer,
    is_cancelled: &AtomicBool,
) -> io::Result<Instant> {
    let node_dir = &group.first().ok_or(ErrorKind::InvalidInput)?.files.node_dir;
    let mut locked = group
        .iter()
        .map(|source| acquire(&source.progress))
        .collect::<io::Result<Vec<_>>>()?;

    let mut members = Vec::new();
    for (source, progress) in group.iter().zip(&mut locked) {
        source.adopt_successor(peer, progress)?;
        members.push(Member::open(source, progress)?);
    }

    let mut sender = Sender {
        stream,
        members,
        extents: Vec::new(),
        data: Vec::new(),
    };
    let sent = sender.send(Options {
        node_dir,
        freezer,
        is_cancelled,
    });

    // After an error, the next cut must send the blocks that the replica did not confirm.
    for extent in sender.extents.into_iter().filter(|extent| !extent.is_hole) {
        group[extent.volume_index].changes.mark(extent.range);
    }

    if let Some(refusal) = sent.as_ref().err().and_then(Refusal::of) {
        for member in &mut sender.members {
            member.record_refusal(refusal);
        }
    }

    let began = sent?;
    for member in sender.members {
        member.finish(peer)?;
    }
    Ok(began)
}

impl<'a> Member<'a> {
    fn open(source: &'a Source, progress: &'a mut Progress) -> io::Result<Self> {
        source.changes.track()?;
        let reader = Reader::open(&source.files.volume.path)?;
        let metadata = reader.file.metadata()?;
        let inode = metadata.ino();
        let is_restored = source.copied_inode()?.is_some_and(|copied| copied != inode);
        if is_restored {
            progress.has_errors = false;
            if !source.is_for_successor {
                source.forget_inherited()?;
            }
        }

        source.require_whole_file()?;
        source.require_no_errors(progress)?;
        Ok(Self {
            source,
            progress,
            reader,
            size: metadata.len(),
            is_thin: source.is_thin()?,
            inode,
            is_accepted: source.guard.is_cut_accepted.load(Ordering::Relaxed),
            is_restored,
            replica_cut: None,
            max_error_count: None,
            undo: Undo::No,
        })
    }

    /// Decides from the state of the replica whether and how the cut goes on.
    fn authorize(&mut self, replica: &protocol::ReplicaState) -> io::Result<()> {
        let is_trusted = self.is_accepted || self.is_restored;
        self.replica_cut = replica.cut;
        if !is_trusted && !self.source.is_for_successor {
            self.max_error_count = replica.error_count;
        }
        self.undo = self
            .source
            .authorize_cut(self.progress, replica, is_trusted)?;
        Ok(())
    }

    fn record_refusal(&mut self, refusal: &Refusal) {
        if *refusal == Refusal::TooManyDifferences && self.undo == Undo::Required {
            self.progress.refused_at = self.replica_cut;
        }
        if !self.source.is_for_successor {
            *self.source.guard.refusal.lock() = Some(refusal.clone());
        }
    }

    /// Records that `peer` acknowledged the cut.
    fn finish(self, peer: &str) -> io::Result<()> {
        self.progress.acknowledged = Some((peer.to_owned(), self.size));
        self.source.full_copy_log.lock().finish();
        if self.source.is_for_successor {
            return Ok(());
        }

        *self.source.guard.refusal.lock() = None;
        if self.is_accepted {
            self.source
                .guard
                .is_cut_accepted
                .store(false, Ordering::Relaxed);
        }
        self.source.set_copied_inode(self.inode)
    }
}

impl Sender<'_> {
    fn send(&mut self, options: Options<'_>) -> io::Result<Instant> {
        let volumes: Vec<&Changes> = self
            .members
            .iter()
            .map(|member| &member.source.changes)
            .collect();
        let synced_at = changes::sync(&volumes)?;
        if self.begin(synced_at)? {
            return Ok(synced_at);
        }

        // Starting a comparison forgets all changes, including a restore that replaced the file
        // after the reader was opened. So check for such a restore here.
        for Member { source, reader, .. } in &self.members {
            if reader.file.metadata()?.ino() != fs::metadata(&source.files.volume.path)?.ino() {
                return Err(io::Error::other(
                    "the volume was replaced while it was copied",
                ));
            }
        }

        for index in 0..self.members.len() {
            if self.members[index].progress.base.is_none() {
                self.compare_all(index, options.is_cancelled)?;
            } else if self.members[index].is_thin {
                self.send_holes(index)?;
            }
        }

        let mut sink = |index: usize, offset: u64, data: &[u8]| {
            self.queue_blocks(index, offset..offset + data.len() as u64, data)
        };
        let began = changes::copy(&volumes, &mut sink, options)?;
        self.flush()?;
        self.commit(began)?;
        Ok(began)
    }

    /// Offers the volumes to the replica's node. Returns `true` if that completed the cut, because
    /// nothing has changed.
    fn begin(&mut self, synced_at: Instant) -> io::Result<bool> {
        let mut volumes = Vec::new();
        let mut is_idle = true;
        for Member {
            source,
            progress,
            size,
            is_thin,
            ..
        } in &mut self.members
        {
            is_idle &= source.unchanged_since(progress)?.is_some();
            if let Some(gap) = source.changes.gap() {
                source.start_comparison(progress, Cause::Gap(gap));
            }
            volumes.push(Offer {
                volume: source.files.id.clone(),
                size: *size,
                is_thin: *is_thin,
                number: source.number()?,
                base: progress.base,
                staging_token: progress.staging,
            });
        }

        let idle_for = if is_idle {
            Some(synced_at.elapsed())
        } else {
            None
        };
        match self.call(&Request::Begin { volumes, idle_for }, &[])? {
            Response::Acknowledged if is_idle => Ok(true),
            Response::Begun(replica_states) if replica_states.len() == self.members.len() => {
                for (member, replica_state) in self.members.iter_mut().zip(&replica_states) {
                    member
                        .source
                        .handle_replica_state(member.progress, replica_state);
                }
                for (member, replica_state) in self.members.iter_mut().zip(&replica_states) {
                    member.authorize(replica_state)?;
                }
                Ok(false)
            }
            _ => Err(invalid()),
        }
    }

    /// Compares the rest of a volume with its replica, and marks the chunks that differ.
    fn compare_all(&mut self, index: usize, is_cancelled: &AtomicBool) -> io::Result<()> {
        loop {
            let Member {
                source,
                progress,
                reader,
                size,
                ..
            } = &self.members[index];
            let remaining_bytes = size.saturating_sub(progress.compared);
            let allocated = reader.file.metadata()?.blocks() * 512;
            source
                .uncompared_bytes
                .store(remaining_bytes.min(allocated), Ordering::Relaxed);
            if remaining_bytes == 0 {
                return Ok(());
            }
            if is_cancelled.load(Ordering::Relaxed) {
                return Err(ErrorKind::Interrupted.into());
            }

            source.drain()?;
            self.members[index].progress.compared = self.compare(index, progress.compared)?;
        }
    }

    /// Compares up to [`MAX_HASHES`] chunks with data from `offset` on, and marks the chunks that
    /// differ. Holes are sent without a comparison. Returns the offset at which to continue.
    fn compare(&mut self, index: usize, mut offset: u64) -> io::Result<u64> {
        let end = self.members[index].size.next_multiple_of(BLOCK);
        let mut hashes = Vec::new();
        while offset < end && hashes.len() < MAX_HASHES {
            let start = match extents::next_data(&self.members[index].reader.file, offset)? {
                Some(data_offset) => (data_offset / CHUNK * CHUNK).clamp(offset, end),
                None => end,
            };
            self.queue_hole(index, offset..start)?;
            offset = end.min(start + CHUNK);
            if start < end {
                let chunk = self.members[index].reader.read(start..offset)?;
                hashes.push((start, protocol::hash(chunk)));
            }
        }

        self.flush()?;
        let request = Request::Compare {
            index,
            hashes: hashes.clone(),
        };
        let Response::Differing(differing) = self.call(&request, &[])? else {
            return Err(invalid());
        };

        for (start, _) in hashes {
            if differing.contains(&start) {
                let chunk = start..end.min(start + CHUNK);
                self.members[index].source.changes.mark(chunk);
            }
        }
        Ok(offset)
    }

    /// Sends the next holes of the balloon, in rotation. The balloon punches them without a write
    /// to the device. Any other hole may be damage, and is left to the full check.
    fn send_holes(&mut self, index: usize) -> io::Result<()> {
        let Member { source, size, .. } = self.members[index];
        let outside_balloon =
            extents::subtract(slice::from_ref(&(0..size)), &source.balloon_ranges()?);

        for _ in 0..HOLES_PER_CUT {
            let Member {
                progress,
                reader,
                size,
                ..
            } = &mut self.members[index];
            if progress.next_hole >= *size {
                progress.next_hole = 0;
            }
            let start = seek(&reader.file, SeekFrom::Hole(progress.next_hole))?;
            let end =
                extents::next_data(&reader.file, start)?.map_or(*size, |data| data.min(*size));
            let is_last = end == *size;
            progress.next_hole = end;

            let whole_blocks = start.next_multiple_of(BLOCK)..end / BLOCK * BLOCK;
            for hole in extents::subtract(slice::from_ref(&whole_blocks), &outside_balloon) {
                self.queue_hole(index, hole)?;
            }
            if is_last {
                break;
            }
        }
        Ok(())
    }

    fn queue_hole(&mut self, index: usize, range: Range<u64>) -> io::Result<()> {
        self.queue_blocks(index, range, &[])
    }

    /// Adds blocks to the next request. Without data, they are a hole.
    fn queue_blocks(&mut self, index: usize, range: Range<u64>, data: &[u8]) -> io::Result<()> {
        if range.is_empty() {
            return Ok(());
        }
        if range.end > self.members[index].size.next_multiple_of(BLOCK) {
            return Err(expanded_error());
        }
        if self.extents.len() == MAX_EXTENTS || self.data.len() + data.len() > MAX_DATA_BYTES {
            self.flush()?;
        }

        if !data.is_empty() {
            self.members[index].progress.sent.insert(range.clone());
        }
        self.extents.push(Extent {
            volume_index: index,
            range,
            is_hole: data.is_empty(),
        });
        self.data.extend_from_slice(data);
        Ok(())
    }

    /// Sends the blocks that [`Sender::queue_blocks`] collected.
    fn flush(&mut self) -> io::Result<()> {
        if !self.extents.is_empty() {
            let data = std::mem::take(&mut self.data);
            let Response::Written = self.call(&Request::Write(self.extents.clone()), &data)? else {
                return Err(invalid());
            };
            self.extents.clear();
        }
        Ok(())
    }

    fn commit(&mut self, began: Instant) -> io::Result<()> {
        let mut cuts = Vec::new();
        for Member {
            source,
            progress,
            reader,
            size,
            max_error_count,
            ..
        } in &mut self.members
        {
            if reader.file.metadata()?.len() != *size {
                return Err(expanded_error());
            }
            source.require_no_errors(progress)?;
            source.require_error_count(*max_error_count)?;
            let cut = Cut {
                number: source.next_number()?,
                id: random()?,
            };
            progress.pending = Some(cut);
            cuts.push(cut);
        }

        let request = Request::Commit {
            cuts,
            age: began.elapsed(),
            undo: self.members.iter().map(|member| member.undo).collect(),
        };
        let Response::Acknowledged = self.call(&request, &[])? else {
            return Err(invalid());
        };

        for Member {
            source,
            progress,
            undo,
            ..
        } in &mut self.members
        {
            if *undo == Undo::Required && progress.sent.bytes() > 0 {
                *source.guard.resynchronized_bytes.lock() = Some(progress.sent.bytes());
            }
            progress.base = progress.pending.take();
            progress.sent = changes::BlockSet::default();
        }
        Ok(())
    }

    fn call(&mut self, request: &Request, data: &[u8]) -> io::Result<Response> {
        let (response, _) = protocol::call(self.stream, request, data)?;
        Ok(response)
    }
}

fn expanded_error() -> io::Error {
    io::Error::other("the volume was expanded while it was copied")
}
