//! Works around damaged snapshot files.
//!
//! A snapshot file only names a root tree, and protects it from a prune. The manifests name the
//! trees of volumes and images too, so their snapshots can be written again. The root tree of a
//! backup whose own snapshot is damaged is an *orphan*, which a search of the index finds. A
//! deleted backup can leave an orphan too, so only the user may choose an orphan.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Result, bail};
use jiff::Timestamp;
use jiff::tz::TimeZone;
use oci::ImageName;
use rustic_core::repofile::{BlobType, IndexFile, SnapshotFile};
use rustic_core::{FileType, Id, TreeId, WriteBackend as _};

use super::blobs::unless_damaged;
use super::images::image_path;
use super::{Backup, CLUSTER_DIR, HOST, Repository, from_rustic, tree_of, volume_path};

/// Upper bound for the size of a tree that holds only the directory `/cluster`.
const MAX_ROOT_BYTES: u32 = 512;

/// Returns an unsaved snapshot of the directory `path` in an existing tree.
pub(super) fn snapshot_of(tree: TreeId, path: &str, time: Timestamp) -> SnapshotFile {
    let mut snapshot = SnapshotFile {
        time: time.to_zoned(TimeZone::UTC),
        hostname: HOST.to_owned(),
        tree,
        ..SnapshotFile::default()
    };
    snapshot.paths.add(path.to_owned());
    snapshot
}

impl Repository {
    /// Returns the damaged snapshot file with this short or full ID.
    pub(super) fn damaged_snapshot(&self, id: &str) -> Option<Id> {
        let mut files = self.damaged_files.snapshots.iter().copied();
        files.find(|file| file.to_string() == id || *file.to_hex() == *id)
    }

    /// Returns the orphans, oldest first, if a snapshot file is damaged. The ID of an orphan is the
    /// ID of its tree.
    pub(super) fn orphans(&self) -> Result<Vec<Backup>> {
        if self.damaged_files.snapshots.is_empty() {
            return Ok(Vec::new());
        }

        let mut small_trees = BTreeSet::new();
        for file in self
            .inner
            .stream_files::<IndexFile>()
            .map_err(from_rustic)?
        {
            let (_, index) = file.map_err(from_rustic)?;
            for blob in index.packs.iter().flat_map(|pack| &pack.blobs) {
                if blob.tpe == BlobType::Tree && blob.location.data_length() <= MAX_ROOT_BYTES {
                    small_trees.insert(TreeId::from(blob.id));
                }
            }
        }
        for snapshot in &self.snapshots {
            small_trees.remove(&snapshot.tree);
        }

        let mut orphans = Vec::new();
        for tree in small_trees {
            let node = unless_damaged(self.find_node(tree, CLUSTER_DIR.as_ref()))?.flatten();
            // A tenant can give a directory of its volume the same name and files. But unlike the
            // directory of a backup, a real directory has an inode number.
            if let Some(node) = node
                && node.meta.inode == 0
                && let Some(time) = node.meta.mtime
                && self.has_manifest(tree)?
            {
                let mut snapshot = snapshot_of(tree, CLUSTER_DIR, time);
                snapshot.id = (*tree).into();
                orphans.extend(unless_damaged(self.read_backup(&snapshot))?);
            }
        }
        orphans.sort_by_key(|backup| backup.time);
        Ok(orphans)
    }

    /// Fails with advice if there are orphans from after `time`.
    pub(super) fn require_no_orphan_after(&self, time: Timestamp) -> Result<()> {
        let mut choices = Vec::new();
        for orphan in self.orphans()?.iter().rev() {
            if orphan.time > time {
                choices.push(format!("--backup {} ({:.0})", orphan.id, orphan.time));
            }
        }
        if choices.is_empty() {
            return Ok(());
        }
        bail!(
            "a snapshot file of the repository is damaged; to use a backup that has lost its \
             snapshot file, repeat the command with {}. `orlop backup list` shows other backups",
            choices.join(" or ")
        )
    }

    /// Writes the snapshots of volumes and images again whose files are damaged. Deletes the
    /// damaged files if that accounts for all of them.
    pub(super) fn repair_snapshots(&mut self) -> Result<()> {
        if self.damaged_files.snapshots.is_empty() {
            return Ok(());
        }

        let mut missing = BTreeMap::new();
        for backup in self.readable_backups()? {
            for (name, data) in backup.manifest.volumes {
                let tree = data.tree.parse().map_err(from_rustic)?;
                let mut snapshot = snapshot_of(tree, &volume_path(&name), data.time);
                snapshot.tags.add(data.claim);
                missing.insert(data.tree, snapshot);
            }
            for (name, data) in backup.manifest.images {
                let tree = data.tree.parse().map_err(from_rustic)?;
                let path = image_path(&ImageName::from_path(&name)?);
                missing.insert(data.tree, snapshot_of(tree, &path, data.time));
            }
        }
        for snapshot in &self.snapshots {
            missing.remove(&tree_of(snapshot));
        }

        let replaces_all = missing.len() == self.damaged_files.snapshots.len();
        self.inner
            .save_snapshots(missing.into_values().collect())
            .map_err(from_rustic)?;
        if replaces_all {
            for file in &self.damaged_files.snapshots {
                self.backend
                    .remove(FileType::Snapshot, file, false)
                    .map_err(from_rustic)?;
                (self.report)(&format!("replaced the damaged snapshot file {file}"));
            }
        }
        self.reload()
    }

    fn has_manifest(&self, tree: TreeId) -> Result<bool> {
        let path = format!("{CLUSTER_DIR}/{}", super::MANIFEST_FILE);
        let node = unless_damaged(self.find_node(tree, path.as_ref()))?.flatten();
        Ok(node.is_some_and(|node| node.is_file()))
    }
}
