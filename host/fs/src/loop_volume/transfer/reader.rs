//! Reads volumes as they were at one point in time, while pods keep writing to them.
//!
//! The file systems are frozen only while their files are listed. A file is read afterwards, and its change time proves
//! that it is still the listed one. If that fails, the client lists again. The files that have changed since the first
//! listing are then copied during the freeze.

use std::collections::HashMap;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::fd::OwnedFd;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use rustix::fs::OFlags;
use rustix::io::Errno;
use rustix::time::{ClockId, clock_gettime};
use transfer::message::{MAX_LISTING_BYTES, MAX_PART_BYTES};
use transfer::{Entry, FileType, Listing, Size, Time};

use super::Node;
use super::files::{entry_of, open_beneath, path_of, read_entry};
use crate::ext4;
use crate::loop_device::LoopDevice;
use crate::loop_volume::freezer::open_root;
use crate::loop_volume::{Content, LoopVolume, snapshot};

/// Longest tick of the clock that gives files their times.
const CLOCK_TICK: Duration = Duration::from_millis(10);
/// Maximum ratio of the length of all files to the size of their volume. A pod could otherwise keep a backup busy for
/// days with a sparse file or with hard links.
const MAX_SPARSE_FACTOR: u64 = 64;

/// Volumes that are read together.
pub(super) struct Reader {
    sources: Vec<Source>,
    /// Result of the last listing, for each source.
    listings: Vec<Listing>,
    first_listed: Option<Time>,
    copies: Option<Copies>,
}

struct Source {
    volume: LoopVolume,
    /// Root directory of a file system; `None` for a block volume.
    root: Option<OwnedFd>,
}

/// Copies of changed files, one after the other in a file without a name.
struct Copies {
    file: File,
    /// Start of each copy, by the index of its source and its inode number.
    offsets: HashMap<(usize, u64), u64>,
}

/// Lists a file system in the order of its paths. `budget` is the remaining memory for entries.
fn walk(root: &OwnedFd, budget: &mut usize, is_cancelled: &AtomicBool) -> io::Result<Vec<Entry>> {
    let mut entries = Vec::new();
    let mut pending = vec![read_entry(&path_of(root).join("."), PathBuf::new())?];

    while let Some(entry) = pending.pop() {
        if entry.file_type() == FileType::Directory {
            let first = pending.len();
            read_children(root, entry.path(), &mut pending, budget, is_cancelled).map_err(|error| {
                io::Error::new(error.kind(), format!("cannot list directory {:.200?}: {error}", entry.path()))
            })?;
            pending[first..].sort_unstable_by(|a, b| b.path.cmp(&a.path));
        }
        entries.push(entry);
    }

    Ok(entries)
}

fn read_children(
    root: &OwnedFd,
    path: &Path,
    entries: &mut Vec<Entry>,
    budget: &mut usize,
    is_cancelled: &AtomicBool,
) -> io::Result<()> {
    let directory = open_beneath(root, path, OFlags::PATH | OFlags::DIRECTORY)?;
    for child in fs::read_dir(path_of(&directory))? {
        check(is_cancelled)?;
        let child = child?;
        let entry = read_entry(&child.path(), path.join(child.file_name()))?;
        *budget = budget.checked_sub(entry.memory()).ok_or_else(|| io::Error::other("too many files"))?;
        entries.push(entry);
    }
    Ok(())
}

fn check(is_cancelled: &AtomicBool) -> io::Result<()> {
    if is_cancelled.load(Ordering::Relaxed) { Err(ErrorKind::Interrupted.into()) } else { Ok(()) }
}

// === impl Reader ===

impl Reader {
    /// Opens volumes. File systems that no pod uses are mounted.
    pub fn open(volumes: Vec<LoopVolume>) -> io::Result<Self> {
        let open = |volume: LoopVolume| {
            volume.open()?;
            let root = (volume.content == Content::Ext4).then(|| open_root(&volume.attach()?)).transpose()?;
            Ok(Source { volume, root })
        };
        let sources = volumes.into_iter().map(open).collect::<io::Result<_>>()?;
        Ok(Self { sources, listings: Vec::new(), first_listed: None, copies: None })
    }

    /// Returns whether the reader has opened exactly these volumes.
    pub fn has_opened(&self, volumes: &[LoopVolume]) -> bool {
        self.sources.iter().map(|source| source.volume.path()).eq(volumes.iter().map(LoopVolume::path))
    }

    /// Lists all volumes at one point in time.
    pub fn list(&mut self, node: &Node, freeze_timeout: Duration) -> io::Result<&[Listing]> {
        (self.listings, self.copies) = (Vec::new(), None);

        // Fills the caches of the kernel, which shortens the freeze. It can fail while pods write.
        if let (Ok(listings), Some(since)) = (self.list_sources(&AtomicBool::new(false)), self.first_listed) {
            let changed = listings.iter().flat_map(|it| &it.entries).filter(|entry| entry.ctime >= since);
            // A thin volume cannot give space back while it is frozen. The check that counts is made then.
            let _ = (node.require_copy_space)(changed.map(|entry| entry.size).fold(0, u64::saturating_add));
        }

        // Freeze the file systems, list them, and copy the files that have changed.
        let roots = self.sources.iter().flat_map(|source| &source.root).map(OwnedFd::try_clone);
        let roots = roots.collect::<io::Result<_>>()?;
        let (file, marker) = snapshot::create_freeze_marker(node.dir)?;
        let listed = node.freezer.while_frozen(roots, freeze_timeout, |is_cancelled| {
            let listings = self.list_sources(is_cancelled)?;
            let offsets = self.copy_changed(node, &listings, &file, is_cancelled)?;
            // A write after the thaw must get a later time than any write before the freeze.
            std::thread::sleep(2 * CLOCK_TICK);
            Ok((listings, offsets, clock_gettime(ClockId::RealtimeCoarse)))
        });
        fs::remove_file(marker)?;

        let (listings, offsets, time) = listed?;
        self.first_listed.get_or_insert((time.tv_sec, time.tv_nsec as i32));
        (self.listings, self.copies) = (listings, Some(Copies { file, offsets }));
        Ok(&self.listings)
    }

    /// Returns the next part of a file of the last listing. `None` if the file has changed since.
    pub fn read(&self, volume: usize, entry: usize, offset: u64) -> io::Result<Option<Vec<u8>>> {
        let entry = self.listings.get(volume).and_then(|listing| listing.entries.get(entry));
        let entry = entry.filter(|entry| offset < entry.size).ok_or(ErrorKind::InvalidInput)?;
        let mut data = vec![0; (entry.size - offset).min(MAX_PART_BYTES as u64) as usize];

        // Prefer the copy that was made during the freeze.
        if let Some(Copies { file, offsets }) = &self.copies
            && let Some(start) = offsets.get(&(volume, entry.inode))
        {
            file.read_exact_at(&mut data, start + offset)?;
            return Ok(Some(data));
        }

        let Some(file) = self.sources[volume].open(entry)? else { return Ok(None) };
        let read = file.read_exact_at(&mut data, offset);
        // A write changes the time before the data, so the check must follow the read.
        let now = entry_of(PathBuf::new(), &file.metadata()?);
        if (now.inode, now.ctime, now.size) != (entry.inode, entry.ctime, entry.size) {
            return Ok(None);
        }
        read.map(|()| Some(data))
    }

    fn list_sources(&self, is_cancelled: &AtomicBool) -> io::Result<Vec<Listing>> {
        let mut budget = MAX_LISTING_BYTES;
        self.sources.iter().map(|source| source.list(&mut budget, is_cancelled)).collect()
    }

    /// Copies the files that have changed since the first listing into `target`. Returns where each of them starts.
    fn copy_changed(
        &self,
        node: &Node,
        listings: &[Listing],
        target: &File,
        is_cancelled: &AtomicBool,
    ) -> io::Result<HashMap<(usize, u64), u64>> {
        let mut offsets = HashMap::new();
        let mut changed = Vec::new();
        let mut end = 0;
        let Some(since) = self.first_listed else { return Ok(offsets) };

        // A block volume is not frozen, so a copy would not be safer than a read.
        for (index, source) in self.sources.iter().enumerate().filter(|(_, source)| source.root.is_some()) {
            for entry in listings[index].entries.iter().filter(|entry| entry.size > 0 && entry.ctime >= since)
            {
                offsets.entry((index, entry.inode)).or_insert_with(|| {
                    changed.push((source, entry, end));
                    end += entry.size;
                    end - entry.size
                });
            }
        }

        (node.require_copy_space)(end).map_err(|error| {
            io::Error::other(format!("cannot copy the files that are being written: {error}"))
        })?;

        // Copy each file to its offset in the target.
        let mut buffer = vec![0; MAX_PART_BYTES];
        for (source, entry, start) in changed {
            let locked = || io::Error::other(format!("a pod holds a lease on {:?}", entry.path()));
            let file = source.open(entry)?.ok_or_else(locked)?;
            for offset in (0..entry.size).step_by(MAX_PART_BYTES) {
                check(is_cancelled)?;
                let part = &mut buffer[..(entry.size - offset).min(MAX_PART_BYTES as u64) as usize];
                file.read_exact_at(part, offset)?;
                target.write_all_at(part, start + offset)?;
            }
        }

        Ok(offsets)
    }
}

// === impl Source ===

impl Source {
    fn list(&self, budget: &mut usize, is_cancelled: &AtomicBool) -> io::Result<Listing> {
        let metadata = fs::metadata(self.volume.path())?;
        let entries = match &self.root {
            Some(root) => walk(root, budget, is_cancelled)?,
            None if LoopDevice::find(self.volume.path())?.is_some() => {
                let message = "a block volume cannot be frozen; stop the pods that use it";
                return Err(io::Error::new(ErrorKind::ResourceBusy, message));
            }
            None => {
                let root = Entry { mode: FileType::Directory.as_raw_mode() | 0o700, ..Entry::default() };
                vec![root, Entry { links: 1, ..entry_of("device".into(), &metadata) }]
            }
        };

        let length = entries.iter().map(|entry| entry.size).fold(0, u64::saturating_add);
        if length / MAX_SPARSE_FACTOR > metadata.len() {
            let message = format!(
                "sparse files or hard links make its files over {MAX_SPARSE_FACTOR} times as large as the volume"
            );
            return Err(io::Error::other(message));
        }

        let layout = self.root.as_ref().map(|_| ext4::layout(&self.volume.open()?)).transpose()?;
        let (journal_blocks, blocks_per_group, inodes_per_group) =
            layout.map_or((0, 0, 0), |it| (it.journal_blocks, it.blocks_per_group, it.inodes_per_group));
        let size = Size { bytes: metadata.len(), journal_blocks, blocks_per_group, inodes_per_group };
        Ok(Listing { size, entries })
    }

    /// Opens the file at the path of an entry. `None` if a pod has removed or replaced it, or holds a lease on it.
    fn open(&self, entry: &Entry) -> io::Result<Option<File>> {
        const CHANGED: [Errno; 6] =
            [Errno::NOENT, Errno::NOTDIR, Errno::LOOP, Errno::AGAIN, Errno::NXIO, Errno::ACCESS];
        let Some(root) = &self.root else { return self.volume.open().map(Some) };
        match open_beneath(root, entry.path(), OFlags::RDONLY | OFlags::NONBLOCK) {
            Err(error) if Errno::from_io_error(&error).is_some_and(|it| CHANGED.contains(&it)) => Ok(None),
            file => Ok(Some(file?.into())),
        }
    }
}
