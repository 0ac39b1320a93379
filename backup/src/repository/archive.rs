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

use super::{CLUSTER_DIR, HOST, Repository, failed, tree_of, volume_path};
use crate::tree::to_node;

type Data = Box<dyn Read + Send>;

/// Contents of a snapshot.
pub(crate) struct Files {
    /// Its directory and everything in it, sorted by path.
    pub entries: Vec<Entry>,
    /// Returns a reader for the data of the entry with this index. Files that have not changed are never read.
    pub open: Box<dyn Fn(usize) -> Data + Send + Sync>,
}

/// Result of writing a snapshot.
pub(crate) struct Archived {
    /// Whether it has all files. rustic_core leaves out those that it cannot read.
    pub is_complete: bool,
    /// Its ID is null if it was not saved, because the previous snapshot has the same tree.
    pub(super) snapshot: SnapshotFile,
}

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

    /// Deletes the snapshots of attempts to read volumes, except those with one of the trees in `used`.
    pub(crate) fn delete_attempts(&mut self, attempts: &[Archived], used: &[&str]) -> Result<()> {
        let unused: Vec<_> = (attempts.iter().map(|it| &it.snapshot))
            .filter(|it| !it.id.is_null() && !used.contains(&tree_of(it).as_str()))
            .collect();
        self.snapshots
            .retain(|snapshot| unused.iter().all(|it| it.id != snapshot.id));
        self.delete(unused.into_iter())
    }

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
        tag.into_iter()
            .for_each(|tag| snapshot.tags.add(tag.to_owned()));
        let position = next_position(self.snapshots_of(path).last().map(super::position), time);
        if position != time {
            snapshot.label = position.to_string();
        }

        // Files with the size and time of those in the parent are not read. That suits volumes, but the time of a
        // cluster's files is only that of the backup, and says nothing about their content.
        let parent = self
            .snapshots_of(path)
            .last()
            .map(|parent| parent.id.to_hex().to_string());
        let parent = parent.filter(|_| path != CLUSTER_DIR);
        // In rustic_core 0.13, `ignore_inode` has the opposite effect: it compares inode numbers. Without that, files
        // with the same size and times are mistaken for each other after their directories were swapped.
        let parents = ParentOptions::default()
            .force(parent.is_none())
            .ignore_inode(true)
            .skip_if_unchanged(true);
        let options = BackupOptions::default()
            .no_scan(true)
            .parent_opts(parents.parents(Vec::from_iter(parent)));

        let others = files
            .entries
            .iter()
            .filter(|entry| entry.file_type() != FileType::Directory);
        let expected = others.fold((0, 0), |(count, bytes), entry| {
            (count + 1, entry.size.saturating_add(bytes))
        });
        let source = Source {
            root: path.into(),
            files: Arc::new(files),
        };
        let snapshot = self
            .inner
            .archive(&options, &source, snapshot, &[path.into()])
            .map_err(failed);
        let snapshot = self.check_writes().and(snapshot)?;
        let written = snapshot
            .summary
            .as_ref()
            .map(|it| (it.total_files_processed, it.total_bytes_processed));
        Ok(Archived {
            is_complete: written == Some(expected),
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
    type Open = Data;
    type Iter = Box<dyn Iterator<Item = RusticResult<ReadSourceEntry<Data>>> + Send>;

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
