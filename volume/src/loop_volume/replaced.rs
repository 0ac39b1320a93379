//! Files of volumes that a restore or a move has replaced. They stay in a directory of their own
//! until the agent deletes them, so that they can be recovered.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use super::{LoopVolume, VOLUMES_DIR, lock};

/// Subdirectory of the volumes' directory, so that a rename can move files there. A file is named
/// `NUMBER-VOLUME.EXTENSION`.
const REPLACED_DIR: &str = "replaced";

/// Replaced file of a volume.
#[derive(Clone, Debug)]
pub struct ReplacedFile {
    /// Path of the file.
    pub path: PathBuf,
    /// Identifies and orders the files. It is the time of the replacement in seconds since 1970,
    /// raised if necessary to exceed the numbers of all earlier files.
    pub number: u64,
    /// Space that it occupies on the disk.
    pub bytes: u64,
}

/// Returns the replaced files of the node whose directory is `node_dir`, the oldest first.
///
/// # Errors
/// If the directory of the replaced files cannot be read.
pub fn list(node_dir: &Path) -> io::Result<Vec<ReplacedFile>> {
    list_in(&node_dir.join(VOLUMES_DIR))
}

fn list_in(volumes_dir: &Path) -> io::Result<Vec<ReplacedFile>> {
    let mut files = Vec::new();
    for entry in atomic_file::entries(&volumes_dir.join(REPLACED_DIR))? {
        let number = entry.file_name().to_str().and_then(parse_number);
        // Another thread may have deleted or recovered the file.
        if let (Some(number), Ok(metadata)) = (number, entry.metadata()) {
            files.push(ReplacedFile {
                path: entry.path(),
                number,
                bytes: metadata.blocks() * 512,
            });
        }
    }

    files.sort_by_key(|file| file.number);
    Ok(files)
}

/// Returns the number at the start of a file name, or `None` if this is not a replaced file.
fn parse_number(file_name: &str) -> Option<u64> {
    let (number, _) = file_name.split_once('-')?;
    number.parse().ok()
}

impl ReplacedFile {
    /// Deletes the file. Succeeds if it does not exist.
    ///
    /// # Errors
    /// If the file exists and cannot be deleted.
    pub fn delete(&self) -> io::Result<()> {
        atomic_file::ignore_not_found(fs::remove_file(&self.path))
    }
}

impl LoopVolume {
    /// Returns the numbers of the replaced files of this volume, the oldest first.
    pub(super) fn replaced(&self) -> io::Result<Vec<u64>> {
        let files = list_in(self.dir())?
            .into_iter()
            .filter(|file| file.path == self.replaced_path(file.number));
        Ok(files.map(|file| file.number).collect())
    }

    /// Makes the file of this volume, if it exists, a replaced file of `owner`.
    ///
    /// # Errors
    /// `ResourceBusy` while it is attached.
    pub(super) fn set_aside(&self, owner: &LoopVolume) -> io::Result<()> {
        if self.size()?.is_none() {
            return Ok(());
        }
        self.set_aside_locked(&lock(self.open()?)?, owner)
    }

    /// Like [`LoopVolume::set_aside`], for a caller that has the lock of the file.
    pub(super) fn set_aside_locked(&self, _locked: &File, owner: &LoopVolume) -> io::Result<()> {
        let dir = self.dir().join(REPLACED_DIR);
        fs::create_dir_all(&dir)?;

        // Numbers must increase even if the clock was set back.
        let now = SystemTime::UNIX_EPOCH
            .elapsed()
            .unwrap_or_default()
            .as_secs();
        let next = list_in(self.dir())?
            .last()
            .map_or(0, |file| file.number.saturating_add(1));

        fs::rename(&self.path, owner.replaced_path(now.max(next)))?;
        File::open(dir)?.sync_all()?;
        self.sync_dirs()
    }

    /// Makes a replaced file the file of this volume. The present file becomes a replaced one.
    ///
    /// # Errors
    /// `ResourceBusy` while the volume is attached.
    pub(super) fn recover(&self, number: u64) -> io::Result<()> {
        let file = self.replaced_path(number);
        if !file.try_exists()? {
            return Err(io::Error::other(format!(
                "{} does not exist",
                file.display()
            )));
        }

        self.set_aside(self)?;
        fs::rename(file, &self.path)?;
        self.sync_dirs()
    }

    pub(super) fn replaced_path(&self, number: u64) -> PathBuf {
        let name = self.path.file_name().unwrap_or_default().display();
        self.dir()
            .join(REPLACED_DIR)
            .join(format!("{number}-{name}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::loop_volume::Content;

    #[test]
    fn every_replaced_file_can_be_recovered() {
        let dir = tempfile::tempdir().unwrap();
        let [volume, other] = ["pvc-1", "pvc-2"]
            .map(|name| LoopVolume::new(dir.path(), name, Content::Block).unwrap());
        volume.create_dir().unwrap();
        for text in ["first", "second"] {
            fs::write(volume.path(), text).unwrap();
            volume.set_aside(&volume).unwrap();
        }
        fs::write(volume.path(), "third").unwrap();
        assert!(other.replaced().unwrap().is_empty());
        assert_eq!(crate::loop_volume::list(dir.path()).unwrap().len(), 1);
        for expected in ["first", "second", "third"] {
            let oldest = volume.replaced().unwrap()[0];
            volume.recover(oldest).unwrap();
            assert!(volume.recover(oldest).is_err());
            assert_eq!(fs::read_to_string(volume.path()).unwrap(), expected);
        }
        assert_eq!(list(dir.path()).unwrap().len(), 2);
    }
}
