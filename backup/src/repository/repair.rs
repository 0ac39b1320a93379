//! Keeps damaged data out of new backups, and removes it when no backup needs it. All functions
//! need the write lock. [`super::blobs`] defines the terms.
//!
//! A backup that uses the clean index stores the blobs of the damaged packs again, if the volumes
//! still have them. That also repairs the earlier backups that share these blobs. A damaged pack is
//! deleted only when all snapshots are complete without it. Until then nothing is pruned, because a
//! prune keeps an arbitrary copy of each blob.

use std::collections::BTreeSet;

use anyhow::Result;
use backup_core::retention::needed_trees;
use jiff::Timestamp;
use rustic_core::repofile::{BlobType, SnapshotFile};
use rustic_core::{FileType, Id, ReadBackend as _, RepairIndexOptions, TreeId, WriteBackend as _};
use tracing::warn;

use super::blobs::{pack_of, unless_damaged};
use super::snapshots::snapshot_of;
use super::{Repository, from_rustic, open_view, tree_of};
use crate::storage::View;

/// Path of the snapshots that exist only while blobs are copied out of damaged packs.
const SALVAGE_DIR: &str = "/salvage";

impl Repository {
    /// Prepares a backup: repairs the index and the snapshots, and makes the backup avoid the
    /// damaged packs. `has_lacked_data` says that the previous attempt referred to data that is
    /// lost.
    pub(crate) fn avoid_damage(&mut self, has_lacked_data: bool) -> Result<()> {
        let survey = self.survey_packs()?;

        // The user may have replaced a damaged pack with an intact copy.
        let suspects = self.damaged_packs.lock().clone();
        for pack in suspects.difference(&survey.incomplete) {
            if !survey.present.contains(pack) || self.backend.is_intact(FileType::Pack, pack)? {
                self.backend.forget_damage(pack)?;
                self.damaged_packs.lock().remove(pack);
            }
        }

        if !survey.present.is_subset(&survey.indexed) || !self.damaged_files.indexes.is_empty() {
            self.complete_index(survey.indexed)?;
        }
        self.repair_snapshots()?;

        let count = self.damaged_packs.lock().len();
        if count > 0 {
            (self.report)(&format!("not reusing the data of {count} damaged packs"));
        }
        self.avoids_damage = count > 0 || has_lacked_data;
        self.rebuilt = Default::default();
        Ok(())
    }

    /// Returns whether a snapshot can be the parent of a new snapshot. rustic_core reads a file
    /// again if the index lacks its blobs, but never stores an unchanged directory again.
    pub(super) fn is_usable_parent(&self, parent: &SnapshotFile) -> Result<bool> {
        if !self.avoids_damage {
            return Ok(true);
        }
        let blobs = self.unclean_blobs(parent.tree, &mut BTreeSet::new())?;
        Ok(blobs.iter().all(|(kind, _)| *kind == BlobType::Data))
    }

    /// Deletes the damaged packs after a backup, unless they are needed or a process is reading.
    pub(crate) fn finish_repair(&mut self) -> Result<()> {
        if self.avoids_damage {
            let backend = self.backend.clone();
            backend.exclusively(self.report, || self.delete_damaged_packs())?;
        }
        Ok(())
    }

    /// Deletes the damaged packs, unless snapshots need them. Returns these snapshots. No other
    /// process may read the repository.
    pub(super) fn delete_damaged_packs(&mut self) -> Result<Vec<SnapshotFile>> {
        // A damaged snapshot file may need any pack.
        if self.damaged_packs.lock().is_empty() || !self.damaged_files.snapshots.is_empty() {
            return Ok(Vec::new());
        }
        self.reload()?;
        if let Err(error) = self.salvage() {
            warn!(%error, "cannot copy the intact blobs of damaged packs; the packs stay");
        }
        self.reload()?;
        self.delete(self.snapshots_of(SALVAGE_DIR))?;

        // The set is taken before the clean index is built, so that the index omits all of it.
        self.survey_packs()?;
        let packs = self.damaged_packs.lock().clone();
        let mut dependents = Vec::new();
        let mut clean_trees = BTreeSet::new();
        for snapshot in self.inner.get_all_snapshots().map_err(from_rustic)? {
            if !self
                .unclean_blobs(snapshot.tree, &mut clean_trees)?
                .is_empty()
            {
                dependents.push(snapshot);
            }
        }
        if !dependents.is_empty() {
            return Ok(dependents);
        }

        // After an interruption, the next backup finds that the packs are missing, and continues.
        for pack in &packs {
            self.backend
                .remove(FileType::Pack, pack, false)
                .map_err(from_rustic)?;
        }
        self.inner
            .repair_index(&RepairIndexOptions::default(), false)
            .map_err(from_rustic)?;
        for pack in &packs {
            self.backend.forget_damage(pack)?;
            self.damaged_packs.lock().remove(pack);
        }
        (self.report)(&format!(
            "deleted {} damaged packs that no backup needs",
            packs.len()
        ));
        self.reload()?;
        Ok(Vec::new())
    }

    /// Tells the user which backups prevent a prune, given the snapshots that need damaged packs.
    pub(super) fn warn_about_dependents(&self, dependents: &[SnapshotFile]) {
        let mut ids = Vec::new();
        for backup in self.catalog().backups {
            let manifests = [&backup.manifest];
            let trees = needed_trees(&manifests);
            let is_part = |snapshot: &SnapshotFile| {
                snapshot.id == backup.snapshot.id || trees.contains(tree_of(snapshot).as_str())
            };
            if dependents.iter().any(is_part) {
                ids.push(backup.id.clone());
            }
        }

        let advice = if ids.is_empty() {
            "`restic check --read-data` shows details".to_owned()
        } else {
            format!(
                "let them expire, or run `orlop backup delete {}`",
                ids.join(" ")
            )
        };
        (self.report)(&format!(
            "warning: no space is freed while backups need damaged packs; {advice}"
        ));
    }

    /// Adds the packs that are not `indexed` to the stored index, and deletes its damaged files.
    fn complete_index(&mut self, indexed: BTreeSet<Id>) -> Result<()> {
        // The repair must not see the present index. It would drop each truncated pack, whose
        // remaining blobs cannot be found without the index.
        let mut hidden = indexed;
        hidden.extend(self.backend.list(FileType::Index).map_err(from_rustic)?);
        open_view(&View::new(&self.backend, hidden), self.inner.key())?
            .repair_index(&RepairIndexOptions::default(), false)
            .map_err(from_rustic)?;

        for file in &self.damaged_files.indexes {
            self.backend
                .remove(FileType::Index, file, false)
                .map_err(from_rustic)?;
            (self.report)(&format!("replaced the damaged index file {file}"));
        }
        self.reload()
    }

    /// Copies blobs out of the damaged packs for the snapshots that need only intact blobs there.
    fn salvage(&self) -> Result<()> {
        let mut copies = Vec::new();
        let mut clean_trees = BTreeSet::new();
        'snapshots: for snapshot in &self.snapshots {
            let blobs = self.unclean_blobs(snapshot.tree, &mut clean_trees)?;
            for (kind, id) in &blobs {
                if unless_damaged(self.read_blob(*kind, *id))?.is_none() {
                    continue 'snapshots;
                }
            }
            if !blobs.is_empty() {
                copies.push(snapshot_of(snapshot.tree, SALVAGE_DIR, Timestamp::now()));
            }
        }
        self.inner
            .copy(self.clean_index()?, &copies)
            .map_err(from_rustic)
    }

    /// Returns the blobs of a tree and its subtrees that no undamaged pack has. `clean_trees`
    /// collects the trees without such blobs, which later calls skip.
    fn unclean_blobs(
        &self,
        root: TreeId,
        clean_trees: &mut BTreeSet<TreeId>,
    ) -> Result<BTreeSet<(BlobType, Id)>> {
        let index = self.clean_index()?;
        let is_clean = |kind, id| {
            pack_of(index, kind, id).is_some_and(|pack| !self.damaged_packs.lock().contains(&pack))
        };

        let mut blobs = BTreeSet::new();
        let mut visited = BTreeSet::new();
        let mut pending = vec![root];
        while let Some(tree) = pending.pop() {
            if clean_trees.contains(&tree) || !visited.insert(tree) {
                continue;
            }
            let nodes = unless_damaged(self.read_tree(tree))?;
            if nodes.is_none() || !is_clean(BlobType::Tree, *tree) {
                blobs.insert((BlobType::Tree, *tree));
            }
            for node in nodes.into_iter().flatten() {
                pending.extend(node.subtree);
                for id in node.content.into_iter().flatten() {
                    if !is_clean(BlobType::Data, *id) {
                        blobs.insert((BlobType::Data, *id));
                    }
                }
            }
        }

        if blobs.is_empty() {
            clean_trees.extend(visited);
        }
        Ok(blobs)
    }
}
