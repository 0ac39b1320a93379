//! Snapshots that a node takes before a new image starts on a volume
//! (docs/adr/090-the-way-back.md).
//!
//! They are sparse copies beside the other snapshots, and are named `release-NUMBER-VOLUME`. A file
//! has that name only when it is complete and on the disk.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Instant;

use super::block_copy::BlockCopy;
use super::freezer::{Freezer, open_root};
use super::replaced::ReplacedFile;
use super::snapshot::{self, SNAPSHOTS_DIR};
use super::{Content, LoopVolume, PARTIAL, extents, list_in, lock};
use crate::loop_device::LoopDevice;

const PREFIX: &str = "release-";
/// Number of kept files from which a volume gets no snapshot. Each return keeps a file that no
/// quota counts, so the users of a namespace could otherwise fill the disk.
const MAX_KEPT: usize = 8;

/// Snapshot of a volume. Its file need not exist.
#[derive(Clone, Debug)]
pub struct ReleaseSnapshot {
    node_dir: PathBuf,
    volume: LoopVolume,
    file: LoopVolume,
}

/// Returns the number of a snapshot and the name of its volume.
fn parse_name(name: &str) -> Option<(u64, &str)> {
    let (number, volume) = name.strip_prefix(PREFIX)?.split_once('-')?;
    Some((number.parse().ok()?, volume))
}

/// Returns the snapshots of a node, the oldest first. They expire like replaced files.
///
/// The number of each result is the time of its file, because a tenant chooses the number in the
/// name.
///
/// # Errors
/// If the directory of the snapshots cannot be read.
pub fn list(node_dir: &Path) -> io::Result<Vec<ReplacedFile>> {
    let mut files = Vec::new();
    for file in list_in(&node_dir.join(SNAPSHOTS_DIR))? {
        let name = file.id().name;
        if parse_name(&name).is_some()
            && let Some(metadata) = atomic_file::if_exists(fs::metadata(&file.path))?
        {
            files.push(ReplacedFile {
                path: file.path,
                number: metadata.mtime().max(0).unsigned_abs(),
                bytes: metadata.blocks() * 512,
            });
        }
    }

    files.sort_by_key(|file| file.number);
    Ok(files)
}

/// Deletes the snapshots of the volume with this name.
///
/// # Errors
/// If the snapshots cannot be listed or deleted.
pub fn delete_all(node_dir: &Path, volume: &str) -> io::Result<()> {
    for file in list_in(&node_dir.join(SNAPSHOTS_DIR))? {
        if parse_name(&file.id().name).is_some_and(|(_, owner)| owner == volume) {
            atomic_file::ignore_not_found(fs::remove_file(&file.path))?;
        }
    }
    Ok(())
}

impl ReleaseSnapshot {
    /// Returns the snapshot with a number.
    ///
    /// # Errors
    /// If the name of the volume is invalid.
    pub fn new(node_dir: &Path, volume: &str, content: Content, number: u64) -> io::Result<Self> {
        Ok(Self {
            node_dir: node_dir.to_owned(),
            volume: LoopVolume::new(node_dir, volume, content)?,
            file: snapshot::file(node_dir, &format!("{PREFIX}{number}-{volume}"), content)?,
        })
    }

    /// Returns the file of the snapshot.
    pub fn file(&self) -> &LoopVolume {
        &self.file
    }

    /// Takes the snapshot in place of the volume's earlier snapshots. Calls `on_copied` as soon as
    /// pods may write to the volume, and then waits until the snapshot is on the disk.
    ///
    /// Pods may also write after the `deadline`, because no copy succeeds that ends later.
    ///
    /// # Errors
    /// `TimedOut` after the deadline, the error of `check_space` for the bytes that the snapshot
    /// needs, an error of the disk, or too many kept files. No file remains then.
    pub fn take(
        &self,
        freezer: &Freezer,
        deadline: Instant,
        check_space: &dyn Fn(u64) -> io::Result<()>,
        on_copied: &dyn Fn(),
    ) -> io::Result<()> {
        delete_all(&self.node_dir, &self.volume.id().name)?;
        self.require_few_kept()?;
        check_space(snapshot::needed_bytes(&self.volume)?)?;

        // The incomplete file also tells `snapshot::recover` that a file system may be frozen.
        let target = self.file.create_partial()?;
        let taken = self.copy(&target, freezer, deadline).and_then(|()| {
            on_copied();
            target.sync_all()?;
            fs::rename(self.file.path.with_extension(PARTIAL), &self.file.path)?;
            self.file.sync_dirs()
        });
        if taken.is_err() {
            self.file.delete()?;
        }
        taken
    }

    fn require_few_kept(&self) -> io::Result<()> {
        let id = self.volume.id();
        let mut kept = list_in(self.volume.dir())?;
        kept.retain(|file| id.kept_number(&file.id().name).is_some());
        if kept.len() >= MAX_KEPT {
            return Err(io::Error::other(
                "the volume has too many kept files, which `orlop volume recover` lists and deletes",
            ));
        }
        Ok(())
    }

    fn copy(&self, target: &File, freezer: &Freezer, deadline: Instant) -> io::Result<()> {
        let is_late = || Instant::now() >= deadline;
        let content = self.volume.content;
        let mut copy = BlockCopy::new(&self.volume, None, target.try_clone()?)?;
        let mut copy_used = || {
            let used = extents::used(&copy.source, content)?;
            copy.update(used, &is_late)
        };

        let copied = match LoopDevice::find(&self.volume.path)? {
            // Another service uses the volume too, such as a web server in front of the service.
            Some(device) if content == Content::Ext4 => {
                let timeout = deadline.saturating_duration_since(Instant::now());
                freezer.while_frozen(vec![open_root(&device)?], timeout, |_| copy_used())
            }
            _ => {
                let _locked = lock(self.volume.open()?)?;
                copy_used()
            }
        };
        if is_late() {
            return Err(ErrorKind::TimedOut.into());
        }
        copied.map(drop)
    }

    /// Replaces the volume with a copy of the snapshot, and keeps the volume's file under
    /// `kept_number`. The volume has a file at every moment. A repeated call changes nothing.
    ///
    /// # Errors
    /// `ResourceBusy` while the volume is attached, `NotFound` without the snapshot, the error of
    /// `require_space` for the bytes that the copy needs, or an error of the disk.
    pub fn restore(
        &self,
        kept_number: u64,
        require_space: &dyn Fn(u64) -> io::Result<()>,
    ) -> io::Result<()> {
        let id = self.volume.id();
        let kept = LoopVolume::new(&self.node_dir, &id.kept(kept_number).name, id.content)?;
        let present = fs::metadata(&self.volume.path)?;
        let kept_file = atomic_file::if_exists(fs::metadata(&kept.path))?;
        let is_linked = match kept_file {
            Some(file) if file.ino() != present.ino() => return self.volume.sync_dirs(),
            Some(_) => true,
            None => false,
        };

        let _locked = lock(self.volume.open()?)?;
        let bytes = fs::metadata(&self.file.path)?.len().max(present.len());
        let incoming = LoopVolume::new(&self.node_dir, &format!("{}-undo", id.name), id.content)?;
        incoming.delete()?;
        require_space(self.file.bytes_to_copy(bytes)?)?;
        if let Err(error) = incoming.create_copy(bytes, &self.file) {
            incoming.delete()?;
            return Err(error);
        }

        // The kernel may still be detaching the device with which the copy was completed.
        let _incoming_locked = lock(incoming.open()?)?;
        if !is_linked {
            fs::hard_link(&self.volume.path, &kept.path)?;
        }
        self.volume.sync_dirs()?;
        fs::rename(&incoming.path, &self.volume.path)?;
        self.volume.sync_dirs()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use preconditions::timeouts::default_timeout;

    use super::*;

    fn snapshot(dir: &Path, number: u64) -> ReleaseSnapshot {
        let snapshot = ReleaseSnapshot::new(dir, "pvc-1", Content::Block, number).unwrap();
        snapshot.volume.create_dir().unwrap();
        write(&snapshot.volume, 1);
        snapshot
    }

    fn write(volume: &LoopVolume, byte: u8) {
        fs::write(volume.path(), vec![byte; 1 << 20]).unwrap();
        volume.open().unwrap().sync_all().unwrap();
    }

    fn take(snapshot: &ReleaseSnapshot, time: Duration) -> io::Result<()> {
        snapshot.take(
            &Freezer::default(),
            Instant::now() + time,
            &|_| Ok(()),
            &|| (),
        )
    }

    #[test]
    fn volume_has_one_snapshot_and_a_late_copy_leaves_no_file() {
        let dir = tempfile::tempdir().unwrap();
        let count = || {
            fs::read_dir(dir.path().join(SNAPSHOTS_DIR))
                .unwrap()
                .count()
        };
        take(&snapshot(dir.path(), 1), default_timeout()).unwrap();
        take(&snapshot(dir.path(), 2), default_timeout()).unwrap();
        assert_eq!(count(), 1);
        assert_eq!(
            list(dir.path()).unwrap()[0].path,
            snapshot(dir.path(), 2).file.path
        );

        let error = take(&snapshot(dir.path(), 3), Duration::ZERO).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::TimedOut);
        assert_eq!(count(), 0);
    }

    #[test]
    fn returns_cannot_fill_the_disk() {
        let dir = tempfile::tempdir().unwrap();
        let snapshot = snapshot(dir.path(), 1);
        for number in (0..).take(MAX_KEPT) {
            take(&snapshot, default_timeout()).unwrap();
            snapshot.restore(number, &|_| Ok(())).unwrap();
        }
        assert!(take(&snapshot, default_timeout()).is_err());
    }

    #[test]
    fn interrupted_restore_is_completed_once() {
        let dir = tempfile::tempdir().unwrap();
        let snapshot = snapshot(dir.path(), 1);
        let volume = &snapshot.volume;
        let kept = LoopVolume::new(dir.path(), &volume.id().kept(7).name, Content::Block).unwrap();
        let first_bytes = || [volume, &kept].map(|file| fs::read(file.path()).unwrap()[0]);
        take(&snapshot, default_timeout()).unwrap();
        write(volume, 2);

        fs::hard_link(volume.path(), kept.path()).unwrap();
        assert!(
            snapshot
                .restore(7, &|_| Err(ErrorKind::StorageFull.into()))
                .is_err()
        );
        assert_eq!(first_bytes(), [2, 2]);

        snapshot.restore(7, &|_| Ok(())).unwrap();
        assert_eq!(first_bytes(), [1, 2]);

        write(volume, 3);
        snapshot.restore(7, &|_| Ok(())).unwrap();
        assert_eq!(first_bytes(), [3, 2]);
    }

    #[test]
    fn forged_number_does_not_decide_the_expiry() {
        let dir = tempfile::tempdir().unwrap();
        let forged = snapshot(dir.path(), u64::MAX);
        take(&forged, default_timeout()).unwrap();
        let time = std::time::UNIX_EPOCH + Duration::from_secs(7);
        File::open(&forged.file.path)
            .unwrap()
            .set_modified(time)
            .unwrap();
        assert_eq!(list(dir.path()).unwrap()[0].number, 7);
    }
}
