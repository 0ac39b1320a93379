//! Tells damaged files from a storage that fails, and records the damaged packs in the storage.

use std::collections::BTreeSet;
use std::io;
use std::ops::Range;

use anyhow::{Result, ensure};
use bytes::Bytes;
use rustic_core::{FileType, Id};
use tracing::debug;

use super::{Backend, OWN_DIR, path_of};

/// Start of the name of an empty file that records a damaged pack. The ID of the pack follows.
const RECORD: &str = "damaged-";
/// Error number with which a disk reports a bad sector.
const EIO: i32 = 5;

fn record_path(pack: &Id) -> String {
    format!("{OWN_DIR}/{RECORD}{}", pack.to_hex().as_str())
}

fn is_disk_error(error: &anyhow::Error) -> bool {
    let number = error.downcast_ref().and_then(io::Error::raw_os_error);
    cfg!(unix) && number == Some(EIO)
}

impl Backend {
    /// Returns the packs in which any command has found damage.
    pub fn recorded_damage(&self) -> Result<BTreeSet<Id>> {
        let mut packs = BTreeSet::new();
        for (name, _) in self.storage.list(OWN_DIR)? {
            match name.strip_prefix(RECORD).map(str::parse::<Id>) {
                Some(Ok(pack)) => {
                    packs.insert(pack);
                }
                Some(Err(_)) => debug!(%name, "skipping an incomplete record of damage"),
                None => {}
            }
        }
        Ok(packs)
    }

    /// Records that a pack is damaged. This needs no lock.
    pub fn record_damage(&self, pack: &Id) -> Result<()> {
        self.storage.write(&record_path(pack), Bytes::new())
    }

    /// Deletes the record of a damaged pack, if there is a record.
    pub fn forget_damage(&self, pack: &Id) -> Result<()> {
        self.storage.delete(&record_path(pack))
    }

    /// Returns whether a listed file matches its ID, which is the hash of its content. A file that
    /// was deleted since the listing counts as damaged.
    pub fn is_intact(&self, kind: FileType, id: &Id) -> Result<bool> {
        let data = self.read_unless_lost(&path_of(kind, id), None)?;
        Ok(data.is_some_and(|data| id.blob_matches_reader(data.len() as u64, &mut &data[..])))
    }

    /// Reads a part of a file, or all of it. Returns `None` if the storage works, but the file is
    /// missing, is too short, or has a bad sector.
    pub(super) fn read_unless_lost(
        &self,
        path: &str,
        range: Option<Range<u64>>,
    ) -> Result<Option<Bytes>> {
        let read = || -> Result<Bytes> {
            let data = self.storage.read(path, range.clone())?;
            if let Some(range) = &range {
                let is_complete = data.len() as u64 == range.end - range.start;
                ensure!(is_complete, "the response is incomplete");
            }
            Ok(data)
        };
        match read() {
            Ok(data) => return Ok(Some(data)),
            Err(error) => debug!(%error, path, "cannot read a file; checking its size"),
        }

        let (directory, name) = path.rsplit_once('/').unwrap_or(("", path));
        let end = range.as_ref().map_or(0, |range| range.end);
        let files = self.storage.list(directory)?;
        if files
            .iter()
            .any(|(file, size)| file == name && *size >= end)
        {
            match read() {
                Err(error) if is_disk_error(&error) => debug!(path, "the file has a bad sector"),
                result => return result.map(Some),
            }
        }

        // A file system that was unmounted or has lost its server fails for every file.
        self.storage.read("config", None)?;
        Ok(None)
    }
}
