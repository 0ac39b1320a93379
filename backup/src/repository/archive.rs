//! Writes files as a snapshot.

use std::io::Read;
use std::path::PathBuf;
use std::sync::Arc;

use anyhow::Result;
use backup_core::catalog::next_position;
use jiff::Timestamp;
use jiff::tz::TimeZone;
use rustic_core::repofile::SnapshotFile;
use rustic_core::{BackupOptions, ParentOptions, ReadSource, ReadSourceEntry, RusticResult};
use transfer::{Entry, FileType};

use super::{CLUSTER_DIR, HOST, Repository, from_rustic, tree_of, volume_path};
use crate::tree::to_node;

type FileReader = Box<dyn Read + Send>;

/// Contents of a snapshot.
pub(crate) struct Files {
    /// Its directory and everything in it, sorted by path.
    pub entries: Vec<Entry>,
    /// Returns a reader for the data of the entry with this index. Files that have not changed are
    /// never read.
    pub open: Box<dyn Fn(usize) -> FileReader + Send + Sync>,
}

/// Result of writing a snapshot.
pub(crate) struct Archived {
    /// Whether the snapshot contains all files. rustic_core skips the files that it cannot read.
    pub is_complete: bool,
    /// The snapshot. Its ID is null if it was not saved because the previous snapshot has the same
    /// tree.
    pub(super) snapshot: SnapshotFile,
}

/// Adapter through which rustic_core reads [`Files`].
struct Source {
    root: PathBuf,
    files: Arc<Files>,
}

// === impl Repository ===

impl Repository {
    /// Writes the files of a volume as they were at `time`. Its snapshot is tagged with its claim.
    pub(crate) fn write_volume(
        &self,
        volume: &str,
        claim: &str,
        time: Timestamp,
        files: Files,
    ) -> Result<Archived> {
        self.archive(&volume_path(volume), Some(claim), time, files)
    }

    /// Deletes the snapshots of `attempts`, except the snapshots whose tree is in `used`.
    pub(crate) fn delete_attempts(&mut self, attempts: &[Archived], used: &[&str]) -> Result<()> {
        let unused: Vec<_> = attempts
            .iter()
            .map(|attempt| &attempt.snapshot)
            .filter(|snapshot| {
                !snapshot.id.is_null() && !used.contains(&tree_of(snapshot).as_str())
            })
            .collect();
        self.snapshots
            .retain(|snapshot| unused.iter().all(|deleted| deleted.id != snapshot.id));
        self.delete(unused.into_iter())
    }

    /// Writes `files` as a snapshot of the directory `path`.
    pub(super) fn archive(
        &self,
        path: &str,
        tag: Option<&str>,
        time: Timestamp,
        files: Files,
    ) -> Result<Archived> {
        let mut snapshot = SnapshotFile {
            time: time.to_zoned(TimeZone::UTC),
            ..SnapshotFile::default()
        };
        snapshot.hostname = HOST.to_owned();
        if let Some(tag) = tag {
            snapshot.tags.add(tag.to_owned());
        }
        // If the clock was set back, record the snapshot's true place in the order in its label.
        let position = next_position(self.snapshots_of(path).last().map(super::position), time);
        if position != time {
            snapshot.label = position.to_string();
        }

        // A file is not read if it has the same size and time in the parent snapshot. That suits
        // volumes. The files of `/cluster` carry the time of the backup, which says nothing about
        // their content, so they have no parent.
        let mut parent_ids = Vec::new();
        if path != CLUSTER_DIR
            && let Some(parent) = self.snapshots_of(path).last()
            && self.is_usable_parent(parent)?
        {
            parent_ids.push(parent.id.to_hex().to_string());
        }

        // In rustic_core 0.13, `ignore_inode` has the opposite effect: it compares inode numbers.
        // Without that, files with the same size and times are mistaken for each other after their
        // directories were swapped.
        let parents = ParentOptions::default()
            .force(parent_ids.is_empty())
            .ignore_inode(true)
            .skip_if_unchanged(true);
        let options = BackupOptions::default()
            .no_scan(true)
            .parent_opts(parents.parents(parent_ids));

        // rustic_core skips unreadable files without failing, so only the totals reveal them.
        let mut expected_files = 0;
        let mut expected_bytes = 0;
        for entry in &files.entries {
            if entry.file_type() != FileType::Directory {
                expected_files += 1;
                expected_bytes = entry.size.saturating_add(expected_bytes);
            }
        }

        let source = Source {
            root: path.into(),
            files: Arc::new(files),
        };
        let index = if self.avoids_damage {
            self.clean_index()?
        } else {
            &self.inner
        };
        let snapshot = index
            .archive(&options, &source, snapshot, &[path.into()])
            .map_err(from_rustic);
        // A refused write explains a failure better than the error of rustic_core.
        self.check_writes()?;
        let snapshot = snapshot?;

        let is_complete = snapshot.summary.as_ref().is_some_and(|summary| {
            summary.total_files_processed == expected_files
                && summary.total_bytes_processed == expected_bytes
        });
        Ok(Archived {
            is_complete,
            snapshot,
        })
    }
}

// === impl Archived ===

impl Archived {
    /// Returns the ID of its root tree.
    pub fn tree(&self) -> String {
        tree_of(&self.snapshot)
    }

    /// Returns the number of bytes that it has added to the repository.
    pub fn added_bytes(&self) -> u64 {
        self.snapshot
            .summary
            .as_ref()
            .map_or(0, |summary| summary.data_added_packed)
    }
}

// === impl Source ===

impl ReadSource for Source {
    type Open = FileReader;
    type Iter = Box<dyn Iterator<Item = RusticResult<ReadSourceEntry<FileReader>>> + Send>;

    fn size(&self) -> RusticResult<Option<u64>> {
        Ok(None)
    }

    fn entries(&self) -> Self::Iter {
        let root = self.root.clone();
        let files = self.files.clone();
        Box::new((0..files.entries.len()).map(move |index| {
            let entry = &files.entries[index];
            let path: PathBuf = root.components().chain(entry.path().components()).collect();
            let node = to_node(path.file_name().unwrap_or_default(), entry);
            Ok(ReadSourceEntry {
                path,
                node,
                open: Some((files.open)(index)),
            })
        }))
    }
}
