//! The files of a replica.
//!
//! The first copy is written to the replica's file itself. Later blocks are staged at their offsets
//! in a sparse file.
//!
//! A cut is committed for a whole group in three steps:
//!
//! 1. Each volume writes its [`Record`] to its file `prepared`.
//! 2. One empty file `committed` is created. From now on, the cut counts for all volumes.
//! 3. Each volume applies its staged blocks, and renames `prepared` to `cut`.
//!
//! After a crash, a volume repeats step 3 if the empty file exists, and otherwise drops its staged
//! blocks.
//!
//! The checksum of each block is computed when the block arrives, and is staged and applied with it.

mod earlier;
mod integrity;

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::ops::Range;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::slice;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use parking_lot::{Mutex, MutexGuard};
use rustix::fs::{Advice, fadvise};
use serde::{Deserialize, Serialize};

use super::checksums::{self, ChecksumFile};
use super::protocol::{CHUNK, Cut, Offer, ReplicaState, Undo, invalid};
use super::{Files, Receiver, Source, VolumeId, acquire, create, random};
use crate::loop_volume::changes::{BLOCK, BlockSet, Reader};
use crate::loop_volume::{disable_copy_on_write, extents};
pub use earlier::{EarlierState, export_state};
use earlier::{SavedBlocks, UndoLog};
pub use integrity::ReplicaDamage;

const STAGED: &str = "staged";
const STAGED_CHECKSUMS: &str = "staged-checksums";
pub(super) const CHECKSUMS: &str = "checksums";
const PREPARED: &str = "prepared";
const COMMITTED: &str = "committed";
/// Extension of the file with the record of the last cut. A replica without it is partial.
const CUT: &str = "cut";

/// Replica of a volume on this node. Its files need not exist.
pub struct Replica {
    files: Files,
    inner: Mutex<Inner>,
    /// Status as of the last request, which can be read during the next one.
    status: Mutex<Option<Status>>,
    earlier_states: Mutex<Vec<EarlierState>>,
    damage: Mutex<Option<ReplicaDamage>>,
}

/// How much a replica has of its volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum State {
    /// It does not exist.
    Missing,
    /// Its first copy is not finished.
    Partial,
    /// It has a cut.
    Complete,
}

/// Status of a replica.
#[derive(Clone, Copy, Debug)]
pub struct Status {
    /// Whether the replica exists and is complete.
    pub state: State,
    /// Time of the last cut, by the clock of this node. Cuts without changes are not saved, so
    /// after a restart this is the time of the last cut with changes.
    pub cut_time: Option<SystemTime>,
    /// Time of the last cut by the monotonic clock. `None` unless this process received the cut.
    pub cut_at: Option<Instant>,
}

#[derive(Default)]
struct Inner {
    /// Whether `cut` was read from the disk, and no commit is unfinished.
    is_recovered: bool,
    /// `None` if the replica does not exist.
    file: Option<ExpectedFile>,
    /// Last committed cut and its time. `None` until the first copy is complete.
    cut: Option<(Cut, SystemTime)>,
    cut_at: Option<Instant>,
    /// Number of the latest connection.
    connection: u64,
    /// See [`ReplicaState::staging_token`]. `None` until a source begins a cut.
    staging: Option<u64>,
    staged: BlockSet,
    logs: Vec<UndoLog>,
    saved_blocks: SavedBlocks,
}

/// Metadata that the file of a replica has unless something else changed the file.
#[derive(Clone, Copy)]
struct ExpectedFile {
    inode: u64,
    size: u64,
}

/// Description of a cut on the disk, with all that is needed to apply the cut after a crash.
#[derive(Serialize, Deserialize)]
struct Record {
    cut: Cut,
    time: SystemTime,
    /// Name of the file that commits the cut.
    commit: u64,
    size: u64,
    is_thin: bool,
    staged: Vec<Range<u64>>,
    /// Logs of the earlier states, the oldest first.
    #[serde(default)]
    logs: Vec<UndoLog>,
}

/// Replica that no other thread changes.
pub(super) struct Locked<'a> {
    replica: &'a Replica,
    files: &'a Files,
    inner: MutexGuard<'a, Inner>,
}

type RequireSpace<'a> = &'a dyn Fn(u64) -> io::Result<()>;

/// Checks that a range from a peer consists of blocks of a volume with this size.
pub(super) fn check_range(range: &Range<u64>, size: u64) -> io::Result<()> {
    let is_aligned = range.start.is_multiple_of(BLOCK) && range.end.is_multiple_of(BLOCK);
    if is_aligned && !range.is_empty() && range.end <= size.next_multiple_of(BLOCK) {
        Ok(())
    } else {
        Err(invalid())
    }
}

/// Makes the staged blocks of a group its next cut, atomically.
pub(super) fn commit(
    group: &mut [Locked<'_>],
    offers: &[Offer],
    cuts: &[Cut],
    age: Duration,
    undo: &[Undo],
    receiver: &dyn Receiver,
) -> io::Result<()> {
    let files = group.first().ok_or_else(invalid)?.files;
    let time = time_before(age);
    let cut_at = Instant::now().checked_sub(age);
    let commit = random()?;

    for replica in group.iter() {
        replica.require_begun()?;
    }
    let logs = earlier::prepare(group, offers, undo, receiver)?;

    let mut records = Vec::new();
    for (((replica, offer), cut), logs) in group.iter_mut().zip(offers).zip(cuts).zip(logs) {
        // Applying the cut would extend a truncated file again, and so hide the damage.
        replica.verify_file()?;
        replica.require_begun()?;
        replica.open_incoming_checksums(offer.size)?.sync()?;

        let staged = replica.inner.staged.ranges(u64::MAX).collect();
        let record = Record {
            cut: *cut,
            time,
            commit,
            size: offer.size,
            is_thin: offer.is_thin,
            staged,
            logs,
        };
        // If anything below fails, the next user of the replica recovers it from the disk.
        replica.inner.is_recovered = false;
        replica.files.write(PREPARED, &record)?;
        records.push(record);
        crash_point()?;
    }

    // This file commits the cut for the whole group.
    File::create(commit_path(files, commit))?;
    files.replica.sync_dirs()?;

    for (replica, record) in group.iter_mut().zip(&records) {
        replica.apply(record)?;
        replica.load()?;
        replica.inner.cut_at = cut_at;
    }
    fs::remove_file(commit_path(files, commit))
}

/// Returns the time of a cut with an age that a peer has sent. Times before 1970 can be neither
/// saved nor reported.
fn time_before(age: Duration) -> SystemTime {
    SystemTime::now()
        .checked_sub(age)
        .map_or(UNIX_EPOCH, |time| time.max(UNIX_EPOCH))
}

fn commit_path(files: &Files, commit: u64) -> PathBuf {
    files.replica.dir().join(format!("{commit}.{COMMITTED}"))
}

/// Deletes the files that commit cuts, if no replica needs them.
fn remove_finished_commits(dir: &Path) -> io::Result<()> {
    // List the commits first, because other groups keep committing meanwhile.
    let commits = files_with_extension(dir, COMMITTED)?;
    if files_with_extension(dir, PREPARED)?.is_empty() {
        for path in commits {
            fs::remove_file(path)?;
        }
    }
    Ok(())
}

fn files_with_extension(dir: &Path, extension: &str) -> io::Result<Vec<PathBuf>> {
    let mut paths = Vec::new();
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        if path.extension() == Some(extension.as_ref()) {
            paths.push(path);
        }
    }
    Ok(paths)
}

/// Writes a file to the disk, and removes it from the page cache.
fn sync_and_uncache(file: &File) -> io::Result<()> {
    file.sync_all()?;
    Ok(fadvise(file, 0, None, Advice::DontNeed)?)
}

/// Resizes the file of a replica to the size of its volume. Unless the volume is thin, also
/// allocates the whole file.
fn resize_replica(file: &File, size: u64, is_thin: bool) -> io::Result<()> {
    if file.metadata()?.len() != size {
        file.set_len(size)?;
    }
    if !is_thin && missing_bytes(file, size)? > 0 {
        extents::allocate(file, slice::from_ref(&(0..size)))
    } else {
        Ok(())
    }
}

/// Returns how many of `size` bytes are not allocated on the disk yet.
fn missing_bytes(file: &File, size: u64) -> io::Result<u64> {
    Ok(size.saturating_sub(file.metadata()?.blocks() * 512))
}

/// Marks a place at which tests simulate a crash.
#[cfg(not(test))]
fn crash_point() -> io::Result<()> {
    Ok(())
}

#[cfg(test)]
use super::tests::crash_point;

// === impl Replica ===

impl Replica {
    /// Returns the replica of a volume on the node whose directory is `node_dir`.
    ///
    /// # Errors
    /// If the name of the volume is invalid.
    pub fn new(node_dir: &Path, volume: VolumeId) -> io::Result<Self> {
        Ok(Self {
            files: Files::new(node_dir, volume)?,
            inner: Mutex::default(),
            status: Mutex::default(),
            earlier_states: Mutex::default(),
            damage: Mutex::default(),
        })
    }

    /// Returns the status. The first call finishes a cut that a crash has interrupted; later ones
    /// do not wait.
    ///
    /// # Errors
    /// If such a cut cannot be finished, for example on a full disk.
    pub fn status(&self) -> io::Result<Status> {
        let cached_status = *self.status.lock();
        match (self.inner.try_lock(), cached_status) {
            (Some(inner), _) => Ok(self.verified(inner)?.status()),
            // The request in progress has just looked at the file.
            (None, Some(status)) => Ok(status),
            (None, None) => Ok(self.lock()?.status()),
        }
    }

    /// Makes the replica the file that pods mount, and returns the time of its cut. `source` goes
    /// on from that cut.
    ///
    /// # Errors
    /// If the replica is incomplete or busy, the volume already exists, or the disk fails.
    pub fn promote(&self, source: &Source) -> io::Result<SystemTime> {
        let mut locked = self.lock()?;
        let (cut, time) = locked
            .inner
            .cut
            .ok_or_else(|| io::Error::other("the replica is not complete"))?;
        locked.drop_staged()?;

        // Mounting replays the journal, so the metadata must be allocated now. The balloon
        // allocates the rest before pods use the volume.
        let replica = &self.files.replica;
        if let Some(layout) = replica.thin_layout()? {
            let file = replica.open()?;
            extents::allocate(&file, &layout.metadata(0, file.metadata()?.len())?)?;
        }

        locked.inner.is_recovered = false;
        source.begin_at(cut)?;
        locked.recover()?;
        Ok(time)
    }

    /// Makes the file of the volume the replica.
    ///
    /// # Errors
    /// Unless the file is detached, and has not changed since its last acknowledged cut.
    pub fn demote(&self, source: &Source) -> io::Result<()> {
        let mut locked = self.lock()?;
        if locked.inner.file.is_some() {
            return Err(ErrorKind::AlreadyExists.into());
        }

        let Files {
            volume, replica, ..
        } = &self.files;
        locked.inner.is_recovered = false;
        source.end(&|cut| {
            let size = fs::metadata(&volume.path)?.len();
            let is_thin = volume.is_thin()?;
            let record = Record {
                cut,
                time: SystemTime::now(),
                // Only the record of a prepared cut needs a commit file.
                commit: 0,
                size,
                is_thin,
                staged: Vec::new(),
                logs: Vec::new(),
            };
            self.files.write(CUT, &record)?;
            fs::rename(&volume.path, &replica.path)?;
            replica.sync_dirs()
        })?;
        locked.recover()
    }

    /// Keeps the replica for the user under `VolumeId::kept`, and returns its number.
    ///
    /// # Errors
    /// If the replica is busy, or its file cannot be renamed.
    pub fn keep(&self) -> io::Result<u64> {
        self.lock()?.keep()
    }

    /// Deletes the replica. Succeeds if it does not exist.
    ///
    /// # Errors
    /// If the replica is busy, or its files cannot be deleted.
    pub fn delete(&self) -> io::Result<()> {
        let mut locked = Locked {
            replica: self,
            files: &self.files,
            inner: acquire(&self.inner)?,
        };
        locked.inner.is_recovered = false;

        // In this order, a crash leaves no file that only seems complete.
        self.files.remove(CUT)?;
        self.files.remove(PREPARED)?;
        self.files.replica.delete()?;
        locked.recover()
    }

    fn lock(&self) -> io::Result<Locked<'_>> {
        self.verified(acquire(&self.inner)?)
    }

    /// Brings the state in memory in line with the files.
    fn verified<'a>(&'a self, inner: MutexGuard<'a, Inner>) -> io::Result<Locked<'a>> {
        let mut locked = Locked {
            replica: self,
            files: &self.files,
            inner,
        };
        if !locked.inner.is_recovered {
            locked.recover()?;
        }
        locked.verify_file()?;
        Ok(locked)
    }

    /// Locks the replica for a request of a connection.
    pub(super) fn lock_for(&self, connection: u64) -> io::Result<Locked<'_>> {
        let mut locked = self.lock()?;
        if connection < locked.inner.connection {
            return Err(io::Error::other("a later connection writes the replica"));
        }
        if self.files.volume.size()?.is_some() {
            return Err(io::Error::other("it has the volume itself"));
        }
        locked.inner.connection = connection;
        Ok(locked)
    }
}

// === impl Locked ===

impl Locked<'_> {
    /// Prepares for the blocks of a source. It writes nothing if the replica is complete.
    pub fn begin(
        &mut self,
        offer: &Offer,
        require_space: RequireSpace<'_>,
    ) -> io::Result<ReplicaState> {
        // The replica is ahead if the source has lost cuts, for example with a restored disk.
        let is_ahead = self
            .inner
            .cut
            .is_some_and(|(cut, _)| cut.number > offer.number);
        if is_ahead {
            self.files.require_few_kept()?;
            let kept_number = self.keep()?;
            tracing::warn!(
                volume = %self.files.id.name,
                kept_number,
                "the replica is ahead of its volume; keeping it for `orlop volume recover`, \
                 and receiving a full copy"
            );
        }

        // The states stay while the primary is in doubt, which is when the user needs them.
        if offer.base.is_some() {
            self.expire_logs(SystemTime::now())?;
        }

        // The staged blocks are only useful if the source knows which blocks they are.
        let staging = match self.inner.staging {
            Some(staging) if offer.staging_token == Some(staging) => staging,
            _ => {
                self.drop_staged()?;
                random()?
            }
        };

        if self.inner.cut.is_none() {
            self.files.replica.create_dir()?;
            let file = create(&self.files.replica.path)?;
            self.load()?;
            disable_copy_on_write(&file);
            let needed_bytes = if offer.is_thin {
                0
            } else {
                missing_bytes(&file, offer.size)?
            };
            require_space(needed_bytes)?;
            let resized = resize_replica(&file, offer.size, offer.is_thin);
            self.load().and(resized)?;

            // The source starts over, so it compares or sends every block with data.
            if self.inner.staging.is_none() {
                self.files.remove(CHECKSUMS)?;
                self.update_checksums(offer.size, ChecksumFile::set_complete)?;
            }
        }

        self.inner.staging = Some(staging);
        Ok(ReplicaState {
            cut: self.inner.cut.map(|(cut, _)| cut),
            staging_token: staging,
            can_check: true,
            size: Some(self.size()),
            error_count: self.error_count(),
        })
    }

    /// Notes that the last cut was still current some time ago.
    pub fn confirm(&mut self, age: Duration) {
        self.inner.cut = self.inner.cut.map(|(cut, _)| (cut, time_before(age)));
        self.inner.cut_at = Instant::now().checked_sub(age);
    }

    /// Returns the size of the replica in bytes.
    fn size(&self) -> u64 {
        self.inner.file.map_or(0, |file| file.size)
    }

    /// Opens the file for the checksums of the arriving blocks of a volume with this size.
    fn open_incoming_checksums(&self, size: u64) -> io::Result<ChecksumFile> {
        let extension = if self.inner.cut.is_some() {
            STAGED_CHECKSUMS
        } else {
            CHECKSUMS
        };
        ChecksumFile::open(&self.files.path(extension), size)
    }

    /// Stages blocks of a volume with this size durably. Blocks without data are holes.
    pub fn stage(
        &mut self,
        size: u64,
        pieces: &[(Range<u64>, &[u8])],
        require_space: RequireSpace<'_>,
    ) -> io::Result<()> {
        self.require_begun()?;
        let replica = self.files.replica.open()?;
        // The first copy has no earlier cut to protect, so it writes to the replica directly.
        let staged = if self.inner.cut.is_some() {
            Some(create(&self.files.path(STAGED))?)
        } else {
            None
        };

        let bytes: u64 = pieces.iter().map(|(_, data)| data.len() as u64).sum();
        let missing = missing_bytes(&replica, replica.metadata()?.len())?;
        let needed_bytes = if staged.is_some() {
            bytes
        } else {
            bytes.min(missing)
        };
        require_space(needed_bytes)?;

        let target = staged.as_ref().unwrap_or(&replica);
        let incoming_checksums = self.open_incoming_checksums(size)?;
        for (range, data) in pieces {
            let changed = if data.is_empty() {
                // A hole only changes the parts of the range in which the replica has data.
                let punched = extents::data_within(target, range.clone())?;
                extents::punch(target, &punched)?;
                let changed = extents::data_within(&replica, range.clone())?;
                for range in punched.iter().chain(&changed) {
                    incoming_checksums.write_zeros(range)?;
                }
                changed
            } else {
                target.write_all_at(data, range.start)?;
                incoming_checksums.write(range.start, &checksums::of_blocks(data))?;
                vec![range.clone()]
            };
            if staged.is_some() {
                for range in changed {
                    self.inner.staged.insert(range);
                }
            }
        }
        if staged.is_none() && !size.is_multiple_of(BLOCK) {
            // The last block reaches beyond the end of the volume.
            replica.set_len(size)?;
        }
        sync_and_uncache(target)
    }

    /// Returns the disk space that applying the staged blocks takes at most.
    pub fn bytes_to_apply(&self, offer: &Offer) -> io::Result<u64> {
        self.require_begun()?;
        let missing = missing_bytes(&self.files.replica.open()?, offer.size)?;
        if offer.is_thin {
            Ok(missing.min(self.inner.staged.bytes()))
        } else {
            Ok(missing)
        }
    }

    /// Frees the staged blocks after a request has failed, possibly in the middle.
    pub fn handle_error(&mut self, error: &io::Error) {
        // A first copy that lacks space goes on without comparing hashes again.
        let is_first_copy = self.inner.cut.is_none();
        if is_first_copy && error.kind() == ErrorKind::StorageFull && self.inner.is_recovered {
            return;
        }

        // The next request or status tries again, and returns the error.
        if let Err(error) = self.recover() {
            let volume = &self.files.id.name;
            tracing::debug!(%error, volume, "cannot recover a replica, will retry");
        }
    }

    fn require_begun(&self) -> io::Result<()> {
        if self.inner.staging.is_none() {
            return Err(io::Error::other("the replica has changed during the copy"));
        }
        Ok(())
    }

    fn keep(&mut self) -> io::Result<u64> {
        self.inner.is_recovered = false;
        let number = self.files.keep(&self.files.replica)?;
        self.files.remove(CUT)?;
        self.recover()?;
        Ok(number)
    }

    /// Finishes or drops an interrupted cut, and reads the state from the disk.
    fn recover(&mut self) -> io::Result<()> {
        self.inner.is_recovered = false;
        self.inner.saved_blocks.clear();
        if let Some(record) = self.files.read::<Record>(PREPARED)? {
            if commit_path(self.files, record.commit).try_exists()? && self.can_apply(&record)? {
                self.apply(&record)?;
            }
            self.files.remove(PREPARED)?;

            // Another thread may delete the same files. The next recovery deletes what remains.
            let dir = self.files.replica.dir();
            if let Err(error) = remove_finished_commits(dir) {
                tracing::debug!(%error, ?dir, "cannot delete finished commits; leaving them");
            }
        }
        self.drop_staged()?;
        self.load()
    }

    /// Returns whether the file was neither deleted nor truncated since a cut was prepared.
    fn can_apply(&self, record: &Record) -> io::Result<bool> {
        let min_size = match self.files.read::<Record>(CUT)? {
            Some(previous) => previous.size.min(record.size),
            None => record.size,
        };
        Ok(self.files.replica.size()? >= Some(min_size))
    }

    fn drop_staged(&mut self) -> io::Result<()> {
        self.inner.staging = None;
        self.remove_staged_files()
    }

    fn remove_staged_files(&mut self) -> io::Result<()> {
        self.inner.staged = BlockSet::default();
        atomic_file::ignore_not_found(fs::remove_file(self.files.path(STAGED_CHECKSUMS)))?;
        self.files.remove(STAGED)
    }

    fn load(&mut self) -> io::Result<()> {
        let metadata = atomic_file::if_exists(fs::metadata(&self.files.replica.path))?;
        if metadata.is_none() {
            // A promotion also leaves a record without a file.
            if self.files.path(CUT).try_exists()? && self.files.volume.size()?.is_none() {
                self.report(ReplicaDamage::Deleted);
            }
            self.files.remove(CUT)?;
            self.files.remove(CHECKSUMS)?;
        }

        let record = self.files.read::<Record>(CUT)?;
        self.inner.file = metadata.map(|metadata| ExpectedFile {
            inode: metadata.ino(),
            size: record.as_ref().map_or(metadata.len(), |record| record.size),
        });
        self.inner.logs = record
            .iter()
            .flat_map(|record| record.logs.clone())
            .collect();
        self.remove_unused_logs()?;

        // If the cut is the same, keep the time in memory: `confirm` may have advanced it.
        if self.inner.cut.map(|(cut, _)| cut) != record.as_ref().map(|record| record.cut) {
            self.inner.cut = record.map(|record| (record.cut, record.time));
            self.inner.cut_at = None;
        }
        self.inner.is_recovered = true;
        Ok(())
    }

    /// Writes the staged blocks of a committed cut to the replica. It can be repeated after a
    /// crash.
    fn apply(&mut self, record: &Record) -> io::Result<()> {
        let replica = self.files.replica.open()?;
        if !record.staged.is_empty() {
            let mut staged = Reader::open(&self.files.path(STAGED))?;
            for range in &record.staged {
                let data = extents::data_within(&staged.file, range.clone())?;
                extents::punch(&replica, &extents::subtract(slice::from_ref(range), &data))?;
                for range in data {
                    for start in range.clone().step_by(CHUNK as usize) {
                        let end = range.end.min(start + CHUNK);
                        replica.write_all_at(staged.read(start..end)?, start)?;
                    }
                }
            }
        }

        crash_point()?;
        resize_replica(&replica, record.size, record.is_thin)?;
        sync_and_uncache(&replica)?;
        self.update_checksums(record.size, |file| {
            for window in record.staged.iter().flat_map(checksums::windows) {
                let staged = checksums::stored(&self.files.path(STAGED_CHECKSUMS), &window);
                file.write(window.start, &staged)?;
            }
            file.sync()
        })?;

        fs::rename(self.files.path(PREPARED), self.files.path(CUT))?;
        self.files.replica.sync_dirs()?;
        crash_point()?;
        self.remove_staged_files()
    }

    fn status(&self) -> Status {
        let Inner {
            file, cut, cut_at, ..
        } = *self.inner;
        let state = match (file.is_some(), cut) {
            (false, _) => State::Missing,
            (true, None) => State::Partial,
            (true, Some(_)) => State::Complete,
        };
        Status {
            state,
            cut_time: cut.map(|(_, time)| time),
            cut_at,
        }
    }
}

impl Drop for Locked<'_> {
    fn drop(&mut self) {
        let status = if self.inner.is_recovered {
            Some(self.status())
        } else {
            None
        };
        *self.replica.status.lock() = status;
        *self.replica.earlier_states.lock() = self.inner.logs.iter().map(UndoLog::state).collect();
    }
}
