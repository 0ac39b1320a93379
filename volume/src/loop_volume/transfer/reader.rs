//! Reads volumes as they were at one point in time, while pods keep writing to them.
//!
//! The file systems are frozen only while their files are listed. A file is read afterwards, and
//! its change time proves that it is still the listed one. If that fails, the client lists again.
//! The blocks of the files that have changed since the first listing are then copied to the disk of
//! the node, and the copy is completed during the freeze.

use std::collections::HashMap;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::ops::Range;
use std::os::fd::OwnedFd;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use atomic_file::if_exists;
use rustix::fs::OFlags;
use rustix::io::Errno;
use rustix::time::{ClockId, clock_gettime};
use transfer::message::{MAX_LISTING_BYTES, MAX_PART_BYTES};
use transfer::{Entry, FileType, Listing, Size, Time};

use super::Node;
use super::files::{entry_of, open_beneath, path_of, read_entry};
use crate::ext4;
use crate::loop_device::LoopDevice;
use crate::loop_volume::block_copy::{self, BlockCopy};
use crate::loop_volume::extents::{self, Mapping};
use crate::loop_volume::freezer::open_root;
use crate::loop_volume::{Content, LoopVolume, snapshot};

/// Longest tick of the clock that gives files their times.
const CLOCK_TICK: Duration = Duration::from_millis(10);
/// Maximum ratio of the length of all files to the size of their volume. A pod could otherwise keep
/// a backup busy for days with a sparse file or with hard links.
const MAX_SPARSE_FACTOR: u64 = 64;
/// Maximum number of extents of the changed files of a volume. They take 128 MiB of memory.
const MAX_EXTENTS: usize = 4 << 20;

/// Volumes that are read together.
pub(super) struct Reader {
    sources: Vec<Source>,
    /// Result of the last listing, for each source.
    listings: Vec<Listing>,
    /// Time of the first listing. Files with this or a later `ctime` count as changed.
    first_listed: Option<Time>,
    /// Copy of the blocks of the changed files of the last listing, by the index of their source.
    copies: HashMap<usize, (File, Mappings)>,
}

struct Source {
    volume: LoopVolume,
    /// Root directory of a file system; `None` for a block volume.
    root: Option<OwnedFd>,
}

/// Places of the data of files, by their inode numbers.
type Mappings = HashMap<u64, Vec<Mapping>>;

/// Lists a file system in the order of its paths. `budget` is the remaining memory for entries.
fn walk(root: &OwnedFd, budget: &mut usize, is_cancelled: &AtomicBool) -> io::Result<Vec<Entry>> {
    let mut entries = Vec::new();
    let mut pending = vec![read_entry(&path_of(root).join("."), PathBuf::new())?];

    while let Some(entry) = pending.pop() {
        if entry.file_type() == FileType::Directory {
            let first = pending.len();
            // A pod may delete the directory meanwhile. That cannot happen during the final
            // listing, for which the file system is frozen.
            let listed = if_exists(read_children(
                root,
                entry.path(),
                &mut pending,
                budget,
                is_cancelled,
            ));
            listed.map_err(|error| {
                io::Error::new(
                    error.kind(),
                    format!("cannot list directory {:.200?}: {error}", entry.path()),
                )
            })?;

            // Sort in reverse, because the stack yields its last entry first.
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
        check_cancelled(is_cancelled)?;
        let child = child?;
        let Some(entry) = if_exists(read_entry(&child.path(), path.join(child.file_name())))?
        else {
            continue;
        };
        *budget = budget
            .checked_sub(entry.memory())
            .ok_or_else(|| io::Error::other("too many files"))?;
        entries.push(entry);
    }
    Ok(())
}

/// Returns the ranges of a device that hold these files, after a check that the node has the space
/// to add them to `copy`.
fn blocks_to_copy(node: &Node, copy: &BlockCopy, files: &Mappings) -> io::Result<Vec<Range<u64>>> {
    let blocks = extents::merge(
        files
            .values()
            .flatten()
            .map(|mapping| mapping.device.clone())
            .collect(),
    );

    let added_bytes = extents::total(&blocks).saturating_sub(extents::total(&copy.copied));
    (node.require_copy_space)(added_bytes).map_err(|error| {
        io::Error::other(format!(
            "cannot copy the files that are being written: {error}"
        ))
    })?;
    Ok(blocks)
}

fn check_cancelled(is_cancelled: &AtomicBool) -> io::Result<()> {
    if is_cancelled.load(Ordering::Relaxed) {
        Err(ErrorKind::Interrupted.into())
    } else {
        Ok(())
    }
}

/// Reads a part of a file from a copy of its blocks. `data` must be zeroed, because the holes of
/// the file are skipped.
fn read_mapped(
    blocks: &File,
    mappings: &[Mapping],
    data: &mut [u8],
    offset: u64,
) -> io::Result<()> {
    let end = offset + data.len() as u64;
    let end_of = |mapping: &Mapping| mapping.offset + (mapping.device.end - mapping.device.start);
    let first = mappings.partition_point(|mapping| end_of(mapping) <= offset);

    for mapping in mappings[first..]
        .iter()
        .take_while(|mapping| mapping.offset < end)
    {
        let start = mapping.offset.max(offset);
        let part = (start - offset) as usize..(end_of(mapping).min(end) - offset) as usize;
        blocks.read_exact_at(
            &mut data[part],
            mapping.device.start + (start - mapping.offset),
        )?;
    }
    Ok(())
}

// === impl Reader ===

impl Reader {
    /// Opens volumes. File systems that no pod uses are mounted.
    pub fn open(volumes: Vec<LoopVolume>) -> io::Result<Self> {
        let mut sources = Vec::new();
        for volume in volumes {
            // Fail early, and with the path in the message, if the volume does not exist.
            volume.open()?;
            let root = match volume.content {
                Content::Ext4 => Some(open_root(&volume.attach()?)?),
                Content::Block => None,
            };
            sources.push(Source { volume, root });
        }

        Ok(Self {
            sources,
            listings: Vec::new(),
            first_listed: None,
            copies: HashMap::new(),
        })
    }

    /// Returns whether the reader has opened exactly these volumes.
    pub fn has_opened(&self, volumes: &[LoopVolume]) -> bool {
        self.sources
            .iter()
            .map(|source| source.volume.path())
            .eq(volumes.iter().map(LoopVolume::path))
    }

    /// Lists all volumes at one point in time.
    pub fn list(&mut self, node: &Node, freeze_timeout: Duration) -> io::Result<&[Listing]> {
        self.listings = Vec::new();
        self.copies = HashMap::new();

        let roots = self
            .sources
            .iter()
            .flat_map(|source| &source.root)
            .map(OwnedFd::try_clone);
        let roots = roots.collect::<io::Result<Vec<_>>>()?;

        let mut copies = self.begin_copies(node)?;
        block_copy::repeat_until_small(&roots, || self.prepare(node, &mut copies))?;

        // Freeze the file systems, list them, and complete the copies.
        let (_, marker) = snapshot::create_freeze_marker(node.dir)?;
        let listed = node
            .freezer
            .while_frozen(roots, freeze_timeout, |is_cancelled| {
                let listings = self.list_sources(is_cancelled)?;
                let mut changed = Vec::new();
                for (index, copy) in &mut copies {
                    let files = self.map_changed(*index, &listings, true)?;
                    copy.update(blocks_to_copy(node, copy, &files)?, &|| {
                        is_cancelled.load(Ordering::Relaxed)
                    })?;
                    changed.push(files);
                }
                // A write after the thaw must get a later time than any write before the freeze.
                std::thread::sleep(2 * CLOCK_TICK);
                Ok((listings, changed, clock_gettime(ClockId::RealtimeCoarse)))
            });
        fs::remove_file(marker)?;

        let (listings, changed, time) = listed?;
        self.first_listed
            .get_or_insert((time.tv_sec, time.tv_nsec as i32));
        self.listings = listings;
        for ((index, copy), files) in copies.into_iter().zip(changed) {
            self.copies.insert(index, (copy.target, files));
        }
        Ok(&self.listings)
    }

    /// Returns the next part of a file of the last listing. `None` if the file has changed since.
    pub fn read(&self, volume: usize, entry: usize, offset: u64) -> io::Result<Option<Vec<u8>>> {
        let entry = self
            .listings
            .get(volume)
            .and_then(|listing| listing.entries.get(entry));
        let entry = entry
            .filter(|entry| offset < entry.size)
            .ok_or(ErrorKind::InvalidInput)?;
        let mut data = vec![0; (entry.size - offset).min(MAX_PART_BYTES as u64) as usize];

        // Prefer the copy that was made during the freeze.
        if let Some((blocks, files)) = self.copies.get(&volume)
            && let Some(mappings) = files.get(&entry.inode)
        {
            read_mapped(blocks, mappings, &mut data, offset)?;
            return Ok(Some(data));
        }

        let Some(file) = self.sources[volume].open(entry)? else {
            return Ok(None);
        };
        let read = file.read_exact_at(&mut data, offset);
        // A write changes the time before the data, so the check must follow the read.
        let current = entry_of(PathBuf::new(), &file.metadata()?);
        if (current.inode, current.ctime, current.size) != (entry.inode, entry.ctime, entry.size) {
            return Ok(None);
        }
        read.map(|()| Some(data))
    }

    fn list_sources(&self, is_cancelled: &AtomicBool) -> io::Result<Vec<Listing>> {
        let mut budget = MAX_LISTING_BYTES;
        self.sources
            .iter()
            .map(|source| source.list(&mut budget, is_cancelled))
            .collect()
    }

    /// Returns an empty copy for each file system, with the index of its source. The first listing
    /// needs none. A block volume is not frozen, so a copy would not be safer than a read.
    fn begin_copies(&self, node: &Node) -> io::Result<Vec<(usize, BlockCopy)>> {
        let mut copies = Vec::new();
        for (index, Source { volume, root }) in self.sources.iter().enumerate() {
            if root.is_some() && self.first_listed.is_some() {
                // The marker only serves as a temporary file. Without a name, it cannot be left
                // behind.
                let (file, path) = snapshot::create_freeze_marker(node.dir)?;
                fs::remove_file(path)?;
                copies.push((
                    index,
                    BlockCopy::new(volume, Some(&volume.attach()?), file)?,
                ));
            }
        }
        Ok(copies)
    }

    /// Copies the changed files while pods write, and returns how many bytes that took.
    fn prepare(&self, node: &Node, copies: &mut [(usize, BlockCopy)]) -> io::Result<u64> {
        // This also fills the caches of the kernel, which shortens the freeze. It can fail while
        // pods write.
        let listings = match self.list_sources(&AtomicBool::new(false)) {
            Ok(listings) => listings,
            Err(error) => {
                tracing::debug!(%error, "cannot list volumes in use; copying during the freeze");
                return Ok(0);
            }
        };

        let mut bytes = 0;
        for (index, copy) in copies {
            let files = self.map_changed(*index, &listings, false)?;

            // Ask for the space now, because a thin volume cannot give any back while it is frozen.
            // Only the check during the freeze is final.
            let blocks = match blocks_to_copy(node, copy, &files) {
                Ok(blocks) => blocks,
                Err(error) => {
                    let path = self.sources[*index].volume.path();
                    tracing::debug!(%error, ?path, "no space to copy ahead; left to the freeze");
                    continue;
                }
            };
            if copy.is_tracked() {
                bytes += copy.prepare(blocks, &|| node.freezer.is_stopped())?;
            }
        }
        Ok(bytes)
    }

    /// Finds the files of a source that changed since the first listing, and returns where their
    /// data is on the device.
    fn map_changed(
        &self,
        index: usize,
        listings: &[Listing],
        is_frozen: bool,
    ) -> io::Result<Mappings> {
        let is_changed = |entry: &&Entry| {
            entry.size > 0 && self.first_listed.is_some_and(|time| entry.ctime >= time)
        };
        let changed = listings[index]
            .entries
            .iter()
            .filter(is_changed)
            .map(|entry| (entry.inode, entry));

        let mut budget = MAX_EXTENTS;
        let mut files = Mappings::new();
        for (inode, entry) in changed.collect::<HashMap<_, _>>() {
            let lease_error =
                || io::Error::other(format!("a pod holds a lease on {:?}", entry.path()));
            let file = self.sources[index]
                .open(entry)
                .and_then(|file| file.ok_or_else(lease_error));
            let mappings = match file.and_then(|file| extents::mappings(&file, 0, budget)) {
                // A pod may have replaced the file. It is left for a later round.
                Err(error) if !is_frozen => {
                    tracing::debug!(%error, inode, "cannot map a file; left to a later round");
                    continue;
                }
                mappings => mappings?,
            };
            budget -= mappings.len();
            files.insert(
                inode,
                mappings
                    .into_iter()
                    .filter(|mapping| mapping.has_data)
                    .collect(),
            );
        }
        Ok(files)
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
                let root = Entry {
                    mode: FileType::Directory.as_raw_mode() | 0o700,
                    ..Entry::default()
                };
                vec![
                    root,
                    Entry {
                        links: 1,
                        ..entry_of("device".into(), &metadata)
                    },
                ]
            }
        };

        let length = entries
            .iter()
            .map(|entry| entry.size)
            .fold(0, u64::saturating_add);
        if length / MAX_SPARSE_FACTOR > metadata.len() {
            let message = format!(
                "sparse files or hard links make its files over {MAX_SPARSE_FACTOR} times as \
                 large as the volume"
            );
            return Err(io::Error::other(message));
        }

        let mut size = Size {
            bytes: metadata.len(),
            journal_blocks: 0,
            blocks_per_group: 0,
            inodes_per_group: 0,
        };
        if self.root.is_some() {
            let layout = ext4::layout(&self.volume.open()?)?;
            size.journal_blocks = layout.journal_blocks;
            size.blocks_per_group = layout.blocks_per_group;
            size.inodes_per_group = layout.inodes_per_group;
        }
        Ok(Listing { size, entries })
    }

    /// Opens the file at the path of an entry. `None` if a pod has removed or replaced it, or holds
    /// a lease on it.
    fn open(&self, entry: &Entry) -> io::Result<Option<File>> {
        const CHANGED: [Errno; 6] = [
            Errno::NOENT,
            Errno::NOTDIR,
            Errno::LOOP,
            Errno::AGAIN,
            Errno::NXIO,
            Errno::ACCESS,
        ];
        let Some(root) = &self.root else {
            return self.volume.open().map(Some);
        };
        match open_beneath(root, entry.path(), OFlags::RDONLY | OFlags::NONBLOCK) {
            Err(error)
                if Errno::from_io_error(&error).is_some_and(|errno| CHANGED.contains(&errno)) =>
            {
                Ok(None)
            }
            file => Ok(Some(file?.into())),
        }
    }
}
